"""`shard`: each rank its own part of a loader's data."""

from __future__ import annotations

import contextlib
import dis
import functools
import sys
import warnings
import weakref
import zlib
from collections.abc import Callable, Iterable, Iterator, Mapping
from dataclasses import replace
from itertools import pairwise
from types import FrameType
from typing import Any, TypeVar, cast

import torch
from torch.utils.data import (
    BatchSampler,
    DataLoader,
    IterableDataset,
    IterDataPipe,
    get_worker_info,
)

from thinwire._base.observing import tell
from thinwire.errors import InputError
from thinwire.loop._position import Cursor, Pass, Position
from thinwire.loop.base._generators import Generators, States
from thinwire.loop.base._place import rank, size
from thinwire.loop.data._checks import sharded_loaders
from thinwire.loop.data._loaders import (
    Division,
    check_undivided,
    is_plain,
    order_generators,
    tell_epoch,
)
from thinwire.loop.data._reader import AbstractDatasetProxy, Reader, batch_indices
from thinwire.seeds import seed_for
from thinwire.tasks.fingerprint import data_difference, data_fingerprint, sample_digest

T = TypeVar("T", covariant=True)

_CHECKED = 16
"""Items from a stream's start that its checksum covers."""

_INEXACT = "some samples of this epoch may be repeated or skipped"


def shard(
    loader: DataLoader[T], *, seed: int = 0, even: bool = True, split_batches: bool = False
) -> ShardedLoader[T]:
    """Give each rank its own part of what a loader reads.

        loader = tw.shard(DataLoader(data, batch_size=32, shuffle=True))

    In a single process, the batches are those of `loader`. With several ranks, all ranks draw the
    same order of samples and divide it. The order is drawn again for each epoch. Each sample comes
    once, and all ranks take equally many steps. `batch_size` is that of one rank, as with
    DistributedDataParallel.

    A loader with a `batch_sampler` of its own, or without `batch_size`, has its batches assigned
    whole. An `IterableDataset` is read by every rank, which keeps its part.

    Args:
        loader: any DataLoader that is not divided yet.
        seed: the seed of the shared order, equal on all ranks. A single process uses the loader's
            own randomness.
        even: whether all ranks get equally many batches. Where whole batches, or batches of one
            sample, can't be divided so, some come twice, and a warning says how many. If False,
            each comes once, and some ranks have one batch less.
        split_batches: whether `batch_size` is that of all ranks together.

    Returns:
        A DataLoader that counts the epochs of the training, and can be saved in the middle of an
        epoch.

    Raises:
        InputError: `loader` is not a DataLoader, is divided already, or has too few batches for all
            ranks.
    """
    _check(loader)
    division = _division(loader, even, split_batches)
    sharded = ShardedLoader(loader, division, seed)
    with contextlib.suppress(TypeError):  # of no known length
        sharded.check_length()
    if division.size > 1:
        sharded.report()  # before the data set has filled any cache
        sharded_loaders[id(sharded)] = sharded
    return sharded


