"""Finds a DataLoader's samplers and generators, and divides its items among the ranks."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass
from itertools import islice
from typing import Any

import torch
from torch.utils.data import DataLoader, IterableDataset

from thinwire.errors import InputError
from thinwire.loop.base._generators import EVERY, Generators


def is_plain(loader: DataLoader[Any]) -> bool:
    """Whether it goes through its data as torch's own class does."""
    return type(loader).__iter__ is DataLoader.__iter__


def check_undivided(loader: DataLoader[Any]) -> None:
    """Reject a loader whose ranks read different parts already: they'd read parts of parts.

    Raises:
        InputError: naming what divides.
    """
    for part in _samplers(loader):
        if getattr(part, "num_replicas", 1) > 1:
            raise InputError(
                f"the loader's {type(part).__name__} divides the data among the ranks already, and "
                "thinwire would divide them again: leave that sampler out (shuffle=True instead)"
            )
    if getattr(loader.dataset, "_distributed", None) is not None:  # of Hugging Face datasets
        raise InputError(
            "split_dataset_by_node() has divided the dataset already, and thinwire would divide it "
            "again: leave that call out"
        )


def _samplers(loader: DataLoader[Any]) -> list[Any]:
    batches = loader.batch_sampler
    samplers = [loader.sampler, batches, getattr(batches, "sampler", None)]
    return [sampler for sampler in samplers if sampler is not None]


def made_generators(loader: DataLoader[Any]) -> list[torch.Generator]:
    """Return the generators that a script has made for a loader."""
    generators = [getattr(owner, "generator", None) for owner in (loader, *_samplers(loader))]
    return list({id(g): g for g in generators if isinstance(g, torch.Generator)}.values())


def order_generators(loader: DataLoader[Any]) -> Generators:
    """Return the generators that may draw a loader's order. torch's samplers use only torch's."""
    torchs = all(type(sampler).__module__.startswith("torch.") for sampler in _samplers(loader))
    plain = torchs and not isinstance(loader.dataset, IterableDataset)
    return Generators(("torch",) if plain else EVERY, made_generators(loader))


def tell_epoch(loader: DataLoader[Any], epoch: int) -> None:
    """Call `set_epoch` of whatever has one: samplers, datasets of Hugging Face."""
    for owner in (loader.dataset, *_samplers(loader)):
        set_epoch: Callable[[int], None] | None = getattr(owner, "set_epoch", None)
        if set_epoch is not None:
            set_epoch(epoch)


@dataclass(frozen=True, kw_only=True)
class Division:
    """Deals one order of items to the ranks in turn: rank r gets items r, r + size, and so on.

    Where fewer than two items for each rank would be left for the last step, it and the step before
    share what they have: each item comes once, all ranks take as many steps, and no batch has a
    single sample for that reason.

    Args:
        rank: the rank whose part is returned.
        size: number of ranks.
        step: items that all ranks together take at a step; `size` or more.
        whole: an item is a batch already; then `step` is `size`.
        drop_last: leave out what is left for an incomplete step.
        even: give all ranks equally many batches, if need be by giving an item twice.
    """

    rank: int
    size: int
    step: int
    whole: bool = False
    drop_last: bool = False
    even: bool = True

    def batches(self, items: Iterable[Any], done: int = 0) -> Iterator[tuple[Any, int]]:
        """This rank's batches, each with the number of items that all ranks have then used up.

        Args:
            items: the whole order, the same on all ranks. Those of other ranks are not kept.
            done: items that are used up already.
        """
        own: list[Any] = []
        seen, last = done, None
        for last in islice(items, done, None):
            if seen % self.size == self.rank:
                own.append(last)
            seen += 1
            if seen - done == self.step + self._ahead:
                yield from self._batch(own, done, done + self.step, last)
                done += self.step
        if self.drop_last:
            return
        while done < seen:
            left = seen - done
            end = seen if left <= self.step else done + (left + 1) // 2
            yield from self._batch(own, done, end, last)
            done = end

    @property
    def _ahead(self) -> int:
        """Items that must be known to follow a step before it is given out."""
        shared = self.size > 1 and self.even and not self.drop_last and self.step >= 2 * self.size
        return 2 * self.size if shared else 0

    def _batch(self, own: list[Any], start: int, end: int, last: Any) -> Iterator[tuple[Any, int]]:
        """Take this rank's part of items start..end-1 off `own`."""
        count = self._below(end) - self._below(start)
        part, own[:count] = own[:count], []
        if not part and self.even:
            part = [last]
        if part:
            yield (part[0] if self.whole else part), end

    def _below(self, stop: int) -> int:
        """How many of items 0..stop-1 are this rank's."""
        return (stop - self.rank + self.size - 1) // self.size

    def num_batches(self, num_items: int) -> int:
        """This rank's batches of so many items."""
        full, rest = divmod(num_items, self.step)
        if self.drop_last or not rest:
            return full
        return full + (self.even or self._below(num_items) > self._below(full * self.step))

    def num_repeated(self, num_items: int) -> int:
        """Items that are given more than once, counted as often, so that ranks stay even."""
        full, rest = divmod(num_items, self.step)
        short = self.even and not self.drop_last and 0 < rest < self.size
        return self.size - rest if short and not (full and self._ahead) else 0
