"""One pass of a script over its DataLoader, with the batches dealt by speed.

      own batches              dealt steps             own batches
    ├─────────────┼───────────────────────────────────────────────┤      ┼, ┤: the ranks meet

The first steps are as under DDP. They show that the pass trains, and how many batches make a step.
Whole steps are dealt, so the script's accumulation stays in phase. What is left for an incomplete
step stays with its rank. At the end all ranks are at the same global step, where the script can
evaluate and save their mean. The first meeting only compares the loaders after their
very first step, and a rank waits for what the others have seen since only if it has an obstacle.
"""

from __future__ import annotations

import contextlib
import copy
from collections.abc import Callable, Generator, Iterable, Iterator, Sequence
from functools import partial
from itertools import chain
from typing import Any, NamedTuple

from torch.utils.data import BatchSampler

from thinwire._base.observing import explain
from thinwire.loop.base._settings import same_setting
from thinwire.loop.core._division import Cause, Obstacle
from thinwire.loop.data._checks import expect_lookup
from thinwire.loop.dealing._dealer import Dealer, order_digest
from thinwire.loop.dealing._schedule import Schedule
from thinwire.loop.dealing._source import loop_place
from thinwire.loop.dealing._training import WATCHED, Training
from thinwire.loop.observer._listeners import Listener
from thinwire.tasks.fingerprint import data_difference, data_fingerprint

_COLLECTIVE = Obstacle("the loop waits for all ranks in a collective of torch.distributed")
_IRREGULAR = Obstacle("the steps take unequal numbers of batches, or read ahead")
_OWN_RATES = "sets the learning rate inside an epoch, and not only by a scheduler of torch"
_OTHER_RATES = "the ranks' learning rates differ, since the script sets them by its own count"


class PassReport(NamedTuple):
    """What a rank tells the others at a meeting."""

    steps: int
    given: int
    rates: list[Any] | None
    reason: str  # of its obstacle; "" without one
    cause: int
    data: dict[str, str]


class OwnBatches:
    """The batches of a pass that this rank gets under DDP, and hasn't taken yet."""

    def __init__(self, iterator: Iterator[Any]):
        self._iterator = iterator

    def __iter__(self) -> Iterator[Any]:
        return self._iterator

    def close(self) -> None:
        """Drop the iterator, which ends its workers."""
        self._iterator = iter(())