class ShardedLoader(DataLoader[T]):
    """A DataLoader that gives one rank's part of what another one would give; made by `shard`.

    Attributes:
        whole: the other one.
    """

    def __init__(self, loader: DataLoader[T], division: Division, seed: int):
        vars(self).update(vars(loader))  # it shows the same settings, also to frameworks
        self.whole = loader
        self._division = division
        self._seed = seed
        self._generators = order_generators(loader)
        self._cursor = Cursor()
        self._saved = self._loaded = False
        self._told_epoch: int | None = None
        self._persistent: Reader | None = None
        self._stream = isinstance(loader.dataset, IterableDataset)
        sampler = batch_indices(loader)
        self._items: Any = loader.dataset
        if not self._stream:
            self._items = sampler if division.whole else sampler.sampler

    @property
    def epoch(self) -> int:
        """The epoch that is being trained on, or else the next one; counted from 0."""
        return self._cursor.position.epoch

    def __len__(self) -> int:
        """This rank's batches in an epoch."""
        return self._division.num_batches(len(self._items))

    def check_length(self) -> None:
        """Say what can't be divided evenly.

        Raises:
            InputError: nothing is left for a rank.
        """
        division, num_items = self._division, len(self._items)
        ranks, what = division.size, "batches" if division.whole else "samples"
        if ranks > 1 and division.drop_last and num_items < division.step:
            raise InputError(
                f"{num_items} samples are fewer than the {division.step} of a step of {ranks} "
                "ranks, and drop_last=True leaves them out: give a smaller batch_size, "
                "drop_last=False or split_batches=True"
            )
        repeated = division.num_repeated(num_items)
        if repeated and division.rank == 0:
            warnings.warn(
                f"{num_items} {what} can't be divided evenly among {ranks} ranks: {repeated} more "
                "are given a second time in each epoch, so that all ranks take the same number of "
                "steps. With even=False none is repeated",
                stacklevel=3,
            )

    def __iter__(self) -> Iterator[T]:  # pyright: ignore[reportIncompatibleMethodOverride]
        """Go through an epoch, or through the rest of one that was loaded."""
        untouched = self._loaded and self._cursor.last is None
        peek, inside = untouched and _is_peek(sys._getframe(1)), self._cursor.position.done > 0
        this = self._cursor.begin(peek)
        position = this.position
        # The saved training has made these draws already.
        replayed = this.resumed or peek or (untouched and inside)
        if position.grouped is None:
            position.grouped = self._division.size > 1
        if not this.resumed and (position.grouped or replayed):
            label = "twin order" if this.twin else "order"
            position.order = self._generators.seeded(seed_for(self._seed, label, position.epoch))
        if not (self._saved or getattr(self, "in_order", True)) and self.num_workers:
            position.doubt = "with in_order=False, batches came out of order"
        self._tell_epoch(position, always=True)
        states = dict(position.order or {})
        try:
            with self._generators.at(states) if replayed else contextlib.nullcontext():
                batches = self._streamed(this) if self._stream else self._sampled(this)
        except BaseException:
            self._cursor.close(this)
            raise
        iterator = self._counted(batches, this)
        weakref.finalize(iterator, self._cursor.close, this).atexit = False
        return iterator

    def _counted(self, batches: Iterator[tuple[T, dict[str, Any]]], this: Pass) -> Iterator[T]:
        length = None
        with contextlib.suppress(TypeError):
            length = len(self._items)
        for batch, reached in batches:
            self._cursor.gave(this)
            vars(this.position).update(reached)
            this.complete = this.position.done == length
            yield batch
            self._tell_epoch(this.position)  # a pass in between may have told another
        self._cursor.close(this, exhausted=True)

    def _tell_epoch(self, position: Position, always: bool = False) -> None:
        if position.grouped and (always or position.epoch != self._told_epoch):
            self._told_epoch = position.epoch
            tell_epoch(self, position.epoch)

    def _reader(self, this: Pass, **changed: Any) -> Reader:
        """The reader for one pass. Persistent workers serve one pass at a time."""
        busy = any(each.open and each is not this for each in self._cursor.passes)
        lasting = self.persistent_workers and not (busy or (this.resumed and self._stream))
        if lasting and self._persistent is not None:
            return self._persistent
        if self._saved:
            changed["in_order"] = True
        reader = Reader(self.whole, persistent_workers=lasting, **changed)
        if lasting:
            self._persistent = reader
        return reader

    def _sampled(self, this: Pass) -> Iterator[tuple[T, dict[str, Any]]]:
        """The batches of a data set with indices, each with its changes to the position."""
        dealt = _in_turn(self._items, self._division, self._generators, this.position)
        return self._reader(this).read(dealt)

    def _streamed(self, this: Pass) -> Iterator[tuple[T, dict[str, Any]]]:
        """The same of an IterableDataset."""
        position, division, workers = this.position, self._division, max(self.num_workers, 1)
        position.order = position.order or self._generators.states()
        if position.seed is None and division.size > 1:
            position.seed = self._seed + this.twin
        elif self._saved and not (this.resumed or isinstance(self.dataset, IterDataPipe)):
            position.seed = seed_for(self._seed + this.twin, "stream", torch.initial_seed())
        known = len(position.streams) == workers
        skipped = 0 if known else position.done // division.step
        if position.seed is None:
            read = enumerate(self._reader(this).loader, 1)
            batches = ((batch, {"done": count * division.step}) for count, batch in read)
        else:
            if not known:
                position.streams, position.turn, position.check = (0,) * workers, 0, (0, 0)
            part = _Part(self.dataset, division, replace(position, order=None))
            collate = functools.partial(_collate, self.collate_fn)
            reader = self._reader(this, dataset=part, batch_sampler=None, collate_fn=collate)
            cast(_Part, reader.loader.dataset).start_epoch(position.epoch)
            batches = _untagged(iter(reader.loader), position, division.rank)
        drawn = []
        for count in range(skipped):
            vars(position).update(next(batches, (None, {}))[1])
            if count in (0, skipped - 1):
                drawn.append(self._generators.mark())
        if len(set(drawn)) > 1:
            warnings.warn(
                f"the stream shared its random numbers with the saved training, so {_INEXACT}. "
                "Call tw.load() at the first start, too",
                stacklevel=3,
            )
        return batches

    def set_epoch(self, epoch: int) -> None:
        """Choose the epoch of the next pass, as with a DistributedSampler; this is optional. An
        epoch that was loaded still resumes where it was."""
        if self._cursor.last is not None or epoch != self.epoch:
            self._cursor.go_to(Position(epoch))
        tell_epoch(self, epoch)

    @functools.cached_property
    def _fingerprint(self) -> dict[str, str]:
        return data_fingerprint(self.dataset)

    @property
    def in_use(self) -> bool:
        """Whether a pass is under way."""
        return any(each.open and each.batches for each in self._cursor.passes)

    def report(self) -> dict[str, str]:
        """What must be equal on all ranks, in the form of a data fingerprint."""
        found = {**self._fingerprint, "seed of tw.shard()": str(self._seed)}
        for each in self._cursor.passes:
            count, checksum = each.position.check
            if count and not (each.twin or each.looking):
                found[f"first {count} items of epoch {each.position.epoch}"] = f"{checksum:08x}"
        return found

    def make_resumable(self) -> None:
        """From the next pass on, read in a way that can be repeated."""
        if self._saved:
            return
        self._saved = True
        self.report()
        unordered = self.num_workers and not getattr(self, "in_order", True)
        if unordered or (self._stream and self._division.size == 1):
            self._persistent = None
        if unordered and not self._division.rank:
            tell("the loader's position is saved, so it ignores in_order=False")

    def state_dict(self) -> dict[str, Any]:
        """The position after the last batch that was trained on."""
        self.make_resumable()
        about = {"data": self._fingerprint, "step": self._division.step, "shard_seed": self._seed}
        return vars(self._cursor.position) | about

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        """Resume where `state_dict` was called: the next pass gives the rest of that epoch, which
        is nothing after its last batch. The batch size and the number of ranks may differ."""
        position = Position(**{key: state[key] for key in vars(Position(0)) if key in state})
        self.make_resumable()
        if not self._division.rank:
            for text in self._changes(state, position):
                warnings.warn(text, stacklevel=2)
        self._loaded = True
        self._cursor.go_to(replace(position, doubt=""))

    def _changes(self, state: Mapping[str, Any], position: Position) -> Iterator[str]:
        """Tell of changes that a resume can follow, and yield a warning for each other one."""
        division, step = self._division, state.get("step", self._division.step)
        if differ := data_difference(state.get("data", {}), self._fingerprint):
            so = f", so {_INEXACT}" if position.done else ""
            yield f"the data differ from the checkpoint's ({differ}){so}"
        if position.doubt:
            yield f"the loader's saved position is uncertain: {position.doubt}, so {_INEXACT}"
        if state.get("shard_seed", self._seed) != self._seed:
            tell(f"the new seed of tw.shard(), {self._seed}, counts from the next whole epoch")
        if (workers := len(position.streams)) not in (0, max(self.num_workers, 1)):
            yield f"the stream was saved with another num_workers ({workers}), so {_INEXACT}"
        if step == division.step:
            return
        what = "batches" if division.whole else "samples"
        tell(f"a batch of all ranks together now has {division.step} {what}, and had {step}")
        if position.done and self._stream and not workers:
            yield f"the stream was saved with another batch size or number of ranks, so {_INEXACT}"
        with contextlib.suppress(TypeError):  # of no known length
            left = max(len(self._items) - position.done, 0)
            if position.done and (repeated := division.num_repeated(left)):
                yield (
                    f"the {left} {what} left of this epoch can't be divided evenly among "
                    f"{division.size} ranks: {repeated} more are given a second time"
                )


