"""Works out the batches that the other ranks' samplers give in a pass.

No message is needed: a copy of this rank's sampler is told another rank's number, and iterated.
Whether that has worked is checked by its outcome. The copy for this rank must give what the sampler
itself gives, and all ranks must arrive at the same batches.
"""

from __future__ import annotations

import contextlib
import copy
import functools
import random
import threading
import zlib
from collections import deque
from collections.abc import Callable, Iterator
from itertools import islice
from typing import Any, TypeAlias

import numpy as np
import torch
from torch.utils.data import Sampler

from thinwire._base import log
from thinwire.loop.base._generators import Generators

GlobalIndices: TypeAlias = tuple[list[Any], ...]
"""Every rank's indices in one global batch."""

NO_RANK = "the loader's sampler doesn't divide the data by a rank that it holds"
_NO_COPY = "the other ranks' batches can't be worked out from the loader's sampler"
_OTHER_LENGTHS = "the ranks' loaders have different numbers of batches"

_LONGEST_TABLE = 1 << 20
"""Batches of a pass. Some endless samplers claim a huge length."""

_KEPT_DIGESTS = 1024
"""Of an endless pass. A loader's workers draw far fewer batches ahead of the training."""

_GENERATORS = (random.Random, np.random.Generator, np.random.RandomState, torch.Generator)

_DEPTH = 6
"""Samplers inside samplers. Accelerate's resumed loader has four, as Lightning's wrapper has."""

_copying = threading.local()


class OrderError(Exception):
    """The other ranks' batches can't be worked out. The text completes "because …"."""


def refuse_collective() -> None:
    """Keep a sampler's copy from calling a collective, for which no other rank would come."""
    if getattr(_copying, "is_on", False):
        raise OrderError("the loader's sampler waits for the other ranks")


class Order:
    """All ranks' batches of one pass. Make it before the pass draws its first batch.

    An epoch's batches are worked out at once, in a table. A sampler that has no end, as YOLO's, is
    followed batch by batch instead. Nothing is worked out before it is asked for, since that takes
    an epoch's shuffle for each rank, and a run with equal batches doesn't need it.

    Args:
        batches: the loader's batch sampler, which is left as it is.
        dataset: the loader's data set, which is never copied.
        rank: this process's rank.
        size: the number of ranks.

    Raises:
        OrderError: the sampler can't be copied, or doesn't know its rank.
    """

    def __init__(self, batches: Any, dataset: Any, rank: int, size: int):
        self._dataset = dataset
        self._rank = rank
        self._size = size
        self._samplers = list(samplers_in(batches, dataset))
        if not holds_rank(batches, dataset, rank):
            raise OrderError(NO_RANK)
        with _as_copy():
            self._length = _length_of(batches)
            self._before = _twin(batches, dataset, {})
        self._attributes = self._read_attributes()
        # By the index of the batch that came next: what the script has set in each sampler.
        self._changes: dict[int, list[dict[str, Any]]] = {}
        self._lock = threading.Lock()  # a thread may prefetch while the script reports
        self._num_followed = 0
        self._latest: GlobalIndices = ()
        self._digests = deque([0], maxlen=_KEPT_DIGESTS)

    def draw(self, index: int, plain: Callable[[], Any]) -> Any:
        """Have the sampler itself give a batch. Inside an endless pass the script calls
        `set_epoch` between two batches, which the copies must later see at the same place."""
        changes = [
            {name: value for name, value in now.items() if _is_new_setting(value, old.get(name))}
            for old, now in zip(self._attributes, self._read_attributes(), strict=True)
        ]
        if any(changes):
            self._changes[index] = changes
        batch = plain()
        self._attributes = self._read_attributes()
        return batch

    def global_batch(self, index: int) -> GlobalIndices:
        """Every rank's indices in the batch that has just been drawn; none if the copies have none.

        Raises:
            OrderError: the copies fail, or don't divide the data evenly.
        """
        if self._table is not None:
            return self._table[index] if index < len(self._table) else ()
        with self._lock:
            self._follow(index)
            return self._latest

    def digest(self, index: int) -> tuple[int, int]:
        """A place in the pass, and a number that is equal on all ranks which have worked out the
        same batches and give the same place. `index` is that of a batch that has been drawn.

        Raises:
            OrderError: see `global_batch`.
        """
        if self._table is not None:
            return 0, self._table_digest
        with self._lock:
            self._follow(index)
            index = max(index, self._num_followed - len(self._digests))
            return index, self._digests[index - self._num_followed]

    def _read_attributes(self) -> list[dict[str, Any]]:
        return [dict(getattr(part, "__dict__", {})) for part in self._samplers]

    def _copy_for(self, rank: int) -> Any:
        batches = _twin(self._before, self._dataset, {})
        for part in samplers_in(batches, self._dataset):
            for name in _rank_names(part, self._rank):
                vars(part)[name] = rank
        return batches

    @functools.cached_property
    def _table(self) -> list[GlobalIndices] | None:
        """None if the sampler has no length, or goes on beyond it."""
        if (length := self._length) is None:
            return None
        with _without_global_draws(), _as_copy():
            by_rank = [
                [plain_indices(batch) for batch in islice(self._copy_for(rank), length + 1)]
                for rank in range(self._size)
            ]
        if all(len(batches) > length for batches in by_rank):
            return None
        if any(len(batches) != length for batches in by_rank):
            raise OrderError(_OTHER_LENGTHS)
        if by_rank[0] == by_rank[1]:
            raise OrderError(NO_RANK)
        return list(zip(*by_rank, strict=True))

    @functools.cached_property
    def _table_digest(self) -> int:
        return functools.reduce(_with_digest, self._table or (), 0)

    @functools.cached_property
    def _copies(self) -> list[tuple[list[Any], Iterator[Any]]]:
        """For each rank: the samplers in its copy, and the iterator over its batches."""
        copies = map(self._copy_for, range(self._size))
        return [(list(samplers_in(batches, self._dataset)), iter(batches)) for batches in copies]

    def _follow(self, index: int) -> None:
        """Step the copies up to that batch."""
        if not self._num_followed:
            # That check is too slow for each batch. Later draws make the copies' batches differ.
            with _without_global_draws():
                self._step_copies()
            if self._latest[0] == self._latest[1]:
                raise OrderError(NO_RANK)
        while self._num_followed <= index:
            self._step_copies()

    def _step_copies(self) -> None:
        changes = self._changes.pop(self._num_followed, ())
        by_rank = []
        with _as_copy():
            for samplers, batches in self._copies:
                for sampler, settings in zip(samplers, changes, strict=False):
                    getattr(sampler, "__dict__", {}).update(settings)
                if (batch := next(batches, None)) is None:
                    raise OrderError(_OTHER_LENGTHS)
                by_rank.append(plain_indices(batch))
        self._latest = tuple(by_rank)
        self._digests.append(_with_digest(self._digests[-1], self._latest))
        self._num_followed += 1


