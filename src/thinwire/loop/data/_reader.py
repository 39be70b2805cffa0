"""Loads the batches that a process is dealt, with the settings of the script's DataLoader.

Who gets a batch is decided elsewhere: in turn by `tw.shard`, by speed in `loop/dealing`, and on
request by a server.
"""

from __future__ import annotations

import copy
from collections import deque
from collections.abc import Iterable, Iterator
from typing import Any, TypeVar

from torch.utils.data import DataLoader, IterableDataset

from thinwire.loop.data._loaders import is_plain

Tag = TypeVar("Tag")


def batch_indices(loader: DataLoader[Any]) -> Any:
    """The sampler of which each item makes one of the loader's batches."""
    return getattr(loader, _sampler_name(loader))


def _sampler_name(loader: DataLoader[Any]) -> str:
    # Without a batch sampler, an item of the data set is a batch.
    return "sampler" if loader.batch_sampler is None else "batch_sampler"


class Reader:
    """Reads through a copy of a loader, which has workers of its own.

    Args:
        loader: The script's loader, which is left as it is.
        changed: The attributes in which the copy differs.

    Attributes:
        loader: The copy. A stream has no indices to deal, and is read by iterating over it.
    """

    def __init__(self, loader: DataLoader[Any], **changed: Any):
        # What a subclass adds in `__iter__` is not ours to do: it would happen twice.
        self.loader = copy.copy(loader) if is_plain(loader) else object.__new__(DataLoader)
        self._sampler = _DealtSampler()
        if not isinstance(loader.dataset, IterableDataset):
            changed[_sampler_name(loader)] = self._sampler
        # A DataLoader refuses to have these set.
        vars(self.loader).update(vars(loader) | changed, _iterator=None)

    def read(self, dealt: Iterable[tuple[Any, Tag]]) -> Iterator[tuple[Any, Tag]]:
        """Begin a pass, which yields each batch with its tag.

        Args:
            dealt: The indices of each batch, and a tag. Workers draw them ahead of the script, so
                only the tag shows how far the script has come. Tags keep their order, also where
                `in_order=False` lets batches overtake each other.
        """
        tags: deque[Tag] = deque()
        self._sampler.indices = _without_tags(dealt, tags)
        return ((batch, tags.popleft()) for batch in self.loader)


def _without_tags(dealt: Iterable[tuple[Any, Tag]], tags: deque[Tag]) -> Iterator[Any]:
    for indices, tag in dealt:
        tags.append(tag)
        yield indices


class _DealtSampler:
    """One object for all passes, since persistent workers keep the sampler of their first."""

    def __init__(self) -> None:
        self.indices: Iterator[Any] = iter(())

    def __iter__(self) -> Iterator[Any]:
        return self.indices


class AbstractDatasetProxy:
    """Takes a data set's place in a `Reader`. A `worker_init_fn` finds and sets the attributes of
    the data set itself. `_arguments` holds what the proxy was made from."""

    def __init__(self, dataset: Any, *more: Any):
        vars(self)["_arguments"] = dataset, *more

    def __getattr__(self, name: str) -> Any:
        return getattr(vars(self)["_arguments"][0], name)

    def __setattr__(self, name: str, value: Any) -> None:
        setattr(self._arguments[0], name, value)

    def __reduce__(self) -> Any:
        return type(self), self._arguments
