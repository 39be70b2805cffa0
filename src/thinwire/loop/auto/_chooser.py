"""`method="auto"` in a loop: time the link and the first steps, and follow the planner's rule.

    ssgd ──────────────────────► continuous ──────────────────────► continuous, by speed
         the exchange costs time            the ranks' speeds differ, their batches can't,
                                            and the loop allows it

A script that names `continuous` begins in the middle. The first arrow waits until the optimizer has
been seen to keep a merge (`_merges.py`). A training goes back only if a hook turns out not to, if
its buffers turn out too large for the link (`hooks/_buffers.py`), or if the ranks' data turn out to
differ (`_drift.py`).
"""

from __future__ import annotations

import math
import os
import statistics
import weakref
from collections.abc import Sequence
from dataclasses import replace
from functools import partial
from typing import TypeGuard

from thinwire._base.advice import method_words
from thinwire.loop.auto._drift import GradientSigns
from thinwire.loop.auto._merges import MergeCheck
from thinwire.loop.auto._reviews import Reviews, TimesReport
from thinwire.loop.base._equalize import equalize
from thinwire.loop.base._links import Link, spare_host_memory, time_link
from thinwire.loop.base._optimizer import state_tensors
from thinwire.loop.core._division import Mode
from thinwire.loop.core._loop import Loop
from thinwire.loop.core._running import running
from thinwire.loop.core._schedulers import peak_of
from thinwire.loop.core._steps import rules_for
from thinwire.loop.core._timing import StepTimer
from thinwire.loop.data._checks import OWN_DATA
from thinwire.loop.hooks._base import open_hooks
from thinwire.loop.record._journal import say
from thinwire.methods import SSGD, Auto, Continuous, Method, load_method
from thinwire.methods._fitting import Facts, fitted
from thinwire.methods.auto import chooses_pace
from thinwire.methods.table import method_from_repr, settings_of
from thinwire.planner.kinds import Kind, kind_of
from thinwire.planner.rule import AS_FAST, Advice, Option, Situation, advise
from thinwire.units import format_size
from thinwire.wire._survivors import among_survivors
from thinwire.wire.base import Comm
from thinwire.worker.second_moment import lowest_beta2
from thinwire.worker.stepping import is_sgd

TIMED_STEPS = 7

_UNSEEN = 10.0
"""Seconds that a step may take beyond what is known before the first exchange. The timing begins
inside the first step, and lacks what follows the optimizer. A wrong guess costs an exact step of at
most a fifth of this time, while local steps would be final."""

_UNEVEN = 1.15
"""The speed-up that steps by speed must promise. A smaller one may be noise."""

_SLOW_WAITS = 0.2
"""The part of an exact step in which even the slowest rank waits, if the link is timed again."""

_OLDEST_BUFFERS = 8
"""Steps that rank 0's changed buffers may take on the link. The other ranks would otherwise train
with much older ones, and the rounds would queue behind them."""

_STORED = ("auto", "ssgd", "continuous", "localsgd", "diloco", "streaming", "sparseloco")
"""The methods that a checkpoint of `auto` may hold, also one of an earlier release."""


def has_choices(method: Method, size: int) -> TypeGuard[Auto | Continuous]:
    """Whether a loop of this method on so many ranks needs a `Chooser`."""
    return isinstance(method, Auto) or (isinstance(method, Continuous) and size > 1)


