"""The trials of a whole call. No cut is tried, so its rows may depend on each other."""

from __future__ import annotations

import dataclasses
import sys
from dataclasses import dataclass

from thinwire.share._calls.check import CallSubject
from thinwire.share._checking.probe import probe
from thinwire.share._checking.terms import Plan, Terms
from thinwire.share._errors import UndividableError
from thinwire.share._joiner.worker import Worker
from thinwire.share._script.marks import alike, name_of
from thinwire.share._script.state import State
from thinwire.share._whole_calls.effects import refuse_unsendable, without_refilled

ALL_OUTPUTS = range(sys.maxsize)


@dataclass(frozen=True, kw_only=True)
class CheckedWholeCall(CallSubject[Plan]):
    """The `Subject` of a check of a call that goes whole to one host."""

    def trials(self, worker: Worker, state: State) -> _WholeCallTrials:
        """The trials of the call's effects, which need no loss scale."""
        return _WholeCallTrials(worker, state, dataclasses.replace(self, scale=1.0))


@dataclass(frozen=True)
class _WholeCallTrials:
    worker: Worker
    state: State
    call: CheckedWholeCall

    def run(self, terms: Terms) -> None:
        """All that a call changes must be able to come back with its outputs."""
        both_passes = self.call.probe(self.worker.model, self.state)
        effects = without_refilled(self.state, both_passes.effects)
        refuse_unsendable(effects)
        if both_passes.outcome.norms is None:
            raise UndividableError("a checkpoint updates its batch norm in the backward pass")
        if effects:
            of_forward = probe(self.call.new_pass(self.worker, self.state)).effects
            for path, mark in effects.items():
                if path not in of_forward or not alike(mark, of_forward[path]):
                    raise UndividableError(f"its backward pass sets {name_of(path)}")
        self.call.plan.has_noise = both_passes.still.has_noise
