"""A *mark* stands for a value at one moment: enough of it to notice that it has changed."""

from __future__ import annotations

import array
import contextlib
import dataclasses
import functools
import itertools
import math
import operator
import pickle
import random
from collections import defaultdict, deque
from collections.abc import ItemsView, Iterator, Mapping, Sequence
from typing import Any

import numpy as np
import torch

from thinwire._base.torch_internals import sparse_values, version
from thinwire.share._script.trees import PLAIN, as_bytes, plain_data

Path = tuple[Any, ...]
"""A module's name, or another holder's in angle brackets; and then attributes or keys."""


SMALL = 1 << 14
"""Values up to which a tensor is kept whole. Of a larger one, the version and a sample are kept."""


class Absent:
    """Stands for an attribute that doesn't exist."""


MAX_ITEMS = 256
"""The longest list, and the largest dict, that joiners follow."""

_SAMPLE = 61
_SMALL_ARRAY = 1 << 18
_MAX_WATCHED = 1 << 20
_MAX_NESTED = 1 << 10
_NESTED = (list, dict, set)
_DATA = (*PLAIN, *_NESTED, tuple, np.generic, np.ndarray)

_UNWRITTEN = ("", "<__main__>", "cell_contents", "_content", "_val")
"""The parts of a path that no user writes. The last two are OmegaConf's."""

GENERATORS = (random.Random, np.random.RandomState, np.random.Generator, torch.Generator)


class Kept:
    """A tensor's value, or for a large or sparse tensor enough to notice a change.

    Args:
        by_version: Keep no value at all. That spares a card the work for thousands of scales.
        is_copied: If not, the values are a view until `Views` has copied them.
        data: The `plain_data` of a dense tensor, if the caller has it.

    Attributes:
        vector: Holds the values at `place`, in bytes. Marks that were copied together share it.
    """

    def __init__(
        self,
        tensor: torch.Tensor,
        by_version: bool = False,
        is_copied: bool = True,
        data: torch.Tensor | None = None,
    ):
        is_dense = tensor.layout == torch.strided
        shape = tensor.shape
        self.identity = id(tensor)
        self.is_whole = is_dense and not by_version and shape.numel() <= SMALL
        self.layout: tuple[Any, ...] = (shape, tensor.dtype, tensor.device)
        if by_version:
            data = _NOTHING
        elif data is None:
            data = plain_data(tensor) if is_dense else sparse_values(tensor)
        if not self.is_whole:
            writes = 0 if tensor.is_inference() else version(tensor)
            self.layout += (id(tensor), writes, data.shape)
            data = data if by_version else _sample_of(data)
        self.vector: torch.Tensor | None = None
        self.place = range(0)
        self._shape = data.shape
        self._values: torch.Tensor | None = data.clone() if is_copied else data

    @property
    def values(self) -> torch.Tensor:
        """The tensor's values, or the sample."""
        if self._values is None:
            assert self.vector is not None
            start = self.place.start // self.vector.itemsize
            self._values = self.vector[start : start + self._shape.numel()].view(self._shape)
        return self._values

    @property
    def has_values(self) -> bool:
        """False if it goes by the version alone."""
        return self._values is not _NOTHING

    def copied_to(self, vector: torch.Tensor | None, place: range) -> Kept:
        """The same mark, with a copy of its values. Without a vector, it holds no memory."""
        mark = object.__new__(Kept)
        vars(mark).update(vars(self), vector=vector, place=place, _values=None)
        return mark


_NOTHING = torch.zeros(0, device="cpu")


