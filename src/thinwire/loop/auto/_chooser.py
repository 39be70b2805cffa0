"""`method="auto"` in a loop: time the links and the first steps, then switch to the advice.

Steps exchange their gradients for as long as the rule advises that, and are local from then on.
They never become exact again, so no optimizer state has to be merged. After the first choice,
the rule is asked again whenever the run departs from what it was told; see `_following.py`.
"""

from __future__ import annotations

import math
import os
from collections.abc import Mapping, Sequence
from dataclasses import replace
from typing import Any

import torch

from thinwire._base.advice import method_words, worded
from thinwire._base.patching import Patch
from thinwire.loop.auto._drift import DriftMeter
from thinwire.loop.auto._following import LEAST_STEPS, Following, Report, following_from
from thinwire.loop.auto._links import slowest, time_all_reduce
from thinwire.loop.core._loop import Loop
from thinwire.loop.core._steps import rules_for
from thinwire.loop.core._timing import StepTimer
from thinwire.measure.host import memory_facts
from thinwire.methods import Auto, Method, SparseLoCo, build_method, load_method
from thinwire.methods.table import method_from_repr
from thinwire.planner.kinds import Kind, kind_of, peak_rate
from thinwire.planner.options import ASSUMED_STEPS, options_for
from thinwire.planner.rule import ADVISED, Advice, Option, Situation, advise, is_better
from thinwire.wire.base import Comm, Work
from thinwire.wire.hosts import levels_of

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
            flags="they need Transformers' Trainer, or a DDP loop over a plain DataLoader",
        )
        self.speeds: Sequence[float] = ()
        self.shown_every: Sequence[int] = ()
        self.gathered_every: Sequence[int] = ()
        self.by_rounds = False
        self._batch_factor: float | None = None
        self._timed_factor = 1.0  # that of the first steps, which fixed shares have too
        self._gather = self._first.control.gather("auto")
        self._local_steps = self._surveyed = self._in_step = False
        self._stepped: set[Loop] = set()
        self._timer = StepTimer([loop.comm for loop in loops])
        self._timed_since = 0
        self._stop_loading = self._timer.loading.start() if self.pending else Patch()
        self._first.stops.append(self._stop_loading)
        self._timer.begin()
        self._links: Sequence[float] | None = None  # the bytes that were timed, and the times
        self._kind: Kind | None = None
        self._following: Following | None = None
        self._shown: list[int] = []
        self._drift = DriftMeter(max(loops, key=lambda loop: len(loop.flat.params_P)))
        self._left = not self.pending

    def state_dict(self) -> dict[str, Any] | None:
        """See `Choosing`."""
        if self._following is None or self._kind is None:
            return None
        return {
            "following": self._following.state_dict(),
            "links": list(self._links or ()),
            "kind": list(self._kind),
            "shown": list(self._shown),
        }

    def adopt(self, saved: str, size: int, steps: int, state: Mapping[str, Any] | None) -> None:
        """See `Choosing`. A checkpoint without a state keeps its method to the end."""
        method = method_from_repr(saved, map(load_method, ("auto", *ADVISED)))
        if method is None:
            return
        if method != self._first.method or self.pending:
            self._switch(method)
            self._local_steps = size > 1 and steps > 0 and not method.exact
            undecided = isinstance(method, Auto) or (method.exact and steps < TIMED_STEPS)
            self.pending = undecided or self._comm.size == 1
            if not self.pending:
                self._say(f"auto resumes with the checkpoint's method, {saved}")
        self._following = None
        if not self.pending:
            self._stop_loading()
        if state is not None and not self.pending:
            self._following, self._kind = following_from(state["following"]), Kind(*state["kind"])
            self._links = state["links"] or None if size == self._comm.size else None
            self._shown = list(state["shown"])
            self._drift.restart(steps)
            self._restart_timer(steps)

    def shown(self) -> None:
        """See `Choosing`."""
        if self._following is not None:
            self._timer.pause()
        if self._following is not None and self._first.steps not in self._shown[-1:]:
            self._shown.append(self._first.steps)

    def follow_shares(self, factor: float | None) -> None:
        """See `Choosing`."""
        if factor is None and self._batch_factor is not None and self._following is not None:
            self._following.postponed = "the batches are equal again"  # so steps may go by speed
        self._batch_factor = factor
        if self.pending and not self._timer.seconds:
            self._timed_factor = factor or 1.0

    def on_forward(self) -> None:
        """See `Choosing`. Evaluating, logging and saving between two steps aren't timed."""
        skipped = self._surveyed and not self._stepped
        if self.pending and (skipped or not self._in_step):
            self._first.wait_for_device()
            self._timer.begin()
            self._in_step, self._surveyed = True, False

    def before_step(self) -> None:
        """See `Choosing`."""
        if self.pending and self._comm.size == 1:  # resumed from several ranks
            self.pending = False
            self._switch(self._auto)
        if self._watches_drift(self._first.method.period):
            self._drift.before_step()
        if not self.pending or self._local_steps or self._surveyed:
            return
        self._first.wait_for_device()
        self._surveyed, seconds = True, self._timer.elapsed()
        # Twice the time: one quick step shouldn't rule exact training out.
        with self._first.aside():
            if survey := self._survey(2 * seconds):
                situation, spare_bytes = survey
                best = self._advise(replace(situation, by_speed=False), spare_bytes).best
                self._local_steps = best.every > 1
                method = (
                    self._auto if self._local_steps else build_method(best.method, best.settings)
                )
                self._switch(method, keep_model=self._local_steps and spare_bytes > 8)
        self._timer.begin(ago=seconds)

    def after_step(self, loop: Loop) -> None:
        """See `Choosing`."""
        self._stepped.add(loop)
        whole = len(self._stepped) == len(self._loops)
        if self._following is not None:
            if whole:
                self._stepped = set()
                self._drift.after_step()
                self._timer.end()
            if not self._first.in_rounds:
                self.after_round()
            return
        if not (self.pending and whole):
            return
        self._first.wait_for_device()
        self._timer.end()
        self._in_step, self._surveyed, self._stepped = False, False, set()
        if len(self._timer.seconds) < TIMED_STEPS:
            return
        self._stop_loading()
        with self._first.aside():
            # The median of the last five ignores up to four slow steps of warm-up.
            growth = (self._batch_factor or 1.0) / self._timed_factor
            if survey := self._survey(self._timer.median(5) * growth):
                self._choose(*survey)

    def leave(self) -> None:
        """See `Choosing`."""
        if not self._left:
            self._left = True
            self._gather.leave()
            self._give_up()

    def after_round(self) -> None:
        """See `Choosing`. Holds a review if one is due."""
        following, counts = self._following, [loop.steps for loop in self._loops]
        if following is None or (steps := min(counts)) < following.review:
            return
        change = self._drift.read() if self._watches_drift(0) else []
        self._drift.restart(steps)
        times = self._read_timer(steps)
        own = Report(max(counts) == steps, *times, self._shown, self._length(), change)
        reports, self._shown = [Report(*each) for each in self._gather.share(list(own))], []
        if len(reports) < self._comm.size or not all(each.aligned for each in reports):
            self._following = None  # no step is left at which all could change together
            return
        following.see(reports)
        reason, following.postponed = following.postponed, ""
        # A resumed run may be past the review, and so inside a round.
        if steps == following.review and following.worth_choosing(reports, steps):
            length, every = following.length or max(steps, ASSUMED_STEPS), self._first.method.period
            drifted = following.follow_drift(reports, every, length)
            with self._first.aside():
                self._review(following, reports, drifted or reason)
            self._say_if_too_long(following, drifted)
        following.plan_review(self._first.method, steps)
        if own.step:
            self._restart_timer(steps)
        self._timer.pause()

    def _restart_timer(self, steps: int) -> None:
        self._timer.clear()
        self._timed_since = steps

    def _read_timer(self, steps: int) -> tuple[float, float]:
        """The `step` and `waited` of a `Report`. These steps haven't waited for an accelerator."""
        count = steps - self._timed_since
        if count < LEAST_STEPS or not self._timer.seconds:
            return 0.0, 0.0
        return max(self._timer.mean(), 1e-9), self._timer.waited / count

    def _watches_drift(self, before: int) -> bool:
        """Whether the next review is at most so many steps away, and is to judge the drift. How far
        adapters or embeddings move says little about the loss."""
        first, following, kind = self._first, self._following, self._kind
        if following is None or kind is None or kind.adapters or kind.embeddings:
            return False
        return not first.method.traits.lockstep and first.steps + before >= following.review

    def _say_if_too_long(self, following: Following, drifted: str) -> None:
        """Say what `auto` can't mend by shorter rounds."""
        if not drifted or not following.longest:
            return
        exact = method_words("ssgd")
        if following.unlike:
            self._say(
                "the ranks drift apart in the same direction each round, as when their data "
                "differ. Even short rounds may then end 10 % and more above DDP's loss. Mix the "
                f"data among the ranks, or start again with {exact}"
            )
        elif self._first.method.period > following.longest and not following.postponed:
            self._say(
                f"the weights drift too far apart in rounds of more than {following.longest} "
                "steps, and auto can't change to such short ones. If the final loss matters more "
                f"than the time, start again with {exact} or a lower learning rate"
            )

    def _review(self, following: Following, reports: Sequence[Report], reason: str) -> None:
        """Ask the rule again if the reports depart from what it was told. Blocks."""
        steps, links = self._first.steps, self._links
        times = following.new_step_times(reports)
        shown = following.shown_fields(steps, self.by_rounds)
        in_doubt = following.link_in_doubt(reports, steps)
        new_moments = following.shown_differs(shown)
        known = times or following.step_times
        if len(known) != self._comm.size or not (reason or in_doubt or times or new_moments):
            return
        self._links, following.asked = None if in_doubt else links, shown
        if not (survey := self._survey(known[self._comm.rank])):
            return
        ratio = survey[0].exchange / max(links[2], 1e-9) if links else 1.0
        if not (0.8 < ratio < 1.25 or reason):
            reason = f"the link has become {'slower' if ratio > 1 else 'faster'}"
        elif not reason:
            reason = "the times of the steps have changed" if times else "the link was timed again"
            if new_moments and not times:
                reason = "the script's evaluations and checkpoints are known"
        self._choose_again(following, *survey, reason)

    def _choose_again(
        self, following: Following, at: Situation, spare_bytes: float, reason: str
    ) -> None:
        method, steps = self._first.method, self._first.steps
        advice = advise(at, lambda option: self._may_follow(option, at.steps or 0, spare_bytes))
        at, best = advice.situation, advice.best
        options = options_for(at, [method.period])
        current = next((x for x in options if build_method(x.method, x.settings) == method), None)
        chosen = build_method(best.method, best.settings) if best.machines > 1 else method
        too_long = 0 < following.longest < method.period
        if chosen == method or not (too_long or is_better(best, current)):
            following.expect(at, current or best, changed=False)
        elif _apart(method) and chosen.agrees_after_rounds and steps % chosen.period == 0:
            following.postponed = reason  # it would take the ranks' models for equal now
        else:
            self._switch(chosen)
            self._local_steps, self.speeds = best.method != "ssgd", [1 / x for x in at.step_times]
            following.changes += 1
            following.expect(at, best, changed=True)
            opening = f"after step {steps} {reason}, so auto changes to"
            self._say(advice.announce(opening, by_table=not following.longest))
            if method.traits.lockstep:
                self._first.cautions.begin(self._first.model)

    def _may_follow(self, option: Option, length: int, spare_bytes: float) -> bool:
        """Whether the method at work can be changed to an option, at a review."""
        method, steps = self._first.method, self._first.steps
        if option.method == "alone":
            return True  # it is advised only if nothing else is allowed
        if option.method == "ssgd":
            return method.traits.lockstep
        if self._following is not None and 0 < self._following.longest < option.every:
            return False
        if "lr_scale" in option.settings and not self._has_rate():
            return False
        # A loop that deals out its steps can't go back, and a sparse method's error memory holds
        # much of what the ranks have learnt.
        if (method.paced and "pace" not in option.settings) or (
            isinstance(method, SparseLoCo) and option.method != "sparseloco"
        ):
            return False
        if _apart(method) and option.method != "streaming":
            later = steps + method.period // getattr(method, "fragments", 1)
            if steps % option.every == later % option.every == 0:
                return False
        if self.by_rounds and "pace" in option.settings:  # its last round is a whole one
            beyond = -length % method.period if method.paced else 0
            if -length % option.every > max(beyond, length / 50):
                return False
        return option.host_bytes <= spare_bytes

    def _has_rate(self) -> bool:
        return all(peak_rate(loop.optimizer) for loop in self._loops)

    def _give_up(self) -> None:
        pending, self.pending, self._following = self.pending, False, None
        if pending and self._timer.seconds:
            how = "averages the models" if self._local_steps else "averages the gradients"
            self._say(f"auto {how}: a rank's loop ended before {TIMED_STEPS} steps were timed")

    def _choose(self, situation: Situation, spare_bytes: float) -> None:
        self.pending, self.speeds = False, [1 / seconds for seconds in situation.step_times]
        advice = self._advise(situation, spare_bytes)
        text = advice.announcement
        paced = self._advise(replace(situation, by_speed=True), spare_bytes).best
        if (gain := advice.best.step_time / paced.step_time) > 1.15 and self._is_hindered:
            text += f" Steps by speed would be {gain:.1f} times as fast: {self.pacing_hint}."
        if situation.steps is None and (advice.best.every > 1 or advice.faster):
            setting = worded(code="steps=N", flags="--method auto:steps=N")
            text += f" The training's length is unknown: pass {setting} for a better choice."
        self._switch(build_method(advice.best.method, advice.best.settings))
        steps = self._first.steps
        self._local_steps = advice.best.method != "ssgd"
        self._following = Following(shown_since=steps, known=list(situation.shown_every))
        self._following.expect(advice.situation, advice.best, changed=True)
        self._following.plan_review(self._first.method, steps)
        self._restart_timer(steps)
        self._drift.restart(steps)
        self._say(text)
        self._first.cautions.begin(self._first.model)

    @property
    def _is_hindered(self) -> bool:
        may_go_by_speed = self._auto.pace != "equal" and self._batch_factor is None
        return bool(self.pacing_hint) and may_go_by_speed

    def _advise(self, situation: Situation, spare_bytes: float) -> Advice:
        has_model = all(loop.worker.models for loop in self._loops)
        has_rate = self._has_rate()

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
            for name in set(vars(loop.worker.state)) - set(loop.worker.over_ranks):
                delattr(loop.worker.state, name)  # of the method before

    def _survey(self, seconds: float) -> tuple[Situation, float] | None:
        """All ranks' measurements, and the least spare host memory in bytes a parameter. None if
        a rank's loop has ended. Blocks."""
        first, vectors = self._first, [loop.flat.params_P for loop in self._loops]
        numel, nbytes = sum(map(len, vectors)), sum(x.nbytes for x in vectors)
        optimizers, following = [loop.optimizer for loop in self._loops], self._following
        kind = self._kind or kind_of(first.model, optimizers, numel)
        peak = max(kind.peak, *map(peak_rate, optimizers))
        state = (x for loop in self._loops for x in vars(loop.worker.state).values())
        room = _spare_memory() + (sum(x.nbytes for x in state) if following else 0)
        # Layers may have been unfrozen.
        links = self._links if self._links and self._links[0] == nbytes else None
        read = 0.0 if links else _time_byte(self._comm, 4 * numel)
        own = [seconds, read, room, self._length(), self.pacing_hint, peak, kind.size]
        own += [list(self.shown_every), list(self.gathered_every), self._batch_factor]
        reports = self._gather.share(own)
        if len(reports) < self._comm.size:
            self._give_up()
            return None
        times, reads, spare, lengths, hints, peaks, sizes, shown, gathered, factors = zip(
            *reports, strict=True
        )
        comm = self._comm
        if links is None:
            if self._kind is not None:
                kind = kind_of(first.model, optimizers, numel)
            latency, exchange = time_all_reduce(comm, nbytes)
            # A stall in this probe must not make the link between the hosts seem free.
            inside = min(_time_inside(comm, nbytes), max(exchange - latency, 0.0) / 2)
            self._links = links = nbytes, latency, exchange, max(reads), inside
        self._kind = kind._replace(peak=max(peaks), size=min(sizes))
        _, latency, exchange, byte_time, inside = links
        periods, rate = ((), 0.0) if following is None else following.asked
        # A Trainer tells its length, and ends the method before it evaluates and saves. Other
        # scripts around DDP save while the method is at work.
        length = max(lengths)
        at_end = first.inside_ddp and (self.by_rounds or not first.length.told)
        situation = Situation(
            step_times=tuple(max(step_time, 1e-9) for step_time in times),
            num_params=numel,
            value_bytes=nbytes / numel,
            latency=latency,
            exchange=exchange,
            pass_time=byte_time * 4 * numel,
            by_speed=self._auto.pace != "equal" and not (any(hints) or self._batch_factor),
            hosts=comm.hosts,
            inside=inside,
            varying=not comm.simulated,
            shown_every=(*shown[0], *periods),
            shown_at_end=at_end or any(length and length % period == 0 for period in periods),
            shown_inside=0.0 if self.by_rounds else rate,
            shown_after_rounds=rate if self.by_rounds else 0.0,
            gathered_every=tuple(gathered[0]),
            batch_factors=factors if all(factors) else (),
            **self._kind.fields(length or None),
        )
        return situation, min(spare) / numel

    def _length(self) -> int:
        """Steps of the whole training; 0 if unknown."""
        first = self._first
        if known := self._auto.steps or first.length.told:
            return known
        if self._following is not None:
            return self._following.length if self._following.length >= first.steps else 0
        return first.length.scheduled() if len(self._timer.seconds) >= TIMED_STEPS else 0

    def _say(self, text: str) -> None:
        self._first.say(text)


