"""Rounds of a user's loop in which faster ranks take more steps."""

from __future__ import annotations

import contextlib
import math
from collections.abc import Iterator, Sequence
from dataclasses import replace
from functools import partial
from typing import Any

from thinwire.errors import InputError
from thinwire.loop.base._control import AbstractGather
from thinwire.loop.base._settings import same_setting, settings_of
from thinwire.loop.base._wrappers import unwrapped
from thinwire.loop.core._loop import Loop
from thinwire.loop.core._running import running, running_loops
from thinwire.loop.core._schedulers import route_steps, schedulers_for
from thinwire.loop.core._timing import StepTimer
from thinwire.loop.hooks._base import open_hooks
from thinwire.loop.launch import current_launch
from thinwire.methods import ADSP
from thinwire.methods.rounds import DealsSteps
from thinwire.worker.batches import split_batch

_TRIES = 100
"""Passes of the loop's body without a step, as a GradScaler skips them, before that is an error."""

_FIRST_ROUND, _LONGEST_ROUND = 8, 128
"""Steps of a round, for a method that has no rounds of its own. The first ones are short, because
the speeds are still unknown. Later ones are long, because all ranks meet after each."""

_NOISE = 0.2
"""The share by which a steady rank's speed may seem to change from one round to the next."""


def rounds(steps: int) -> Iterator[Iterator[int]]:
    """Iterate over rounds of steps; with `pace="speed"` or `ashl`, faster ranks take more steps.

        for steps in tw.rounds(3000):  # alike on all ranks: save and test here
            for step in steps:  # this rank's share: one optimizer.step() each
                ...

    Speeds are measured in each round and used in the next. While they are steady, they are used one
    round later, so that no rank waits for them. `step` is the global step, counted from
    0, so a slow rank skips numbers and a fast rank repeats them. A learning-rate scheduler that is
    stepped after each `optimizer.step()` follows the global step. After `tw.load` the rounds
    resume. With methods that don't follow the speeds, every rank gets every number once. With
    `auto`, rounds have one step until a method has been chosen.

    Args:
        steps: how many steps a rank of average speed takes in all. With `pace="speed"` the number
            is rounded up to whole rounds.

    Raises:
        InputError: a round was left early, or the ranks' learning rates have drifted apart.
    """
    if (role := current_launch().role) is not None:
        yield from role.rounds(steps)
        return
    for hook in list(open_hooks):
        hook.before_training()
    if open_hooks and not running and open_hooks[0].method.exact:  # as where `auto` falls back
        yield from (iter([step]) for step in range(steps))
        return
    loops = running_loops("rounds()")
    loop, done = loops[0], loops[0].steps
    loop.expect(steps)
    loop.division.keep_steps_equal(None)
    if loop.comm.size == 1:  # `auto` drops the method of a checkpoint of several ranks
        loop.choose()
    # Scripts for ADSP may rely on its rounds of one step, which are equal on all ranks.
    while not loop.method.follows_speed or isinstance(loop.method, ADSP):
        if done >= steps:
            return
        period = 1 if loop.chooser is not None and loop.chooser.pending else loop.method.period
        first, done = done, min(done + period - done % period, steps)
        yield _until_paced(loop, range(first, done))
    pacer, schedulers = Pacer(loops, steps), schedulers_of(loops)
    while loop.steps < steps or (loop.method.paced and loop.steps % loop.method.period):
        done = loop.steps
        yield _own_steps(pacer, schedulers)
        if pacer.in_round or loop.steps == done:
            raise InputError("a round of tw.rounds() was left early: break in the outer loop only")


def _until_paced(loop: Loop, steps: range) -> Iterator[int]:
    """A round of equal steps, which ends early if `auto` changes to steps by speed."""
    for step in steps:
        yield step
        if loop.method.follows_speed:
            return


