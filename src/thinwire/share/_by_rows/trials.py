"""On a joiner, finds how a call can be cut by rows, with the same outputs and gradients."""

from __future__ import annotations

import dataclasses
import math
from collections.abc import Sequence
from dataclasses import dataclass

import torch

from thinwire._base.observing import one_line
from thinwire.share._by_rows.division import CallPlan, Division, Merge, Rows, relative_error
from thinwire.share._calls.check import CallSubject
from thinwire.share._calls.probe import (
    CallOutcome,
    CallPass,
    CallProbe,
    probe_at_random,
    sketch_inputs,
    sketch_outputs,
)
from thinwire.share._calls.task import Inputs
from thinwire.share._checking.consumption import StrictJudge
from thinwire.share._checking.noise import Judge
from thinwire.share._checking.probe import GradOutputs, added, probe
from thinwire.share._checking.sketch import Sketch
from thinwire.share._checking.terms import Terms
from thinwire.share._checking.veto import Veto
from thinwire.share._errors import (
    COMBINE_OUTSIDE,
    COMBINE_OUTSIDE_MAY_HELP,
    RETURN_INSTEAD,
    RETURN_TENSORS,
    InconclusiveError,
    UndividableError,
)
from thinwire.share._joiner.trials import CutTrials, Trial
from thinwire.share._joiner.worker import Worker
from thinwire.share._script.data_parallel import ONE_GPU_EACH, chunking_of, with_chunking
from thinwire.share._script.marks import alike, name_of
from thinwire.share._script.rows import RAGGED, Cut, Weighting, agree, cuts_of, weightings_of
from thinwire.share._script.state import State
from thinwire.share._script.trees import tensors_of

_ATTEMPTS = 3
"""Of the merges that give an output's value, so many are tried for its gradient."""


@dataclass(frozen=True, kw_only=True)
class CheckedCall(CallSubject[CallPlan]):
    """The `Subject` of a check of a call that is to be cut by rows."""

    def trials(self, worker: Worker, state: State) -> CallTrials:
        """The search for a cut."""
        return CallTrials(worker, state, self)


