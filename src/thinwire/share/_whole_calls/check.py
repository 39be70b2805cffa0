"""A checked whole call, as a joiner sees it. No cut is tried, so rows may depend on each other."""

from __future__ import annotations

import dataclasses
import sys
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

from thinwire.share._calls.probe import probe, probe_at_random
from thinwire.share._calls.repeat import begin_repetition
from thinwire.share._calls.task import CallTask, GradOutputs, forward
from thinwire.share._checking.deterministic import running_statistics
from thinwire.share._checking.terms import Plan, Result, Terms
from thinwire.share._errors import UndividableError
from thinwire.share._joiner.worker import Worker
from thinwire.share._script.marks import alike, name_of
from thinwire.share._script.random import Generators
from thinwire.share._script.trees import detached
from thinwire.share._whole_calls.effects import refuse_unsendable

ALL_OUTPUTS = range(sys.maxsize)


@dataclass(frozen=True, kw_only=True)
class CheckedWholeCall:
    """A `Subject`. What ends its repetition is the gradients of the first host's outputs.

    Attributes:
        generators: The first host's, before the call.
    """

    task: CallTask
    plan: Plan
    generators: Generators

    def rehearse(self, worker: Worker) -> Any:
        """See `Task`."""
        return forward(worker.model, self.task, detached(self.task.inputs), worker.device)

    def try_cuts(self, worker: Worker, terms: Terms) -> None:
        """See `Subject`. All that a call changes must come back with its outputs."""
        with running_statistics(worker.state) as state:
            both = probe_at_random(worker.model, state, self._fitted(worker), ALL_OUTPUTS, 1.0)
            refuse_unsendable(both.effects)
            if both.norms is None:
                raise UndividableError("a checkpoint updates its batch norm in the backward pass")
            early = probe(worker.model, state, self._fitted(worker)).effects if both.effects else {}
        for path, mark in both.effects.items():
            if path not in early or not alike(mark, early[path]):
                raise UndividableError(f"its backward pass sets {name_of(path)}")
        self.plan.has_noise = both.still.has_noise

    def spot_check(self, worker: Worker) -> None:
        """See `Subject`. There is no cut that could have ceased to fit."""

    def begin(self, worker: Worker, terms: Terms) -> Callable[[GradOutputs], Result]:
        """See `Subject`."""
        if not terms.is_deterministic:
            return begin_repetition(worker, self._fitted(worker), self.generators)

        def finish(grad_outputs: GradOutputs) -> Result:
            with running_statistics(worker.state) as state:
                own = probe(worker.model, state, self._fitted(worker), lambda _: grad_outputs)
            return Result(own.sketches(), own.seconds, own.still.epsilon)

        return finish

    def _fitted(self, worker: Worker) -> CallTask:
        return dataclasses.replace(self.task, inputs=worker.fitted(self.task.inputs))