def _length_of(batches: Any) -> int | None:
    try:
        length = len(batches)
    except (TypeError, NotImplementedError, OverflowError):
        return None
    return length if length <= _LONGEST_TABLE else None


def _is_new_setting(value: Any, old: Any) -> bool:
    """Any other kind of change makes the copies' batches differ, which is noticed."""
    return value is not old and isinstance(value, int | float | str)


def _with_digest(digest: int, global_batch: GlobalIndices) -> int:
    return zlib.crc32(repr(global_batch).encode(), digest)


@contextlib.contextmanager
def _as_copy() -> Iterator[None]:
    """Within, a sampler's code runs for thinwire, so its errors aren't the script's."""
    _copying.is_on = True
    try:
        yield
    except OrderError:
        raise
    except Exception as error:  # a user's class may do anything
        log.tolerated("copying a sampler, or iterating the copy", error)
        raise OrderError(_NO_COPY) from None
    finally:
        _copying.is_on = False


@contextlib.contextmanager
def _without_global_draws() -> Iterator[None]:
    generators = Generators()
    with generators.at(generators.states()):
        mark = generators.mark()
        yield
        # Dropout draws from the same generators, and would draw more on a faster rank.
        if generators.mark() != mark:
            raise OrderError("the loader's sampler draws from a global random generator")


def plain_indices(batch: Any) -> list[Any]:
    """A batch's indices as a list of Python's values, which can be compared and hashed alike."""
    if hasattr(batch, "tolist"):
        return batch.tolist()
    return [index.tolist() if hasattr(index, "tolist") else index for index in batch]


def samplers_in(sampler: Any, dataset: Any, depth: int = _DEPTH) -> Iterator[Any]:
    """A sampler and those inside it."""
    yield sampler
    for name, value in getattr(sampler, "__dict__", {}).items():
        if depth and value is not dataset and _leads_to_sampler(name, value):
            yield from samplers_in(value, dataset, depth - 1)


def holds_rank(batches: Any, dataset: Any, rank: int) -> bool:
    """Whether a batch sampler, or a sampler inside it, divides the data by this process's rank."""
    return any(_rank_names(part, rank) for part in samplers_in(batches, dataset))


def _leads_to_sampler(name: str, value: Any) -> bool:
    attributes = getattr(value, "__dict__", None)
    if attributes is None or isinstance(value, type):
        return False
    if isinstance(value, Sampler) or ("sampler" in name and hasattr(value, "__iter__")):
        return True
    # Lightning shows a script's sampler to a DistributedSampler as a data set.
    return isinstance(attributes.get("_sampler"), Sampler)


def _rank_names(sampler: Any, rank: int) -> list[str]:
    attributes = getattr(sampler, "__dict__", {})
    names = [name for name in attributes if name.endswith(("rank", "process_index"))]
    return [name for name in names if type(attributes[name]) is int and attributes[name] == rank]


def _twin(sampler: Any, dataset: Any, twins: dict[int, Any], depth: int = _DEPTH) -> Any:
    """A copy whose iteration leaves the sampler as it was. A deep copy could reach a model."""
    twin = twins[id(sampler)] = copy.copy(sampler)
    for name, value in getattr(sampler, "__dict__", {}).items():
        if value is dataset:
            continue
        if id(value) in twins:
            vars(twin)[name] = twins[id(value)]
        elif depth and _leads_to_sampler(name, value):
            vars(twin)[name] = _twin(value, dataset, twins, depth - 1)
        else:
            vars(twin)[name] = _own_copy(value)
    return twin


def _own_copy(value: Any) -> Any:
    """Copy what a sampler may draw from, or shuffle in place: generators, and indices."""
    if isinstance(value, _GENERATORS):
        return copy.deepcopy(value)
    if isinstance(value, Iterator):  # may not allow a copy, and the sampler needs what it yields
        return iter(())
    if isinstance(value, np.ndarray) and value.ndim == 1 and not isinstance(value, np.memmap):
        return value.copy()
    if isinstance(value, torch.Tensor) and value.dim() == 1:
        return value.clone()
    if isinstance(value, dict):  # of the indices by class or by length
        twin = copy.copy(value)
        twin.update({key: _own_copy(part) for key, part in value.items()})
        return twin
    if isinstance(value, list) and value and isinstance(value[0], list | np.ndarray):
        return [_own_copy(part) for part in value]
    return copy.copy(value) if isinstance(value, list | set) else value
