"""Marks of flat attributes, which serve again for as long as the attributes stay as they are.

An attribute is *flat* if it is a number, a text or None, or a short list, tuple or dict of those.
Nearly all attributes of a large model are flat, and hardly any of them changes. `marshal` turns
them into bytes in one call, and tells 1 from 1.0 and from True.
"""

from __future__ import annotations

import marshal
from collections.abc import Sequence
from itertools import compress
from typing import Any

from thinwire.share._script.marks import MAX_ITEMS, Items, Path

# Not bytes, since marshal writes anything that has a buffer as bytes.
_ATOMS = frozenset([bool, int, float, str, type(None)])
_WITHOUT_SHARING = 2
"""Later formats of marshal also depend on how many references a value has."""


class FlatAttributes:
    """The flat ones among some attributes. This holds only plain values.

    Args:
        seen: The ids of the dicts whose items have marks under another path.

    Attributes:
        tables: The ids of the flat dicts.
        identities: Those dicts' entries for `Reading.identities`.
        contents: The items of each flat list.
    """

    def __init__(self, paths: Sequence[Path], values: Sequence[Any], seen: set[int]):
        self.paths = paths
        self.marks: dict[Path, Any] = {}
        self.tables: set[int] = set()
        self.identities: dict[Path, object] = {}
        self.contents: dict[Path, list[Any]] = {}
        self._are_flat = [self._add(*pair, seen) for pair in zip(paths, values, strict=True)]
        self._are_others = [not is_flat for is_flat in self._are_flat]
        kinds = [type(x) if flat else None for x, flat in zip(values, self._are_flat, strict=True)]
        self._are_sequences = [kind in (list, tuple) for kind in kinds]
        self._are_containers = [kind in (list, tuple, dict) for kind in kinds]
        self._fingerprint = self._fingerprint_of(values)

    def fits(self, paths: Sequence[Path], values: Sequence[Any], seen: set[int]) -> bool:
        """Whether the marks are also those of these attributes."""
        if paths != self.paths or not seen.isdisjoint(self.tables):
            return False
        try:
            return self._fingerprint_of(values) == self._fingerprint
        except ValueError:  # a value is no longer plain
            return False

    def sequences(self, values: Sequence[Any]) -> list[tuple[Path, Any]]:
        """The flat lists and tuples among the values."""
        return self._select(values, self._are_sequences)

    def containers(self, values: Sequence[Any]) -> list[Any]:
        """The flat lists, tuples and dicts among the values."""
        return list(compress(values, self._are_containers))

    def others(self, values: Sequence[Any]) -> list[tuple[Path, Any]]:
        """The attributes that have no marks here."""
        return self._select(values, self._are_others)

    def _select(self, values: Sequence[Any], flags: list[bool]) -> list[tuple[Path, Any]]:
        return list(zip(compress(self.paths, flags), compress(values, flags), strict=True))

    def _add(self, path: Path, value: Any, seen: set[int]) -> bool:
        kind = type(value)
        if kind in _ATOMS:
            self.marks[path] = value
            return True
        if kind not in (list, tuple, dict) or len(value) > MAX_ITEMS:
            return False
        if not _ATOMS.issuperset(map(type, [*value, *value.values()] if kind is dict else value)):
            return False
        if kind is dict:
            if id(value) in seen or id(value) in self.tables:
                return False
            self.tables.add(id(value))
            self.identities[path] = dict
            self.marks.update(((*path, key), item) for key, item in value.items())
            return True
        self.marks[path] = Items(value)
        if kind is list:
            self.contents[path] = list(value)
        return True

    def _fingerprint_of(self, values: Sequence[Any]) -> tuple[bytes, list[int]]:
        flat = marshal.dumps(list(compress(values, self._are_flat)), _WITHOUT_SHARING)
        return flat, list(map(id, self.containers(values)))
