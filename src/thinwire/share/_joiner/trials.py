"""On a joiner, the search for a cut whose parts give what the whole batch gives."""

from __future__ import annotations

import abc
import copy
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any, Generic, Protocol

from thinwire.share._checking.probe import GradOutputs, Outcome, Probe
from thinwire.share._checking.sketch import Sketch
from thinwire.share._checking.terms import Terms, WayPlan
from thinwire.share._checking.veto import Veto, update_pins
from thinwire.share._errors import PASS_NOISE, InconclusiveError, UndividableError, log_error
from thinwire.share._joiner.worker import Worker
from thinwire.share._script.devices import is_out_of_memory, is_usable
from thinwire.share._script.rows import Cut, single_rows, trial_parts
from thinwire.share._script.state import State
from thinwire.share._transport.messages import Trying


class Trials(Protocol):
    """Finds out on one batch whether, and how, a way may divide such batches."""

    def run(self, terms: Terms) -> None:
        """Update the plan.

        Raises:
            UndividableError: The work can't be divided.
            InconclusiveError: This batch doesn't show whether it can.
            NotFiniteError: The gradient overflows at the present loss scale.
        """
        ...


@dataclass(frozen=True)
class Trial(Generic[Outcome]):
    """One batch, probed whole and in parts.

    Attributes:
        rows: Each part's rows.
        inputs: Each part's share of the batch.
    """

    cut: Cut
    batch: Any
    whole: Probe[Outcome]
    rows: Sequence[range]
    inputs: list[Any]
    parts: list[Probe[Outcome]]


