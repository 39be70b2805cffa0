"""`method="auto"` in a loop: time the links and the first steps, then switch to the advice.

Steps exchange their gradients for as long as the rule advises that, and are local from then on.
They never become exact again, so no optimizer state has to be merged.
"""

from __future__ import annotations

import ast
import math
import os
import re
import statistics
from collections.abc import Sequence
from dataclasses import replace

import torch

from thinwire._base.advice import worded
from thinwire._base.observing import tell
from thinwire._base.patching import Patch
from thinwire.loop.core._links import slowest, time_all_reduce
from thinwire.loop.core._loop import Loop
from thinwire.loop.core._steps import rules_for
from thinwire.loop.data._timing import LoadingClock
from thinwire.loop.pacing import scheduled_steps
from thinwire.measure.host import memory_facts
from thinwire.methods import Auto, Method, build_method, load_method
from thinwire.planner.kinds import (
    mostly_embeddings,
    moves_little,
    peak_rate,
    relative_rate,
    size_of_weights,
)
from thinwire.planner.options import ASSUMED_STEPS
from thinwire.planner.rule import ADVISED, Advice, Option, Situation, advise
from thinwire.wire.base import Comm, Work
from thinwire.wire.hosts import levels_of
from thinwire.wire.virtual.remote import RemoteComm

TIMED_STEPS = 7
"""No advised round length divides it, so the chosen method starts inside a round."""


