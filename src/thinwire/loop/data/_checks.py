"""Warnings about the ranks' data.

They cover a sampler that repeats its order for lack of `set_epoch`, ranks that divide data sets
that differ, and ranks that all train on the same samples.
"""

from __future__ import annotations

import contextlib
import functools
import hashlib
import os
import warnings
import weakref
from collections.abc import Callable, Iterator, Mapping, Sequence, Sized
from pathlib import Path
from typing import Any

import numpy as np
import torch
from torch.utils.data import DataLoader, DistributedSampler, IterableDataset

from thinwire._base.advice import worded
from thinwire._base.torch_internals import tree_leaves, without_subclasses
from thinwire.loop.base._control import AbstractGather, Control, LoopComm
from thinwire.loop.observer._listeners import Listener
from thinwire.loop.observer._observer import observer
from thinwire.tasks.fingerprint import data_difference, data_fingerprint
from thinwire.wire.base import Comm, Task
from thinwire.wire.virtual.remote import RemoteComm

Training = Callable[[], int | None]
"""Steps taken by now; None while the loop is not training."""

sharded_loaders: weakref.WeakValueDictionary[int, Any] = weakref.WeakValueDictionary()
"""The loaders that `shard` has made for several ranks, in the order in which it made them."""

_ELEMENTS = 4096
_ITEMS = 16
_OBJECTS = 2000

OWN_DATA = "THINWIRE_OWN_DATA"
"""Is 1 where the user says that the hosts' data differ on purpose."""


class SameOrder(UserWarning):
    """A `DistributedSampler` is gone through again without `set_epoch`."""


_seen: weakref.WeakKeyDictionary[DistributedSampler[Any], tuple[int, int]] = (
    weakref.WeakKeyDictionary()
)
"""The epoch and the steps at which a training last iterated over each sampler. The steps are -1
once it has been warned of."""
_repeated: weakref.WeakKeyDictionary[DistributedSampler[Any], int] = weakref.WeakKeyDictionary()
"""The samplers that have begun an order again since the last step, with that order's epoch."""
_last: weakref.ref[DataLoader[Any]] | None = None
_trainings: list[Training] = []
_listening = contextlib.ExitStack()


def watch_samplers(training: Training) -> Callable[[], None]:
    """Warn once for each sampler that shuffles, is gone through a second time after steps were
    taken, and has had no `set_epoch` between. `warn_of_repeated_orders` gives that warning.

    Args:
        training: returns one loop's steps.

    Returns:
        How to stop; with the last loop the classes are as they were.
    """
    if not _trainings:
        _listening.callback(observer.sampler.listen(Listener.DATA, _iter))
        _listening.callback(observer.loader.listen(Listener.DATA, _loader_iter))
    _trainings.append(training)

    def stop() -> None:
        global _last
        _trainings.remove(training)
        if not _trainings:
            _listening.close()
            _last = None

    return stop


def expect_lookup(sampler: DistributedSampler[Any]) -> None:
    """The sampler's next iteration only looks up the order of the pass that is under way."""
    _, steps = _seen.get(sampler, (0, 0))
    if steps >= 0:
        _seen.pop(sampler, None)


def last_loader() -> DataLoader[Any] | None:
    """Return the loader that a training iterated over last, if it still exists."""
    return None if _last is None else _last()


def _loader_iter(plain: Callable[..., Any], loader: DataLoader[Any]) -> Any:
    global _last
    if any(training() is not None for training in _trainings):
        _last = weakref.ref(loader)
    return plain(loader)


def _iter(plain: Callable[..., Any], sampler: DistributedSampler[Any]) -> Iterator[Any]:
    counts = [steps for training in _trainings if (steps := training()) is not None]
    if counts and sampler.shuffle:
        epoch, before = _seen.get(sampler, (None, 0))
        if epoch == sampler.epoch and 0 <= before < max(counts):
            _repeated[sampler] = sampler.epoch
        if epoch != sampler.epoch or before >= 0:
            _seen[sampler] = (sampler.epoch, max(counts))
    return plain(sampler)


def warn_of_repeated_orders() -> None:
    """Call it at each step. Until then, a script may only look at a batch before `set_epoch`."""
    while _repeated:
        sampler, epoch = _repeated.popitem()
        if sampler.epoch == epoch:
            _seen[sampler] = (epoch, -1)
            warnings.warn(
                f"the DistributedSampler repeats the order of epoch {epoch} because set_epoch() "
                "was not called, so every epoch has the same batches. Call "
                "sampler.set_epoch(epoch) at the start of each epoch",
                SameOrder,
                stacklevel=2,
            )


