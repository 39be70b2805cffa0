"""A checked call, as a joiner sees it."""

from __future__ import annotations

import dataclasses
import functools
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

import torch

from thinwire.share._by_rows.division import CallPlan, Division
from thinwire.share._by_rows.trials import CallTrials, joined_inputs
from thinwire.share._calls.probe import probe, sketch_inputs, sketch_outputs
from thinwire.share._calls.repeat import begin_repetition
from thinwire.share._calls.task import CallTask, GradOutputs, forward
from thinwire.share._checking.deterministic import running_statistics
from thinwire.share._checking.terms import Result, Terms
from thinwire.share._joiner.check import fitting_rows, pieces_of
from thinwire.share._joiner.worker import Worker
from thinwire.share._script.random import Generators
from thinwire.share._script.rows import Cut
from thinwire.share._script.state import State
from thinwire.share._script.trees import detached


@dataclass(frozen=True, kw_only=True)
class CheckedCall:
    """A `Subject`. What ends its repetition is the gradients of the first host's outputs.

    Attributes:
        task: The whole batch.
        used: The outputs through which the script's gradient comes.
        scale: The GradScaler's factor.
        generators: The first host's, before the call.
    """

    task: CallTask
    plan: CallPlan
    used: set[int]
    scale: float
    generators: Generators

    def rehearse(self, worker: Worker) -> Any:
        """See `Task`."""
        inputs = self.task.inputs
        if self.plan.cut:
            inputs = fitting_rows(self.plan.cut, inputs, 2)
        return forward(worker.model, self.task, detached(inputs), worker.device)

    def try_cuts(self, worker: Worker, terms: Terms) -> None:
        """See `Subject`."""
        with running_statistics(worker.state) as state:
            self._trials(worker, state).run(terms)

    def spot_check(self, worker: Worker) -> None:
        """See `Subject`."""
        assert self.plan.cut is not None
        with running_statistics(worker.state) as state:
            self._trials(worker, state).spot_check(self.plan.cut)

    def begin(self, worker: Worker, terms: Terms) -> Callable[[GradOutputs], Result]:
        """See `Subject`. The whole batch gives batch norm and dropout the first host's values."""
        inputs = worker.fitted(self.task.inputs)
        cut = self.plan.cut
        if cut and (terms.is_deterministic or cut.count(inputs) > terms.max_rows):
            division = Division(cut, inputs, pieces_of(cut.count(inputs), terms.max_rows))
            return functools.partial(self._repeat_held_still, worker, cut, division)
        task = dataclasses.replace(self.task, inputs=inputs)
        return begin_repetition(worker, task, self.generators)

    def _trials(self, worker: Worker, state: State) -> CallTrials:
        task = dataclasses.replace(self.task, inputs=worker.fitted(self.task.inputs))
        return CallTrials(worker, state, task, self.plan, self.used, self.scale)

    def _repeat_held_still(
        self, worker: Worker, cut: Cut, division: Division, grad_outputs: GradOutputs
    ) -> Result:
        merges = self.plan.merges
        grad_outputs = {index: gradient.cpu() for index, gradient in grad_outputs.items()}
        parts = []
        with running_statistics(worker.state) as state:
            for index, inputs in enumerate(division.parts):
                share = division.grad_outputs(merges, grad_outputs, index)
                task = dataclasses.replace(self.task, inputs=inputs)
                parts.append(probe(worker.model, state, task, lambda _, share=share: share))
        columns = zip(merges, zip(*(part.outputs for part in parts), strict=True), strict=True)
        outputs = [division.join(merge, xs) for merge, xs in columns]
        rows = torch.stack([part.gradients.rows for part in parts]).sum(0)
        sketches = [
            dataclasses.replace(parts[0].gradients, rows=rows),
            sketch_outputs(outputs),
            sketch_inputs(
                joined_inputs(
                    cut.tensor_dims(division.whole), [part.input_gradients for part in parts]
                )
            ),
        ]
        may_differ = parts[0].still.has_noise or bool(worker.state.norms)
        seconds = sum(part.seconds for part in parts)
        return Result(sketches, seconds, parts[0].still.epsilon, may_differ)