class Chooser:
    """Chooses one method for the loops of a model. See `Choosing` for when it is called.

    Args:
        loops: the model's loops, one per optimizer, which have just begun with `auto`.
        auto: that method, with its settings.
        clipping: the argument of `distribute`.
        non_finite: the argument of `distribute`.
    """

    def __init__(self, loops: Sequence[Loop], auto: Auto, clipping: str, non_finite: str):
        self._loops, self._first, self._comm = loops, loops[0], loops[0].comm
        self._auto, self._rules = auto, (1, clipping, non_finite)
        self.pending = self._comm.size > 1
        self.pacing_hint = worded(
            code="write the loop with tw.rounds()",
            flags="an unedited script gets them if it trains with Transformers' Trainer",
        )
        self.speeds: Sequence[float] = ()
        self.shown_every: Sequence[int] = ()
        self.gathered_every: Sequence[int] = ()
        self._gather = self._first.control.gather("auto")
        self._local_steps = self._surveyed = self._in_step = False
        self._stepped: set[Loop] = set()
        self._times: list[float] = []
        self._loading, self._loaded_at = LoadingClock(self._comm.now), []
        self._stop_loading = self._loading.start() if self.pending else Patch()
        self._first.stops.append(self._stop_loading)
        self._began = self._busy()
        self._links: tuple[float, float, float, float] | None = None
        self._weights: float | None = None

    def adopt(self, saved: str, size: int, steps: int) -> None:
        """See `Choosing`."""
        method = _parse(saved)
        if method is None or (method == self._first.method and not self.pending):
            return
        self._switch(method)
        self._local_steps = size > 1 and steps > 0 and not method.exact
        undecided = isinstance(method, Auto) or (method.exact and steps < TIMED_STEPS)
        self.pending = undecided or self._comm.size == 1
        if not self.pending:
            self._say(f"auto resumes with the checkpoint's method, {saved}")

    def on_forward(self) -> None:
        """See `Choosing`. Evaluating, logging and saving between two steps aren't timed."""
        skipped = self._surveyed and not self._stepped
        if self.pending and (skipped or not self._in_step):
            self._began, self._in_step, self._surveyed = self._busy(), True, False

    def before_step(self) -> None:
        """See `Choosing`."""
        if self.pending and self._comm.size == 1:  # resumed from several ranks
            self.pending = False
            self._switch(self._auto)
        if not self.pending or self._local_steps or self._surveyed:
            return
        self._surveyed, seconds = True, self._busy() - self._began
        # Twice the time: one quick step shouldn't rule exact training out.
        if survey := self._survey(2 * seconds):
            situation, spare_bytes = survey
            best = self._advise(replace(situation, by_speed=False), spare_bytes).best
            self._local_steps = best.every > 1
            method = self._auto if self._local_steps else build_method(best.method, best.settings)
            self._switch(method, keep_model=self._local_steps and spare_bytes > 8)
        self._began = self._busy() - seconds

    def after_step(self, loop: Loop) -> None:
        """See `Choosing`."""
        self._stepped.add(loop)
        if not self.pending or len(self._stepped) < len(self._loops):
            return
        self._times.append((now := self._busy()) - self._began)
        self._loaded_at.append(self._loading.steady)
        self._began, self._in_step, self._surveyed, self._stepped = now, False, False, set()
        if len(self._times) < TIMED_STEPS:
            return
        # The median of the last five ignores up to four slow steps of warm-up.
        loading = (self._loaded_at[-1] - self._loaded_at[-6]) / 5
        self._stop_loading()
        if survey := self._survey(statistics.median(self._times[-5:]) + loading):
            self._choose(*survey)

    def leave(self) -> None:
        """See `Choosing`."""
        if self.pending and self._comm.size > 1:
            self._gather.leave()
            self._give_up()

    def _give_up(self) -> None:
        self.pending = False
        if self._times:
            how = "averages the models" if self._local_steps else "averages the gradients"
            self._say(f"auto {how}: a rank's loop ended before {TIMED_STEPS} steps were timed")

    def _choose(self, situation: Situation, spare_bytes: float) -> None:
        self.pending, self.speeds = False, [1 / seconds for seconds in situation.step_times]
        advice = self._advise(situation, spare_bytes)
        text = advice.announcement
        paced = self._advise(replace(situation, by_speed=True), spare_bytes).best
        if (gain := advice.best.step_time / paced.step_time) > 1.15:
            text += f" Steps by speed would be {gain:.1f} times as fast: {self.pacing_hint}."
        if situation.steps is None and (advice.best.every > 1 or advice.faster):
            setting = worded(code="steps=N", flags="--method auto:steps=N")
            text += f" The training's length is unknown: pass {setting} for a better choice."
        self._switch(build_method(advice.best.method, advice.best.settings))
        self._say(text)
        self._first.cautions.begin(self._first.model)

    def _advise(self, situation: Situation, spare_bytes: float) -> Advice:
        has_model = all(loop.worker.models for loop in self._loops)
        has_rate = all(peak_rate(loop.optimizer) for loop in self._loops)

        def allowed(option: Option) -> bool:
            if "lr_scale" in option.settings and not has_rate:
                return False
            if self._local_steps and (
                option.method == "ssgd" or (option.host_bytes and not has_model)
            ):
                return False
            return option.host_bytes <= spare_bytes + 4 * has_model

        return advise(situation, allowed)

    def _switch(self, method: Method, keep_model: bool = False) -> None:
        for loop in self._loops:
            state = vars(loop.worker.state)
            if not (hasattr(method, "outer_lr") or getattr(method, "narrow", False)):
                state.clear()
            if keep_model:
                loop.flat.pull()
                loop.worker.remember_model("theta", on_host=True)
            loop.switch(method, rules_for(method, *self._rules))

    def _survey(self, seconds: float) -> tuple[Situation, float] | None:
        """All ranks' measurements, and the least spare host memory in bytes a parameter. None if
        a rank's loop has ended. Blocks."""
        first, vectors = self._first, [loop.flat.params_P for loop in self._loops]
        if self._weights is None:
            self._weights = size_of_weights(first.model)
        rate = max(peak_rate(loop.optimizer) for loop in self._loops)
        own = [seconds, _spare_memory(), self._length(), self.pacing_hint, rate, self._weights]
        reports = self._gather.share([*own, list(self.shown_every), list(self.gathered_every)])
        if len(reports) < self._comm.size:
            self._give_up()
            return None
        times, spare, lengths, hints, rates, weights, shown, gathered = zip(*reports, strict=True)
        numel, nbytes = sum(map(len, vectors)), sum(x.nbytes for x in vectors)
        comm, optimizer = self._comm, type(first.optimizer).__name__.lower()
        if self._links is None:
            latency, exchange = time_all_reduce(comm, nbytes)
            # A stall in this probe must not make the link between the hosts seem free.
            inside = min(_time_inside(comm, nbytes), max(exchange - latency, 0.0) / 2)
            self._links = latency, exchange, _time_byte(comm, 4 * numel), inside
        situation = Situation(
            step_times=tuple(max(step_time, 1e-9) for step_time in times),
            num_params=numel,
            value_bytes=nbytes / numel,
            latency=self._links[0],
            exchange=self._links[1],
            pass_time=self._links[2] * 4 * numel,
            optimizer=optimizer,
            steps=max(lengths) or None,
            adapters=2 * numel < sum(param.numel() for param in first.model.parameters()),
            by_speed=not any(hints),
            fine_tune=moves_little(
                optimizer, max(rates), max(lengths) or ASSUMED_STEPS, min(weights)
            ),
            rate=relative_rate(optimizer, max(rates), min(weights)),
            embeddings=mostly_embeddings(first.model),
            hosts=comm.hosts,
            inside=self._links[3],
            varying=not comm.simulated,
            shown_every=tuple(shown[0]),
            gathered_every=tuple(gathered[0]),
        )
        return situation, min(spare) / numel

    def _length(self) -> int:
        """Steps of the whole training; 0 if unknown."""
        first = self._first
        if (known := self._auto.steps or first.length) or len(self._times) < TIMED_STEPS:
            return known
        return scheduled_steps(first)

    def _busy(self) -> float:
        """A clock that stands still while this rank waits for other ranks or for a loader."""
        self._first.wait_for_device()
        meters = {id(loop.comm.meter): loop.comm.meter for loop in self._loops}
        return self._comm.now() - sum(x.waited for x in meters.values()) - self._loading.total

    def _say(self, text: str) -> None:
        if self._comm.rank == 0 and not isinstance(self._comm, RemoteComm):
            tell(text)  # the virtual cluster prints the record's notes itself
        if self._first.journal is not None:
            self._first.journal.note(text)