class CallTrials(CutTrials[CallOutcome, CallPlan]):
    """The parts of a call combine output by output, each by a `Merge`.

    The parts are first computed without a backward pass, which shows the merges that give each
    output's value. Then they get their shares of the whole's random gradients, which shows whether
    those merges also give the whole's gradients.
    """

    def __init__(self, worker: Worker, state: State, call: CheckedCall):
        super().__init__(worker, state, call.batch, call.plan)
        self._call = call
        # DataParallel changes nothing if the rows are independent, and would hide that they aren't.
        self._is_chunked = chunking_of(worker.model)[0] > 1
        self._model = with_chunking(worker.model, 1, 0)

    def run(self, terms: Terms) -> None:
        """Find a cut, or raise an UndividableError that says why there is none."""
        if self._is_chunked and self.worker.state.norms:
            reason = "under DataParallel, its batch norm sees the samples of each GPU"
            raise UndividableError(reason, ONE_GPU_EACH)
        inputs = self.batch
        known = self.plan.cut
        cuts = dict(enumerate([known] if known else cuts_of(inputs, in_trainer=False)))
        # What the whole batch raises is no cut's fault.
        fits = cuts[0].count(inputs) <= terms.max_rows
        wholes = {cuts[0]: self.probe_whole(inputs, cuts[0])} if fits else {}
        if not (errors := self.search(terms, cuts, wholes)):
            return
        if len(next(x for x in tensors_of(inputs) if x.ndim)) == 1:
            raise UndividableError("its batch has one sample", "A batch of 2 or more would help")
        failure = UndividableError(
            f"split by samples, it fails with {one_line(errors[0])[:200]}",
            "Each input needs one entry for each sample, and the model must take any number of "
            "samples",
        )
        error = next((x for x in errors if isinstance(x, UndividableError)), failure)
        if cuts[0].leaves_whole(inputs) and (
            error is failure or error.advice == COMBINE_OUTSIDE_MAY_HELP
        ):
            error.advice = f"Its {RAGGED}"
        raise error

    def probe(
        self,
        inputs: Inputs,
        cut: Cut | None = None,
        grad_outputs: GradOutputs | None = None,
        low: bool = False,
    ) -> CallProbe:
        """Without `grad_outputs`, this is only the forward pass."""
        task = dataclasses.replace(self._call.task, inputs=inputs)
        call = CallPass(self._model, self.state, task)
        return probe(call, lambda _: grad_outputs or {}, cut, low)

    def probe_whole(self, batch: Inputs, cut: Cut) -> CallProbe:
        """Both passes, with random gradients for the outputs that the script uses."""
        call = self._call
        task = dataclasses.replace(call.task, inputs=batch)
        whole = probe_at_random(self._model, self.state, task, call.used, call.scale, cut)
        if not whole.is_finite or not whole.gradients.rows.any():
            raise InconclusiveError
        return whole

    def combine(self, trial: Trial[CallOutcome], candidate: CallPlan) -> None:
        """Find each output's merge, and note what else the call does."""
        whole = trial.whole
        parts = trial.parts
        division = Division(trial.cut, trial.batch, trial.rows)
        counted = Veto.of(whole, parts).divisors
        _compare_others(whole, parts)
        if whole.still.has_choice:  # the other branch, which may mix the rows, must fit too
            other = self.probe(trial.batch, low=True)
            other_parts = [self.probe(inputs, low=True) for inputs in trial.inputs]
            _compare_others(other, other_parts)
            self._options(division, other, other_parts, counted)
            self._number_merges(division, other, other_parts, counted)
            _compare_effects(self.state, other, other_parts)
        options = self._options(division, whole, parts, counted)
        candidate.merges = self._with_equal_gradients(division, whole, options)
        candidate.numbers = self._number_merges(division, whole, parts, counted)
        has_only_rows = all(isinstance(merge, Rows) for merge in candidate.merges)
        if self._is_chunked and (candidate.numbers or not has_only_rows):
            reason = "under DataParallel, it returns a loss or another value for each GPU"
            raise UndividableError(reason, ONE_GPU_EACH)
        # Only now, since returning such a value doesn't help a call that also combines its rows.
        _compare_effects(self.state, whole, parts)
        candidate.effects = list(dict.fromkeys([*candidate.effects, *whole.effects]))
        candidate.has_noise = whole.still.has_noise
        candidate.has_zeros = whole.has_zeros
        candidate.draws_by_rows = whole.still.host_noise != parts[0].still.host_noise
        if self._call.generators.is_of_cpu:  # which there also draws what a GPU does here
            candidate.draws_by_rows |= whole.still.gpu_noise != parts[0].still.gpu_noise
        draws = whole.still.python_draws
        candidate.chooses = draws is not None and draws == parts[0].still.python_draws
        if whole.outcome.norms is None:
            candidate.why_local = "a checkpoint computes it again"
        elif any(part.outcome.norms != whole.outcome.norms for part in parts):
            candidate.why_local = "the model calls it on groups of samples"

    def narrow(self, trial: Trial[CallOutcome], candidate: CallPlan) -> None:
        """Compare each output and each number by its merge."""
        division = Division(trial.cut, trial.batch, trial.rows)
        whole = trial.whole.outcome
        epsilon = trial.whole.still.epsilon
        merges = []
        for index, (merge, expected) in enumerate(
            zip(candidate.merges, whole.outputs, strict=True)
        ):
            outputs = [part.outcome.outputs[index] for part in trial.parts]
            if not (narrowed := _narrowed(division, merge, outputs, expected, epsilon)):
                raise _changed(index)
            merges.append(narrowed)
        numbers = dict(candidate.numbers)
        for position, merge in candidate.numbers.items():
            if all(position in x.outcome.numbers for x in (trial.whole, *trial.parts)):
                outputs = [part.outcome.numbers[position] for part in trial.parts]
                narrowed = _narrowed(division, merge, outputs, whole.numbers[position], epsilon)
                if not narrowed:
                    raise _changed_number(whole.names[position])
                numbers[position] = narrowed
        candidate.merges = merges
        candidate.numbers = numbers

    def probe_in_pieces(
        self, cut: Cut, rows: Sequence[range], grad_outputs: GradOutputs
    ) -> tuple[list[CallProbe], list[Sketch]]:
        """Each piece gets its share of the outputs' gradients."""
        merges = self.plan.merges
        division = Division(cut, self.batch, rows)
        grad_outputs = {index: gradient.cpu() for index, gradient in grad_outputs.items()}
        pieces = self._probe_parts(division, merges, grad_outputs)
        columns = zip(*(piece.outcome.outputs for piece in pieces), strict=True)
        outputs = [division.join(merge, xs) for merge, xs in zip(merges, columns, strict=True)]
        gradients = added([piece.gradients for piece in pieces])
        return pieces, [gradients, sketch_outputs(outputs), _sketch_joined_inputs(division, pieces)]

    def _probe_parts(
        self, division: Division, merges: Sequence[Merge], grad_outputs: GradOutputs
    ) -> list[CallProbe]:
        return [
            self.probe(inputs, grad_outputs=division.grad_outputs(merges, grad_outputs, index))
            for index, inputs in enumerate(division.parts)
        ]

    def _with_equal_gradients(
        self, division: Division, whole: CallProbe, options: list[list[Merge]]
    ) -> list[Merge]:
        """Among each output's merges, those that also give the whole's gradients."""

        def gradients_of(call: CallProbe) -> list[Sketch]:
            of_weights, _, of_inputs = call.sketches
            return [of_weights, of_inputs]

        def repeat() -> list[Sketch]:
            return gradients_of(self.probe(division.whole, grad_outputs=whole.grad_outputs))

        expected = gradients_of(whole)
        judge = StrictJudge(Judge(whole.still.epsilon, expected, repeat), expected, repeat)
        problems = []
        for attempt in range(min(_ATTEMPTS, max(map(len, options)))):
            merges = [choices[min(attempt, len(choices) - 1)] for choices in options]
            parts = self._probe_parts(division, merges, whole.grad_outputs)
            terms = [[parts[0].gradients, _sketch_joined_inputs(division, parts)]]
            terms += [[part.gradients, sketch_inputs({})] for part in parts[1:]]
            problems.append(judge.mismatch(expected, terms))
            if not problems[-1]:
                return merges
        raise UndividableError(
            f"the check shows that, split by samples, {problems[0]}", COMBINE_OUTSIDE_MAY_HELP
        )

    def _options(
        self,
        division: Division,
        whole: CallProbe,
        parts: Sequence[CallProbe],
        counted: Sequence[Weighting],
    ) -> list[list[Merge]]:
        """For each output, the merges that give its value, the best first."""
        weightings = weightings_of(division.whole, self.state, counted)
        epsilon = whole.still.epsilon
        options = []
        for index, expected in enumerate(whole.outcome.outputs):
            outputs = [part.outcome.outputs[index] for part in parts]
            candidates = [*self.plan.merges[index : index + 1], weightings]
            merge = _merge_of(division, candidates, outputs, expected, epsilon)
            if merge is None:
                raise _changed(index)
            if isinstance(merge, list) and index in self._call.used:
                options.append(_grouped(division, merge, epsilon))
            else:
                options.append([merge])
        return options

    def _number_merges(
        self,
        division: Division,
        whole: CallProbe,
        parts: Sequence[CallProbe],
        counted: Sequence[Weighting],
    ) -> dict[int, Merge]:
        """The merges of the numbers that depend on the rows, in this trial or an earlier one."""
        merges = {}
        for position, expected in whole.outcome.numbers.items():
            numbers = [part.outcome.numbers[position] for part in parts]
            earlier = self.plan.numbers.get(position)
            is_constant = all(x.numpy().tobytes() == expected.numpy().tobytes() for x in numbers)
            if is_constant and earlier is None:
                continue
            # A whole number is a count. The rounded mean of two lengths may equal the longer one.
            weightings = [Weighting("nothing")]
            if expected.is_floating_point():
                weightings = weightings_of(division.whole, self.state, counted)
            candidates = [earlier or [], weightings]
            merge = _merge_of(division, candidates, numbers, expected, whole.still.epsilon)
            if merge is None:
                raise _changed_number(whole.outcome.names[position])
            merges[position] = merge
        return merges


