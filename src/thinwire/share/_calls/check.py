"""A checked call, as it travels to a joiner. The ways that divide calls differ in their trials."""

from __future__ import annotations

import abc
import dataclasses
from collections.abc import Callable, Container
from dataclasses import dataclass
from typing import Any, Generic, Self

from thinwire.share._calls.probe import CallPass, CallProbe, probe_at_random
from thinwire.share._calls.task import CallTask, Inputs, forward
from thinwire.share._checking.terms import WayPlan
from thinwire.share._joiner.trials import Trials
from thinwire.share._joiner.worker import Worker
from thinwire.share._script.random import Generators
from thinwire.share._script.state import State
from thinwire.share._script.trees import detached


@dataclass(frozen=True, kw_only=True)
class CallSubject(abc.ABC, Generic[WayPlan]):
    """The `Subject` of a check of one call.

    Attributes:
        task: The call, with the whole batch.
        used: The outputs through which the script's gradient may come.
        scale: The GradScaler's factor.
        generators: The first host's, before the call.
    """

    task: CallTask
    plan: WayPlan
    used: Container[int]
    scale: float
    generators: Generators
    is_cut_in_use = True
    needs_trials = False

    @property
    def batch(self) -> Inputs:
        """The call's arguments."""
        return self.task.inputs

    @abc.abstractmethod
    def trials(self, worker: Worker, state: State) -> Trials:
        """The way's trials on this batch."""

    def rehearse(self, worker: Worker, batch: Inputs) -> Any:
        """Run a forward pass."""
        return forward(worker.model, self.task, detached(batch), worker.device)

    def prepared(self, worker: Worker) -> Self:
        """The same call, with inputs in the type of the joiner's weights."""
        task = dataclasses.replace(self.task, inputs=worker.fitted(self.batch))
        return dataclasses.replace(self, task=task)

    def new_pass(self, worker: Worker, state: State) -> CallPass:
        """A call with the whole batch."""
        return CallPass(worker.model, state, self.task)

    def lower_scale(self, worker: Worker) -> bool:
        """The only loss scale is the first host's, which is in the outputs' gradients."""
        return False

    def probe(self, model: Callable[..., Any], state: State) -> CallProbe:
        """Probe the whole batch, with random gradients for the outputs."""
        return probe_at_random(model, state, self.task, self.used, self.scale)
