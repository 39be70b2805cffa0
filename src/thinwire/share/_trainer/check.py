"""A checked micro-batch of a Trainer: as it travels to a joiner, and on the first host."""

from __future__ import annotations

import contextlib
import dataclasses
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

import torch

from thinwire._base.torch_internals import gradient_hooks
from thinwire.share._checking.noise import epsilon_of_model
from thinwire.share._checking.terms import Result
from thinwire.share._joiner.check import Cue
from thinwire.share._joiner.worker import Worker
from thinwire.share._pool.checks import Check
from thinwire.share._pool.reference import AddedGradients
from thinwire.share._script.devices import finished
from thinwire.share._script.marks import Path
from thinwire.share._script.random import Generators
from thinwire.share._script.state import State
from thinwire.share._script.trainers import scale_of
from thinwire.share._trainer.plan import StepPlan
from thinwire.share._trainer.probe import PiecePass, mixed_type, sketch_loss
from thinwire.share._trainer.task import StepTask
from thinwire.share._trainer.trials import StepTrials


@dataclass(frozen=True)
class CheckedBatch:
    """The `Subject` of a check of a Trainer's step.

    The step's earlier micro-batches may still draw random numbers, so the first host's generators
    come only with the `Cue`.

    Attributes:
        task: Has the micro-batch as its one piece.
        is_cut_in_use: Whether any micro-batch was cut since the last whole check.
        wants_cut: Whether whole micro-batches may not be enough.
    """

    task: StepTask
    plan: StepPlan
    is_cut_in_use: bool
    wants_cut: bool
    generators = None

    @property
    def needs_trials(self) -> bool:
        """Whether a cut is wanted, and has not been searched for."""
        return self.wants_cut and not self.plan.has_tried_cuts

    @property
    def batch(self) -> Any:
        """The micro-batch."""
        return self.task.pieces[0].inputs

    def rehearse(self, worker: Worker, batch: Any) -> Any:
        """Run `training_step`, and return its loss."""
        piece = dataclasses.replace(self.task.pieces[0], inputs=batch)
        return dataclasses.replace(self.task, pieces=[piece]).rehearse(worker)

    def prepared(self, worker: Worker) -> CheckedBatch:
        """Give the joiner's Trainer the settings of this step."""
        self.task.prepare(worker)
        return self

    def new_pass(self, worker: Worker, state: State) -> PiecePass:
        """A call of `training_step` with the whole micro-batch."""
        return PiecePass(self.task.prepare(worker), state, self.task, self.task.pieces[0])

    def trials(self, worker: Worker, state: State) -> StepTrials:
        """The trials of the micro-batches' order, and the search for a cut."""
        return StepTrials(worker, state, self.task, self.plan, self.wants_cut)

    def lower_scale(self, worker: Worker) -> bool:
        """A GradScaler that only the joiner has must find its factor."""
        return self.task.lower_scale(worker.trainer)


def run_recorded(
    check: Check, state: State, run: Callable[[], torch.Tensor]
) -> tuple[torch.Tensor, list[Path]]:
    """Run the real micro-batch as a check's reference. Returns its loss and its effects."""
    trainer = state.roots["<trainer>"]
    clock = check.clock
    # The script's hooks change the gradient on the first host only.
    gradients = AddedGradients(check, state, is_tapped=gradient_hooks)
    effects = []
    with contextlib.closing(check):
        with check.recording():
            check.give(Cue({}, Generators(state.device)))
        with gradients.watching():
            began = finished(state.device) - clock.overhead
            loss = run()
            seconds = finished(state.device) - clock.overhead - began
        with check.recording():
            if check.is_recording():
                sketches = [gradients.sketch(scale_of(trainer)), sketch_loss(loss)]
                effects = list(state.changes()) if check.terms.with_trials else []
                epsilon = epsilon_of_model(state, [mixed_type(trainer)])
                check.finish(Result(sketches, seconds, epsilon))
    return loss, effects