class Pacer:
    """Divides each round's steps by the speeds measured in the rounds before, or by `auto`.

    For a method that `DealsSteps`, each of its stretches counts as a round here.

    Args:
        loops: of one model, one for each optimizer.
        steps: of the whole training, if known.
        compares_rates: whether learning rates that differ after a round are an error.

    Attributes:
        in_round: whether a round has begun and not ended.
        objection: why this rank wants no further round, which it tells with its speed.
        objected: whether all ranks have learnt of an objection.
    """

    def __init__(self, loops: Sequence[Loop], steps: float = math.inf, compares_rates: bool = True):
        self.loops = loops
        self.in_round = self.objected = False
        self.objection = ""
        self._compares_rates = compares_rates
        self._steps = steps
        self._began = 0.0
        self._first = loops[0]
        self._equal = [1.0] * self._first.comm.size
        self._speeds: Sequence[float] = ()
        self._planned: Sequence[float] = ()  # speeds that were fixed early for the next round
        self._timer = StepTimer([loop.comm for loop in loops])
        self._posted: AbstractGather | None = None  # step times that are on their way
        self._steady = False  # whether the last ones have brought no news
        self._in_round = contextlib.ExitStack()
        self._first.stops.append(self._in_round.close)
        self._before: dict[int, tuple[int, int]] = {}

    def begin_round(self) -> tuple[int, Sequence[int]]:
        """The next round's length in global steps, and each rank's number of steps in it."""
        for loop in self.loops:
            loop.follow_changes()
        first = self._first
        self._speeds = self._speeds or first.division.speeds
        speeds, self._planned = self._planned or self._speeds or self._equal, ()
        if first.method.paced:
            self._restart(speeds)
            length = first.worker.ahead[0]
        else:
            length = self._free_length(first.steps)
        counts = self._divide(first.steps, length, speeds)
        stride = length / counts[first.comm.rank]
        first.division.has_gone_by_speed = True
        for loop in self.loops:
            loop.global_step.begin_stretch(stride, loop.length.told, length)
        self.in_round, self._began = True, first.comm.now()
        self._in_round.callback(self._timer.loading.start())
        return length, counts

    def plan_next_round(self, length: int) -> Sequence[int]:
        """Divide the next round now, so that its data can be loaded ahead. All ranks call.

        Args:
            length: the length of the round that has just begun, which isn't the first.

        Returns:
            Each rank's expected number of steps in the next round.
        """
        first, self._planned = self._first, self._speeds or self._equal
        return self._divide(first.steps + length, length, self._planned)

    def _divide(self, done: int, length: int, speeds: Sequence[float]) -> Sequence[int]:
        if isinstance(method := self._first.method, DealsSteps):
            return method.steps_by_speed(done, speeds)
        return split_batch(length * len(speeds), speeds, len(speeds))

    @property
    def between_stretches(self) -> bool:
        """Whether only a stretch of the method's round has ended."""
        method = self._first.method
        return isinstance(method, DealsSteps) and bool(self._first.steps % method.period)

    def _free_length(self, done: int) -> int:
        """The length of a round, for a method that has no rounds of its own."""
        length = max(done, _FIRST_ROUND) if self._speeds else _FIRST_ROUND
        return int(min(length, _LONGEST_ROUND, self._steps - done))

    @contextlib.contextmanager
    def stepping(self, done: int) -> Iterator[None]:
        """Within, the caller takes a step, after which `done` of the plan's are done."""
        for loop in self.loops:
            loop.global_step.count_to(done)
        self._timer.begin()
        yield
        if self.in_round:
            self._timer.end()
        self._timer.pause()

    def tries(self, done: int) -> Iterator[None]:
        """Yield until the caller has taken such a step."""
        first = self._first
        for _ in range(_TRIES):
            before = first.worker.steps
            self._before = {id(x): (x.worker.steps, x.decisions.skipped) for x in self.loops}
            with self.stepping(done):
                yield
            if len({loop.worker.steps for loop in self.loops}) > 1:
                raise InputError("steps by speed need all optimizers to step, or to skip, together")
            if first.worker.steps != before:
                return
            self._timer.drop_last()
        raise InputError("each pass of the inner loop of tw.rounds() needs an optimizer.step()")

    def schedule_steps(self, loop: Loop) -> int:
        """What a scheduler's step counts for now: as much as the optimizer's step before it."""
        steps, skipped = self._before[id(loop)]
        if loop.worker.steps != steps:
            return loop.global_step.stride or 0
        return int(loop.decisions.skipped == skipped)

    def leave_round(self) -> None:
        """Let all ranks count alike again, for checkpoints and for the end."""
        self._in_round.close()
        self.in_round, paced = False, self._first.method.paced
        if paced:
            self._restart(self._equal)
        for loop in self.loops:
            if paced:
                loop.global_step.wait_for_round()
            else:
                loop.global_step.count_each()
            loop.global_step.end_stretch()
            loop.comm.step = loop.steps

    def end_round(self) -> None:
        """Leave a whole round, and learn the speeds measured in it. All ranks call. Blocks."""
        self.leave_round()
        with self._first.aside():
            self._share_speeds()
        if self._first.chooser is not None:
            self._first.chooser.after_round()

    def _share_speeds(self) -> None:
        first, posted, self._posted = self._first, self._posted, None
        if posted is not None:
            self._learn(posted.wait())
        if self.between_stretches and self._speeds:
            return
        rates = [group.get("lr") for loop in self.loops for group in settings_of(loop.optimizer)]
        own = [self._step_time(), rates if self._compares_rates else [], bool(self.objection)]
        self._timer.clear()
        if self._steady or isinstance(first.method, DealsSteps):
            # Read them later: they would take a trip over the link, maybe behind a fragment.
            self._posted = first.control.gather(f"pace after {first.steps}")
            self._posted.post(own)
        else:
            self._learn(first.control.share(own, "pace"))

    def _learn(self, told: Sequence[Any]) -> None:
        """Take in every rank's step time, learning rates and objection."""
        if not all(same_setting(rates, told[0][1]) for _, rates, _ in told):
            raise InputError(
                f"after step {self._first.steps} the ranks' learning rates differ, since they take "
                "different numbers of steps: step a torch scheduler after every optimizer.step(), "
                "or compute the rate from the step that tw.rounds() gives"
            )
        self.objected |= any(objects for _, _, objects in told)
        speeds = [1 / max(each, 1e-9) for each, _, _ in told]
        if self._speeds and self._first.method.paced:
            self._steady = all(map(_is_noise, self._speeds, speeds))
            speeds = list(map(_steadied, self._speeds, speeds))
        self._speeds = speeds

    def _step_time(self) -> float:
        """Seconds of one of this rank's steps in the round that has just ended."""
        if not self._first.method.num_servers:
            return self._timer.median()
        # A rank exchanges with the server by itself, so its link is part of its speed.
        return (self._first.comm.now() - self._began) / len(self._timer.seconds)

    def _restart(self, speeds: Sequence[float]) -> None:
        """Have the method divide its next round by these speeds."""
        for loop in self.loops:
            worker, body = loop.worker, loop.body
            body.plan = replace(body.plan, speeds=tuple(speeds))
            generators = worker.rng.get_state(), worker.shared_rng.get_state()
            with self._first.aside():
                loop.restart(loop.steps, vars(worker.state), *generators)


