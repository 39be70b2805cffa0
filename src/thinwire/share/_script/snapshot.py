"""Which objects lie in the places where a reading of a model has looked.

If the same objects still lie there, another reading would find the same. Comparing them takes a few
loops that run in C, and a fraction of the time of a reading.
"""

from __future__ import annotations

import bisect
import copy
import operator
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from itertools import accumulate, chain, compress, count, repeat
from typing import Any

from thinwire._base.torch_internals import without_subclasses
from thinwire.share._script.marks import Path

Table = Mapping[Any, Any]

_call: Any = operator.call


class Places:
    """Where a reading has looked. A table's *prefix* is the path to which its keys are added.

    Attributes:
        sequences: Containers of which the items or keys alone matter.
        excerpts: Each makes a table anew, such as that of a few global variables.
        fields: By its name, the owners of an attribute that is in no table, as `requires_grad` is.
    """

    def __init__(self) -> None:
        self.tables: list[Table] = []
        self.prefixes: list[Path | None] = []
        self.sequences: list[Collection[Any]] = []
        self.excerpts: dict[Callable[[], Table], Path] = {}
        self.fields: dict[str, list[object]] = {}

    def add_tables(self, tables: Iterable[Table], prefixes: Iterable[Path] = ()) -> None:
        """Without prefixes, any change in these tables calls for a new reading."""
        self.tables += tables
        self.prefixes += prefixes
        self.prefixes += repeat(None, len(self.tables) - len(self.prefixes))

    def add_field(self, owners: Iterable[object], name: str) -> None:
        """See `fields`."""
        self.fields.setdefault(name, []).extend(owners)


class Snapshot:
    """It holds these objects, so that no other can take the identity of one."""

    def __init__(self, places: Places):
        self._places = places
        are_filled = list(map(bool, places.tables))
        self._empty = list(compress(places.tables, map(operator.not_, are_filled)))
        self._filled = list(compress(places.tables, are_filled))
        self._prefixes = [*compress(places.prefixes, are_filled), *places.excerpts.values()]
        tables = self._tables()
        self._sizes = list(map(len, chain(tables, places.sequences)))
        self._values = list(_values_in(tables))
        with without_subclasses():
            self._fixed = list(self._fixed_in(tables))

    def renewed(self) -> tuple[Snapshot, dict[Path, tuple[Any, Any]]] | None:
        """The snapshot of now, and each path's old and new value. None if more has changed."""
        tables = self._tables()
        if any(self._empty) or list(map(len, chain(tables, self._places.sequences))) != self._sizes:
            return None
        with without_subclasses():
            if any(map(operator.is_not, self._fixed_in(tables), self._fixed)):
                return None
        indices = list(compress(count(), map(operator.is_not, _values_in(tables), self._values)))
        if not indices:
            return self, {}
        renewed = copy.copy(self)
        renewed._values = self._values.copy()
        ends = list(accumulate(self._sizes))
        replaced = {}
        for index in indices:
            number = bisect.bisect(ends, index)
            if (prefix := self._prefixes[number]) is None:
                return None
            key = self._fixed[index]
            renewed._values[index] = tables[number][key]
            replaced[*prefix, key] = self._values[index], renewed._values[index]
        return renewed, replaced

    def _tables(self) -> list[Table]:
        return [*self._filled, *map(_call, self._places.excerpts)]

    def _fixed_in(self, tables: Iterable[Table]) -> Iterator[Any]:
        """What may not change. The tables' keys come first, in the order of their values."""
        fields = (map(getattr, x, repeat(name)) for name, x in self._places.fields.items())
        return chain.from_iterable(chain(tables, self._places.sequences, fields))


def _values_in(tables: Iterable[Table]) -> Iterator[Any]:
    return chain.from_iterable(map(operator.methodcaller("values"), tables))
