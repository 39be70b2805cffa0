"""Whether a second PC can help, judged by the first steps of a run that nobody has joined.

These are the script's own steps. No cut and no further pass is tried, so only what they show is
named. A card isn't waited for: its times are read from events a few steps later.
"""

from __future__ import annotations

import contextlib
import dataclasses
import functools
from collections import deque
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from typing import Any

import torch
from torch import nn

from thinwire._base.patching import Patch, patch
from thinwire.share import _time
from thinwire.share._by_rows.batch_norm import why_local
from thinwire.share._dealing.precision import LEAST_BITS, Load
from thinwire.share._dealing.turns import HORIZON, CallTimes, deal_cycle, deal_window
from thinwire.share._errors import LocalNormError, UndividableError, describe_obstacle, log_error
from thinwire.share._gaps import Gaps
from thinwire.share._pool import delay_advice
from thinwire.share._pool.pool import Pool
from thinwire.share._script.devices import Moment, finished
from thinwire.share._script.marks import name_of
from thinwire.share._script.names import model_name
from thinwire.share._script.obstacles import refuse_unfit, refuse_unfit_step
from thinwire.share._script.rows import NORM_ROWS, RAGGED, cuts_of
from thinwire.share._script.state import State
from thinwire.share._script.trainers import ACCUMULATE, WHOLE_NORMS, trainer_state
from thinwire.share._script.trees import tensors_of
from thinwire.share._script.watcher import OnBackward, OnCall
from thinwire.share._transport.codec import size_of
from thinwire.share._ways import Prospect
from thinwire.units import format_rate, format_size, format_time

_WARM_UP = 2
"""Passes that aren't timed, since they load libraries, compile and fill caches."""

_TIMED = 8
_ENOUGH = 15.0
"""The passes that are timed, and the seconds after which two of them do."""

_RATES = (125e6, 12.5e6)
"""Bytes per second of a cable, and of a slow Wi-Fi."""

_MESSAGES = 0.003
"""Seconds that even the smallest divided pass loses to its messages."""

_WORTH_IT = 1.05

_MUCH = 0.1
"""From this part of the time, pauses get a line that corrects the outlook."""

_BY_ROWS = "if a batch's samples are independent"


def best_gain(seconds: float, load: Load, rate: float, part: float = 0.5) -> float:
    """How many times as fast an equal PC can make a step of `seconds`, at `rate` bytes per second.

    `part` is how much of the passes' time it saves at best.

    >>> round(best_gain(1.0, Load(count=1000, piece=0.4, step=0.8), 125e6), 2)
    1.66
    """
    wait = load.wait(load.choose(rate), rate)
    # A smaller part makes up for half of a joiner's wait, except in lockstep.
    saved = part * load.step - _MESSAGES - (wait / 2 if load.piece else wait)
    return seconds / (seconds - max(0.0, saved))


def describe_gain(seconds: float, load: Load, part: float = 0.5, way: str = _BY_ROWS) -> str:
    """The verdict on a step of `seconds`, of which `load` could be divided."""
    passes = f"it could share {100 * load.step / seconds:.0f} % of a step of {format_time(seconds)}"
    exact = format_size(size_of(load.count, 32))
    rounded = format_size(size_of(load.count, LEAST_BITS))
    traffic = f"A step would send at least {exact} each way, or {rounded} in {LEAST_BITS} bits"
    cable, wifi = (best_gain(seconds, load, rate, part) for rate in _RATES)
    if cable >= _WORTH_IT:
        return (
            f"a second PC may help: {passes}. That makes the training at most {cable:.2f}× as fast "
            f"({wifi:.2f}× over {format_rate(_RATES[1])}), {way}"
        )
    reason = f"{traffic}, which takes too long even over {format_rate(_RATES[0])}"
    if part * load.step < seconds * (1 - 1 / _WORTH_IT):
        reason = "The rest, such as loading data and the optimizer, stays on this PC"
    elif best_gain(seconds, load, float("inf"), part) < _WORTH_IT:
        reason = "Half of that is hardly more than an exchange costs. A larger batch would help"
    return f"a second PC won't help: {passes}. {reason}"


