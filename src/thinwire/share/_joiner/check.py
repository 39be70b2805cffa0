"""A joiner's part in a check. Its copy of the model is disposable, so all trials run here.

first host                                   joiner
the pass's inputs and weights           →    tries cuts, and begins to repeat the pass
what else it needs, as the pass runs    →    ends the repetition
the sketches of its real pass           →    compares, and answers with a verdict
"""

from __future__ import annotations

import contextlib
import functools
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from typing import Any, Protocol

import torch

from thinwire.share._checking.consumption import StrictJudge
from thinwire.share._checking.deterministic import running_statistics, weights_as
from thinwire.share._checking.noise import Judge, epsilon_of_model, moved_weights
from thinwire.share._checking.probe import GradOutputs, Pass, probe, result_of
from thinwire.share._checking.sketch import Sketch
from thinwire.share._checking.terms import Plan, Result, Terms, Verdict
from thinwire.share._errors import InconclusiveError, NotFiniteError, UndividableError, log_error
from thinwire.share._joiner.trials import CutTrials, Trials, fitting_rows
from thinwire.share._joiner.worker import Stages, Worker
from thinwire.share._script.devices import finished, is_usable
from thinwire.share._script.gradients import without_hooks
from thinwire.share._script.random import Generators, generator_digests
from thinwire.share._script.state import State
from thinwire.share._transport.messages import Done


class Subject(Protocol):
    """The pass that is checked, as it travels to a joiner. Each way of dividing has its own.

    Attributes:
        plan: What earlier trials have found.
        batch: The pass's inputs.
        generators: The first host's before its pass. None if that pass begins only later.
        is_cut_in_use: Whether a batch may have been cut since the last check.
        needs_trials: Whether the way now needs more than the earlier trials have looked for.
    """

    @property
    def plan(self) -> Plan: ...
    @property
    def batch(self) -> Any: ...
    @property
    def generators(self) -> Generators | None: ...
    @property
    def is_cut_in_use(self) -> bool: ...
    @property
    def needs_trials(self) -> bool: ...

    def rehearse(self, worker: Worker, batch: Any) -> Any:
        """Run a pass on some of the rows, whose result doesn't count. Returns its output."""
        ...

    def prepared(self, worker: Worker) -> Subject:
        """Fit the pass and the joiner to each other. The methods below are called on the result."""
        ...

    def new_pass(self, worker: Worker, state: State) -> Pass[Any]:
        """A pass on the whole batch."""
        ...

    def trials(self, worker: Worker, state: State) -> Trials:
        """The trials on this batch. They are `CutTrials` if the way's plans can have a cut."""
        ...

    def lower_scale(self, worker: Worker) -> bool:
        """After an overflow, lower a loss scale that only the joiner has. False if it has none."""
        ...


@dataclass(frozen=True)
class Cue:
    """What a joiner waits for before it can end its repetition of the first host's pass.

    Attributes:
        grad_outputs: The gradients that have reached the outputs of a call.
        generators: The first host's before its pass, unless the `Subject` has brought them.
    """

    grad_outputs: GradOutputs
    generators: Generators | None = None


Repetition = Callable[[Cue], Result]
"""Ends a repetition that has begun."""


@dataclass(frozen=True)
class CheckTask:
    """The `Task` of a check, for any way of dividing. `Check` is the first host's end.

    It has three stages. The first runs the trials, or only a spot check if the plan still holds,
    and begins the repetition. The second gets the `Cue` and ends the repetition. The third gets the
    first host's `Result`, and replies with the `Verdict`. The repetition comes after the trials, so
    it also shows what they have spoilt.
    """

    subject: Subject
    terms: Terms
    may_overlap = False
    reply_type = Done

    def rehearse(self, worker: Worker) -> Any:
        """Run a pass whose result doesn't count, on two rows if the batch can be cut."""
        batch = self.subject.batch
        if cut := self.subject.plan.cut:
            batch = fitting_rows(cut, batch, 2)
        return self.subject.rehearse(worker, batch)

    def run(self, worker: Worker) -> Stages:
        """Go through the three stages."""
        terms = self.terms
        subject = self.subject.prepared(worker)
        with_trials = terms.with_trials or subject.needs_trials
        with_trials = with_trials or not _cut_still_fits(worker, subject)
        if with_trials and terms.is_brief:
            raise InconclusiveError
        if with_trials:
            _run_trials(worker, subject, terms)
        worker.try_overlap(self)
        begin = functools.partial(_begin_repetition, worker, subject, terms)
        finish = begin()
        cue: Cue = yield Done(seconds=0.0), []
        own = finish(cue)
        del finish  # which holds the pass's outputs
        while not own.sketches[0].is_finite and subject.lower_scale(worker):
            own = begin()(cue)
        expected: Result = yield Done(seconds=0.0), []
        if not all(sketch.is_finite for sketch in own.sketches):
            raise NotFiniteError

        def repeat() -> list[Sketch]:
            return begin()(cue).sketches

        def repeat_rounded() -> list[Sketch]:
            if not terms.weight_errors:
                return repeat()
            with weights_as(worker.params, moved_weights(worker.params, terms.weight_errors)):
                return repeat()

        judge = Judge(max(own.epsilon, expected.epsilon), own.sketches, repeat_rounded)
        strict = StrictJudge(judge, own.sketches, repeat, num_repeats=1)
        problem = strict.mismatch(expected.sketches, [own.sketches])
        subject.plan.epsilon = max(subject.plan.epsilon, expected.epsilon)
        verdict = Verdict(
            seconds=own.seconds,
            plan=subject.plan if with_trials else None,
            problem=problem,
            may_differ=own.may_differ,
            is_weak=judge.is_weak,
            epsilon=own.epsilon,
        )
        return verdict, []