def _steadied(before: float, measured: float) -> float:
    """A rank's speed for the next round. A small change is mostly noise, and following all of it
    would make the ranks wait for each other by turns. A large one is followed at once.

    >>> _steadied(10.0, 11.0), _steadied(10.0, 5.0)
    (10.5, 5.0)
    """
    return (before + measured) / 2 if _is_noise(before, measured) else measured


def _is_noise(before: float, measured: float) -> bool:
    return abs(measured / before - 1) < _NOISE


def _own_steps(pacer: Pacer, schedulers: Sequence[tuple[Any, Loop]]) -> Iterator[int]:
    """This rank's steps of one round."""
    yield from _own_stretch(pacer, schedulers)
    while pacer.between_stretches:
        yield from _own_stretch(pacer, schedulers)


def _own_stretch(pacer: Pacer, schedulers: Sequence[tuple[Any, Loop]]) -> Iterator[int]:
    first, (length, counts) = pacer.loops[0].steps, pacer.begin_round()
    count = counts[pacer.loops[0].comm.rank]
    with contextlib.ExitStack() as undo:
        for scheduler, loop in schedulers:
            undo.callback(route_steps(scheduler, partial(_follow, pacer, loop)))
        for taken in range(count):
            end = first - (-(taken + 1) * length // count)  # the last one is alike on all ranks
            for _ in pacer.tries(end):
                yield end - 1
    pacer.end_round()


def _follow(pacer: Pacer, loop: Loop, step: Any, /, *args: Any, **kwargs: Any) -> None:
    for _ in range(1 if args or kwargs else pacer.schedule_steps(loop)):
        step(*args, **kwargs)


def schedulers_of(loops: Sequence[Loop]) -> list[tuple[Any, Loop]]:
    """The schedulers of the loops' optimizers, each with its loop."""
    return [
        (scheduler, loop)
        for scheduler in schedulers_for([loop.optimizer for loop in loops])
        for loop in loops
        if unwrapped(scheduler.optimizer) is loop.optimizer
    ]
