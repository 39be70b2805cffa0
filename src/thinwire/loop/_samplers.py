"""What a training goes through: a sampler that is never told its epoch gives every epoch the same
order, which is said once; and the loader begun last is remembered."""

from __future__ import annotations

import warnings
import weakref
from collections.abc import Callable, Iterator
from typing import Any

from torch.utils.data import DataLoader, DistributedSampler

from thinwire._base.torch_internals import patch

Training = Callable[[], int | None]
"""Steps taken by now; None while the loop is not training."""


class SameOrder(UserWarning):
    """A `DistributedSampler` is gone through again without `set_epoch`."""


_watching: dict[int, Training] = {}
_undo: list[Callable[[], None]] = []
_seen: weakref.WeakKeyDictionary[DistributedSampler[Any], tuple[int, int]] = (
    weakref.WeakKeyDictionary()
)
"""Epoch and steps at which each was last gone through in training."""
_last: weakref.ref[DataLoader[Any]] | None = None


def watch_samplers(training: Training) -> Callable[[], None]:
    """Warn once for each sampler that shuffles, is gone through a second time after steps were
    taken, and has had no `set_epoch` between.

    Args:
        training: of one loop.

    Returns:
        How to stop; with the last loop the classes are as they were.
    """
    key = id(training)
    if not _watching:
        _undo.append(patch("utils.data.DistributedSampler.__iter__", _iter))
        _undo.append(patch("utils.data.DataLoader.__iter__", _loader_iter))
    _watching[key] = training

    def stop() -> None:
        global _last
        _watching.pop(key, None)
        if not _watching:
            _last = None
            while _undo:
                _undo.pop()()

    return stop


def last_loader() -> DataLoader[Any] | None:
    """The one that a training went through last, if it is still there."""
    return None if _last is None else _last()


def _loader_iter(plain: Callable[..., Any], loader: DataLoader[Any]) -> Any:
    global _last
    if any(training() is not None for training in _watching.values()):
        _last = weakref.ref(loader)
    return plain(loader)


def _iter(plain: Callable[..., Any], sampler: DistributedSampler[Any]) -> Iterator[Any]:
    told = [steps for training in _watching.values() if (steps := training()) is not None]
    if told and sampler.shuffle:
        epoch, before = _seen.get(sampler, (None, 0))
        if epoch == sampler.epoch and 0 <= before < max(told):
            warnings.warn(
                f"the DistributedSampler gives the order of epoch {epoch} again, as no set_epoch() "
                "came since: every epoch has the same batches. Call sampler.set_epoch(epoch) at "
                "the beginning of each",
                SameOrder,
                stacklevel=3,
            )
            _seen[sampler] = (sampler.epoch, -1)
        elif epoch != sampler.epoch or before >= 0:
            _seen[sampler] = (sampler.epoch, max(told))
    return plain(sampler)