@dataclass(kw_only=True)
class _Model:
    """What the steps have shown of a model. This keeps none of its tensors alive.

    Attributes:
        count: The number of its trained values.
        obstacle: Why it can't be divided, with any advice.
        small_batch: The same for its batches, until one is large enough.
        norm_obstacle: Why its batch norm keeps a plain loop's batch whole, with any advice.
        effect: An attribute that its call sets to a tensor.
        prospect: How whole calls would share it. A Trainer's model has none.
        seconds: The time of its calls in the timed passes.
    """

    name: str
    count: int = 0
    has_norms: bool = False
    in_lockstep: bool = False
    num_pieces: int = 2
    obstacle: str = ""
    small_batch: str | None = None
    norm_obstacle: str = ""
    effect: str = ""
    prospect: Prospect = field(default_factory=Prospect)
    seconds: float = 0.0

    @property
    def may_offload(self) -> bool:
        """Whether only its batch is in the way, so that a faster joiner could take that whole."""
        allows_whole_calls = self.prospect.could_delay or not self.prospect.remark
        return bool(self.small_batch) and not self.obstacle and allows_whole_calls

    def note_batch(self, problem: str) -> None:
        self.small_batch = "" if self.small_batch == "" else problem


@dataclass
class _TimedPass:
    """Its time until the next pass, and how much of that the model has computed."""

    seconds: float = 0.0
    computing: float = 0.0


@dataclass
class _QueuedPass:
    """A pass that the card may not have finished. It ends where the next one starts.

    Attributes:
        spans: The start and the end of each call, with its model, and of each backward pass.
    """

    start: Moment
    spans: list[tuple[Moment, Moment, _Model | None]] = field(default_factory=list)

    @property
    def is_reached(self) -> bool:
        return self.start.is_reached and all(end.is_reached for _, end, _ in self.spans)


