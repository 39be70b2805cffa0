"""Finds the passes over a DataLoader in which an unedited script trains, and has them dealt."""

from __future__ import annotations

import contextlib
import sys
from collections.abc import Callable, Iterable, Iterator
from itertools import chain
from typing import Any, cast

from torch.utils.data import BatchSampler, DataLoader, DistributedSampler

from thinwire._base.patching import this_thread
from thinwire.loop.core._division import Mode, Obstacle
from thinwire.loop.core._running import running
from thinwire.loop.data._loaders import is_plain
from thinwire.loop.dealing._epoch import Epochs, OwnBatches, order_of
from thinwire.loop.dealing._old_checkpoints import load_without_stand_in
from thinwire.loop.dealing._source import why_loop_stops
from thinwire.loop.dealing._training import WATCHED, Training
from thinwire.loop.hooks._base import AbstractHook
from thinwire.loop.hooks._muted import LoopHook
from thinwire.loop.observer._listeners import Listener
from thinwire.loop.observer._observer import observer


class DealtLoaders:
    """Watches all DataLoaders from now on, since a pass begins before the method does.

    Attributes:
        undo: ends that.
    """

    def __init__(self) -> None:
        self._trainings: dict[AbstractHook, Training] = {}
        self._training: Training | None = None
        self._epochs: Epochs | None = None
        self.undo = contextlib.ExitStack()
        self.undo.callback(observer.loader.listen(Listener.ON_DEMAND, self._iter))
        self.undo.callback(observer.load.listen(Listener.ON_DEMAND, load_without_stand_in))
        self._thread = this_thread()
        self._watched_kinds: set[type] = set()

    def follow(self, hook: AbstractHook) -> None:
        """Deal for this hook. Call it after the forward pass that begins each of its stages."""
        known = self._trainings.get(hook)
        is_new = known is None or known.loops is not hook.loops
        if is_new and isinstance(hook, LoopHook) and hook.sharing is not None and not hook.closed:
            self._training = self._trainings[hook] = Training(hook)
            self._epochs = None
            hook.undo.callback(self._trainings.pop, hook)
            hook.undo.callback(lambda: self._epochs and self._epochs.dealer.close())

    def _last_of(self, loader: Any) -> Epochs | None:
        last = self._epochs
        return last if last and last.has_dealt and last.loader is loader else None

    def _len(self, plain: Callable[[Any], int], asked: Any) -> int:
        """DDP's length, except in the lines that take a mean or look for the last batch."""
        last, training = self._epochs, self._training
        if last is None or training is None or not last.has_dealt:
            return plain(asked)
        frame = sys._getframe(1)
        while frame.f_back and frame.f_globals.get("__name__", "").startswith("thinwire."):
            frame = frame.f_back
        if (frame.f_code.co_filename, frame.f_lineno) in training.check.own_lengths:
            if asked is last.loader or asked is last.loader.batch_sampler:
                return last.length
            if asked is last.loader.batch_sampler.sampler and last.num_samples is not None:
                return last.num_samples
        return plain(asked)

    def _watch_lengths(self, *kinds: type) -> None:
        for kind in set(kinds) - self._watched_kinds:
            self._watched_kinds.add(kind)
            self.undo.callback(observer.length(kind).listen(Listener.ON_DEMAND, self._len))

    def _iter(self, plain: Callable[[Any], Iterator[Any]], loader: Any) -> Iterator[Any]:
        training = self._training
        if not _is_divided(loader) or (training and training.busy):
            return plain(loader)
        if last := self._last_of(loader):
            last.length, last.num_samples = len(loader.batch_sampler), None
        if last and training and not (training.refused or training.loops[0].closed):
            own = _by_dealer(last)
        else:
            own = plain(loader)
        one_pass = cast(_Pass, _Pass.from_iterable(self._runs(loader, OwnBatches(own))))
        one_pass.length = len(loader)
        return one_pass

    def _runs(self, loader: Any, own: OwnBatches) -> Iterator[Iterable[Any]]:
        """A pass as runs of batches. It is as under DDP until the script takes a step, since it may
        only evaluate."""
        before = self._training
        counts = (before.attempts, before.collectives) if before else (0, 0)
        given = 0
        while (batch := next(iter(own), own)) is not own:
            given += 1
            yield (batch,)
            training = self._training
            attempts, collectives = counts if training is before else (0, 0)
            if training is None or training.attempts == attempts:
                continue
            if reason := self._why_not(training, loader, given):
                for known in self._trainings.values():
                    known.division.keep_steps_equal(Obstacle(reason))
            elif not (training.refused or training.busy):
                if self._epochs is None or self._epochs.loader is not loader:
                    self._epochs = Epochs(training, loader, given)
                epochs = self._epochs
                if (yield from epochs.wait_for_method(own, given, collectives)):
                    self._watch_lengths(DataLoader)
                    yield epochs.batches(own)
                if epochs.has_dealt:
                    # No sooner, since unequal batches must see who asks for a sampler's length.
                    batches = loader.batch_sampler
                    self._watch_lengths(type(batches), type(batches.sampler))
            yield own
            return

    def _why_not(self, training: Training, loader: Any, passes: int) -> str:
        """An obstacle that all ranks see."""
        comm, sampler = training.loops[0].comm, loader.batch_sampler.sampler
        if this_thread() != self._thread:
            return "another thread reads the loader"
        if reason := why_loop_stops():
            return reason
        if list(running) != training.loops:
            return "the script trains several models"
        if training.division.mode is Mode.UNEQUAL_BATCHES and training.deals:
            return "their batches have unequal sizes instead"
        if (sampler.rank, sampler.num_replicas) != (comm.rank, comm.size):
            return "the DistributedSampler doesn't divide the data among all ranks"
        if loader.num_workers > 1 and not getattr(loader, "in_order", True):
            return "the loader has in_order=False, so it is unknown which batches a rank has had"
        if len(loader) <= (1 + WATCHED) * passes and not training.has_dealt:
            # A resumed script may have skipped those batches.
            few = f"an epoch has no more than {1 + WATCHED} steps"
            return training.check.why_it_tells(loader) or few
        return ""


class _Pass(chain[Any]):
    """An iterator with a length, as torch's is. It chains runs of batches, so that no code of this
    folder is called inside a run that comes from torch."""

    length: int

    def __len__(self) -> int:
        return self.length


def _by_dealer(last: Epochs) -> Iterator[Any]:
    """A rank's own batches, by workers that can go on with dealt ones."""
    dealer = last.dealer
    dealer.end_epoch()
    dealer.order, dealer.num_batches = order_of(last.loader), last.length
    yield from dealer.take_own(range(dealer.num_batches))
    dealer.end_epoch()


def _is_divided(loader: Any) -> bool:
    """Whether this rank can work out the other ranks' batches."""
    batches = loader.batch_sampler
    if not is_plain(loader) or type(batches) is not BatchSampler:
        return False
    return type(batches.sampler).__iter__ is DistributedSampler.__iter__
