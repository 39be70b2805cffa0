"""On a joiner, finds how a call can be cut by rows, with the same outputs and gradients."""

from __future__ import annotations

import dataclasses
import math
from collections.abc import Container, Mapping, Sequence
from typing import Any

import torch

from thinwire._base.observing import one_line
from thinwire.share._by_rows.division import CallPlan, Division, Merge, Rows, relative_error
from thinwire.share._calls.probe import (
    Probe,
    probe,
    probe_at_random,
    sketch_inputs,
    sketch_outputs,
)
from thinwire.share._calls.task import CallTask, GradOutputs, Inputs
from thinwire.share._checking.noise import Judge
from thinwire.share._checking.sketch import Sketch
from thinwire.share._checking.terms import Terms
from thinwire.share._checking.veto import Veto, update_pins
from thinwire.share._errors import InconclusiveError, UndividableError
from thinwire.share._joiner.check import fitting_rows, try_each
from thinwire.share._joiner.worker import Worker
from thinwire.share._script.devices import is_usable
from thinwire.share._script.marks import alike, name_of
from thinwire.share._script.rows import (
    RAGGED,
    Cut,
    Weighting,
    agree,
    cuts_of,
    single_rows,
    trial_parts,
    weightings_of,
)
from thinwire.share._script.state import State
from thinwire.share._script.trees import tensors_of

_ATTEMPTS = 3

# The trials end at the first difference, so there may be further ones.
_ACROSS_ROWS = "Computing what combines rows, such as a contrastive loss, outside it may help"