class Outlook:
    """Stands between a script and the strategies until it has told its verdict, or a PC joins.

    The first steps show no evaluation and no checkpoint. So once such pauses have come, one more
    line corrects the verdict's bound, if they lower it notably.
    """

    def __init__(self, pool: Pool, gaps: Gaps, prospect_of: Callable[[nn.Module], Prospect]):
        self._gaps = gaps
        gaps.on_pause = self._note_pause
        self._bound = 1.0
        self._first_pause: tuple[float, float] | None = None
        self._expects_joiner = False
        self._prospect_of = prospect_of
        self._pool = pool
        self._is_over = bool(pool.settings.local_joiners)  # they are on their way
        self._models: dict[int, _Model] = {}
        self._called: dict[int, _Model] = {}
        self._passes: list[_TimedPass] = []
        self._queued: deque[_QueuedPass] = deque()
        self._number = 0
        self._own_seconds = 0.0

    def around_call(self, on_call: OnCall) -> OnCall:
        """The same function, observed."""

        def observed(module: nn.Module, model: Any, args: Any, kwargs: dict[str, Any]) -> Any:
            if not self.is_watching():
                return on_call(module, model, args, kwargs)
            with self._calling(module, (args, kwargs)):
                return on_call(module, model, args, kwargs)

        return observed

    def around_backward(self, on_backward: OnBackward) -> OnBackward:
        """The same function, observed."""

        def observed(run: Callable[[], Any], arguments: dict[str, Any]) -> Any:
            if not self.is_watching():
                return on_backward(run, arguments)
            for model in self._called.values() if arguments.get("create_graph") else ():
                model.obstacle = "the script differentiates its gradient"
            self._called.clear()
            roots = tensors_of([arguments.get("tensors"), arguments.get("outputs")])
            with self._timing(roots[0].device if roots else torch.device("cpu")):
                return on_backward(run, arguments)

        return observed

    def watching(self, trainer: Any) -> Patch:
        """Observe a Trainer's steps, until the patch is undone."""
        step = functools.partial(self._step, trainer)
        return patch("transformers.Trainer.training_step", step, on=trainer)

    def cancel(self) -> None:
        """Tell no verdict, since a PC has connected. For any thread."""
        self._is_over = True
        self._expects_joiner = True

    def conclude(self) -> None:
        """At the script's end, tell what hasn't been told yet."""
        self._tell_verdict()
        if self._gaps.first_call is not None:
            self._count_pauses(self._gaps.pauses, _time.now() - self._gaps.first_call)

    def _tell_verdict(self) -> None:
        if self.is_watching() and self._passes:
            self._is_over = True
            for line in self._verdict():
                self._pool.say(line)
            self._advise_on_delay()

    def _note_pause(self) -> None:
        """The first pause may come early, so only the time since its end shows their rhythm."""
        if self._first_pause is None:
            self._first_pause = self._gaps.pauses, _time.now()
            return
        earlier_pauses, ended = self._first_pause
        self._count_pauses(self._gaps.pauses - earlier_pauses, _time.now() - ended)

    def _count_pauses(self, pauses: float, seconds: float) -> None:
        """Correct the bound, if pauses have taken much of so many seconds."""
        has_had_joiner = self._expects_joiner or len(self._pool.journal.devices) > 1
        if has_had_joiner or self._bound < _WORTH_IT or pauses <= _MUCH * seconds:
            return
        share = pauses / seconds
        bound = 1 / (share + (1 - share) / self._bound)
        self._bound = 1.0  # so that this is said once
        self._pool.say(
            f"{100 * share:.0f} % of the time goes into pauses such as evaluations, samples and "
            "checkpoints, which stay on this PC. With them, an equal PC makes the training at most "
            f"{bound:.2f}× as fast"
        )

    def is_watching(self) -> bool:
        """Whether the verdict needs the present pass. The first shows nothing that lasts."""
        if self._pool.peers:
            self._is_over = True
        return not self._is_over and self._pool.clock.passes > 0

    def _step(
        self, trainer: Any, plain: Any, module: Any, inputs: Any, *rest: Any, **more: Any
    ) -> Any:
        if not self.is_watching():
            return plain(module, inputs, *rest, **more)
        model, _ = self._inspect(trainer.model, lambda: trainer_state(trainer))
        model.in_lockstep = False
        model.num_pieces = max(2, trainer.args.gradient_accumulation_steps)
        with self._inspecting(model):
            refuse_unfit_step(trainer, inputs)
        problem = "its batch has one sample" if _rows_of(inputs) == 1 else ""
        if model.has_norms and not self._pool.settings.local_norm:
            problem = problem or WHOLE_NORMS
        is_single = problem and trainer.args.gradient_accumulation_steps == 1
        model.note_batch(f"{problem}. {ACCUMULATE}" if is_single else "")
        with self._timing(trainer.args.device, model):
            return plain(module, inputs, *rest, **more)

    @contextlib.contextmanager
    def _calling(self, module: nn.Module, inputs: Any) -> Iterator[None]:
        model, state = self._inspect(module, lambda: State({"": module}))
        self._called[id(module)] = model
        model.note_batch(_too_few(inputs, model.has_norms) or model.norm_obstacle)
        with self._timing(next(nn.Module.parameters(module)).device, model):
            yield
        model.prospect = self._prospect_of(module)
        if state is not None:
            with self._inspecting(model):
                changed = (x for x in state.changes() if torch.is_tensor(state.get(x)))
                model.effect = next(map(name_of, changed), "")

    def _inspect(self, module: nn.Module, read: Callable[[], State]) -> tuple[_Model, State | None]:
        """A model's record, and at its first call its state."""
        if id(module) in self._models:
            return self._models[id(module)], None
        model = self._models[id(module)] = _Model(name=model_name(module))
        with self._inspecting(model):
            state = read()
            model.count = sum(param.numel() for param in state.params)
            model.has_norms = bool(state.norms)
            model.in_lockstep = model.has_norms and not self._pool.settings.local_norm
            if model.in_lockstep and (cause := why_local(state)):
                model.norm_obstacle = describe_obstacle(LocalNormError(cause))
            refuse_unfit(state)
            for name, part in state.modules.items():
                if vars(part).get("sparse") is True and (name, "weight") in state.trained:
                    raise UndividableError(f"{name or 'it'} is sparse", "sparse=False would help")
            return model, state
        return model, None

    @contextlib.contextmanager
    def _inspecting(self, model: _Model) -> Iterator[None]:
        """Neither the time nor an error of this block is the script's."""
        began = _time.now()
        try:
            yield
        except UndividableError as error:
            model.obstacle = ". ".join(filter(None, [str(error), error.advice]))
        except Exception as error:  # a model that can't be read gets its line from the strategies
            log_error("the outlook", error)
            self._is_over = True
        self._own_seconds += _time.now() - began

    @contextlib.contextmanager
    def _timing(self, device: torch.device, model: _Model | None = None) -> Iterator[None]:
        number = self._pool.clock.passes
        if number < _WARM_UP:
            yield
            return
        start = self._moment(device)
        if number != self._number:
            self._number = number
            self._queued.append(_QueuedPass(start))
        present = self._queued[-1]
        yield
        present.spans.append((start, self._moment(device), model))
        self._time_finished_passes()

    def _moment(self, device: torch.device) -> Moment:
        if device.type == "mps":  # which has no events that could be read later
            finished(device)
        return Moment(device, self._own_seconds)

    def _time_finished_passes(self) -> None:
        queued = self._queued
        while len(queued) > 1 and queued[1].start.is_reached and queued[0].is_reached:
            ended = queued.popleft()
            timed = _TimedPass(seconds=_between(ended.start, queued[0].start))
            for start, end, model in ended.spans:
                seconds = _between(start, end)
                timed.computing += seconds
                if model is not None:
                    model.seconds += seconds
            self._passes.append(timed)
        is_long = sum(x.seconds for x in self._passes) > _ENOUGH
        if len(self._passes) >= (2 if is_long else _TIMED):
            self._tell_verdict()

    def _verdict(self) -> Iterator[str]:
        models = list(self._models.values())
        if not models:
            yield (
                "a second PC won't help: the script calls no nn.Module outside compiled functions "
                "and checkpoints. Calling model(x), or compiling the model, would help"
            )
            return
        free = [model for model in models if not self._obstacle_of(model)]
        for obstacle in filter(None, dict.fromkeys(map(self._obstacle_of, models))):
            hindered = [x for x in models if self._obstacle_of(x) == obstacle]
            names = " or ".join(dict.fromkeys(x.name for x in hindered))
            may_offload = all(x.may_offload for x in hindered)
            unless = " unless it is faster than this one" if may_offload else ""
            yield f"a second PC won't help with {names}{unless}: {obstacle}"
        if not free:
            return
        seconds, load, part, way = self._forecast(free)
        self._bound = best_gain(seconds, load, _RATES[0], part)
        yield describe_gain(seconds, load, part, way)
        for model in [x for x in free if x.effect and not x.prospect.serves][:1]:
            yield (
                f"{model.name}'s call also sets {model.effect}. If that depends on the samples, a "
                "second PC can't take some of them. Returning the value instead may help"
            )

    def _advise_on_delay(self) -> None:
        """For a model whose batch is too small to split."""
        models = list(self._models.values())
        if len(models) != 1 or not delay_advice.is_open(self._pool):
            return
        if models[0].may_offload and models[0].prospect.could_delay:
            seconds, load, part, _ = self._forecast(models)
            speed_up = best_gain(seconds, load, _RATES[0], part)
            delay_advice.advise(self._pool, "the training with an equal PC", speed_up)

    def _forecast(self, free: list[_Model]) -> tuple[float, Load, float, str]:
        """The arguments of `describe_gain`, if these models are shared."""
        # An evaluation or a checkpoint may have followed one of the passes.
        passes = sorted(self._passes, key=lambda x: x.seconds - x.computing)[:-1] or self._passes
        seconds = sum(x.seconds for x in passes) / len(passes)
        step = sum(x.computing for x in passes) / len(passes)
        in_calls = sum(model.seconds for model in self._models.values())
        if in_calls:
            step *= sum(model.seconds for model in free) / in_calls
        main = max(free, key=lambda model: model.seconds)
        load = Load(
            count=sum(model.count for model in free),
            piece=0.0 if main.in_lockstep else step / main.num_pieces,
            step=step,
        )
        seconds = max(seconds, step, 1e-9)
        if not main.small_batch:
            return seconds, load, 0.5, _BY_ROWS
        forward = in_calls / (sum(x.computing for x in self._passes) or 1)
        return seconds * main.prospect.window, *_in_turns(load, main.prospect, forward)

    def _obstacle_of(self, model: _Model) -> str:
        if model.small_batch and not (model.obstacle or model.prospect.serves):
            return ". ".join(filter(None, [model.small_batch, model.prospect.remark]))
        return model.obstacle or self._pool.reasons.reason_of(model.name)