class Epochs:
    """The passes of a training over one loader, each from where the script has taken a step.

    Args:
        training: the training that has just taken its first step with this loader.
        loader: a DataLoader with a DistributedSampler.
        passes: the batches that this step has taken.

    Attributes:
        length: how many batches this rank gets in the pass; exact from its last step on.
        num_samples: how many samples it has got in a pass that was dealt; None in another.
        has_dealt: whether a pass has been dealt.
    """

    def __init__(self, training: Training, loader: Any, passes: int):
        self.loader = loader
        self.length = len(loader)
        self.num_samples: int | None = None
        self.has_dealt = False
        self._training = training
        self._loop = training.loops[0]
        self._comm = comm = self._loop.comm
        self._passes = passes
        self._given = self._collectives = 0
        self._is_watched = self._has_watched_rates = False
        self._place = self._telling = ""
        self._schedule = Schedule(training.loops)
        self.dealer = Dealer(loader, comm.rank, comm.size)
        self._to_compare: dict[str, str] = {}  # at the end of the pass
        self._has_unread = False
        training.has_epochs = True

    def wait_for_method(
        self, own: OwnBatches, given: int, entered: int
    ) -> Generator[Iterable[Any], None, bool]:
        """Yield runs of own batches until `auto` or `continuous` goes by speed, and tell them
        whether they may. Returns whether the rest of the pass can be dealt.

        Args:
            own: the further batches of the pass.
            given: the batches that the pass has given.
            entered: how many collectives the script had entered before the pass.
        """
        training = self._training
        self._given, self._collectives = given, entered
        self._place, self._telling = loop_place(), ""
        if not self._late_obstacle():  # which spares reading the source
            self._telling = training.check.why_it_tells(self.loader)
        if seen := self._late_obstacle():  # the meeting may come after the line that says why
            training.division.keep_steps_equal(seen)
        check = partial(self._obstacle_since, training.attempts, given)
        while not training.deals:
            obstacle = check()
            if self._given - given == WATCHED * self._passes and not self._has_watched_rates:
                self._has_watched_rates = True
                obstacle = obstacle or self._watched_obstacle()
            if obstacle:
                training.refuse(obstacle)
                return False
            training.division.keep_steps_equal(None)
            if self._has_watched_rates and self._given < self.length - 1:
                yield from self._unwatched(own, check)
                continue
            if (batch := next(iter(own), own)) is own:
                return False
            self._given += 1
            with contextlib.nullcontext() if self._has_watched_rates else self._schedule.watching():
                yield (batch,)
        return self._is_watched or self.length - self._given > WATCHED * self._passes

    def _obstacle_since(self, attempts: int, given: int) -> Obstacle | None:
        """What the steps have shown since there were so many attempts and batches."""
        is_regular = self._training.attempts == attempts + (self._given - given) // self._passes
        is_regular |= self._given == self.length  # an epoch's last step may have fewer batches
        return self._late_obstacle() or (None if is_regular else _IRREGULAR)

    def _unwatched(
        self, own: OwnBatches, check: Callable[[], Obstacle | None]
    ) -> Iterator[Iterable[Any]]:
        """Yield a run that the script reads straight from torch. It ends when the method changes,
        or else before the last batch, after which the counts would show no irregular step."""
        division = self._training.division
        # The loader's iterator, once for each batch of the run. A None on top ends the run.
        stack: list[Any] = [None] + [iter(own)] * (self.length - 1 - self._given)
        end_run = partial(stack.append, None)

        def count_given() -> None:
            self._given = self.length - 1 - (len(stack) - stack.count(None))

        def check_steps() -> Obstacle | None:
            count_given()
            return check()

        division.check_steps = check_steps
        stop = self._loop.events.after_switch.listen(Listener.ON_DEMAND, end_run)
        try:
            yield map(next, iter(stack.pop, None))
        finally:
            stop()
            division.check_steps = lambda: None
            count_given()

    def batches(self, own: OwnBatches) -> Iterator[Any]:
        """Yield this rank's further batches of a pass, or leave them to `own`."""
        training, obstacle = self._training, None
        if not self._is_watched:
            obstacle = yield from self._watch(own)
        position = yield from self._first_position(obstacle)
        if training.refused:
            return
        own.close()
        vars(self.loader)["_iterator"] = None  # its persistent workers would idle beside ours
        if not (training.has_dealt or self._comm.rank):
            name = type(self._loop.method).__name__
            explain(f"{name} assigns the loader's batches by speed; each still comes once an epoch")
        self.has_dealt = training.has_dealt = training.busy = True
        size, taken = self._comm.size, self.dealer.num_taken
        first_batches = self.dealer.order[self._comm.rank : self._given * size : size]
        # Holding the schedulers back would upset rates that the script sets itself.
        num_left = self.dealer.num_batches - position
        count = 0 if training.has_own_rates else num_left // self._passes
        try:
            yield from self._own(range(self._given, position))
            yield from self._deal(max(position, self._given) if not count else position, count)
            self.length = self._given
            self.num_samples = sum(map(len, first_batches)) + self.dealer.num_taken - taken
        except GeneratorExit:
            self._give_up(may_have_failed=True)
            raise
        finally:
            training.busy = False
            self.dealer.end_epoch()

    def _watch(self, own: OwnBatches) -> Generator[Any, None, Obstacle | None]:
        """Yield the batches of a few more steps. Returns what keeps them from being dealt."""
        self._arrive(None, self._read_data() | {"batches of the first step": str(self._given)})
        training, first = self._training, self._training.attempts
        regular = self._is_watched = True
        for count, batch in zip(range(1, WATCHED * self._passes + 1), own, strict=False):
            self._given += 1
            with self._schedule.watching():
                yield batch
            regular &= training.attempts == first + count // self._passes
        return self._watched_obstacle() or (None if regular else _IRREGULAR)

    def _watched_obstacle(self) -> Obstacle | None:
        if len({loop.steps + loop.decisions.skipped for loop in self._training.loops}) > 1:
            return Obstacle("the optimizers don't step together")
        return self._late_obstacle() or _obstacle(self._training.check.why_it_averages())

    def _read_data(self) -> dict[str, str]:
        """Learn the order of the pass. Returns what must be equal on all ranks."""
        data = {}
        if not self.has_dealt:
            expect_lookup(self.loader.batch_sampler.sampler)
            self.dealer.order = order_of(self.loader)
            self.length = self.dealer.num_batches = len(self.loader)
            data = data_fingerprint(self.loader.dataset)
        data["order"] = order_digest(self.dealer.order)
        return data

    def _late_obstacle(self) -> Obstacle | None:
        if self._training.collectives > self._collectives:
            return _COLLECTIVE
        if self._schedule.is_by_own_count and not self._telling:
            return Obstacle(f"the loop at {self._place} {_OWN_RATES}", Cause.RATES)
        return _obstacle(self._telling)

    def _own(self, positions: range) -> Iterator[Any]:
        self._given += len(positions)
        return self.dealer.take_own(positions)

    def _step(self, batches: Iterable[Any]) -> Iterator[Any]:
        """Yield the batches of a step that doesn't move the schedule."""
        with self._schedule.holding(lambda: self._training.updates):
            for batch in batches:
                self._given += 1
                yield batch

    def _dealt_step(self, position: int, step: int, num_later: int) -> Iterator[Any]:
        """Yield one of the steps that are numbered from a position on, at its rate under DDP.
        At least `num_later` further ones are this rank's, and with 0 there is none."""
        ahead, owner = divmod(step, self._comm.size)
        num_batches, passes = self.dealer.num_batches, self._passes
        least = self._given + (1 + num_later) * passes + (num_batches - position) % passes
        self.length = max(least, num_batches) if num_later else least
        self._schedule.advance_to(ahead)
        yield from self._step(self.dealer.take(position + ahead * passes, passes, owner))

    def _repeat(self, number: int) -> Iterator[Any]:
        position = number % (self.dealer.num_batches // self._passes) * self._passes
        yield from self._extra_step(self.dealer.take_own(range(position, position + self._passes)))

    def _extra_step(self, batches: Iterable[Any]) -> Iterator[Any]:
        """Yield the batches of a step that doesn't count as a global one."""
        for loop in self._training.loops:
            loop.global_step.count_to(loop.steps)
        yield from self._step(batches)
        self._set_steps(self._loop.steps)

    def _arrive(self, obstacle: Obstacle | None, data: dict[str, str]) -> None:
        """Send this rank's report for the next meeting."""
        # Scripts may leave out the scheduler's step where their GradScaler has skipped.
        rates = None if self._loop.decisions.count_skipped() else self._schedule.rates()
        reason, cause, _ = self._late_obstacle() or obstacle or Obstacle("")
        report = PassReport(self._loop.steps, self._given, rates, reason, cause.value, data)
        self._training.peers.arrive(list(report))

    def _reports(self) -> Generator[Any, None, list[PassReport]]:
        """Wait for all ranks' next reports. There are none if a rank has left. Blocks.

        A faster rank may wait in a collective that the script calls every so many steps. This rank
        then repeats batches until it gets there too, which takes fewer steps than all have taken.
        """
        most, repeated = self._loop.steps * self._comm.size, 0
        while (values := self._training.peers.wait(patient=repeated > most)) is None:
            yield from self._repeat(repeated)
            repeated += 1
        if not values:
            self._give_up()
        return [PassReport(*value) for value in values]

    def _meet(self) -> Generator[Any, None, list[PassReport]]:
        """The same, and act on any obstacle that they show."""
        training, reports = self._training, (yield from self._reports())
        obstacles = list(_obstacles(reports))
        training.has_own_rates |= any(obstacle.cause is Cause.RATES for obstacle in obstacles)
        if obstacles:
            (training.stop_dealing if training.has_dealt else training.refuse)(obstacles[0])
        return reports

    def _first_position(self, obstacle: Obstacle | None) -> Generator[Any, None, int]:
        """The position from which all ranks deal, unless they refuse the training. May block."""
        training = self._training
        if self.has_dealt:
            position = self._given % self._passes or self._passes
            first = max(position, self._given - self._passes)
            self._to_compare = self._read_data() | {"batches of the first step": str(first)}
            return position
        position, reports = self._given, (yield from self._meet())
        if training.refused:
            return position
        obstacle = self._late_obstacle() or obstacle
        self._arrive(obstacle, {})
        self._has_unread = not obstacle
        if obstacle and (watched := (yield from self._reports())):
            # A rank without an obstacle is taking batches by now, so this one must too.
            may_refuse = all(report.reason for report in watched) and not training.has_dealt
            (training.refuse if may_refuse else training.stop_dealing)(obstacle)
        if not training.refused:
            self._set_steps(max(report.steps for report in reports) + WATCHED)
        return position

    def _deal(self, position: int, count: int) -> Iterator[Any]:
        """Yield this rank's part of `count` global steps from a position on, and of the rest."""
        training, dealer = self._training, self.dealer
        training.set_in_step(False)
        if count:
            yield from self._take_steps(position, count)
        yield from self._own(range(position + count * self._passes, dealer.num_batches))
        if self._has_unread:
            self._has_unread = False
            yield from self._meet()
        self._arrive(None, self._to_compare)
        if reports := (yield from self._meet()):
            self._set_steps(max(report.steps for report in reports))
            training.set_in_step(True)
        else:  # the script counts, so this rank must get as far as the one that left
            yield from self._step(dealer.take_own(range(self._given, dealer.num_batches)))

    def _take_steps(self, position: int, count: int) -> Iterator[Any]:
        steps, dealer, first = self._training.on_demand, self.dealer, self._loop.steps
        has_first = self._given > position  # the script has skipped the step before it
        if position == self._passes and not has_first:
            for owner in steps.take_over():
                dealer.cancel()
                yield from self._extra_step(dealer.take(0, position, owner))
        dealer.cancel()
        load = partial(dealer.request, position, self._passes)
        steps.begin(count, load, dealer.read_ahead(self._passes))
        for ahead in range(count):
            for owner in steps.owners():
                if has_first and not ahead:
                    continue
                # Only a rank's last step reaches the end, whose weights another rank may ask for.
                done = first + (min(ahead + 1, count - 1) if steps.num_held else count)
                for loop in self._training.loops:
                    loop.global_step.count_to(done)
                step = ahead * self._comm.size + owner
                yield from self._dealt_step(position, step, steps.num_held)
                self._set_steps(done)  # also if the script has skipped the step
                steps.even |= bool(self._late_obstacle())
            steps.end_global_step()
        steps.leave()
        self._set_steps(first + count)
        self._schedule.end(count)

    def _set_steps(self, steps: int) -> None:
        for loop in self._training.loops:
            loop.global_step.jump_to(steps)
            loop.global_step.count_each()

    def _give_up(self, may_have_failed: bool = False) -> None:
        """Some rank has left the pass."""
        training = self._training
        training.refused = True
        if not self._loop.closed:
            training.on_demand.leave()
            training.peers.leave(may_have_failed)
            training.left_early = True


def _obstacle(reason: str) -> Obstacle | None:
    return Obstacle(reason) if reason else None


def _obstacles(reports: Sequence[PassReport]) -> Iterator[Obstacle]:
    yield from (Obstacle(report.reason, Cause(report.cause)) for report in reports if report.reason)
    for report in reports:
        if difference := data_difference(reports[0].data, report.data):
            yield Obstacle(f"the ranks' loaders differ ({difference})")
    rates = [report.rates for report in reports if report.rates is not None]
    if not all(same_setting(other, rates[0]) for other in rates):
        yield Obstacle(_OTHER_RATES, Cause.RATES)


def order_of(loader: Any) -> list[list[int]]:
    """The batches of all ranks in the sampler's present epoch; see `Dealer.order`."""
    batches = loader.batch_sampler
    by_rank = []
    for rank in range(batches.sampler.num_replicas):
        sampler = batches.sampler if rank == batches.sampler.rank else copy.copy(batches.sampler)
        sampler.rank = rank
        by_rank.append(list(BatchSampler(sampler, batches.batch_size, batches.drop_last)))
    return list(chain.from_iterable(zip(*by_rank, strict=True)))