class CallTrials:
    """The trials on one batch, which update the plan.

    Args:
        state: The model's, with batch norm on its running statistics.
        used: The outputs that get gradients, which are random and as large as `scale`.
    """

    def __init__(
        self,
        worker: Worker,
        state: State,
        task: CallTask,
        plan: CallPlan,
        used: Container[int],
        scale: float,
    ):
        self._worker = worker
        self._state = state
        self._task = task
        self._plan = plan
        self._used = used
        self._scale = scale

    def run(self, terms: Terms) -> None:
        """See `Subject.try_cuts`."""
        inputs = self._task.inputs
        known = self._plan.cut
        cuts = dict(enumerate([known] if known else cuts_of(inputs, in_trainer=False)))
        # What the whole batch raises is no cut's fault.
        fits = cuts[0].count(inputs) <= terms.max_rows
        wholes = {cuts[0]: self._whole(cuts[0], inputs)} if fits else {}

        def attempt(cut: Cut) -> None:
            batch = fitting_rows(cut, inputs, terms.max_rows)
            self._try(cut, batch, wholes.pop(cut, None) or self._whole(cut, batch))

        if not (errors := try_each(self._worker, terms, cuts, attempt)):
            return
        if len(next(x for x in tensors_of(inputs) if x.ndim)) == 1:
            raise UndividableError("its batch has one row", "A batch of 2 or more would help")
        failure = UndividableError(
            f"cut by rows, it fails with {one_line(errors[0])[:200]}",
            "Each input needs one entry for each row, and the model must take any number of rows",
        )
        error = next((x for x in errors if isinstance(x, UndividableError)), failure)
        if cuts[0].leaves_whole(inputs) and (error is failure or error.advice == _ACROSS_ROWS):
            error.advice = f"Its {RAGGED}"
        raise error

    def spot_check(self, cut: Cut) -> None:
        """See `Subject`."""
        batch = fitting_rows(cut, self._task.inputs, 2)
        self._narrow_by_single_rows(cut, batch, self._probe(batch), list(self._plan.merges))

    def _probe(
        self, inputs: Inputs, grad_outputs: GradOutputs | None = None, **options: Any
    ) -> Probe:
        task = dataclasses.replace(self._task, inputs=inputs)
        return probe(self._worker.model, self._state, task, lambda _: grad_outputs or {}, **options)

    def _whole(self, cut: Cut, batch: Inputs) -> Probe:
        task = dataclasses.replace(self._task, inputs=batch)
        whole = probe_at_random(self._worker.model, self._state, task, self._used, self._scale, cut)
        if not all(x.is_finite for x in whole.sketches()) or not whole.gradients.rows.any():
            raise InconclusiveError
        return whole

    def _try(self, cut: Cut, batch: Inputs, whole: Probe) -> None:
        plan = self._plan
        division = Division(cut, batch, trial_parts(cut.count(batch)))
        indices = range(len(whole.outputs))
        parts = [self._probe(part, cut=cut) for part in division.parts]
        _compare_others(whole, parts)
        counted = Veto.of(whole, parts).divisors
        if whole.still.has_choice:  # the other branch, which may mix the rows, must fit too
            other, *others = (self._probe(x, low=True) for x in (batch, *division.parts))
            _compare_others(other, others)
            for index in range(len(other.outputs)):
                self._merges(index, division, other, others, counted)
            _compare_effects(self._state, other, others)
        options = [self._merges(index, division, whole, parts, counted) for index in indices]
        merges = self._with_equal_gradients(cut, division, whole, options)
        # Only now, since returning such a value doesn't help a call that also combines its rows.
        _compare_effects(self._state, whole, parts)
        singles = self._narrow_by_single_rows(cut, batch, whole, merges)
        veto = Veto.of(whole, parts + singles)
        veto.confirm([[] if isinstance(merge, Rows) else merge for merge in merges])
        update_pins(plan.pins, veto.numbers)
        plan.cut = cut
        plan.merges = merges
        plan.effects = list(dict.fromkeys([*plan.effects, *whole.effects]))
        plan.epsilon = max(plan.epsilon, whole.still.epsilon)
        plan.has_noise = whole.still.has_noise
        plan.has_zeros = not whole.gradients.rows.any(dim=1).all()
        plan.draws_by_rows = whole.still.host_noise != parts[0].still.host_noise
        draws = whole.still.python_draws
        plan.chooses = draws is not None and draws == parts[0].still.python_draws
        if whole.norms is None:
            plan.why_local = "a checkpoint computes it again"
        elif any(part.norms != whole.norms for part in parts):
            plan.why_local = "the model calls it on groups of rows"

    def _with_equal_gradients(
        self, cut: Cut, division: Division, whole: Probe, options: list[list[Merge]]
    ) -> list[Merge]:
        """Among each output's merges, those that also give the whole's gradients."""

        def gradients_of(pass_: Probe) -> list[Sketch]:
            return [pass_.gradients, sketch_inputs(pass_.input_gradients)]

        def repeat() -> list[Sketch]:
            return gradients_of(self._probe(division.whole, whole.grad_outputs))

        expected = gradients_of(whole)
        judge = Judge(whole.still.epsilon, expected, repeat)
        problems = []
        for attempt in range(min(_ATTEMPTS, max(map(len, options)))):
            merges = [choices[min(attempt, len(choices) - 1)] for choices in options]
            parts = [
                self._probe(part, division.grad_outputs(merges, whole.grad_outputs, index))
                for index, part in enumerate(division.parts)
            ]
            of_inputs = joined_inputs(
                cut.tensor_dims(division.whole), [part.input_gradients for part in parts]
            )
            terms = [[parts[0].gradients, sketch_inputs(of_inputs)]]
            terms += [[part.gradients, sketch_inputs({})] for part in parts[1:]]
            problems.append(judge.mismatch(expected, terms))
            if not problems[-1]:
                return merges
        raise UndividableError(f"the check shows that, cut by rows, {problems[0]}", _ACROSS_ROWS)

    def _narrow_by_single_rows(
        self, cut: Cut, batch: Inputs, whole: Probe, merges: list[Merge]
    ) -> list[Probe]:
        """Keep only the weightings that also fit single rows. Returns those rows' passes."""
        division = Division(cut, batch, single_rows(cut.count(batch)))
        epsilon = whole.still.epsilon
        try:
            parts = [self._probe(part, cut=cut) for part in division.parts]
        except Exception:  # a model may not take a single row
            if not is_usable(self._state.device):
                raise
            return []
        for index, (merge, expected) in enumerate(zip(merges, whole.outputs, strict=True)):
            outputs = [part.outputs[index] for part in parts]
            shapes = (division.shape(merge, outputs[0].shape, len(rows)) for rows in division.rows)
            if [x.shape for x in outputs] != list(shapes) or any(x.isnan().any() for x in outputs):
                continue  # it has lost a dimension of 1, or is a mean over no labels
            if isinstance(merge, Rows):
                fits = _distance(division, merge, outputs, expected, epsilon) < math.inf
            else:
                joined = {weighting: division.join([weighting], outputs) for weighting in merge}
                fits = [x for x in merge if relative_error(joined[x], expected, epsilon) <= 1]
                merges[index] = fits
            if not fits:
                raise _changed(index)
        return parts

    def _merges(
        self,
        index: int,
        division: Division,
        whole: Probe,
        parts: Sequence[Probe],
        counted: Sequence[Weighting],
    ) -> list[Merge]:
        """The merges that give an output's value, the best first."""
        expected = whole.outputs[index]
        outputs = [part.outputs[index] for part in parts]
        epsilon = whole.still.epsilon
        if any(output.isnan().any() for output in outputs):
            raise InconclusiveError  # a mean over a part without labels
        if any(output.shape != expected.shape for output in outputs):
            rows = (Rows(dim, steps) for dim in range(expected.ndim) for steps in (False, True))
            distances = {x: _distance(division, x, outputs, expected, epsilon) for x in rows}
            # Rows that are nearly equal, as at a training's start, also fit in a wrong order.
            if min(distances.values(), default=math.inf) < math.inf:
                return [min(distances, key=distances.__getitem__)]
        else:
            earlier = self._plan.merges[index : index + 1]
            for candidates in (*earlier, weightings_of(division.whole, self._state, counted)):
                errors = {
                    x: relative_error(division.join([x], outputs), expected, epsilon)
                    for x in (candidates if isinstance(candidates, list) else [])
                }
                fitting = [x for x in errors if errors[x] <= 1]
                fitting.sort(key=lambda x, errors=errors: max(errors[x], 0.003))
                if fitting:
                    used = index in self._used
                    return _grouped(division, fitting, epsilon) if used else [fitting]
        raise _changed(index)


