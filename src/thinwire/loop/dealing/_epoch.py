"""One pass of a script over its DataLoader, with the batches dealt by speed.

      own batches      a round        a round      own batches
    ├─────────────┼─────────────┼── … ──────────┼─────────────┤      ┼, ┤: the ranks meet

The first steps are as under DDP. They show that the pass trains, how many batches make a step, and
how fast each rank is. Rounds deal whole steps, so the script's accumulation stays in phase. What is
left for an incomplete step stays with its rank. At the end all ranks are at the same global step,
where the script can evaluate and save their mean.
"""

from __future__ import annotations

import copy
import zlib
from array import array
from collections.abc import Generator, Iterator, Sequence
from itertools import chain
from typing import Any, NamedTuple, TypeAlias

from torch.utils.data import BatchSampler

from thinwire._base.observing import tell
from thinwire.loop.auto._length import scheduled_steps
from thinwire.loop.core._loop import Loop
from thinwire.loop.core._settings import same_setting
from thinwire.loop.dealing._dealer import Dealer, deal
from thinwire.loop.dealing._peers import Peers
from thinwire.loop.dealing._schedule import Schedule
from thinwire.loop.pacing import Pacer
from thinwire.methods import Method
from thinwire.tasks.fingerprint import data_difference, data_fingerprint

_WATCHED = 3
"""Steps after a loader's first one that are timed and watched before any batch is dealt."""

_LEAD = 8
"""Where nothing is dealt, a rank waits after so many steps for those that are as many behind."""


def tell_of_equal_steps(method: Method, reason: str) -> None:
    """Say that a method for uneven machines can't deal this script's batches."""
    tell(
        f"{type(method).__name__} can't give faster ranks more batches, because {reason}. All "
        "ranks take equally many steps, so the slowest sets the pace"
    )


class Training:
    """What lasts from one epoch to the next. Outside of rounds, it keeps the ranks near each other,
    or a fast rank would save before a slow one has trained.

    Attributes:
        obstacle: why nothing has been dealt yet, as far as that is known.
        refused: whether no further pass is dealt.
        last: the last pass that was dealt, or the one that is.
        busy: whether that pass is under way.
        speeds: each rank's steps a second.
        even: whether the ranks get equal shares again, after an obstacle that showed late.
        left_early: whether some rank has left a pass that was dealt.
        steps_an_epoch: under DDP; 0 if unknown.
    """

    def __init__(self, loops: list[Loop]):
        self.loops = loops
        self.peers = Peers(loops)
        self.pacer = Pacer(loops)
        self.obstacle = "the loop doesn't read a plain DataLoader with a DistributedSampler"
        self.refused = self.busy = self.even = self.left_early = False
        self.last: Epoch | None = None
        self.speeds: Sequence[float] = ()
        self.steps_an_epoch = 0.0
        self._own_steps = 0
        loops[0].after_step.append(self._after_step)
        loops[0].before_finish = self._finish
        loops[0].stops.append(lambda: self.last and self.last.dealer.close())
        self.set_in_step(True)

    @property
    def skipped(self) -> int:
        """Steps that this rank's GradScaler has skipped."""
        return self.loops[0].decisions.skipped

    @property
    def attempts(self) -> int:
        """Steps that this rank has taken or skipped."""
        return self._own_steps + self.skipped

    def set_in_step(self, in_step: bool) -> None:
        """Say whether all ranks pass the same step numbers."""
        for loop in self.loops:
            loop.body.in_step = in_step

    def stop_dealing(self, reason: str) -> None:
        """An obstacle has shown after the ranks' own counts of steps have drifted apart."""
        first = self.loops[0]
        if not (self.even or first.comm.rank):
            first.cautions.warn(
                "has given faster ranks more batches, but by step "
                f"{first.steps} {reason}. All ranks get equally many from now on. A synchronous "
                "method, such as --method auto, suits this script better"
            )
        self.even = True

    def _finish(self) -> None:
        self._tell_of_leaving()
        self.peers.leave()

    def _tell_of_leaving(self) -> None:
        # Not at once, because an error of the script also leaves the loop.
        if self.left_early:
            self.stop_dealing("a rank has left the loop early, so they may not end together")

    def _after_step(self) -> None:
        self._tell_of_leaving()
        first = self.loops[0]
        self._own_steps += 1
        if self._own_steps == 1 + _WATCHED:
            length = scheduled_steps(first, self.steps_an_epoch, probe=True)
            for loop in self.loops:
                loop.body.place = loop.body.place._replace(length=length)
        if self._own_steps == 2 + _WATCHED and self.last is None and not first.comm.rank:
            tell_of_equal_steps(first.method, self.obstacle)
        if not self.busy and first.steps % _LEAD == 0:
            self.peers.keep_near(_LEAD)