class Chooser:
    """Chooses one method for the loops of a model. See `Choosing` for when it is called.

    Args:
        loops: the model's loops, one per optimizer, which have just begun.
        asked: their method.
        merge_checks: those of their optimizers.
        clipping: the argument of `distribute`.
        non_finite: the argument of `distribute`.
    """

    def __init__(
        self,
        loops: Sequence[Loop],
        asked: Auto | Continuous,
        merge_checks: Sequence[MergeCheck],
        clipping: str,
        non_finite: str,
    ):
        self._loops = loops
        self._first = loops[0]
        self._comm = loops[0].comm
        self._asked = asked
        self._rules = (1, clipping, non_finite)
        self.pending = self._comm.size > 1 and asked.pace != "speed"
        self._division = loops[0].division
        self._timed_factor = 1.0  # that of the first steps, which fixed shares have too
        self._gather = self._first.control.gather("auto")
        self._reviews = Reviews(self._first.control)
        self._is_reviewing = asked.pace == "speed"
        self._are_apart = asked.in_background
        self._has_surveyed = False
        self._merge_checks = merge_checks
        self._is_checking = False  # whether local steps still depend on the optimizers' verdicts
        self._merge_obstacle = ""
        self._heavy_buffers = 0  # their bytes, if they keep the steps exact
        self._has_other_data = False
        self._num_timed = TIMED_STEPS
        self._steps_of_others = weakref.WeakKeyDictionary(
            {other: other._first.steps for other in self._others()}
        )
        self._has_left = self._comm.size == 1
        self._stepped: set[Loop] = set()
        self._timer = StepTimer([loop.comm for loop in loops], others=_endpoints)
        self._stop_loading = self._timer.loading.start() if self.pending else lambda: None
        self._first.stops.append(self._stop_loading)
        self._timer.begin()
        self._link: Link | None = None
        self._signs = GradientSigns()
        self._usual_wait = 0.0
        self._had_doubts = False
        self._cause = ""
        self._untold_gain = 1.0  # of steps by speed

    def adopt(self, saved: str, size: int, steps: int) -> None:
        """See `Choosing`. The rounds that an earlier release has chosen stay to the end."""
        method = method_from_repr(saved, map(load_method, _STORED))
        if method is None or not self._may_resume(method):
            return
        if method != self._first.method or self.pending:
            self._switch(method)
            has_parted = size > 1 and steps > 0 and not method.exact
            self._are_apart = has_parted or method.in_background
            is_undecided = isinstance(method, Auto) or steps < TIMED_STEPS
            is_undecided &= isinstance(method, Auto | SSGD) or chooses_pace(method)
            self.pending = is_undecided or self._comm.size == 1
            if isinstance(self._asked, Auto) and not self.pending:
                self._say(f"auto resumes with the checkpoint's method, {saved}", [])
        self._is_reviewing = False
        if not self.pending:
            self._stop_loading()
            self._begin_reviews(steps)

    def _may_resume(self, method: Method) -> bool:
        own = self._first.method
        if isinstance(self._asked, Auto):
            return True
        if not isinstance(method, Continuous) or not isinstance(own, Continuous):
            return False
        has_changed_pace = (self._asked.pace, method.pace) == ("auto", "speed")
        return method == own or (has_changed_pace and replace(own, pace="speed") == method)

    def shown(self) -> None:
        """See `Choosing`."""
        if self._is_reviewing:
            self._timer.pause()

    # The first steps.

    def on_forward(self) -> None:
        """See `Choosing`. A step lasts from the end of the last one, unless that was skipped."""
        has_skipped = self._has_surveyed and not self._stepped
        if self.pending and (has_skipped or self._timer.is_paused):
            self._first.wait_for_device()
            self._timer.begin()
            self._has_surveyed = False

    def before_step(self) -> None:
        """See `Choosing`. The first steps are exact for as long as the rule might advise that."""
        if self.pending and self._comm.size == 1:  # resumed from several ranks
            self.pending = False
            self._switch(self._asked)
        if not self.pending or self._has_surveyed or self._first.method.in_background:
            return
        self._first.wait_for_device()
        self._has_surveyed = True
        seconds = self._timer.elapsed()
        step = len(self._timer.seconds) + 1
        loading = self._timer.loading
        # A loader's workers bring their first batches at once, so its speed shows after those.
        is_seen_whole = self._comm.simulated or step > max(loading.workers, 1)
        elsewhere = loading.total if is_seen_whole else loading.total + _UNSEEN
        # Twice the time: one quick step shouldn't rule exact training out.
        longest = 2 * (seconds + elsewhere / step)
        with self._first.aside():
            if advice := self._advise(longest, may_go_by_speed=False):
                self._follow(advice)
        self._timer.begin(ago=seconds)

    def after_step(self, loop: Loop) -> None:
        """See `Choosing`."""
        self._stepped.add(loop)
        if len(self._stepped) < len(self._loops):
            return
        self._stepped = set()
        if self.pending:
            self._time_first_step()
            return
        self._tell_of_equal_steps()
        if self._is_reviewing and not self._first.method.follows_speed:
            self._timer.end()
        # Only a review reads the signs, or ends the watching.
        is_read = self._is_reviewing and self._reviews.due < math.inf
        if self._signs.is_watching and is_read and self._first.method.in_background:
            largest = max((loop.flat for loop in self._loops), key=lambda flat: len(flat.params_P))
            self._signs.add(largest.scattered_grad())
        if not self._first.method.follows_speed:
            self.after_round()

    def _time_first_step(self) -> None:
        factor = self._division.batch_factor or 1.0
        if not self._timer.seconds:
            self._timed_factor = factor
        self._first.wait_for_device()
        self._timer.end()
        self._has_surveyed = False
        if len(self._timer.seconds) < self._num_timed:
            return
        # The median of the last five ignores up to four slow steps of warm-up.
        seconds = self._timer.median(self._num_timed - 2)
        seconds *= factor / self._timed_factor
        with self._first.aside():
            advice = self._advise(seconds)
            if advice and not self._is_checking:
                self._stop_loading()
                self._follow(advice)
                self.pending = False
                self._announce(advice)
                self._begin_reviews(self._first.steps)

    def _announce(self, advice: Advice) -> None:
        situation = advice.situation
        gain = _gain_by_speed(situation.step_times)
        if self._has_obstacle:
            self._tell_of_obstacle()
            return
        text = ""
        brief: list[str] = []
        if isinstance(self._asked, Auto):
            is_further = any(not other.pending for other in self._beside())
            opening = "for a further model, auto chose" if is_further else "auto chose"
            text = self._with_settings(advice).announce(opening)
            brief = self._briefly(advice, opening, is_link_new=False)
        elif situation.by_speed:
            text = f"faster ranks take more steps, which is up to {gain:.1f} times as fast."
        if text:
            self._say(text, brief)
        self._untold_gain = gain
        self._tell_of_equal_steps()

    def _tell_of_equal_steps(self) -> None:
        """Say what they cost, once it is clear that larger batches won't bring that gain."""
        if self._untold_gain < _UNEVEN or self._division.may_resize:
            return
        gain, self._untold_gain = self._untold_gain, 1.0
        obstacle = self._division.step_obstacle
        if obstacle and self._wants_speed:
            hint = obstacle.remedy or f"this script keeps equal steps, because {obstacle.reason}"
            self._say(f"steps by speed would be {gain:.1f} times as fast: {hint}.")

    def _briefly(self, advice: Advice, opening: str, is_link_new: bool) -> list[str]:
        journal = self._first.journal
        if journal is None:
            return advice.briefly(opening, [], 0.0)
        # On one host, all ranks have the same name.
        names = journal.host_names if len(set(journal.host_names)) > 1 else []
        return advice.briefly(opening, names, 0.0 if is_link_new else journal.link_rate)

    @property
    def _wants_speed(self) -> bool:
        """Whether faster ranks should take more steps, if the loop allows that."""
        return self._asked.pace != "equal" and self._division.mode is not Mode.UNEQUAL_BATCHES

    @property
    def _has_obstacle(self) -> bool:
        return bool(self._merge_obstacle or self._heavy_buffers or self._has_other_data)

    def _are_heavy(self, buffer_bytes: int, step_time: float) -> bool:
        """Whether rank 0 would take too long to send such buffers to all others."""
        if (link := self._link) is None:
            return False
        hosts = self._comm.hosts or range(self._comm.size)
        num_copies = max(sum(host != 0 for host in hosts), 1)
        seconds = (link.exchange - link.latency) * num_copies * buffer_bytes / link.nbytes
        return seconds > _OLDEST_BUFFERS * step_time

    def _tell_of_obstacle(self) -> None:
        settings = settings_of(self._first.method)
        cause = f"{self._merge_obstacle}, and would undo each average of local steps"
        if self._heavy_buffers:
            cause = (
                f"the model changes {format_size(self._heavy_buffers)} of buffers that DDP keeps "
                "equal on all ranks, and they would arrive too late for local steps"
            )
        if self._has_other_data:
            cause = (
                "the ranks' data differ, so that local steps would end at a higher loss. Give each "
                f"rank a random share of all data, or set {OWN_DATA}=1 to keep the local steps"
            )
        way = "gradients in 16 bits" if "compress" in settings else "exact gradients, as in DDP"
        self._say(
            f"auto chose {method_words('ssgd', **settings)}: {cause}. All ranks keep one model, "
            "and every step exchanges all gradients.",
            [f"auto chose {way}: {cause}"],
        )

    def _with_settings(self, advice: Advice) -> Advice:
        """The advice as a user would type the method that is at work."""
        return replace(advice, best=replace(advice.best, settings=settings_of(self._first.method)))

    def leave(self) -> None:
        """See `Choosing`."""
        if not self._has_left:
            self._has_left = True
            self._gather.leave()
            self._reviews.leave()
            self._give_up()

    def _give_up(self) -> None:
        was_pending, self.pending = self.pending, False
        self._stop_loading()
        self._is_reviewing = False
        if was_pending and self._timer.seconds and isinstance(self._asked, Auto):
            how = "averages the models" if self._are_apart else "averages the gradients"
            self._say(f"auto {how}: a rank's loop ended before {self._num_timed} steps were timed")

    # Other models of the script.

    def _others(self) -> list[Chooser]:
        choosers = dict.fromkeys(loop.chooser for loop in running)
        return [other for other in choosers if isinstance(other, Chooser) and other is not self]

    def _beside(self) -> list[Chooser]:
        """Those that train in turns with this one, as in a GAN, and not in an earlier stage."""
        before = self._steps_of_others
        return [other for other in self._others() if other._first.steps > before.get(other, 0)]

    # The rule.

    def _advise(self, seconds: float, may_go_by_speed: bool = True) -> Advice | None:
        """Ask the rule, given this rank's step time. None if a rank's loop has ended. Blocks."""
        vectors = [loop.flat.params_P for loop in self._loops]
        numel = sum(map(len, vectors))
        nbytes = sum(vector.nbytes for vector in vectors)
        is_hindered = self._division.step_obstacle is not None
        factor = self._division.batch_factor
        own = [seconds, spare_host_memory(), self._length(), is_hindered, factor]
        checks, beside = self._merge_checks, self._beside()
        reports = self._gather.share([
            *own,
            list(self._kind()),
            self._timer.loading.workers,
            any(check.is_open for check in checks),
            any(check.needs_exact_steps for check in checks),
            next((check.cause for check in checks if check.undoes_merges), ""),
            sum(other._link.exchange for other in beside if other._link is not None),
            any(other._are_apart for other in beside),
            self._first.buffer_bytes,
        ])  # fmt: skip
        if len(reports) < self._comm.size:
            self._give_up()
            return None
        times, spare, lengths, hindered, factors, kinds, *further, buffers = zip(
            *reports, strict=True
        )
        workers, are_open, need_exact, obstacles, other_exchanges, are_others_apart = further
        if len(self._timer.seconds) < self._num_timed:
            self._num_timed = max(self._num_timed, max(workers) + 2)
        times = tuple(max(step_time, 1e-9) for step_time in times)
        if self._asked.in_background:  # its own traffic would disturb the probes
            link = Link(nbytes)
        elif self._link is None or self._link.nbytes != nbytes:  # layers may have been unfrozen
            probe = partial(time_link, nbytes=nbytes, codes_on_cpu=vectors[0].is_cpu)
            # The first timing reuses the probes that the run's first line has left with `comm`.
            is_first = not self._first.steps
            link = probe(self._comm) if is_first else among_survivors(self._comm, probe)
            self._link = link
        else:
            link = self._link
        is_free = may_go_by_speed and self._asked.pace != "equal" and not any(hindered + factors)
        situation = Situation(
            step_times=times,
            num_params=numel,
            value_bytes=nbytes / numel,
            latency=link.latency,
            exchange=link.exchange + max(other_exchanges),  # all models share the link
            inside=link.inside,
            pass_time=link.byte_time * 4 * numel,
            by_speed=is_free and _gain_by_speed(times) >= _UNEVEN,
            hosts=self._comm.hosts,
            batch_factors=factors if all(factors) else (),
            **Kind(*kinds[0]).fields(max(lengths) or None),  # the ranks' weights may differ by now
        )
        is_heavy = self._are_heavy(buffers[0], max(times))
        is_heavy = is_heavy and (self._are_apart or advise(situation).best.method != "ssgd")
        if is_heavy and not self._heavy_buffers:
            self._heavy_buffers = buffers[0]
        if self._heavy_buffers or self._has_other_data:
            self._is_checking = False
            return advise(situation, lambda option: option.method == "ssgd")
        if self._are_apart and self._is_checking:
            self._merge_obstacle = max(obstacles)
            self._is_checking = any(are_open) and not self._merge_obstacle
            if self._merge_obstacle:
                return advise(situation, lambda option: option.method == "ssgd")
        if self._are_apart:
            situation = replace(situation, by_speed=situation.by_speed and not self._is_checking)
            return advise(situation, lambda option: option.method != "ssgd")
        # Beside local steps, an exact one would wait for the slowest rank and for their fragments.
        is_leaving = self._is_checking or any(are_others_apart)

        def is_allowed(option: Option) -> bool:
            if option.method == "ssgd":
                return not is_leaving
            return option.host_bytes * numel <= min(spare)

        advice = advise(situation, is_allowed)
        if advice.best.method == "ssgd":
            self._is_checking = False
            return advice
        self._merge_obstacle = max(obstacles)
        self._is_checking = any(are_open) and not self._merge_obstacle
        for check in checks if self._is_checking or self._merge_obstacle else ():
            check.start()
        if not (any(need_exact) or self._merge_obstacle):
            situation = replace(situation, by_speed=situation.by_speed and not self._is_checking)
            return advise(situation, is_allowed)
        return advise(situation, lambda option: option.method == "ssgd")

    def _kind(self) -> Kind:
        optimizers = [loop.optimizer for loop in self._loops]
        numel = sum(len(loop.flat.params_P) for loop in self._loops)
        return kind_of(self._first.model, optimizers, numel, peak_of(optimizers))

    def _follow(self, advice: Advice) -> None:
        """Train by the advised method from now on. All ranks call. Blocks."""
        situation = advice.situation
        method = self._first.method
        if advice.best.method == "ssgd":
            method = method if method.exact else SSGD()
            is_costly = advice.best.step_time > AS_FAST * advice.best.compute
            needs_one_model = self._merge_obstacle or self._has_other_data
            if needs_one_model and is_costly and situation.value_bytes > 2:
                method = SSGD(compress="bf16")  # the most that can be saved with one model
        else:
            # The first steps may show the training's length. From then on its settings stay.
            if isinstance(self._asked, Auto) and (self.pending or method.exact):
                method = _fitted(situation, lowest_beta2(loop.optimizer for loop in self._loops))
            assert isinstance(method, Continuous)
            method = replace(method, pace="speed" if situation.by_speed else self._asked.pace)
            self._are_apart = True
        self._division.speeds = [1 / seconds for seconds in situation.step_times]
        if method != self._first.method:
            self._switch(method)
        if self._are_apart and advice.best.method == "ssgd":
            self._are_apart = False
            for loop in self._loops:
                weights = {"weights": loop.flat.params_P.data}
                equalize(loop.control, weights | state_tensors(loop.optimizer))
                loop.flat.push()

    def _switch(self, method: Method) -> None:
        for loop in self._loops:
            if method.exact:
                vars(loop.worker.state).clear()
            loop.switch(method, rules_for(method, *self._rules))
            for name in set(vars(loop.worker.state)) - set(loop.worker.over_ranks):
                delattr(loop.worker.state, name)  # of the method before

    def _length(self) -> int:
        """Steps of the whole training; 0 if unknown."""
        length = self._first.length
        asked = self._asked.steps if isinstance(self._asked, Auto) else 0
        return asked or length.told or length.scheduled()

    # A run that changes.

    def _begin_reviews(self, steps: int) -> None:
        self._is_reviewing = (
            isinstance(self._first.method, SSGD) or self._first.method.in_background
        )
        self._reviews.restart(steps)
        self._timer.clear()

    def after_round(self) -> None:
        """See `Choosing`. Holds a review if one is due."""
        reviews, timer = self._reviews, self._timer
        counts = [loop.steps for loop in self._loops]
        if not self._is_reviewing or min(counts) < reviews.due:
            return
        own = TimesReport(
            steps=counts[0] if len(set(counts)) == 1 else -1,
            step_time=timer.mean() if timer.seconds else 0.0,
            waited=timer.waited / max(len(timer.seconds), 1),
            is_hindered=self._division.step_obstacle is not None,
            signs=self._signs.read() if self._needs_like_data else None,
            buffer_bytes=self._first.buffer_bytes,
        )
        with self._first.aside():
            is_watching = self._are_apart and self._signs.is_watching
            if reports := reviews.hold(own, min(counts), is_watching):
                self._review(reports)
        timer.clear()

    @property
    def _needs_like_data(self) -> bool:
        """A user who names the method, or says that the data differ, has chosen local steps."""
        is_chosen = not isinstance(self._asked, Auto) or os.environ.get(OWN_DATA) == "1"
        return not is_chosen and not all(is_sgd(loop.optimizer) for loop in self._loops)

    def _review(self, reports: Sequence[TimesReport]) -> None:
        method = self._first.method
        is_found = self._signs.shows_other_data([report.signs for report in reports])
        if is_found and method.follows_speed:  # such ranks share no step at which to go back
            text = (
                "the ranks' data differ, so steps by speed may end at a higher loss. Give each "
                f"rank a random share of all data, or start with {method_words('ssgd')}"
            )
            self._say(text)
            self._first.cautions.given.append(text)
        times = [report.step_time for report in reports]
        if method.follows_speed or self._has_obstacle or not all(times):
            return
        # Ranks also wait for a slower rank, but that rank waits only for the link.
        waited = min(report.waited for report in reports)
        is_slow = method.exact and waited > max(_SLOW_WAITS * max(times), 2 * self._usual_wait)
        is_hindered = any(report.is_hindered for report in reports)
        is_uneven = self._wants_speed and _gain_by_speed(times) >= _UNEVEN
        has_doubts = is_slow or (is_uneven and not is_hindered)
        is_confirmed, self._had_doubts = has_doubts and self._had_doubts, has_doubts
        is_heavy = self._are_apart and self._are_heavy(reports[0].buffer_bytes, max(times))
        self._has_other_data = self._signs.data_differ
        if not (is_confirmed or self._is_checking or is_heavy or self._has_other_data):
            return
        if not self._is_checking:
            self._cause = "the link has become slower" if is_slow else "the ranks' speeds differ"
        if is_slow:
            self._link = None
            self._usual_wait = waited  # whatever the probes find
        if advice := self._advise(times[self._comm.rank]):
            self._follow(advice)
        if self._has_obstacle:
            self._tell_of_obstacle()
        elif advice and self._first.method != method:
            opening = f"after step {self._first.steps} {self._cause}, so"
            if method.exact:
                opening += " auto changes to"
                brief = self._briefly(advice, opening, is_link_new=True)
                self._say(self._with_settings(advice).announce(opening), brief)
            else:
                self._say(f"{opening} faster ranks take more steps", [])

    def _say(self, text: str, brief: Sequence[str] | None = None) -> None:
        say(text, self._comm, self._first.journal, brief)


def _endpoints() -> list[Comm]:
    """Those of all models that this process trains."""
    on_buckets = [hook.comm for hook in open_hooks if hook.is_on_buckets]
    return [*(loop.comm for loop in running), *on_buckets]


def _fitted(situation: Situation, beta2: float) -> Method:
    """`continuous` with the settings that suit the training."""
    facts = Facts(
        ranks=len(situation.step_times),
        steps=situation.steps or 0,
        rate=situation.rate,
        beta2=beta2,
        embeddings=situation.embeddings,
    )
    return fitted(Continuous, facts)


def _gain_by_speed(step_times: Sequence[float]) -> float:
    return max(step_times) / statistics.harmonic_mean(step_times)