def joined_inputs(
    dims: Sequence[int | None], gradients: Sequence[Mapping[int, torch.Tensor]]
) -> dict[int, torch.Tensor]:
    """The whole's `input_gradients`, from those of its parts."""
    joined = {}
    for index in gradients[0]:
        terms = [part[index] for part in gradients]
        dim = dims[index]
        joined[index] = torch.stack(terms).sum(0) if dim is None else torch.cat(terms, dim)
    return joined


def _changed(index: int) -> UndividableError:
    return UndividableError(
        f"the check shows that its output {index} changes when the batch is cut by rows",
        _ACROSS_ROWS,
    )


def _distance(
    division: Division, rows: Rows, outputs: Any, expected: torch.Tensor, epsilon: float
) -> float:
    """How far the joined rows are from the whole's output. Infinite beyond rounding."""
    if division.shape(rows, outputs[0].shape, division.total) != expected.shape:
        return math.inf
    try:
        joined = division.join(rows, outputs).view(expected.shape)
    except RuntimeError:
        return math.inf
    if not (expected.is_floating_point() or expected.is_complex()):
        wrong = float((joined != expected).float().mean())
        return wrong if wrong < 0.1 else math.inf  # rounding may move an argmax
    whole, parts = (sketch_outputs([tensor]) for tensor in (expected, joined))
    return math.inf if whole.mismatch([parts.rows], epsilon) else float(whole.rows.dist(parts.rows))


def _grouped(division: Division, fitting: list[Weighting], epsilon: float) -> list[Merge]:
    """Those with equal weights on this batch stay together, until another batch parts them."""
    groups: list[list[Weighting]] = []
    for weighting in fitting:
        weights = division.weights(weighting)
        alikes = (x for x in groups if agree(division.weights(x[0]), weights, epsilon))
        if group := next(alikes, None):
            group.append(weighting)
        else:
            groups.append([weighting])
    return [*groups]


def _compare_others(whole: Probe, parts: Sequence[Probe]) -> None:
    if any(part.others != whole.others for part in parts):
        raise UndividableError(
            "it returns numbers or objects that depend on the rows",
            "Returning them as tensors would help",
        )


def _compare_effects(state: State, whole: Probe, parts: Sequence[Probe]) -> None:
    for part in parts:
        for path in whole.effects | part.effects:
            marks = [probe.effects.get(path, state.marks.get(path)) for probe in (whole, part)]
            if not alike(*marks):
                raise UndividableError(
                    f"its call also sets {name_of(path)}, which depends on the rows",
                    "Returning that value instead would help",
                )