def _merge_of(
    division: Division,
    candidates: Sequence[Merge],
    outputs: Sequence[torch.Tensor],
    expected: torch.Tensor,
    epsilon: float,
) -> Merge | None:
    """The outputs' rows, or the weightings of the first candidate that has any which fit."""
    if any(output.isnan().any() for output in outputs):
        raise InconclusiveError  # a mean over a part without labels
    if any(output.shape != expected.shape for output in outputs):
        rows = (Rows(dim, steps) for dim in range(expected.ndim) for steps in (False, True))
        distances = {x: _distance(division, x, outputs, expected, epsilon) for x in rows}
        # Rows that are nearly equal, as at a training's start, also fit in a wrong order.
        if min(distances.values(), default=math.inf) < math.inf:
            return min(distances, key=distances.__getitem__)
        return None
    for weightings in candidates:
        errors = {
            x: relative_error(division.join([x], outputs), expected, epsilon)
            for x in (weightings if isinstance(weightings, list) else [])
        }
        if fitting := [x for x in errors if errors[x] <= 1]:
            return sorted(fitting, key=lambda x, errors=errors: max(errors[x], 0.003))
    return None


def _narrowed(
    division: Division,
    merge: Merge,
    outputs: Sequence[torch.Tensor],
    expected: torch.Tensor,
    epsilon: float,
) -> Merge | None:
    """What these outputs leave of a merge. Empty or None if they contradict all of it."""
    shapes = (division.shape(merge, outputs[0].shape, len(rows)) for rows in division.rows)
    if [x.shape for x in outputs] != list(shapes) or any(x.isnan().any() for x in outputs):
        return merge  # it has lost a dimension of 1, or is a mean over no labels
    if isinstance(merge, Rows):
        return merge if _distance(division, merge, outputs, expected, epsilon) < math.inf else None
    joined = {weighting: division.join([weighting], outputs) for weighting in merge}
    return [x for x in merge if relative_error(joined[x], expected, epsilon) <= 1]