def _run_trials(worker: Worker, subject: Subject, terms: Terms) -> None:
    while True:
        try:
            with running_statistics(worker.state) as state:
                return subject.trials(worker, state).run(terms)
        except NotFiniteError:
            if not subject.lower_scale(worker):
                raise InconclusiveError from None


@contextlib.contextmanager
def _cut_trials(worker: Worker, subject: Subject) -> Iterator[CutTrials[Any, Any]]:
    with running_statistics(worker.state) as state:
        trials = subject.trials(worker, state)
        assert isinstance(trials, CutTrials)
        yield trials


def _cut_still_fits(worker: Worker, subject: Subject) -> bool:
    if not (subject.plan.cut and subject.is_cut_in_use):
        return True
    try:
        with _cut_trials(worker, subject) as trials:
            trials.spot_check(subject.plan.cut)
    except UndividableError:
        return False
    except Exception as error:  # a model may not take so few rows
        log_error("a spot check", error, may_fail=True)
        if not is_usable(worker.device):
            raise
    return True


def _begin_repetition(worker: Worker, subject: Subject, terms: Terms) -> Repetition:
    """Only the whole batch gives dropout and batch norm the values of the first host's real pass.

    A batch that the joiner's memory doesn't hold is therefore repeated held still, in pieces.
    """
    cut = subject.plan.cut

    def in_pieces(cue: Cue) -> Result:
        assert cut is not None
        rows = _pieces_of(cut.count(subject.batch), terms.max_rows)
        with _cut_trials(worker, subject) as trials:
            pieces, sketches = trials.probe_in_pieces(cut, rows, cue.grad_outputs)
        return result_of(worker.state, pieces, sketches)

    def without_noise(cue: Cue) -> Result:
        with running_statistics(worker.state) as state:
            whole = probe(subject.new_pass(worker, state), lambda _: cue.grad_outputs)
        return result_of(worker.state, [whole], whole.sketches)

    def from_cue(cue: Cue) -> Result:
        assert cue.generators is not None
        return _begin_with_noise(worker, subject, cue.generators)(cue)

    if cut and cut.count(subject.batch) > terms.max_rows:
        return in_pieces
    if terms.is_deterministic:
        return without_noise
    if subject.generators is None:
        return from_cue
    return _begin_with_noise(worker, subject, subject.generators)


def _begin_with_noise(worker: Worker, subject: Subject, generators: Generators) -> Repetition:
    """Run the forward pass now, with the first host's random numbers."""
    state = worker.state
    pass_ = subject.new_pass(worker, state)

    def timed(stage: Callable[[], object]) -> float:
        began = finished(worker.device)
        try:
            with without_hooks(state.params), torch.compiler.set_stance("force_eager"):
                stage()
            return finished(worker.device) - began
        finally:
            worker.state.restore()

    generators.imitate()
    digests = generator_digests(worker.device)
    forward_seconds = timed(pass_.forward)
    has_noise = digests != generator_digests(worker.device)

    def finish(cue: Cue) -> Result:
        seconds = forward_seconds + timed(functools.partial(pass_.backward, cue.grad_outputs))
        sketches = pass_.sketches()
        worker.clear_gradients()
        return Result(sketches, seconds, epsilon_of_model(state, pass_.dtypes()), has_noise)

    return finish


def _pieces_of(rows: int, max_rows: float) -> list[range]:
    """A batch's rows in as few pieces as a joiner's memory allows."""
    step = int(max_rows)
    return [range(start, min(rows, start + step)) for start in range(0, rows, step)]
