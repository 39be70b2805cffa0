"""Which way divides a model's calls, and the line that says why none does.

| the step                                   | way                          |
|--------------------------------------------|------------------------------|
| several calls                              | whole calls                  |
| one call with independent rows             | rows                         |
| one call that a faster joiner ends soonest | whole calls, all on that one |
| one call, and the run has `--delay`        | whole calls, with the delay  |

Where both exact ways serve, their times decide.
"""

from __future__ import annotations

import weakref
from dataclasses import dataclass

import torch

from thinwire.share._by_rows.way import ByRows
from thinwire.share._calls.way import Call, Event, Surroundings, Way
from thinwire.share._contest import Contest, Offloading
from thinwire.share._dealing.precision import trains_adapters
from thinwire.share._errors import (
    EDITS_OF_MODEL,
    SmallBatchError,
    UndividableError,
    UnfitError,
    describe_obstacle,
)
from thinwire.share._pool import delay_advice
from thinwire.share._pool.reasons import Certainty
from thinwire.share._pool.replicas import Replicas
from thinwire.share._pool.scheduler import StepState
from thinwire.share._pool.workload import OnAlone, Workload
from thinwire.share._script.globals import is_of_script
from thinwire.share._script.state import State
from thinwire.share._whole_calls.delay_forecast import ForecastTimer, advise_on_delay
from thinwire.share._whole_calls.obstacles import obstacle_in_weights
from thinwire.share._whole_calls.way import Mode, WholeCalls

_ACCUMULATE = "The machines take alternating batches once the script accumulates gradients"

_TRY_DELAY = f"With --delay they do so at once, but delayed gradients {delay_advice.RISK}"

_WITHOUT_EDIT = (
    "a setting of the model may turn it off. A script that supports DDP can use `thinwire run`, "
    "which has no such limit"
)

_USES_EACH_GRADIENT = (
    "The script uses the gradients after each call, but steps only after {}. If it only clips or "
    "logs them, doing that just before the step would let the machines take alternating batches"
)


@dataclass(frozen=True)
class Prospect:
    """What whole calls could do for a model, as far as its loop has shown.

    Attributes:
        serves: Whether the run's options allow a way that fits the loop.
        window: The calls of a step, or as many as have come so far.
        remark: If none serves, a sentence on why, or on the change that would help.
        could_delay: Whether `--delay` would make them serve.
    """

    serves: bool = False
    window: int = 1
    remark: str = ""
    could_delay: bool = False


@dataclass(frozen=True)
class _Obstacle:
    error: Exception
    is_for_now: bool