class _Report(NamedTuple):
    """What a rank tells the others at a meeting."""

    steps: int
    given: int
    step_time: float
    rates: list[Any] | None
    obstacle: str
    data: dict[str, str]


_Meeting: TypeAlias = Generator[Any, None, list[_Report]]


class Epoch:
    """The rest of a pass in which the script has just taken its first step.

    Args:
        training: the training that has taken it.
        loader: a DataLoader with a DistributedSampler.
        given: the batches that the pass has given.
        collectives: how many collectives the script had entered before the pass.

    Attributes:
        length: how many batches this rank gets in the pass; exact from the last round on.
    """

    def __init__(self, training: Training, loader: Any, given: int, collectives: int):
        self.loader = loader
        self.length = len(loader)
        self._training = training
        self._loop = training.loops[0]
        self._comm = comm = self._loop.comm
        self._given = given
        self._collectives = collectives
        before = training.last if training.last and training.last.loader is loader else None
        self._is_new = before is None
        self._passes: int = before._passes if before else given
        self._schedule: Schedule = before._schedule if before else Schedule(training.loops)
        self.dealer: Dealer = before.dealer if before else Dealer(loader, comm.rank, comm.size)
        training.steps_an_epoch = self.length / self._passes

    def batches(self, own: Generator[Any, None, None]) -> Iterator[Any]:
        """Yield this rank's further batches. `own` has those that it would get under DDP."""
        training, began = self._training, self._comm.now()
        obstacle, step_time, data = "", 0.0, {}
        if self._is_new:
            if self.length <= (1 + _WATCHED) * self._passes:
                training.obstacle = f"an epoch has no more than {1 + _WATCHED} steps"
                return
            obstacle = yield from self._watch(own)
            step_time = (self._comm.now() - began) / _WATCHED
            self.dealer.order = order_of(self.loader)
            data = data_fingerprint(self.loader.dataset)
        data["order"] = f"{zlib.crc32(array('q', chain.from_iterable(self.dealer.order))):08x}"
        reports = yield from self._meet(step_time, obstacle, data)
        if training.refused:
            return
        own.close()
        vars(self.loader)["_iterator"] = None  # its persistent workers would idle beside ours
        if training.last is None and not self._comm.rank:
            name = type(self._loop.method).__name__
            tell(f"{name} assigns the loader's batches by speed; each still comes once an epoch")
        training.last, training.busy = self, True
        training.set_in_step(False)
        try:
            yield from self._rounds(max(report.given for report in reports))
        except GeneratorExit:
            self._give_up()
            raise
        finally:
            training.busy = False
            training.set_in_step(not training.refused)
            self.dealer.end_epoch()

    def _watch(self, own: Iterator[Any]) -> Generator[Any, None, str]:
        """Yield the batches of a few more steps. Returns what keeps them from being dealt."""
        training, first = self._training, self._training.attempts
        regular = True
        for count, batch in zip(range(1, _WATCHED * self._passes + 1), own, strict=False):
            self._given += 1
            yield batch
            regular &= training.attempts == first + count // self._passes
        if not self._schedule.learn(_WATCHED):
            return "the script sets the learning rate by its own count of steps"
        if len({loop.steps + loop.decisions.skipped for loop in training.loops}) > 1:
            return "the optimizers don't step together"
        return "" if regular else "the steps take unequal numbers of batches, or read ahead"

    def _rounds(self, row: int) -> Iterator[Any]:
        training, dealer, passes = self._training, self.dealer, self._passes
        yield from self._own(range(self._given, row))
        while (left := (dealer.num_rows - row) // passes) and not training.refused:
            first, began = self._loop.steps, self._comm.now()
            speeds = [1.0] * self._comm.size if training.even else training.speeds
            length, counts = training.pacer.begin_round(speeds, until=first + left)
            ranks = deal(counts)
            slots = [slot for slot, rank in enumerate(ranks) if rank == self._comm.rank]
            self.length += (len(slots) - length) * passes
            dealer.cancel()
            dealer.request(row, passes, ranks)
            for slot in slots:
                ahead, column = divmod(slot, self._comm.size)
                batches = dealer.take(row + ahead * passes, passes, column)
                yield from self._step(batches, first + ahead + 1)
            training.pacer.leave_round()
            row += length * passes
            yield from self._meet((self._comm.now() - began) / len(slots))
        if training.refused:  # the script counts, so this rank must get as far as the one that left
            yield from self._step(dealer.take_own(range(self._given, dealer.num_rows)))
        elif row < dealer.num_rows:
            yield from self._own(range(row, dealer.num_rows))
            yield from self._meet()
        self.length = self._given

    def _own(self, rows: range) -> Iterator[Any]:
        self._given += len(rows)
        return self.dealer.take_own(rows)

    def _step(self, batches: Iterator[Any], done: int | None = None) -> Iterator[Any]:
        """Yield batches after which `done` global steps are done; by default no further one."""
        done = self._loop.steps if done is None else done
        stride = done - self._loop.steps
        for loop in self._training.loops:
            loop.stride = stride
        with self._schedule.counting(stride):
            for batch in batches:
                self._given += 1
                yield batch
        self._set_steps(done)  # also if the script has skipped the step

    def _set_steps(self, steps: int) -> None:
        for loop in self._training.loops:
            loop.runner.steps = steps
            loop.stride = 1

    def _meet(
        self, step_time: float = 0.0, obstacle: str = "", data: dict[str, str] | None = None
    ) -> _Meeting:
        """Exchange reports with all ranks, and act on them. Blocks.

        A faster rank may wait in a collective that the script calls every so many steps. This rank
        then repeats batches until it gets there too, which takes fewer steps than all have taken.
        """
        training, peers, steps = self._training, self._training.peers, self._loop.steps
        if peers.collectives > self._collectives:
            obstacle = "the loop waits for all ranks in a collective of torch.distributed"
        # Scripts may leave out the scheduler's step where their GradScaler has skipped.
        rates = None if training.skipped else self._schedule.rates()
        peers.arrive([steps, self._given, step_time, rates, obstacle, data or {}])
        repeated = 0
        while (values := peers.wait(patient=repeated > steps * self._comm.size)) is None:
            row = repeated % (self.dealer.num_rows // self._passes) * self._passes
            yield from self._step(self.dealer.take_own(range(row, row + self._passes)))
            repeated += 1
        reports = [_Report(*value) for value in values]
        if not reports:
            self._give_up()
            return reports
        if obstacle := next(_obstacles(reports), ""):
            if training.last is None:
                training.obstacle, training.refused = obstacle, True
                return reports
            training.stop_dealing(obstacle)
        if all(report.step_time for report in reports):
            training.speeds = [1 / report.step_time for report in reports]
        self._set_steps(max(report.steps for report in reports))
        return reports

    def _give_up(self) -> None:
        training = self._training
        training.refused = True
        if not self._loop.closed:
            training.pacer.leave_round()
            training.peers.leave()
            training.left_early = True


def _obstacles(reports: Sequence[_Report]) -> Iterator[str]:
    yield from (report.obstacle for report in reports if report.obstacle)
    for report in reports:
        if difference := data_difference(reports[0].data, report.data):
            yield f"the ranks' loaders differ ({difference})"
    rates = [report.rates for report in reports if report.rates is not None]
    if not all(same_setting(other, rates[0]) for other in rates):
        yield "the ranks' learning rates differ, since the script sets them by its own count"


def order_of(loader: Any) -> list[list[int]]:
    """The batches of all ranks in the sampler's present epoch; see `Dealer.order`."""
    batches, columns = loader.batch_sampler, []
    for rank in range(batches.sampler.num_replicas):
        sampler = batches.sampler if rank == batches.sampler.rank else copy.copy(batches.sampler)
        sampler.rank = rank
        columns.append(list(BatchSampler(sampler, batches.batch_size, batches.drop_last)))
    return [batch for row in zip(*columns, strict=True) for batch in row]