def _sample_of(data: torch.Tensor) -> torch.Tensor:
    if not data.is_contiguous():
        return data[_sample(data.shape, _SAMPLE if data.ndim == 1 else 8)]
    count = data.numel()
    stride = count // _SAMPLE + 1
    return data.data.as_strided_((-(-count // stride),), (stride,))


def _sample(shape: Sequence[int], count: int) -> tuple[slice, ...]:
    return tuple(slice(None, None, size // count + 1) for size in shape)


class Array:
    """A numpy array's values, or a sample of a large one's."""

    def __init__(self, values: np.ndarray):
        self.identity = id(values)
        self.is_whole = values.size <= _SMALL_ARRAY
        self.size = values.nbytes
        self.layout = (values.shape, values.dtype, self.is_whole or id(values))
        self.values = np.array(values if self.is_whole else values[_sample(values.shape, 8)])


class Items:
    """The items of a container or a table. Unless they are few and plain, only a digest."""

    def __init__(self, container: Any, digests: Digests | None = None):
        self.identity = id(container)
        self.kind = type(container)
        self.length = len(container)
        is_sequence = isinstance(container, list | tuple | set | deque)
        self.is_whole = self.length <= MAX_ITEMS and is_sequence and all(map(is_plain, container))
        self.values: Any = None
        if self.is_whole:
            self.values = list(container)
        elif self.length <= _MAX_WATCHED:
            self.values = (digests or Digests()).of(container)


def is_table(value: Any) -> bool:
    """Whether it keeps numbers in memory of its own, and is no tensor or numpy array."""
    is_pandas = type(value).__module__.partition(".")[0] == "pandas" and hasattr(value, "iloc")
    return is_pandas or isinstance(value, bytearray | array.array)


class Digests:
    """The digests of the containers in one reading of a model.

    Hashing a million items takes forty times as long as comparing them with a copy. So a long
    container that equals its copy from the last reading keeps its digest.
    """

    def __init__(self, last: Digests | None = None):
        self._last = last._known if last else {}
        self._known: dict[int, tuple[list[list[Any]], int]] = {}

    def of(self, container: Any) -> int:
        """A number that changes with the items, and with those of the containers among them."""
        if is_table(container):
            return _digest_of_table(container)
        items = _as_list(container)
        lists = [items]
        lengths: tuple[int, ...] = ()
        if items and isinstance(items[0], _NESTED):  # such as each example's losses so far
            if len(items) <= _MAX_NESTED:
                lists += [_as_list(x) for x in items if isinstance(x, _NESTED)]
            else:
                lengths = _lengths(items)
        return hash((self._digest_of_ids(id(container), lists), lengths))

    def copy(self, container: Any) -> list[Any]:
        """The items of a container that has a digest, in a list that nobody may change."""
        known = self._known.get(id(container))
        return known[0][0] if known else list(container)

    def finish(self) -> None:
        """Forget the containers that this reading hasn't met."""
        self._last = {}

    def _digest_of_ids(self, key: int, lists: list[list[Any]]) -> int:
        if (known := self._last.get(key)) is not None:
            with contextlib.suppress(Exception):  # `==` may fail for an item that is new
                if lists == known[0]:
                    self._known[key] = known
                    return known[1]
        digest = hash(tuple(hash(tuple(map(id, items))) for items in lists))
        kinds = set(map(type, itertools.chain.from_iterable(lists)))
        # A copy may keep neither a model nor a card's memory alive.
        if sum(map(len, lists)) > MAX_ITEMS and all(issubclass(x, _DATA) for x in kinds):
            self._known[key] = list(map(list, lists)), digest
        return digest


def _as_list(container: Any) -> list[Any]:
    if type(container) is list:
        return container
    return list(container.values() if isinstance(container, dict) else container)


def _lengths(items: list[Any]) -> tuple[int, ...]:
    try:
        return tuple(map(len, items))
    except TypeError:
        return tuple(len(x) for x in items if isinstance(x, _NESTED))


def _digest_of_table(table: Any) -> int:
    if isinstance(table, bytearray | array.array):
        return hash(bytes(table))
    frame = table if table.ndim == 2 else table.to_frame()
    return hash((frame.shape, frame.select_dtypes(["number", "bool"]).to_numpy(float).tobytes()))


class Drawn:
    """The position of a random generator that the script keeps for itself."""

    def __init__(self, generator: Any):
        self.position = pickle.dumps(_position(generator))

    def rewind(self, generator: Any) -> None:
        """Put the generator back at this position."""
        position = pickle.loads(self.position)
        if isinstance(generator, np.random.Generator):
            generator.bit_generator.state = position
        elif isinstance(generator, torch.Generator):
            generator.set_state(torch.from_numpy(position))
        elif isinstance(generator, random.Random):
            generator.setstate(position)
        else:
            generator.set_state(position)


def _position(generator: Any) -> Any:
    if isinstance(generator, np.random.Generator):
        return generator.bit_generator.state
    if isinstance(generator, torch.Generator):
        return generator.get_state().numpy()
    return generator.getstate() if isinstance(generator, random.Random) else generator.get_state()


@dataclasses.dataclass(frozen=True)
class Code:
    """A function, or a module's hooks. They can't be sent, so a change calls for a check."""

    name: str


def same(a: Any, b: Any) -> bool:
    """Whether two marks stand for the same value."""
    if a is b:
        return True
    if type(a) is not type(b):
        return False
    if isinstance(a, Kept):
        return a.layout == b.layout and torch.equal(as_bytes(a.values), as_bytes(b.values))
    if isinstance(a, Items):
        return a.length == b.length and a.values == b.values
    if isinstance(a, Array):
        return a.layout == b.layout and a.values.tobytes() == b.values.tobytes()
    if isinstance(a, Drawn):
        return a.position == b.position
    return bool(a == b or (a != a and b != b))


def alike(a: Any, b: Any) -> bool:
    """As `same`, but two large tensors may be different objects."""
    if isinstance(a, Kept) and isinstance(b, Kept):
        return a.layout[:3] == b.layout[:3] and torch.equal(a.values, b.values)
    return same(a, b)


def is_in_place(before: Any, after: Any) -> bool:
    """Whether two marks are those of one tensor, array or container."""
    return isinstance(before, Kept | Array | Items) and before.identity == getattr(
        after, "identity", None
    )


class Copies:
    """The values of many tensors' marks at one moment, in one vector.

    Args:
        blanks: The marks without their values. Those of other moments share this table.

    Attributes:
        whole: One mark that changes with any of them.
    """

    def __init__(self, blanks: Mapping[Path, Kept], vector: torch.Tensor):
        self.blanks = blanks
        self.whole = Kept(_NOTHING, is_copied=False).copied_to(vector, range(vector.nbytes))
        self.whole.layout = (vector.shape, vector.dtype, vector.device)
        self._vector = vector

    def mark(self, path: Path) -> Kept:
        """One of the marks."""
        blank = self.blanks[path]
        return blank.copied_to(self._vector, blank.place)

    def marks(self) -> dict[Path, Kept]:
        """All of them."""
        return {
            path: blank.copied_to(self._vector, blank.place) for path, blank in self.blanks.items()
        }


class _Base:
    """The marks of a reading that has walked through the model. Its updates share them."""

    def __init__(self, marks: dict[Path, Any]):
        self.marks = marks

    @functools.cached_property
    def positions(self) -> dict[Path, int]:
        return dict(zip(self.marks, itertools.count()))


class Marks(Mapping[Path, Any]):
    """A reading's marks, by their paths.

    A large model has tens of thousands, and few of them change. So the marks of an updated reading
    hold only what may have changed, and `differences` compares only that.

    Args:
        marks: All marks. Those that `copies` have are blank here.
    """

    def __init__(self, marks: dict[Path, Any], copies: Sequence[Copies]):
        self._base = _Base(marks)
        self._copies = copies
        self._newer: dict[Path, Any] = {}

    def updated(self, newer: Mapping[Path, Any], copies: Sequence[Copies] | None = None) -> Marks:
        """The same marks, apart from these. `copies` are later ones of the same tensors."""
        marks = Marks({}, self._copies if copies is None else copies)
        marks._base = self._base
        marks._newer = {**self._newer, **newer}
        return marks

    def __or__(self, newer: Mapping[Path, Any]) -> Marks:
        return self.updated(newer)

    def __getitem__(self, path: Path) -> Any:
        if path in self._newer:
            return self._newer[path]
        mark = self._base.marks[path]
        for copies in self._copies if type(mark) is Kept else ():
            if path in copies.blanks:
                return copies.mark(path)
        return mark

    def __contains__(self, path: object) -> bool:
        return path in self._base.marks or path in self._newer

    def __iter__(self) -> Iterator[Path]:
        return iter(self.table)

    def __len__(self) -> int:
        return len(self.table)

    def items(self) -> ItemsView[Path, Any]:
        """As a dict's."""
        return self.table.items()

    @functools.cached_property
    def table(self) -> dict[Path, Any]:
        """All marks in a dict, which nobody may change."""
        table = self._base.marks.copy()
        for copies in self._copies:
            table.update(copies.marks())
        table.update(self._newer)
        return table

    def changed_since(self, earlier: Marks) -> list[Path]:
        """See `differences`."""
        if earlier._base is not self._base:
            return _differences(earlier.table, self.table)
        paths = [*earlier._newer, *self._newer]
        before = {path: earlier.get(path, Absent) for path in paths}
        after = {path: self.get(path, Absent) for path in paths}
        # A whole vector gets a path of its own, so that all is compared for one wait on a GPU.
        vectors = list(zip(earlier._copies, self._copies, strict=True))
        for old, new in vectors:
            before[old, new] = old.whole
            after[old, new] = new.whole
        changed = set(_differences(before, after))
        for old, new in changed.intersection(vectors):
            changed.remove((old, new))
            changed.update(x for x in _differences(old.marks(), new.marks()) if x not in before)
        if len(changed) < 2:
            return list(changed)
        positions = self._base.positions
        return sorted(changed, key=lambda path: (positions.get(path, math.inf), str(path)))


def differences(before: Mapping[Path, Any], after: Mapping[Path, Any]) -> list[Path]:
    """The paths that have changed, come or gone."""
    if isinstance(before, Marks) and isinstance(after, Marks):
        return after.changed_since(before)
    return _differences(*(x.table if isinstance(x, Marks) else x for x in (before, after)))


def _differences(before: Mapping[Path, Any], after: Mapping[Path, Any]) -> list[Path]:
    paths = list(after)
    has_same_paths = paths == list(before)
    earlier = before.values() if has_same_paths else [before.get(x, Absent) for x in paths]
    triples = zip(paths, earlier, after.values(), strict=True)
    changed: dict[Path, bool] = {}
    tensors: dict[torch.device, dict[Path, tuple[Kept, Kept]]] = defaultdict(dict)
    for path, old, new in itertools.compress(
        triples, map(operator.is_not, earlier, after.values())
    ):
        if not (type(old) is type(new) is Kept and old.layout == new.layout):
            changed[path] = not same(old, new)
        elif new.vector is not None or new.values.numel():
            changed[path] = False
            tensors[new.layout[2]][path] = old, new
    for pairs in tensors.values():
        changed.update(zip(pairs, _unequal(list(pairs.values())), strict=True))
    gone = () if has_same_paths else (path for path in before if path not in after)
    return [*filter(changed.get, changed), *gone]


def _unequal(pairs: list[tuple[Kept, Kept]]) -> list[bool]:
    """Which pairs have other values. Asking for each pair would wait for a card each time."""
    compared: dict[object, tuple[Any, Any]] = {}
    places = []
    for old, new in pairs:
        vectors = old.vector, new.vector
        place = new.place
        key: object = (id(old.vector), id(new.vector))
        if not _lie_alike(old, new):
            vectors = old.values, new.values
            place = range(new.values.nbytes)
            key = len(places)
        compared[key] = vectors
        places.append((key, place))
    olds, news = (list(map(as_bytes, side)) for side in zip(*compared.values(), strict=True))
    if _are_equal(olds, news):
        return [False] * len(pairs)
    differs = (_joined(olds) != _joined(news)).cpu().numpy()
    starts = dict(zip(compared, itertools.accumulate(map(len, olds), initial=0), strict=False))
    return [bool(differs[starts[key] :][x.start : x.stop].any()) for key, x in places]


def _lie_alike(old: Kept, new: Kept) -> bool:
    """Whether comparing the two whole vectors compares these marks."""
    if old.vector is None or new.vector is None:
        return False
    if old.place is new.place:  # the same `Views` has copied both
        return True
    return old.place == new.place and old.vector.nbytes == new.vector.nbytes


def _are_equal(olds: list[torch.Tensor], news: list[torch.Tensor]) -> bool:
    if olds[0].is_cpu:  # torch compares bytes there one at a time
        return all(map(np.array_equal, map(_as_words, olds), map(_as_words, news)))
    return torch.equal(_joined(olds), _joined(news))


def _joined(vectors: list[torch.Tensor]) -> torch.Tensor:
    return vectors[0] if len(vectors) == 1 else torch.cat(vectors)


def _as_words(content: torch.Tensor) -> np.ndarray:
    return content.numpy().view(f"u{math.gcd(len(content), 8)}")


def is_plain(value: Any) -> bool:
    """Whether it is a number, a text or None, or a short tuple of those."""
    if type(value) is tuple:
        return len(value) <= MAX_ITEMS and all(map(is_plain, value))
    return isinstance(value, (*PLAIN, np.number))


def name_of(path: Path) -> str:
    """A path as the user would write it."""
    return ".".join(str(part).strip("<>") for part in path if part not in _UNWRITTEN)