def _in_turns(load: Load, prospect: Prospect, forward: float) -> tuple[Load, float, str]:
    """The arguments of `describe_gain` for whole calls, whose forward passes take this part."""
    hosts = (CallTimes(forward, max(1 - forward, 0.01)),) * 2
    count = min(prospect.window, HORIZON)
    if count > 1:
        part = 1 - deal_window(count, hosts, defers=True)[1] / count
    else:
        part = 1 - deal_cycle(hosts, defers=True)[1]
    window = dataclasses.replace(load, piece=load.step, step=prospect.window * load.step)
    way = "with alternating batches" if count > 1 else "with gradients that are one step late"
    return window, part, way


def _between(start: Moment, end: Moment) -> float:
    """The card's seconds if there is one. The host runs ahead of it, or waits for earlier work."""
    on_host, on_card = end.since(start)
    return on_card or on_host


def _rows_of(inputs: Any) -> int:
    return next((len(tensor) for tensor in tensors_of(inputs) if tensor.ndim), 0)


def _too_few(inputs: Any, has_norms: bool) -> str:
    """Why a call has too few rows to be divided; empty if it has enough."""
    rows = _rows_of(inputs)
    if not rows:
        return "its call gets no tensor that could be split. Passing the batch to it would help"
    if has_norms and rows < 2 * NORM_ROWS:
        # In a list of images, these "rows" are the first one's channels, whatever the batch.
        if any(cut.leaves_whole(inputs) for cut in cuts_of(inputs, in_trainer=False)[:1]):
            return f"its {RAGGED}"
        return (
            f"its batch is too small to divide. Batch norm needs {NORM_ROWS} samples on each "
            f"machine, so a batch of {2 * NORM_ROWS} or more would help"
        )
    return "its batch has one sample. A batch of 2 or more would help" if rows == 1 else ""