def _sketch_joined_inputs(division: Division, parts: Sequence[CallProbe]) -> Sketch:
    """The sketch of the whole's `input_gradients`, from those of its parts."""
    dims = division.cut.tensor_dims(division.whole)
    joined = {}
    for index in parts[0].outcome.input_gradients:
        terms = [part.outcome.input_gradients[index] for part in parts]
        dim = dims[index]
        joined[index] = torch.stack(terms).sum(0) if dim is None else torch.cat(terms, dim)
    return sketch_inputs(joined)


def _changed(index: int) -> UndividableError:
    return UndividableError(
        f"the check shows that its output {index} changes when the batch is split by samples",
        COMBINE_OUTSIDE_MAY_HELP,
    )


def _changed_number(name: str) -> UndividableError:
    reason = f"its {name} depends on the samples, and is neither a sum nor a mean over them"
    return UndividableError(reason, COMBINE_OUTSIDE)


def _distance(
    division: Division,
    rows: Rows,
    outputs: Sequence[torch.Tensor],
    expected: torch.Tensor,
    epsilon: float,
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


def _compare_others(whole: CallProbe, parts: Sequence[CallProbe]) -> None:
    if not all(_has_same_form(whole, part) for part in parts):
        raise UndividableError("it returns objects that depend on the samples", RETURN_TENSORS)


def _has_same_form(whole: CallProbe, part: CallProbe) -> bool:
    has_same_numbers = part.outcome.numbers.keys() == whole.outcome.numbers.keys()
    return has_same_numbers and part.outcome.others == whole.outcome.others


def _compare_effects(state: State, whole: CallProbe, parts: Sequence[CallProbe]) -> None:
    for part in parts:
        for path in whole.effects | part.effects:
            marks = [call.effects.get(path, state.marks.get(path)) for call in (whole, part)]
            if alike(*marks):
                continue
            if name_of(path).endswith("_has_rebuilt_buckets"):
                raise UndividableError(
                    "it is wrapped in DistributedDataParallel, which keeps state between passes",
                    "With one process, leaving that wrapper out would help",
                )
            raise UndividableError(
                f"its call also sets {name_of(path)}, which depends on the samples",
                RETURN_INSTEAD,
            )
