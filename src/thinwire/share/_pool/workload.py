"""One way in which a script trains a model, and the stages of each of its passes.

A Trainer's step is a *workload*. So is a call with the same kinds of inputs and the same modes.

    the scheduler decides ─┬─► checked: the pass is undivided, and recorded
                           └─► deal ─► compute ─► after an error: roll back, and check on this batch
"""

from __future__ import annotations

import functools
import gc
import math
import traceback
from collections import deque
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Any

import torch

from thinwire._base import log
from thinwire.share import _time
from thinwire.share._checking.schedule import EVERY
from thinwire.share._checking.signs import GraphSizes, NewGraphError
from thinwire.share._dealing.dealer import MIN_GAIN, Speed, duration, is_worth_offloading
from thinwire.share._dealing.precision import Precision
from thinwire.share._dealing.speeds import Speeds
from thinwire.share._errors import (
    DoubtError,
    FullGpuError,
    InconclusiveError,
    RepeatError,
    SmallJoinersError,
    SurpriseError,
    UndividableError,
    WritesError,
    describe_obstacle,
    log_error,
)
from thinwire.share._joiner.worker import Task
from thinwire.share._pool.checks import Checks
from thinwire.share._pool.largest import BatchSize
from thinwire.share._pool.pending import Pending
from thinwire.share._pool.planning import Planning
from thinwire.share._pool.pool import LOCAL_STEPS, Pool
from thinwire.share._pool.reasons import Certainty
from thinwire.share._pool.replicas import Replica, Replicas
from thinwire.share._pool.rollback import Rollback
from thinwire.share._pool.scheduler import Agenda, Readiness, Rest, StepState
from thinwire.share._pool.strategy import Output, Strategy
from thinwire.share._script.devices import finished, is_out_of_memory
from thinwire.share._script.marks import Path, name_of
from thinwire.share._script.obstacles import refuse_unfit
from thinwire.share._script.rows import NORM_ROWS
from thinwire.share._script.state import State
from thinwire.share._script.trees import plain_data
from thinwire.share._transport.peer import Request
from thinwire.units import format_time

OnAlone = Callable[[Exception, bool], None]

_UNSUITED = 16
"""Batches in a row that are too small to divide, after which a workload rests."""

_MAX_FULL = 3
"""Passes that may find the GPU full, as unusually long batches do, before sharing is given up."""

_LONGEST_ATTEMPT = 16
"""More divided passes between two rests were no failed attempt, but have paid for a while."""

_RESTS_WITH_COSTS = 8
"""Rests in a row during which a cost that rules sharing out is believed, and not measured again."""