def _time_inside(comm: Comm, nbytes: int) -> float:
    """Seconds of an all-reduce inside the slowest host, without its latency. Blocks."""
    if (levels := levels_of(comm)) is None:
        return 0.0
    several = levels.inside.size > 1
    latency, seconds = time_all_reduce(levels.inside, nbytes) if several else (0.0, 0.0)
    return slowest(comm, max(seconds - latency, 0.0))


def _time_byte(comm: Comm, nbytes: int) -> float:
    """Seconds in which the slowest host reads a byte of a vector of `nbytes`, which may be too
    large for the processor's cache. Blocks."""
    x, times = torch.ones(min(max(nbytes // 4, 1 << 20), 1 << 25), device="cpu"), []
    for _ in range(3):
        began = comm.now()
        x.sum()
        comm.spend(Work(memory_bytes=x.nbytes))
        times.append(comm.now() - began)
    return slowest(comm, min(times)) / x.nbytes


def _spare_memory() -> float:
    """Bytes of host memory that this rank may take; infinite where the system doesn't say."""
    total, available = memory_facts()
    return 0.8 * available / int(os.environ.get("LOCAL_WORLD_SIZE", 1)) if total else math.inf


def _parse(text: str) -> Method | None:
    """The method with this `repr`, if it is one that `auto` may choose.

    >>> _parse("LocalSGD(every=20, pace='speed')"), _parse("TopK(density=0.1)")
    (LocalSGD(every=20, pace='speed'), None)
    """
    for name in ("auto", *ADVISED):
        if text.startswith(f"{load_method(name).__name__}("):
            pairs = re.findall(r"(\w+)=([^,)]+)", text)
            return build_method(name, {key: ast.literal_eval(value) for key, value in pairs})
    return None