class SameData(UserWarning):
    """All ranks train on the same samples."""


class UnequalDataWarning(UserWarning):
    """The ranks divide data that are not the same on all of them."""


def divided_data(size: int, unused: bool = False) -> list[dict[str, str]]:
    """The fingerprints of the loaders that `shard` or a DistributedSampler divides."""
    reports = [loader.report() for loader in sharded_loaders.values() if unused or loader.in_use]
    sampler = getattr(last_loader(), "sampler", None)
    if isinstance(sampler, DistributedSampler) and sampler.num_replicas == size:
        reports.append(data_fingerprint(sampler.dataset) | {"sampler's seed": str(sampler.seed)})
    return reports


def own_samples(size: int) -> int | None:
    """The samples in this rank's training loader; None if the ranks divide one data set, or if the
    loader has no length."""
    loader = last_loader()
    if loader is None or isinstance(loader.dataset, IterableDataset) or divided_data(size):
        return None
    sampler = getattr(loader.batch_sampler, "sampler", loader.sampler)
    return len(sampler) if isinstance(sampler, Sized) else None


def warn_of_unequal(reports: Sequence[Sequence[Mapping[str, str]]]) -> bool:
    """Warn if the ranks' lists of fingerprints differ, and return whether they do."""
    for rank, theirs in enumerate(reports):
        differences = map(data_difference, reports[0], theirs)
        if len(theirs) == len(reports[0]) and (differ := next(filter(None, differences), "")):
            warnings.warn(
                f"ranks 0 and {rank} divide different data ({differ}), so samples are repeated or "
                "never used. Give all ranks the same data in the same order (sort file lists, seed "
                "splits), or don't divide data that are each rank's own",
                UnequalDataWarning,
                stacklevel=3,
            )
            return True
    return False


class FirstBatchCheck:
    """Compares what the ranks train on in their first step.

    Args:
        comm: the loop's endpoint.
        lockstep: whether the method has all ranks wait for each other in every step.
    """

    def __init__(self, comm: LoopComm, lockstep: bool):
        self._comm = comm
        self._lockstep = lockstep
        # Under a launcher's seed, the very first batch may have been drawn alike on all ranks.
        self._steps = -1 if os.environ.get("THINWIRE_SEED") else 0
        self._digests: list[str] = []
        self._first: list[str] = []
        self._repeated = False
        self._reports: list[Any] | None = None
        self._task: Task | None = None
        self._gather: AbstractGather | None = None
        self._done = comm.size == 1

    def see(self, inputs: Any) -> None:
        """The model is about to be given these inputs, to train on them."""
        if self._done or self._steps >= 2:  # a digest waits for the GPU, and only two are compared
            return
        tensors = [leaf for leaf in tree_leaves(inputs) if isinstance(leaf, torch.Tensor)]
        # Within `torch.func.grad`, no tensor gives its bytes.
        with contextlib.suppress(RuntimeError):
            if tensors:
                self._digests.append(digest_of(tensors) or "")

    def step(self) -> None:
        """All passes of a step are done, or the loop ends without one. All ranks call."""
        if self._done:
            return
        self._steps += 1
        digests, self._digests = self._digests, []
        if self._steps == 1:
            self._first = digests
            divided = divided_data(self._comm.size)
            self._share({"batch": digests, "loader": _loader_digest(), "divided": divided})
            return
        # A batch that comes again and again is the whole of the data, and meant.
        if self._steps == 2:
            self._repeated = digests == self._first
        self._warn_once()

    def exchanged(self) -> None:
        """All ranks have begun their first step."""
        if self._reports is None and self._gather is not None:
            self._reports = self._gather.wait()

    def end(self) -> None:
        """The loop has ended; all ranks call. Blocks until each has come to a step or its end."""
        self._steps = max(self._steps, 0)
        self.step()
        if self._task is not None:
            self._task.wait()
        self.exchanged()
        self._warn_once()

    def _warn_once(self) -> None:
        if self._reports is not None and not self._done:
            self._done = True
            if self._comm.rank == 0:
                _warn(self._reports, self._repeated)

    def _share(self, value: Any) -> None:
        def share(comm: Comm) -> None:
            self._reports = Control(comm).share(value, "first batches")

        # On the virtual cluster a task would divide the work of a step, and round its time twice.
        if self._lockstep or isinstance(self._comm, RemoteComm):
            self._gather = Control(self._comm).gather("first batches")
            self._gather.post(value)
        else:  # beside the loop, which waits for nobody
            self._task = self._comm.start(share, "first batches")


