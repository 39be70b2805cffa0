"""On a joiner, finds whether a Trainer's micro-batches may be dealt, and whether one may be cut."""

from __future__ import annotations

import dataclasses
import math
from collections.abc import Sequence
from typing import Any

import torch

from thinwire.share._checking.consumption import StrictJudge
from thinwire.share._checking.noise import Judge
from thinwire.share._checking.probe import GradOutputs, added, probe, probe_in_turn
from thinwire.share._checking.sketch import Sketch, tolerance
from thinwire.share._checking.terms import Terms
from thinwire.share._checking.veto import Veto
from thinwire.share._errors import InconclusiveError, NotFiniteError, UndividableError, log_error
from thinwire.share._joiner.trials import CutTrials, Trial
from thinwire.share._joiner.worker import Worker
from thinwire.share._script.devices import is_usable
from thinwire.share._script.marks import Drawn, is_in_place, name_of
from thinwire.share._script.rows import Cut, Weighting, agree, weightings_of
from thinwire.share._script.state import State
from thinwire.share._script.trainers import cuts_for
from thinwire.share._trainer.effects import Record, classify, merged, mismatch
from thinwire.share._trainer.extremes import examine, is_measure, noting_stores, stored_name
from thinwire.share._trainer.plan import StepPlan, shares_of
from thinwire.share._trainer.probe import PiecePass, StepProbe
from thinwire.share._trainer.task import StepTask

_COLLATOR = ("<trainer>", "data_collator")
"""It runs on the first host, before the step."""