class Workload:
    """Takes each pass of one workload through the check, the plan and the computation.

    It holds the joiners' standings and measured speeds for this workload, and its `Agenda`. It does
    what the scheduler decides, and reports back what has come of it.

    A way first asks `may_share` and `is_known_to_fit`. Only then does it read the model, and call
    `run` with a `Strategy`. That strategy's `deal` calls `planning.hosts_for`, and then `pays` or
    `is_worth`. Its `compute` calls `send` and `track`. After a pass that has stayed whole, the way
    calls `count_whole`, and `note_whole` once its time is known.

    Args:
        on_alone: Gets why passes stay undivided, and whether that is only for now. By default
            the user is told at once.

    Attributes:
        paces: The last divided steps' seconds for each unit of work.
        serial: Stands for the workload without keeping it alive. An id would be given out again.
        num_divided: The number of passes that were sent out.
        num_discarded: The number of gradients that the script is known to have thrown away.
        planned_pace: The last plan's seconds for each unit of work. None before the first plan.
        planned_work: The work of the pass that this plan was for.
        exchange_pace: The last measured `Speeds.cost` for each unit of work. A rest keeps it.
        obstacle: Why its passes can only go whole to a faster joiner. The user is told if none is.
    """

    def __init__(self, pool: Pool, replicas: Replicas, on_alone: OnAlone | None = None):
        self.on_alone = on_alone or functools.partial(_tell_at_once, replicas)
        self.paces: deque[float] = deque(maxlen=16)
        self.serial = object()
        self.pool = pool
        self.replicas = replicas
        self.speeds = Speeds()
        self._agenda = Agenda()
        self.checks = Checks(replicas, self.speeds, self._agenda)
        self.planning = Planning(replicas, self.speeds)
        self.planned_pace: float | None = None
        self.planned_work = 0.0
        self.exchange_pace = 0.0
        self.obstacle: UndividableError | None = None
        self.num_divided = 0
        self.num_discarded = 0
        self._scheduler = pool.scheduler
        self._graphs = GraphSizes()
        self._num_surprises = 0
        self._num_full = 0
        self._num_writes = 0
        self._has_paid = False
        self._is_idle = False
        self._overhead_at_rest = 0.0
        self._num_divided_at_rest = 0

    @property
    def precision(self) -> Precision:
        """That of the present pass."""
        return self.planning.precision

    @property
    def rest(self) -> Rest | None:
        """The rest for which its passes stay undivided, if it has one."""
        return self._scheduler.rest_of(self._agenda)

    @property
    def is_refused(self) -> bool:
        """Whether it can't be divided."""
        return self._scheduler.is_refused(self._agenda)

    @property
    def is_set_aside(self) -> bool:
        """Whether it rests or is refused, whatever the rest of the run does."""
        return self._scheduler.is_set_aside(self._agenda)

    @property
    def has_rested(self) -> bool:
        """Whether it is refused, or its last attempt to share has ended in a rest."""
        return self.is_refused or self._agenda.rest.until > self._agenda.paid_at

    @property
    def present_pace(self) -> float:
        """The first host's seconds for each unit of work: just now, or usually if it is idle."""
        return (0.0 if self._is_idle else self.speeds.last_pace) or self.seconds_alone(1.0)

    def may_share(self) -> bool:
        """Whether this pass may be divided or checked. It costs next to nothing to ask."""
        return self._scheduler.may_share(self._agenda, not self.rest and self._has_free_joiner())

    def is_known_to_fit(self, size: BatchSize) -> bool:
        """If not, the pass stays whole, so that memory runs out where it does under `python`."""
        fits = self.replicas.largest.covers(size)
        if not fits:
            self._scheduler.note(StepState.LARGEST)
        return fits

    def refuse(self, error: Exception) -> None:
        """Leave this workload to the first host, and say why."""
        self._scheduler.refuse(self._agenda, isinstance(error, SmallJoinersError))
        self.on_alone(error, False)

    def note_full(self) -> None:
        """A pass has run out of memory on the first host's GPU, and is about to be repeated."""
        self.replicas.leave_gpu()
        gc.collect()  # a failed pass may have left its activations in a cycle
        self._num_full += 1
        if self._num_full > _MAX_FULL + self.num_divided / 300 and not self.is_refused:
            self.refuse(FullGpuError("the exchange and the checks"))

    def note_unsuited(self, num_in_a_row: int) -> None:
        """The present batch is too small to divide."""
        self._scheduler.note(StepState.UNSUITED)
        if num_in_a_row >= _UNSUITED and not self.pool.fixed:
            self._scheduler.rest(self._agenda, StepState.UNSUITED)

    def run(self, strategy: Strategy[Any, Output], state: State) -> Output | None:
        """Divide a pass if that is right and pays. None leaves it to the caller. Blocks."""
        joiners: list[Replica] = []
        try:
            self._refuse_unfit(state)
            with self.pool.clock.checking():
                decision, joiners = self._decide(strategy, state)
                if decision is StepState.CHECKED and self._check_briefly(strategy, state, joiners):
                    decision, joiners = self._decide(strategy, state)
            if decision is StepState.CHECKED:
                return self._check(strategy, state, joiners)
            if decision is not StepState.SHARED:
                return None
            if (deal := strategy.deal(state, joiners)) is None:
                return self._scheduler.note(StepState.UNSUITED)
            rollback = Rollback(state, strategy.includes_backward)
        except DoubtError:
            self.checks.ask_for_trials()
            return self._check(strategy, state, joiners)
        except Exception as error:
            log_error(f"planning a pass of {self.replicas.name}", error)
            return self._note_error(error)
        num_sent = self.num_divided
        try:
            output = strategy.compute(state, deal)
            self._scheduler.note(StepState.SHARED)
            self.pool.reasons.note_shared(self.replicas.structure, self._is_attempt)
            return output
        except Exception as error:  # if it is the script's own, the whole pass raises it again
            log_error(f"a shared pass of {self.replicas.name}", error)
            self._scheduler.note(StepState.REPEATED)
            traceback.clear_frames(error.__traceback__)  # which hold the pass's activations
            overwritten = rollback.undo()
            if self.num_divided > num_sent:
                overwritten += self._undo_writes(state)
            self._warn_of(overwritten)
            if isinstance(error, RepeatError):
                return None
            if isinstance(error, WritesError):
                return self._note_write(error)
            if self._is_full(error):  # a check would need more memory still
                return self.note_full()
            self._note_surprise(error)
        if not self.is_refused:
            self._check(strategy, state, [x for x in joiners if not x.peer.is_silent])
        return None

    def refuse_writes(self, state: State) -> None:
        """After the first host's part: it may not have written to a trained weight. Blocks."""
        if self.replicas.stream.has_changed(state.params):
            raise SurpriseError("its pass writes to a trained weight")

    def note_graph(self, replica: Replica | None, size: int) -> None:
        """Note the size of a joiner's graph, or the first host's.

        Raises:
            NewGraphError: The size is new, so the pass may take a path that no trial has taken.
        """
        graphs = self.checks.standing(replica).graphs if replica else self._graphs
        if not graphs.is_change(size):
            return
        joiners = (self.checks.standing(joiner).graphs for joiner in self.replicas.offer())
        for others in (self._graphs, *joiners):
            if others is not graphs:
                others.expect_change()
        raise NewGraphError("its operations change from pass to pass")

    def seconds_alone(self, work: float) -> float:
        """The first host's time for some work. Unlike work, that can be added up across models."""
        return work * (self.speeds.pace or 1e-12)  # a model that was never timed counts for little

    def count_whole(self) -> None:
        """Count the present step, which is undivided."""
        self._scheduler.note_step_of(self._agenda, is_divided=False)

    def note_whole(self, work: float, seconds: float) -> None:
        """Note the time of an undivided pass, which stands in until parts have been timed."""
        is_resting = self.pool.clock.passes <= self._agenda.rest.until
        if not self.num_divided or is_resting or self._is_idle:
            self.speeds.note_own(work, seconds)

    def note_checked_on_gpu(self, work: float, seconds: float) -> None:
        """Such a time is a little short, so it counts only while the first host has no other."""
        if self._is_idle and self.num_divided:
            self.speeds.note_own(work, seconds)

    def pays(self, speeds: Sequence[Speed], works: Sequence[float], whole: float) -> bool:
        """Whether to divide the work `whole` like this. If not, say why, and rest for a while."""
        seconds = duration(speeds, works) + self.speeds.cost
        self.exchange_pace = self.speeds.cost / whole or self.exchange_pace
        is_alone = not works[0] and sum(map(bool, works)) == 1
        return self.is_worth(seconds, speeds, whole, is_alone, not works[0]) and any(works[1:])

    def is_worth(
        self,
        seconds: float,
        speeds: Sequence[Speed],
        whole: float,
        is_offloaded: bool,
        is_idle: bool,
    ) -> bool:
        """As `pays`, for a plan of so many seconds.

        In an offloaded plan, one joiner does all. `is_idle` tells that the first host does nothing,
        so that only undivided passes show its speed.
        """
        self._is_idle = is_idle
        alone = speeds[0].seconds(whole)
        saves_time = seconds < (1 - MIN_GAIN) * alone
        if is_offloaded:
            saves_time = is_worth_offloading(seconds, alone)
        saves_time |= self.pool.fixed
        self._log_plan(seconds, speeds, whole, saves_time)
        self.planned_pace = (seconds if saves_time else alone) / whole
        self.planned_work = whole
        num_rests = self._agenda.num_rests
        # The first attempt has admitted the joiners and loaded libraries, which no later one does.
        steps_lost = self._seconds_lost(seconds - alone) / alone if num_rests else 0.0
        self._scheduler.note_plan(self._agenda, whole, saves_time, steps_lost)
        if self._agenda.num_rests > num_rests:
            self._begin_rest(speeds, whole)
        return saves_time

    def _log_plan(self, seconds: float, speeds: Sequence[Speed], whole: float, pays: bool) -> None:
        def describe() -> str:
            joiners = ", ".join(f"{x.pace * whole:.3g} s + {x.delay:.3g} s" for x in speeds[1:])
            return (
                f"step {self.pool.clock.passes + 1}: a plan for {self.replicas.name} takes "
                f"{seconds:.3g} s, against {speeds[0].seconds(whole):.3g} s alone (joiners' whole "
                f"pass + link: {joiners}; dividing: {self.speeds.cost:.3g} s; "
                f"{self.precision.bits} bits)"
            )

        if self.pool.fixed:  # its speeds only stand for the parts
            return
        if pays and self._has_paid:
            log.detail(describe)
        else:
            log.note(describe())
        self._has_paid = pays

    @property
    def _is_attempt(self) -> bool:
        return self.num_divided - self._num_divided_at_rest <= _LONGEST_ATTEMPT

    def _seconds_lost(self, in_each_pass: float) -> float:
        """What the checks and the divided passes since the last rest have cost."""
        if not self._is_attempt:
            return 0.0
        num_divided = self.num_divided - self._num_divided_at_rest
        in_checks = self.pool.clock.overhead - self._overhead_at_rest
        return in_checks + num_divided * max(0.0, in_each_pass)

    def _begin_rest(self, speeds: Sequence[Speed], whole: float) -> None:
        """Say why the plan saves no time, and prepare the next attempt."""
        num_rests = self._agenda.num_rests
        alone = speeds[0].seconds(whole)
        cost = self.speeds.cost
        best = min(speeds[1:], key=lambda speed: speed.seconds(whole / 2))
        limit = (
            f"the others take {best.pace / speeds[0].pace:.2g} times as long for the same samples"
        )
        if best.delay > alone / 4:
            limit = f"an exchange adds {format_time(best.delay)}. {LOCAL_STEPS}"
        elif cost > alone / 4:
            limit = f"dividing it costs {format_time(cost)}. A larger batch would help"
        self._overhead_at_rest = self.pool.clock.overhead
        self._num_divided_at_rest = self.num_divided
        self.planning.roster.forget()
        self.speeds.forget_parts()
        # Once may be a busy moment, or an epoch's small last batch.
        is_repeated = num_rests > 1
        if not (is_repeated and cost > alone / 2 and num_rests < _RESTS_WITH_COSTS):
            self.speeds.forget_costs()
        if self.obstacle:
            self.on_alone(self.obstacle, False)
        elif is_repeated:
            reason = f"its pass takes {format_time(alone)}, and {limit}"
            self.on_alone(UndividableError(reason), True)

    def sends_ahead(self, state: State) -> bool:
        """Whether this pass only sends its weights, so that the next one can be delayed."""
        if self.pool.fixed or not self.precision.is_delayed or self.replicas.age <= 1:
            return False
        self.replicas.send(state, {}, self.precision)
        return True

    def send(
        self, state: State, tasks: Mapping[Replica, tuple[Task, int]], has_noise: bool
    ) -> dict[Replica, Request]:
        """Hand out the parts, and announce how the training will differ from that of one PC."""
        bits = self.precision.bits
        is_rounded = not all(replica.is_exact_always for replica in tasks)
        is_stale = self.precision.is_delayed
        has_exact = any(replica.is_exact_always for replica in self.replicas.offer())
        who = "remote joiners" if has_exact else "joiners"
        differences = {
            "dropout and noise get other random numbers": has_noise,
            f"{who}' weights and gradients travel in {bits} bits, with error feedback "
            "(--bits 32 sends exact values)": is_rounded and bits < 32,
            "joiners compute with the weights of the step before, moved on along their last change "
            "(--delay)": is_rounded and is_stale,
        }
        for text in filter(differences.get, differences):
            self.pool.say_once(f"unlike on one PC, {text}")
        self._tell_roles(tasks)
        self._scheduler.note_sent(self._agenda)
        began = finished(state.device)  # sending would wait for the script's earlier work anyway
        requests = self.replicas.send(state, tasks, self.precision)
        self.speeds.note_cost("sending", state.seconds + _time.now() - began)
        self.num_divided += 1
        self.checks.note_parts(tasks)
        return requests

    def track(self, replica: Replica, request: Request, work: float, rows: int) -> Pending:
        """Something by which to wait for a joiner's part, and to judge its answer."""
        return Pending(self.replicas, self.speeds, replica, request, work, rows)

    def announce_draws(self, device: torch.device) -> None:
        """Say that a shared pass has left this device's generator elsewhere than one PC would."""
        self.pool.say_once(
            "unlike on one PC, batches that the script draws or shuffles by torch's global "
            f"generator on the {'CPU' if device.type == 'cpu' else 'GPU'} may be other ones"
        )

    def announce_norms(self) -> None:
        """Say which rows batch norm sees in a split batch."""
        if self.pool.settings.local_norm:
            self.pool.say_once(
                f"unlike on one PC, batch norm sees each machine's samples, at least {NORM_ROWS} "
                "of a divided batch, since the run has --local-norm. That can raise the loss"
            )
        else:
            self.pool.say_once(
                "batch norm sees the whole batch, so the machines wait for each other in each of "
                "its layers (--local-norm is faster, but can raise the loss)"
            )

    def _tell_roles(self, working: Iterable[Replica]) -> None:
        """Say who waits, and whether the run would be faster with another first host."""
        pool = self.pool
        if pool.fixed:
            return
        self.planning.roster.tell_spare(self.replicas.name)
        for replica in filter(self.speeds.is_much_faster, working):
            name = replica.peer.name
            remedy = f"Starting `thinwire share` on {name}, and joining from {pool.name},"
            if replica.peer.is_local:
                remedy = "Making it the first host, as the first of --devices,"
            factor = 1 / self.speeds.slowness(replica)
            text = f"{name} is {factor:.2g} times as fast as {pool.name}. {remedy}"
            pool.say_once(f"{text} would be faster still", "faster first host")

    def _has_free_joiner(self) -> bool:
        peers = [replica.peer for replica in self.replicas.offer()]
        if self.pool.peers and not (peers or self.pool.fixed):
            self._scheduler.wait_for_other_joiners(self._agenda)
        for peer in peers:
            if not peer.is_free:
                peer.read()  # its answer may have come since the last backward pass began
        return any(x.is_free or self.pool.waits_for(x) for x in peers) or self.checks.is_ending

    def _decide(
        self, strategy: Strategy[Any, Any], state: State
    ) -> tuple[StepState, list[Replica]]:
        """The scheduler's decision, and the joiners that are to be checked or to compute."""
        standing = self.checks.standing
        free = self.checks.update(state, lambda: strategy.plan)
        if strategy.needs_whole_batch:
            free = self._with_enough_memory(free)
        passed = [replica for replica in free if standing(replica).is_passed]
        untested = [replica for replica in free if not standing(replica).is_passed]
        untested = self.planning.roster.needed(untested)
        readiness = Readiness(
            has_passed=bool(passed),
            has_untested=bool(untested),
            has_newcomer=not all(standing(replica).has_ever_passed for replica in untested),
        )
        decision = self._scheduler.decide(self._agenda, readiness)
        if self._agenda.has_too_many_checks:
            self.pool.say_once(
                f"{self.replicas.name} or the joiners change so often that checks would take too "
                f"long. Joiners wait for up to {EVERY} steps"
            )
        if self._agenda.evaluates_too_often:
            self.pool.say_once(
                f"the check of {self.replicas.name} after each evaluation takes longer than "
                "sharing saves, so it trains alone and tries again now and then. Evaluating less "
                "often would help"
            )
        return decision, untested if decision is StepState.CHECKED else passed

    def _with_enough_memory(self, free: list[Replica]) -> list[Replica]:
        """Those whose memory holds a whole batch. Raises if no joiner's does, free or not."""
        joiners = self.replicas.offer()
        small = [replica for replica in joiners if replica.max_rows < math.inf]
        if small and small == joiners:
            raise SmallJoinersError("a whole batch doesn't fit the memory of the other machine")
        for replica in small:
            self.pool.say_once(
                f"{replica.peer.name} gets no batches of {self.replicas.name}, since a whole batch "
                "doesn't fit its memory. The other machines go on sharing them"
            )
        return [replica for replica in free if replica not in small]

    def _check_briefly(
        self, strategy: Strategy[Any, Any], state: State, tested: list[Replica]
    ) -> bool:
        """Check a small piece and wait for the verdicts, if that is quicker than a whole check."""
        saving = math.inf
        if not self.pool.fixed:
            is_shared = self.planned_pace and self._scheduler.has_paid_lately(self._agenda)
            saved_pace = self.speeds.pace - (self.planned_pace or 0.0)
            saving = saved_pace * self._agenda.paid_work if is_shared else 0.0
        if not (self.checks.may_be_brief(tested, saving) and strategy.has_sample(state)):
            return False
        check = self.checks.open(tested, self.precision.bits, is_brief=True)
        with check.recording():
            strategy.check(state, check)
        self.checks.await_brief(check, saving)
        return True

    def _check(self, strategy: Strategy[Any, Any], state: State, tested: list[Replica]) -> None:
        if not tested:
            return
        self._scheduler.note(StepState.CHECKED)
        check = self.checks.open(tested, self.precision.bits)
        with check.recording():
            strategy.check(state, check)
        if check.error:
            self._note_error(check.error)
            check.error = None

    def _is_full(self, error: Exception) -> bool:
        is_joiners = isinstance(error, UndividableError | SurpriseError)
        return is_out_of_memory(error) and not (is_joiners or self.replicas.is_on_cpu)

    def _note_error(self, error: Exception) -> None:
        if self._is_full(error):
            return self.note_full()
        if isinstance(error, WritesError):
            return self._note_write(error)
        if not isinstance(error, InconclusiveError):
            return self.refuse(error)
        self._scheduler.rest(self._agenda, StepState.INCONCLUSIVE)
        self.speeds.forget_parts()
        if self._agenda.num_rests > 2:  # a GradScaler's first steps overflow on purpose
            reason = "its gradient is zero or not finite in the checks, which go on"
            self.on_alone(UndividableError(reason), False)

    def _note_write(self, error: WritesError) -> None:
        """The pass stays whole. A log of every hundredth step needn't end the sharing."""
        self._num_writes += 1
        if self._num_writes > 2 + self.num_divided / 10:
            return self.refuse(error)
        text = f"{self.pool.name} computes a step of {self.replicas.name} alone: {error}"
        self.pool.say_once(text, (self.replicas.name, "writes"))

    def _note_surprise(self, error: Exception) -> None:
        """A divided pass has failed, and is repeated whole. That may not happen often."""
        self.checks.ask_for_trials()
        if isinstance(error, NewGraphError):  # `GraphSizes` makes those ever rarer
            return
        self._num_surprises += 1
        if self._num_surprises > 5 + self.num_divided / 300:
            self.refuse(UndividableError(str(error)) if isinstance(error, SurpriseError) else error)

    def _undo_writes(self, state: State) -> list[Path]:
        """The weights that were sent are the only copy from before the pass."""
        replicas = self.replicas
        if not replicas.stream.has_changed(state.params):
            return []
        if not replicas.is_exact:
            return [("a trained weight",)]
        for param, value in zip(state.params, replicas.stream.reference.weights(), strict=True):
            plain_data(param).copy_(value)
        return []

    def _warn_of(self, overwritten: list[Path]) -> None:
        if overwritten:
            step = self.pool.clock.passes + 1
            reason = (
                f"its pass writes to {name_of(overwritten[0])}. That is new, and step {step:,} has "
                "written from some of its samples before it was repeated whole"
            )
            self.refuse(UndividableError(reason))

    def _refuse_unfit(self, state: State) -> None:
        self.replicas.least_rows = NORM_ROWS if state.norms else 1
        refuse_unfit(state)


def _tell_at_once(replicas: Replicas, error: Exception, for_now: bool) -> None:
    certainty = Certainty.FOR_NOW if for_now else Certainty.FOR_GOOD
    replicas.tell_alone(describe_obstacle(error), certainty)