def _warn(reports: Sequence[Mapping[str, Any]], repeated: bool) -> None:
    batches, loaders = ([report[key] for report in reports] for key in ("batch", "loader"))
    if warn_of_unequal([report["divided"] for report in reports]) or repeated or not all(batches):
        return
    if any("seed of tw.shard()" in report for report in reports[0]["divided"]):
        return  # the last sample of a resumed epoch may go to all ranks
    if all(batch == batches[0] for batch in batches):
        seen = f"all {len(reports)} ranks train on the same batches, and do the work of one"
    elif loaders[0] is not None and all(loader == loaders[0] for loader in loaders):
        seen = (
            f"each of the {len(reports)} ranks iterates over all {loaders[0][0]} samples by "
            "itself, in its own order, so an epoch takes as long as on one rank"
        )
    else:
        return
    warnings.warn(
        f"{seen}. "
        + worded(
            code="Divide the data: loader = tw.shard(loader), or by tw.rank() and tw.size()",
            flags="Turn on the script's option for a distributed sampler, if it has one",
        ),
        SameData,
        stacklevel=2,
    )


def _loader_digest() -> list[Any] | None:
    """The length and a digest of the dataset and the sampler that are being trained on."""
    loader: DataLoader[Any] | None = last_loader()
    if loader is None or isinstance(loader.dataset, IterableDataset):
        return None
    mark = digest_of([loader.dataset, loader.sampler, loader.batch_sampler])
    return None if mark is None else [len(loader.dataset), mark]  # pyright: ignore


def digest_of(value: Any) -> str | None:
    """16 hex digits that differ where two objects hold different data, or with luck where large
    ones do; None for what can't be looked into. Runs none of the objects' own code."""
    digest = _Digest()
    with without_subclasses():
        return digest.hash.hexdigest() if digest.take(value) else None


class _Digest:
    def __init__(self) -> None:
        self.hash = hashlib.blake2b(digest_size=8)
        self._seen: dict[int, Any] = {}

    def _add(self, *words: Any) -> bool:
        self.hash.update(repr(words).encode())
        return True

    def take(self, value: Any) -> bool:
        """Add an object; whether that could be done."""
        if isinstance(value, str | bytes | int | float | complex | None | Path | range):
            return self._add(value)
        if isinstance(value, torch.dtype | torch.device | type | torch.Generator):
            return self._add(getattr(value, "__qualname__", type(value).__name__))
        if id(value) in self._seen:
            return self._add("again")
        if len(self._seen) >= _OBJECTS:
            return False
        self._seen[id(value)] = value  # kept, so that its id stays its own
        self._add(type(value).__qualname__)
        if isinstance(value, torch.Tensor):
            return self._take_tensor(value)
        if isinstance(value, np.ndarray):
            return self._take_array(value)
        return self._take_parts(value)

    def _take_tensor(self, value: torch.Tensor) -> bool:
        self._add(tuple(value.shape))
        if value.layout is not torch.strided or value.is_meta:
            return False
        some = value.detach().reshape(-1)[:: _stride(value.numel())].cpu().contiguous()
        self.hash.update(some.view(torch.uint8).numpy().tobytes())
        return True

    def _take_array(self, value: np.ndarray) -> bool:
        self._add(value.shape)
        some = value.reshape(-1)[:: _stride(value.size)]
        if value.dtype.hasobject:
            return self.take(some.tolist())
        self.hash.update(some.tobytes())
        return True

    def _take_parts(self, value: Any) -> bool:
        if isinstance(value, dict):
            value = list(value.items())
        if isinstance(value, list | tuple):
            self._add(len(value))
            return all(self.take(part) for part in value[:: max(1, len(value) // _ITEMS)])
        if isinstance(value, functools.partial):
            return self.take([value.func, value.args, value.keywords])
        if callable(value) and hasattr(value, "__qualname__"):
            cells = getattr(value, "__closure__", None) or ()
            self._add(value.__qualname__)
            return all(self.take(cell.cell_contents) for cell in cells)
        return hasattr(value, "__dict__") and self.take(vars(value))


def _stride(numel: int) -> int:
    """Odd, so that it doesn't fall on the same column of each row."""
    return (numel // _ELEMENTS) | 1