class StepTrials(CutTrials[Record, StepPlan]):
    """The parts of a micro-batch combine by one weight for each part's loss.

    Before it searches for a cut, `run` makes sure that a micro-batch doesn't depend on those before
    it, and sorts the step's effects into their kinds. Without a cut, micro-batches are dealt whole.

    Args:
        worker: The joiner's copy of the model and the Trainer.
        state: That copy's state, with batch norm on its running statistics.
        task: Has the micro-batch as its one piece.
        plan: What earlier trials have found. It is updated in place.
        wants_cut: Whether to search for a cut, which takes most of the trials' time.
    """

    def __init__(
        self, worker: Worker, state: State, task: StepTask, plan: StepPlan, wants_cut: bool
    ):
        super().__init__(worker, state, task.pieces[0].inputs, plan)
        self._step = task.prepare(worker)
        self._task = task
        self._wants_cut = wants_cut
        self._stored: dict[Any, bool] = {}
        self._judges: dict[StepProbe, StrictJudge] = {}

    def run(self, terms: Terms) -> None:
        """Raise an UndividableError unless micro-batches may be dealt. Then search for a cut."""
        plan = self.plan
        candidates = list(enumerate(cuts_for(self.worker.trainer, self.batch)))
        candidates.sort(key=lambda candidate: candidate[1] != plan.cut)
        safe = [x for x in candidates if x[0] not in terms.fatal_cuts and not plan.why_whole]
        self.announce(safe[0][0] if safe else None)
        self._check_order([cut for _, cut in safe])
        self.announce(None)
        plan.has_tried_cuts |= self._wants_cut
        if plan.why_whole or not candidates or not self._wants_cut:
            return
        if errors := self.search(terms, dict(candidates), {}):
            if isinstance(errors[0], NotFiniteError):
                raise errors[0]
            is_ours = isinstance(errors[0], UndividableError)
            plan.keep_whole(str(errors[0]) if is_ours else "split by samples, the step doesn't run")

    def probe(self, inputs: Any, cut: Cut | None = None) -> StepProbe:
        """The known effects are recorded, and don't count among the probe's."""
        return probe(self._pass(inputs, is_watched=True), cut=cut)

    def probe_whole(self, batch: Any, cut: Cut) -> StepProbe:
        """Raises a NotFiniteError after an overflow."""
        whole = self.probe(batch, cut)
        if not whole.gradients.is_finite:
            raise NotFiniteError
        return whole

    def combine(self, trial: Trial[Record], candidate: StepPlan) -> None:
        """Find the weightings of the parts' losses, and compare what the parts count and log."""
        if not all(part.is_finite for part in trial.parts):
            raise InconclusiveError  # a mean over a part without labels
        if candidate.cut != trial.cut:
            counted = Veto.of(trial.whole, trial.parts).divisors
            candidate.weightings = weightings_of(trial.batch, self.state, counted)
        candidate.weightings = self._fitting(candidate.weightings, trial)
        self._compare_records(trial)

    def narrow(self, trial: Trial[Record], candidate: StepPlan) -> None:
        """Compare the gradients, unless they are zero or a part is a mean over no labels."""
        gradients = trial.whole.gradients
        if gradients.is_finite and gradients.rows.any() and all(x.is_finite for x in trial.parts):
            candidate.weightings = self._fitting(candidate.weightings, trial)

    def probe_in_pieces(
        self, cut: Cut, rows: Sequence[range], grad_outputs: GradOutputs
    ) -> tuple[list[StepProbe], list[Sketch]]:
        """Each piece's loss gets its weight, and the gradients add up in `.grad`."""
        parts = [cut.take(self.batch, part) for part in rows]
        pairs = zip(parts, self.plan.weightings[0].weights(parts, rows), strict=True)
        pieces = probe_in_turn([self._pass(x, weight=weight) for x, weight in pairs if weight])
        return pieces, [pieces[-1].gradients, added([piece.sketches[1] for piece in pieces])]

    def _pass(self, inputs: Any, is_watched: bool = False, **settings: Any) -> PiecePass:
        """A pass on some rows. `settings` are further fields of its `PieceTask`."""
        piece = dataclasses.replace(self._task.pieces[0], inputs=inputs, **settings)
        task = dataclasses.replace(self._task, watched=self.plan.watched if is_watched else {})
        return PiecePass(self._step, self.state, task, piece)

    def _judge(self, inputs: Any, usual: StepProbe) -> StrictJudge:
        """One for each reference, so that its noise is measured only once."""

        def repeat() -> list[Sketch]:
            return self.probe(inputs).sketches

        judge = Judge(usual.still.epsilon, usual.sketches, repeat)
        return self._judges.setdefault(usual, StrictJudge(judge, usual.sketches, repeat))

    def _check_order(self, cuts: Sequence[Cut]) -> None:
        """A piece must add the same gradient when it comes again, as the step's last."""
        plan = self.plan
        state = self.state
        stored = self._stored
        failure: Exception = InconclusiveError()
        # Two rows show that as well as all do, where the model takes them.
        for inputs in [*(cut.take(self.batch, range(2)) for cut in cuts[:1]), self.batch]:
            passes = [self._pass(inputs), self._pass(inputs, is_last=True)]
            try:
                with noting_stores(stored):
                    once, twice = probe_in_turn(passes)
            except Exception as error:
                log_error("a trial of the step", error, may_fail=True)
                if inputs is self.batch or not is_usable(state.device):
                    raise
                continue
            if not twice.gradients.is_finite:
                failure = NotFiniteError()
            elif once.gradients.rows.any():
                break
        else:
            raise failure
        second = dataclasses.replace(
            twice.gradients, rows=twice.gradients.rows - once.gradients.rows
        )
        judge = self._judge(inputs, once)
        if problem := judge.mismatch([once.gradients], [[second]]):
            raise UndividableError(
                f"the check shows that a micro-batch depends on those before it ({problem})",
                "Changing gradients and state in a callback, once in each step, would help",
            )
        plan.has_noise = once.still.has_noise
        plan.has_zeros = once.has_zeros
        plan.watched |= classify(state, once.effects, twice.effects, plan.watched)
        written = (x for x, mark in once.effects.items() if is_in_place(state.marks.get(x), mark))
        plan.in_place = list(dict.fromkeys([*plan.in_place, *written]))
        self._check_past(inputs, once)
        self._check_counters()

    def _check_counters(self) -> None:
        """A step may consume something whenever its own count of micro-batches comes round.

        No guard would see that, since each piece finds the count of the step's start.
        """
        state = self.state
        generators = [path for path, mark in state.marks.items() if isinstance(mark, Drawn)]
        supplies = [x for x in state.consumables + generators if x[:2] != _COLLATOR]
        for path, kind in self.plan.watched.items():
            if supplies and kind in ("sum", "count") and self._stored.get(stored_name(state, path)):
                raise UndividableError(
                    f"each micro-batch changes {name_of(path)}, which may decide when the next one "
                    f"takes from {name_of(supplies[0])}",
                    "Going by the Trainer's state.global_step would help",
                )

    def _check_past(self, inputs: Any, usual: StepProbe) -> None:
        """What the step assigns may depend on its earlier value only as a maximum or minimum."""
        plan = self.plan
        state = self.state
        paths = dict.fromkeys(usual.effects)
        for path, mark in state.marks.items():
            if isinstance(state.objects.get(path), torch.nn.Parameter):
                continue
            has_run = self._stored.get(stored_name(state, path))
            if has_run and not isinstance(mark, bool):  # a flag may guard what must happen once
                paths[path] = None
            elif has_run is False and is_measure(mark):
                # A joiner's piece that sets it doesn't count, but half a batch here would.
                plan.keep_whole(f"some micro-batches may set {name_of(path)}")
        for path in paths:
            if isinstance(path[-1], int) and path[:-1] in plan.watched:
                continue  # a tensor in a list
            if path[-1] == "training" or plan.watched.get(path, "set") not in ("set", "cache"):
                continue
            verdict = examine(state, path, usual, lambda: probe(self._pass(inputs)))
            if verdict == "max" or verdict == "min":
                plan.watched[path] = verdict
                # The larger of two halves' means is not the whole's mean.
                plan.keep_whole(f"{name_of(path)} is a running {verdict}imum over micro-batches")

    def _compare_records(self, trial: Trial[Record]) -> None:
        watched = self.plan.watched
        whole = trial.whole
        records = [part.outcome for part in trial.parts]
        for index, (path, kind) in enumerate(watched.items()):
            value = whole.outcome[index]
            values = [record[index] for record in records]
            if kind == "sum" and all(x == value != 0 for x in values):
                watched[path] = "count"
            elif kind == "set" and all(type(x) in (int, float) and x for x in (value, *values)):
                watched[path] = "total" if math.isclose(sum(values), value, rel_tol=1e-4) else kind
        record = merged(records, shares_of(trial.inputs, trial.rows), watched)
        if name := mismatch(whole.outcome, record, watched, tolerance(whole.still.epsilon)):
            raise UndividableError(f"the check shows that, split by samples, {name} differs")

    def _fitting(self, candidates: Sequence[Weighting], trial: Trial[Record]) -> list[Weighting]:
        """The weighting with which the parts give the whole's gradient, and all that equal it."""
        whole = trial.whole
        epsilon = whole.still.epsilon
        weights = {x: x.weights(trial.inputs, trial.rows) for x in candidates}

        def error_of(weighting: Weighting) -> float:
            pairs = zip(weights[weighting], trial.parts, strict=True)
            total = sum(weight * part.gradients.rows for weight, part in pairs)
            return float((whole.gradients.rows - total).norm() / whole.gradients.rows.norm())

        # Within the noise, the likeliest one is the best.
        errors = {weighting: error_of(weighting) for weighting in weights}
        floor = max(4 * epsilon, 1.2 * min(errors.values()))
        ranked = sorted(weights, key=lambda weighting: max(floor, errors[weighting]))
        best = weights[ranked[0]]
        terms = [
            [dataclasses.replace(sketch, rows=weight * sketch.rows) for sketch in part.sketches]
            for weight, part in zip(best, trial.parts, strict=True)
        ]
        if problem := self._judge(trial.batch, whole).mismatch(whole.sketches, terms):
            raise UndividableError(f"the check shows that, split by samples, {problem}")
        return [weighting for weighting in ranked if agree(weights[weighting], best, epsilon)]
