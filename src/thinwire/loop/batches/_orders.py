"""Works out the batches that the other ranks' samplers give in a pass.

No message is needed: a copy of this rank's sampler is told another rank's number, and iterated.
Whether that has worked is checked by its outcome. The copy for this rank must give what the sampler
itself gives, and all ranks must arrive at one table.
"""

from __future__ import annotations

import copy
import functools
import random
import threading
import zlib
from collections.abc import Iterator
from itertools import islice
from typing import Any

import numpy as np
import torch
from torch.utils.data import Sampler

from thinwire._base import log
from thinwire.loop.base._generators import Generators

NO_RANK = "the loader's sampler doesn't divide the data by a rank that it holds"
_NO_COPY = "the other ranks' batches can't be worked out from the loader's sampler"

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

    Args:
        batches: the loader's batch sampler, which is left as it is.
        dataset: the loader's data set, which is never copied.
        rank: this process's rank.
        size: the number of ranks.

    Attributes:
        length: the batches that each rank gets.

    Raises:
        OrderError: the sampler has no length, or doesn't know its rank.
    """

    def __init__(self, batches: Any, dataset: Any, rank: int, size: int):
        self._dataset = dataset
        self._rank = rank
        self._size = size
        if not holds_rank(batches, dataset, rank):
            raise OrderError(NO_RANK)
        try:
            self.length = len(batches)
            self._before = _twin(batches, dataset, {})
        except Exception as error:  # a user's class may do anything
            log.tolerated("copying a sampler", error)
            raise OrderError(_NO_COPY) from None

    @functools.cached_property
    def global_batches(self) -> list[tuple[list[Any], ...]]:
        """For each of the pass's batches, every rank's indices. It takes an epoch's shuffle for
        each rank, so a run with equal batches doesn't ask for it.

        Raises:
            OrderError: the copies fail, or don't divide the data evenly.
        """
        generators = Generators()
        with generators.at(generators.states()):
            mark = generators.mark()
            by_rank = [self._batches_of(rank) for rank in range(self._size)]
            # Dropout draws from the same generators, and would draw more on a faster rank.
            if generators.mark() != mark:
                raise OrderError("the loader's sampler draws from a global random generator")
        if any(len(batches) != self.length for batches in by_rank):
            raise OrderError("the ranks' loaders have different numbers of batches")
        if by_rank[0] == by_rank[1]:
            raise OrderError(NO_RANK)
        return list(zip(*by_rank, strict=True))

    @functools.cached_property
    def digest(self) -> int:
        """Equal on all ranks if they have worked out the same `global_batches`."""
        digest = 0
        for global_batch in self.global_batches:
            digest = zlib.crc32(repr(global_batch).encode(), digest)
        return digest

    def _batches_of(self, rank: int) -> list[list[Any]]:
        _copying.is_on = True
        try:
            batches = _twin(self._before, self._dataset, {})
            for part in samplers_in(batches, self._dataset):
                vars(part).update(dict.fromkeys(_rank_names(part, self._rank), rank))
            return [plain_indices(batch) for batch in islice(batches, self.length + 1)]
        except OrderError:
            raise
        except Exception as error:
            log.tolerated("iterating a sampler's copy", error)
            raise OrderError(_NO_COPY) from None
        finally:
            _copying.is_on = False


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