def _apart(method: Method) -> bool:
    """Whether the ranks' models differ at a review."""
    return not (method.traits.lockstep or method.agrees_after_rounds)


def _time_inside(comm: Comm, nbytes: int) -> float:
    """Seconds of an all-reduce inside the slowest host, without its latency. Blocks."""
    if (levels := levels_of(comm)) is None:
        return 0.0
    several = levels.inside.size > 1
    latency, seconds = time_all_reduce(levels.inside, nbytes) if several else (0.0, 0.0)
    return slowest(comm, max(seconds - latency, 0.0))


def _time_byte(comm: Comm, nbytes: int) -> float:
    """Seconds in which this host reads a byte of a vector of `nbytes`, which may be too
    large for the processor's cache."""
    x, times = torch.ones(min(max(nbytes // 4, 1 << 20), 1 << 25), device="cpu"), []
    for _ in range(3):
        began = comm.now()
        x.sum()
        comm.spend(Work(memory_bytes=x.nbytes))
        times.append(comm.now() - began)
    return min(times) / x.nbytes


def _spare_memory() -> float:
    """Bytes of host memory that this rank may take; infinite where the system doesn't say."""
    total, available = memory_facts()
    return 0.8 * available / int(os.environ.get("LOCAL_WORLD_SIZE", 1)) if total else math.inf