def _is_peek(frame: FrameType) -> bool:
    """Whether the caller's line says `next(iter(`, which would fail on the empty rest of an epoch.
    The iterator protocol can't tell it from the `for` loop that needs that empty rest."""
    code = dis.get_instructions(frame.f_code)
    line = [each for each in code if each.positions and each.positions.lineno == frame.f_lineno]
    return ("next", "iter") in pairwise(x.argval for x in line if x.opname.startswith("LOAD"))


class _Checked:
    """Items, with a checksum of those read so far.

    Attributes:
        check: as `Position.check`.
        differs: whether it has turned out not to be the saved one.
    """

    def __init__(self, items: Iterable[Any], saved: tuple[int, int], stream: bool = False):
        self._items, self._saved, self._stream = items, saved, stream
        self.check, self.differs = (0, 0), False

    def __iter__(self) -> Iterator[Any]:
        for count, item in enumerate(self._items, 1):
            if count <= _CHECKED or not self._stream:
                text = str(item) if type(item) is int else sample_digest(item)
                self.check = count, zlib.crc32(text.encode(), self.check[1])
                self.differs |= count == self._saved[0] and self.check[1] != self._saved[1]
            yield item


def _warn_of_order(rank: int) -> None:
    if not rank:
        warnings.warn(
            f"the resumed epoch differs from the saved one in its order or data, so {_INEXACT}. A "
            "sampler or stream with its own random generator must seed it in set_epoch()",
            stacklevel=2,
        )