class CutTrials(abc.ABC, Generic[Outcome, WayPlan]):
    """The `Trials` of a way that cuts batches by rows.

    A way's `run` names the candidates and calls `search`, which takes each cut through these stages
    until one passes all of them:

    1. `probe_whole` computes the batch, and `probe` two unequal parts.
    2. `combine` finds how those parts add up to the whole, and gives a candidate for the plan.
    3. `probe` computes single rows, and `narrow` drops from the candidate what they contradict.
    4. The `Veto` looks at the operations of all these passes.

    Only then does the candidate become the plan. Later checks call `spot_check` instead.

    Args:
        worker: The joiner's copy of the model.
        state: That copy's state, with batch norm on its running statistics.
        batch: The inputs of the checked pass.
        plan: What earlier trials have found. It is updated in place.
    """

    def __init__(self, worker: Worker, state: State, batch: Any, plan: WayPlan):
        self.worker = worker
        self.state = state
        self.batch = batch
        self.plan = plan

    @abc.abstractmethod
    def run(self, terms: Terms) -> None:
        """Call `search`, and draw the way's conclusion if no cut fits."""

    @abc.abstractmethod
    def probe(self, inputs: Any, cut: Cut | None = None) -> Probe[Outcome]:
        """Probe some rows. With a cut, the operations are traced."""

    @abc.abstractmethod
    def probe_whole(self, batch: Any, cut: Cut) -> Probe[Outcome]:
        """The traced probe with which the parts are compared. Raises unless it can serve."""

    @abc.abstractmethod
    def combine(self, trial: Trial[Outcome], candidate: WayPlan) -> None:
        """Note in the candidate how the parts give the whole, or raise an UndividableError."""

    @abc.abstractmethod
    def narrow(self, trial: Trial[Outcome], candidate: WayPlan) -> None:
        """Keep the candidate's weightings that fit these parts. Raises if none is left."""

    @abc.abstractmethod
    def probe_in_pieces(
        self, cut: Cut, rows: Sequence[range], grad_outputs: GradOutputs
    ) -> tuple[list[Probe[Outcome]], list[Sketch]]:
        """Probe the batch in pieces, and combine them by the plan into the whole's sketches."""

    def search(
        self, terms: Terms, cuts: Mapping[int, Cut], wholes: dict[Cut, Probe[Outcome]]
    ) -> list[Exception]:
        """Try cuts until one fits. Returns why each has failed, if none fits.

        Args:
            terms: The first host's.
            cuts: The candidates by their positions, in the order in which they are tried.
            wholes: The results of `probe_whole` that the caller has already.
        """
        errors: list[Exception] = []
        for position, cut in cuts.items():
            if position in terms.fatal_cuts:
                errors.append(RuntimeError("an error that ends the joiner's script"))
                continue
            self.announce(position)
            try:
                batch = fitting_rows(cut, self.batch, terms.max_rows)
                self._try(cut, batch, wholes.pop(cut, None) or self.probe_whole(batch, cut))
            except Exception as error:  # a wrong cut may fail in any way
                log_error(f"the trial of split {position}", error, may_fail=True)
                has_other_cause = isinstance(error, InconclusiveError) or is_out_of_memory(error)
                if has_other_cause or not is_usable(self.worker.device):
                    raise
                errors.append(error.with_traceback(None))
            else:
                errors.clear()
                break
        self.announce(None)
        return errors

    def spot_check(self, cut: Cut) -> None:
        """Compare two rows together and one by one. Raises an UndividableError if they differ.

        A term that combines rows may have had the factor 0 in the trials.
        """
        batch = fitting_rows(cut, self.batch, 2)
        self._narrow_by_single_rows(cut, batch, self.probe(batch), copy.copy(self.plan))

    def announce(self, position: int | None) -> None:
        """Tell the first host which cut is tried now, in case that ends the joiner's script."""
        self.worker.exchange.send(Trying(cut=position), [])

    def _try(self, cut: Cut, batch: Any, whole: Probe[Outcome]) -> None:
        candidate = copy.copy(self.plan)
        trial = self._trial(cut, batch, whole, trial_parts(cut.count(batch)))
        _refuse_repeated_noise(trial)
        self.combine(trial, candidate)
        singles = self._narrow_by_single_rows(cut, batch, whole, candidate)
        veto = Veto.of(whole, trial.parts + singles)
        veto.confirm(candidate.weightings_of_results())
        update_pins(candidate.pins, veto.numbers)
        candidate.cut = cut
        candidate.epsilon = max(candidate.epsilon, whole.still.epsilon)
        vars(self.plan).update(vars(candidate))

    def _narrow_by_single_rows(
        self, cut: Cut, batch: Any, whole: Probe[Outcome], candidate: WayPlan
    ) -> list[Probe[Outcome]]:
        try:
            trial = self._trial(cut, batch, whole, single_rows(cut.count(batch)))
        except Exception as error:  # a model may not take a single row
            log_error("a trial on single samples", error, may_fail=True)
            if not is_usable(self.state.device):
                raise
            return []
        self.narrow(trial, candidate)
        return trial.parts

    def _trial(
        self, cut: Cut, batch: Any, whole: Probe[Outcome], rows: Sequence[range]
    ) -> Trial[Outcome]:
        inputs = [cut.take(batch, part) for part in rows]
        # A trace takes time, and is only of use beside that of the whole batch.
        parts = [self.probe(part, cut if whole.trace else None) for part in inputs]
        return Trial(cut, batch, whole, rows, inputs, parts)


def _refuse_repeated_noise(trial: Trial[Any]) -> None:
    """Probes replace noise by constants, so their values don't show that all parts get the same.

    Neither does the state of a GPU's generator, which moves equally far for any small tensor. A
    draw for the whole batch, or from each sample's own seed, is made just so by some part.
    """
    if trial.whole.still.own_draws.difference(*(part.still.own_draws for part in trial.parts)):
        raise UndividableError(
            "it draws its samples' noise from a generator or a seed of its own, so each machine "
            "would draw the same",
            PASS_NOISE,
        )


def fitting_rows(cut: Cut, batch: Any, max_rows: float) -> Any:
    """The batch, or as many of its rows as a joiner's memory holds."""
    return cut.take(batch, range(max(2, int(max_rows)))) if cut.count(batch) > max_rows else batch