class ModelWays:
    """One model's ways, and the choice among them. Only this class knows the ways by name.

    It holds the joiners' copies of the model, which all ways use, and each way's latest obstacle.
    The router calls `way_for` before each call, `explain` and `next_workloads` after each backward
    pass, and `notice` for anything else that the script does.

    Attributes:
        all: The ways. A backward pass enters their contexts in this order.
        of_adapters: Whether the model trains LoRA and little else.
    """

    def __init__(self, surroundings: Surroundings, state: State):
        self._pool = surroundings.pool
        self.replicas = Replicas(self._pool, state)
        self.of_adapters = trains_adapters(state)
        workload = Workload(self._pool, self.replicas, _weakly(self._note_whole_obstacle))
        self._whole = WholeCalls(surroundings, workload, state)
        self._rows = ByRows(surroundings, self.replicas, _weakly(self._note_rows_obstacle))
        self.all: list[Way] = [self._whole, self._rows]
        self._contest = Contest(workload)
        self._offloading = Offloading(workload)
        self._delay_forecast = ForecastTimer()
        self._has_offloading_lost = False
        self._mode = Mode.WATCHING
        self._longest_window = 0
        self._rows_obstacle: _Obstacle | None = None
        self._whole_obstacle: _Obstacle | None = None
        self._told: object = None
        homes = {type(module).__module__ for module in state.modules.values()}
        self._has_own_layers = any(map(is_of_script, homes))
        packages = {home.partition(".")[0] for home in homes if not is_of_script(home)}
        self._libraries = " or ".join(sorted(packages - {"torch"}))

    @property
    def prospect(self) -> Prospect:
        """What whole calls could do for the model, as far as its loop has shown."""
        loop = self._whole.loop
        if self._do_whole_calls_serve():
            return Prospect(serves=True, window=loop.length or loop.position + 1)
        return Prospect(remark=self._remark(), could_delay=self._could_delay())

    def way_for(self, call: Call) -> Way | None:
        """The way that is to make a call. None if the call is to be a plain one. May block."""
        if not call.has_plain_inputs or self._choose() is Mode.WATCHING:
            takes_rows = self._rows.takes(call)
            if self._is_offloaded(call, takes_rows):
                self._whole.set_mode(Mode.EXACT)
                return self._whole
            if takes_rows:
                self._whole.notice(Event.LEFT, None)
                return self._rows
            self._pool.scheduler.note(StepState.REFUSED)
        return self._whole if self._whole.takes(call) else None

    def next_workloads(self) -> list[Workload]:
        """The workloads that the next call may belong to."""
        if self._choose() is not Mode.WATCHING:
            return self._whole.workloads
        if self._has_offloading_lost:  # it gets no call, and so no rest that lets the router sleep
            return self._rows.workloads
        if self._may_offload() and (self._rows_obstacle or self._whole.workload.num_divided):
            return [*self._rows.workloads, self._whole.workload]
        return self._rows.workloads

    def notice(self, event: Event, optimizer: torch.optim.Optimizer | None = None) -> None:
        """Tell all ways what the script does. May block."""
        if event is Event.GPU_FULL:
            self.replicas.leave_gpu()
        for way in self.all:
            way.notice(event, optimizer)
        if event is Event.ENDED:
            self.explain(is_over=True)

    # The choice.

    def _choose(self) -> Mode:
        """Set the mode of whole calls. While they only watch, calls go by rows."""
        mode = self._best_mode()
        self._whole.set_mode(mode)
        window = self._whole.loop.length
        # More calls share one exchange in a longer window, as after Ultralytics' warm-up.
        has_changed = mode is not self._mode or window > self._longest_window
        if has_changed:
            self._pool.scheduler.note_other_way()
        self._longest_window = max(self._longest_window, window)
        self._mode = mode
        return mode

    def _best_mode(self) -> Mode:
        if self._why_not_whole() is not None:
            return Mode.WATCHING
        if self._whole.loop.accumulates:
            return Mode.WATCHING if self._do_rows_win() else Mode.EXACT
        return Mode.DELAYED if self._may_delay() else Mode.WATCHING

    def _why_not_whole(self) -> Exception | None:
        if self._whole.workload.is_refused and self._whole_obstacle:
            return self._whole_obstacle.error
        if self._rows_obstacle and isinstance(self._rows_obstacle.error, UnfitError):
            return self._rows_obstacle.error
        return self._whole.loop.obstacle

    def _do_whole_calls_serve(self) -> bool:
        """Whether the run's options allow whole calls in a mode that fits the loop."""
        if self._why_not_whole() is not None:
            return False
        return self._whole.loop.accumulates or self._may_delay()

    def _may_delay(self) -> bool:
        return self._pool.settings.delay and self._whole.loop.steps_each_pass

    def _could_delay(self) -> bool:
        """Whether nothing but the option is missing for delayed gradients."""
        loop = self._whole.loop
        if self._why_not_whole() is not None or not loop.steps_each_pass:
            return False
        return obstacle_in_weights(loop.params) is None

    def _may_offload(self) -> bool:
        """Whether the loop and the run's options let a step's only call go whole to a joiner."""
        settings = self._pool.settings
        if settings.parts or settings.delay or self._why_not_whole() is not None:
            return False
        return self._whole.loop.length == 1

    def _is_offloaded(self, call: Call, takes_rows: bool) -> bool:
        self._has_offloading_lost = False
        if not (call.has_plain_inputs and self._may_offload()):
            return False
        splitter = self._rows.latest if takes_rows else None
        if splitter is None or splitter.is_usually_small(call.inputs):
            return self._offloading.is_preferred(None)
        is_preferred = self._offloading.is_preferred(splitter.workload)
        if splitter.workload.planned_pace is not None:  # or nothing has been compared yet
            self._has_offloading_lost = not (is_preferred or self._whole.workload.is_set_aside)
        return is_preferred

    def _do_rows_win(self) -> bool:
        splitter = self._rows.latest
        if self._pool.fixed or self._rows_obstacle or splitter is None:
            return False
        has_failed = self._whole_obstacle is not None or self._pool.scheduler.is_slower
        return self._contest.prefers_rows(splitter.workload, has_failed)

    # The line on a model that trains alone.

    def _note_rows_obstacle(self, error: Exception, for_now: bool) -> None:
        self._rows_obstacle = _Obstacle(error, for_now)

    def _note_whole_obstacle(self, error: Exception, for_now: bool) -> None:
        self._whole_obstacle = _Obstacle(error, for_now)

    def explain(self, is_over: bool = False) -> None:
        """Say why the model trains alone, and what `--delay` would save."""
        if self._rows_obstacle or self._whole_obstacle:
            self._explain_obstacles(is_over)
        if self._pool.peers and delay_advice.is_open(self._pool):
            workloads = [self._whole.workload, *self._rows.workloads]
            if self._delay_forecast.is_due(workloads, is_over) and self._could_delay():
                advise_on_delay(workloads)

    def _explain_obstacles(self, is_over: bool) -> None:
        """Name the obstacle that decides, once the loop has shown which one that is."""
        rows = self._rows_obstacle
        whole = self._whole_obstacle
        loop = self._whole.loop
        if self._do_whole_calls_serve():
            if loop.length:  # until a window has ended, the loop only may accumulate
                self._explain_whole_calls(rows, whole)
        elif rows is None:
            if whole and not whole.is_for_now:
                reason = self._describe(whole.error)
                self._pool.say_once(
                    f"{self.replicas.name} isn't shared by alternating batches: {reason}"
                )
        elif self._why_not_whole() is not None:
            self._tell_alone(rows, Certainty.FOR_GOOD)
        elif self._may_offload() and self._offloading.is_possible:
            if is_over and not self._whole.workload.num_divided:
                self._tell_alone(rows, Certainty.UNTIL_LOOP_CHANGES)
        elif loop.is_known or is_over:
            self._tell_alone(rows, Certainty.UNTIL_LOOP_CHANGES)

    def _explain_whole_calls(self, rows: _Obstacle | None, whole: _Obstacle | None) -> None:
        """Whole calls fit the loop, so an obstacle to rows doesn't keep the model alone."""
        if whole and whole.is_for_now and whole != self._told:
            self._told = whole
            self.replicas.tell_alone(describe_obstacle(whole.error), Certainty.FOR_NOW)
        if rows is None or rows.is_for_now or isinstance(rows.error, SmallBatchError):
            return
        # It tells why the delay is needed, or what has gone wrong in a call that was cut.
        was_cut = any(workload.num_divided for workload in self._rows.workloads)
        if was_cut or not self._whole.loop.accumulates:
            reason = describe_obstacle(rows.error, with_advice=False)
            self._pool.say_once(f"{self.replicas.name} isn't split by samples: {reason}")

    def _tell_alone(self, rows: _Obstacle, certainty: Certainty) -> None:
        if rows.is_for_now:
            certainty = Certainty.FOR_NOW
        # A shared call of another kind takes the line back, which is no reason to repeat it.
        facts = rows, self._whole_obstacle, certainty
        if facts == self._told or not self._pool.reasons.is_news(
            self.replicas.structure, certainty
        ):
            return
        self._told = facts
        sentences = [self._describe(rows.error)]
        if str(self._why_not_whole()) != str(rows.error):
            sentences.append(self._remark())
        self.replicas.tell_alone(". ".join(filter(None, sentences)), certainty)

    def _describe(self, error: Exception) -> str:
        """An obstacle, with advice that needs no edit of a library."""
        asks_for_edit = isinstance(error, UndividableError) and error.advice in EDITS_OF_MODEL
        if not asks_for_edit or (self._has_own_layers and not self._libraries):
            return describe_obstacle(error)
        text = describe_obstacle(error, with_advice=self._has_own_layers)
        where = "Where that is" if self._has_own_layers else "As that is"
        return f"{text}. {where} the code of {self._libraries or 'torch'}, {_WITHOUT_EDIT}"

    def _remark(self) -> str:
        """Why whole calls don't serve, or what would let them."""
        loop = self._whole.loop
        obstacle = self._why_not_whole() or obstacle_in_weights(loop.params)
        if obstacle is not None:
            return f"Batches can't alternate either, since {self._describe(obstacle)}"
        if loop.steps_each_pass:
            # With fixed parts, no later line can say what the delay would save.
            return f"{_ACCUMULATE}. {_TRY_DELAY}" if self._pool.fixed else _ACCUMULATE
        if loop.length == 1 and loop.passes_per_step > 1:
            return _USES_EACH_GRADIENT.format(loop.passes_per_step)
        return ""


def _weakly(method: OnAlone) -> OnAlone:
    """A cycle of references would keep a deleted model's weights alive."""
    reference = weakref.WeakMethod(method)

    def note(error: Exception, for_now: bool) -> None:
        if alive := reference():
            alive(error.with_traceback(None), for_now)

    return note