def _in_turn(
    sampler: Iterable[Any], division: Division, generators: Generators, position: Position
) -> Iterator[tuple[Any, dict[str, Any]]]:
    """This rank's part of a sampler's order, each batch with its changes to the position."""
    items = _Checked(sampler, position.check)
    batches = division.batches(items, position.done)
    if position.order is None:
        position.order = generators.states()
    else:
        batches = _drawn(batches, generators, dict(position.order))
    for batch, end in batches:
        if items.differs:
            items.differs = False
            _warn_of_order(division.rank)
        yield batch, {"done": end, "check": items.check}


class _Part(AbstractDatasetProxy, IterableDataset[Any]):
    """This rank's batches of a stream, each with a tag that says how far its worker has read."""

    def __init__(self, dataset: Any, division: Division, start: Position, epoch: Any = None):
        if epoch is None:  # shared with persistent workers
            epoch = torch.zeros((), dtype=torch.int64, device="cpu").share_memory_()
        super().__init__(dataset, division, start, epoch)

    def start_epoch(self, epoch: int) -> None:
        """Choose the epoch of the next pass."""
        self._arguments[3].fill_(epoch)

    def __iter__(self) -> Iterator[Any]:
        dataset, division, start, epoch = self._arguments
        worker = info.id if (info := get_worker_info()) else 0
        if worker < start.turn:
            yield None, None  # a DataLoader always asks worker 0 first
        generators, items = Generators(), _Checked(dataset, start.check, stream=True)
        states = generators.seeded(seed_for(start.seed, "order", int(epoch), worker))
        batches = division.batches(items, start.streams[worker])
        for batch, end in _drawn(batches, generators, states):
            yield batch, (worker, end, items.check, items.differs)
            items.differs = False


def _collate(collate: Callable[[Any], Any], tagged: Any) -> Any:
    return tagged if tagged[1] is None else (collate(tagged[0]), tagged[1])


def _untagged(tagged: Iterator[Any], position: Position, rank: int) -> Iterator[Any]:
    """The batches of a `_Part`, each with its changes to the position."""
    streams, checked = list(position.streams), position.check
    for batch, (worker, end, check, differs) in (each for each in tagged if each[1] is not None):
        streams[worker], checked = end, checked if worker else tuple(check)
        if differs and not worker:
            _warn_of_order(rank)
        reached = {"done": sum(streams), "streams": tuple(streams), "check": checked}
        yield batch, reached | {"turn": (worker + 1) % len(streams)}


def _drawn(items: Iterator[Any], generators: Generators, states: States) -> Iterator[Any]:
    """The items, which draw their random numbers from these states and leave others alone."""
    end = object()
    while True:
        with generators.at(states):
            item = next(items, end)
        if item is end:
            return
        yield item


def _division(loader: DataLoader[Any], even: bool, split_batches: bool) -> Division:
    """How a loader is divided.

    Raises:
        InputError: batches that can't be split.
    """
    ranks, batches = size(), loader.batch_sampler
    if type(batches) is not BatchSampler:
        if split_batches:
            raise InputError(
                "split_batches = True, but this loader makes its own batches (a batch_sampler, or "
                "batch_size=None), which go to the ranks whole; leave split_batches out"
            )
        return Division(rank=rank(), size=ranks, step=ranks, whole=True, even=even)
    step = batches.batch_size * (1 if split_batches else ranks)
    if step < ranks:
        raise InputError(f"batch_size = {step} can't be split among {ranks} ranks")
    drop_last = batches.drop_last
    return Division(rank=rank(), size=ranks, step=step, drop_last=drop_last, even=even)


def _check(loader: Any) -> None:
    """Reject what can't be divided, or is already.

    Raises:
        InputError: saying what to do instead.
    """
    name = type(loader).__name__
    if isinstance(loader, ShardedLoader):
        raise InputError("shard() was given a loader that shard() has made: call it once")
    if not isinstance(loader, DataLoader):
        raise InputError(
            f"shard() takes a torch DataLoader, not a {name}; ready batches can be given as "
            "DataLoader(batches, batch_size=None)"
        )
    if not is_plain(loader):
        raise InputError(
            f"{name} overrides __iter__, which shard() can't divide; give it a plain DataLoader, "
            "or divide the dataset by tw.rank() and tw.size()"
        )
    check_undivided(loader)
