"""Which joiners have passed the check, and what becomes of those that haven't.

In a *whole* check, the pass is the script's own, undivided. The first host only records it, and
doesn't wait for the verdict unless the parts are fixed. In a *brief* check, all hosts compute a
small piece of the pass first, and those that agree then share the pass. Only a whole check can
refuse a joiner. `_joiner/check.py` has the other end.
"""

from __future__ import annotations

import contextlib
import dataclasses
import math
import weakref
from collections import Counter, deque
from collections.abc import Callable, Iterable, Iterator, Sequence
from typing import Any

import torch

from thinwire._base.printing import printable
from thinwire.share import _time
from thinwire.share._checking.consumption import guarding_consumables
from thinwire.share._checking.deterministic import running_statistics
from thinwire.share._checking.noise import epsilon_of_model
from thinwire.share._checking.probe import GradOutputsFor, Pass, Probe, result_of, undone
from thinwire.share._checking.terms import Plan, Result, Terms, Verdict
from thinwire.share._dealing.precision import Precision
from thinwire.share._dealing.speeds import Speeds
from thinwire.share._errors import InconclusiveError, UndividableError, log_error
from thinwire.share._joiner.check import CheckTask, Cue, Subject
from thinwire.share._pool import pending
from thinwire.share._pool.replicas import PATIENCE, Replica, Replicas
from thinwire.share._pool.scheduler import Agenda
from thinwire.share._pool.standing import Standing
from thinwire.share._pool.writes import stopping_writes
from thinwire.share._script.devices import finished
from thinwire.share._script.random import Generators
from thinwire.share._script.state import State
from thinwire.share._script.trees import dump
from thinwire.share._transport.messages import Done, Failed
from thinwire.share._transport.peer import Request

_MAX_AGE = 3
"""Backward passes after which a recorded call that none has reached is given up."""

_MAX_DEATHS = 2
"""Joiners that may vanish while they try one cut, before the cut counts as the cause."""

_HEAD_START = 0.25
"""The part of a pass by which an equal joiner may end a repeated check after the first host."""

_MAX_BRIEF = 3
"""Brief checks between two whole ones, which see all samples and time the hosts."""


class Check:
    """The first host's end of one checked pass. `CheckTask` is the joiners' end.

    A way calls `begin` before its pass, which sends the inputs and the weights. While the real pass
    runs, the way calls `give` as soon as it has what the joiners need to end their repetition, and
    `finish` with what the pass has given. `close` comes last. All but `begin` run inside
    `recording`, and do nothing once the check is over. The verdicts are read in a later step.

    Attributes:
        revision: That of the schedule when the check began.
        requests: Each joiner's, one for each stage.
        error: What has gone wrong while the pass was recorded.
        rounded: The joiners whose weights the link has rounded.
    """

    def __init__(
        self,
        replicas: Replicas,
        tested: Sequence[Replica],
        terms: Terms,
        precision: Precision,
        revision: int,
    ):
        self.terms = terms
        self.revision = revision
        self.requests: dict[Replica, list[Request]] = {}
        self.error: Exception | None = None
        self.is_cancelled = False
        self.rounded: set[Replica] = set()
        self.expected: Result | None = None
        self.opened_at = _time.now()
        self.finished_at = math.inf
        self.rows = 1
        self.work = 1.0
        self.adopt: Callable[[Any], None] = lambda _: None
        self._verdict_type: type[Done] = Verdict
        self._replicas = replicas
        self.clock = replicas.pool.clock
        self.tested = tested
        self._precision = precision
        self._began_at = self.clock.passes
        self._device = torch.device("cpu")
        self._recorder: Callable[[], object] = lambda: True

    def begin(
        self,
        state: State,
        subject: Subject,
        rows: int,
        work: float,
        adopt: Callable[[Any], None],
        extra_pass: Callable[[State], Probe[Any]],
    ) -> None:
        """Send the pass's inputs and weights.

        Args:
            state: The model's, before the pass.
            subject: The pass, as it travels to the joiners.
            rows: The rows of its batch.
            work: Its work, by which the joiners' speeds are reckoned.
            adopt: Gets a new plan, which has the type of the subject's.
            extra_pass: Probes the batch here. If a joiner can't repeat the real pass's noise, that
                is the reference, and the check needs nothing more from the way.
        """
        replicas = self._replicas
        self.rows = rows
        self.work = work
        self.adopt = adopt
        self._verdict_type = Verdict[type(subject.plan)]
        self._device = state.device
        if not all(replica.is_exact_always for replica in self.tested):
            replicas.send(state, {}, self._precision)  # the tasks need its rounding errors
            self.rounded = {replica for replica in self.tested if not replicas.has_exact(replica)}
        errors_of_rounded = replicas.weight_errors(state) if self.rounded else []
        tasks = {}
        for replica in self.tested:
            errors = errors_of_rounded if replica in self.rounded else []
            terms = dataclasses.replace(self.terms, max_rows=replica.max_rows, weight_errors=errors)
            tasks[replica] = CheckTask(subject, terms), 0
        requests = replicas.send(state, tasks, self._precision)
        self.requests = {replica: [request] for replica, request in requests.items()}
        replicas.holder = weakref.WeakMethod(self.is_recording)
        if self.terms.is_deterministic:
            with (
                running_statistics(state) as still,
                stopping_writes(still),
                guarding_consumables(still),
            ):
                extra = extra_pass(still)
            self.give(Cue(extra.grad_outputs))
            self.finish(result_of(state, [extra], extra.sketches))

    def run_sample(self, pass_: Pass[Any], grad_outputs_for: GradOutputsFor | None = None) -> None:
        """After `begin`, compute the piece of a brief check, which has no real pass to record.

        Without `grad_outputs_for`, the pass runs its own backward pass, as a Trainer's step does.
        """
        if not self.is_recording():
            return
        state = pass_.state
        with undone(state), stopping_writes(state), guarding_consumables(state):
            began = finished(state.device)
            if grad_outputs_for is None:
                self.give(Cue({}, Generators(state.device)))
                pass_.forward()
            else:
                grad_outputs = grad_outputs_for(pass_.forward())
                self.give(Cue(grad_outputs))
                pass_.backward(grad_outputs)
            seconds = finished(state.device) - began
            sketches = pass_.sketches()
        self.finish(Result(sketches, seconds, epsilon_of_model(state, pass_.dtypes())))

    def recorded_by(self, recorder: object) -> None:
        """Give the check up once this object is gone, as when a call gets no backward pass."""
        self._recorder = weakref.ref(recorder)

    def is_recording(self) -> bool:
        """Whether the first host's pass has yet to end."""
        if self.is_cancelled or self.expected is not None:
            return False
        if not self._recorder() or self.clock.passes > self._began_at + _MAX_AGE:
            self.cancel()
        return not self.is_cancelled

    def give(self, cue: Cue) -> None:
        """Let the joiners end their repetition."""
        if self.is_recording():
            self._resume(cue, Done)

    def finish(self, expected: Result) -> None:
        """Send what the first host's pass has given."""
        if not self.is_recording():
            return
        gradients, *_, of_inputs = expected.sketches
        is_zero = not (gradients.rows.any() or (of_inputs.rows.any() and not gradients.names))
        if is_zero or not all(sketch.is_finite for sketch in expected.sketches):
            return self.cancel(InconclusiveError())
        self._resume(expected, self._verdict_type)
        self.expected = expected
        self.finished_at = _time.now()

    def close(self) -> None:
        """After the first host's pass. A check that hasn't been finished by now is cancelled."""
        if self.is_recording():
            self.cancel()

    def cancel(self, error: Exception | None = None) -> None:
        """No verdict will count."""
        self.error = self.error or error
        if not self.is_cancelled:
            self.is_cancelled = True
            for replica, requests in self.requests.items():
                replica.peer.released.append(requests[0].number)

    @contextlib.contextmanager
    def recording(self) -> Iterator[None]:
        """Around the work of recording, whose errors must never reach the script."""
        with self.clock.checking():
            try:
                yield
            except Exception as error:
                log_error("recording a check", error)
                self.cancel(error.with_traceback(None))

    def _resume(self, value: object, reply_type: type[Done]) -> None:
        dumped = dump(value, self._device)
        for replica, requests in self.requests.items():
            requests.append(replica.peer.resume(requests[0].number, dumped, 0, reply_type))


class Checks:
    """Keeps each joiner's `Standing` in one workload, and the checks that await a verdict.

    Before a pass, the workload calls `update`, which reads the verdicts that have come and tells
    which joiners are free. If the scheduler orders a check, the workload calls `open`, and after a
    brief one `await_brief` and `update`. If it shares the pass, it calls `note_parts`.
    """

    def __init__(self, replicas: Replicas, speeds: Speeds, agenda: Agenda):
        self.schedule = agenda.checks
        self._agenda = agenda
        self._replicas = replicas
        self._pool = replicas.pool
        self._speeds = speeds
        self._standings: weakref.WeakKeyDictionary[Replica, Standing] = weakref.WeakKeyDictionary()
        self._open: dict[Replica, Check] = {}
        self._deaths: Counter[int] = Counter()
        self._changes: object = None
        self._brief_seconds: deque[float] = deque([0.0], maxlen=2)

    def standing(self, replica: Replica) -> Standing:
        """What is known of a joiner."""
        return self._standings.setdefault(replica, Standing())

    @property
    def is_ending(self) -> bool:
        """Whether a verdict is about to come that is worth a short wait."""
        return any(_time.now() < self._deadline(*pair) for pair in self._open.items())

    def ask_for_trials(self) -> None:
        """Have the cut tried anew before any further division."""
        self._pool.scheduler.note_doubt(self._agenda)

    def update(self, state: State, plan: Callable[[], Plan]) -> list[Replica]:
        """Bring the standings up to date, and return the joiners that are free. May block.

        Raises:
            UndividableError: A trial says so.
            InconclusiveError: The last check has shown nothing.
        """
        pool = self._pool
        replicas = self._replicas
        if (is_held := replicas.holder()) and is_held():
            return []
        admitted = replicas.admit(state)
        for peer in filter(pool.waits_for, (replica.peer for replica in admitted)):
            for request in peer.abandoned:  # for a pass that this host has repeated whole
                peer.wait(request, request.began + pending.STALL)
        for replica, check in list(self._open.items()):
            self._judge(replica, check)
        replicas.retrain(state)
        changes = replicas.history.note(state), replicas.num_effects, weakref.ref(replicas.stream)
        if self._changes not in (None, changes):
            self.ask_for_trials()
        self._changes = changes
        is_due = pool.scheduler.is_check_due(self._agenda, plan().has_zeros)
        for replica in admitted:
            standing = self.standing(replica)
            if is_due or replica.version is None:
                standing.is_passed = False
        return [x for x in admitted if self._is_free(x) and x not in self._open]

    def may_be_brief(self, tested: Sequence[Replica], saving: float) -> bool:
        """Whether a brief check will do, and is quicker than the `saving` of a shared pass."""
        # The early check is whole, since only by then have all weights begun to get gradients.
        if self.schedule.needs_trials or self.schedule.is_early:
            return False
        if min(self._brief_seconds) >= saving:
            return False
        standings = map(self.standing, tested)
        return all(standing.num_brief < _MAX_BRIEF for standing in standings)

    def await_brief(self, check: Check, saving: float) -> None:
        """Wait for the fastest joiner's verdict, and a little longer for the others'. Blocks."""
        check.close()
        if self._pool.fixed:  # `update` waits for all
            return
        until = _time.now() + saving  # the time of the own piece is spent either way
        seconds = None
        for replica in sorted(check.requests, key=self._speeds.slowness):
            replica.peer.wait(check.requests[replica][-1], until)
            if seconds is None:
                seconds = _time.now() - check.opened_at
                until = min(until, _time.now() + _HEAD_START * seconds)
                self._brief_seconds.append(seconds)

    def open(self, tested: Sequence[Replica], bits: int, is_brief: bool = False) -> Check:
        """A new check. No gradient comes back in it, so its weights get twice the bits."""
        schedule = self.schedule
        terms = Terms(
            with_trials=schedule.needs_trials,
            fatal_cuts=[cut for cut, count in self._deaths.items() if count >= _MAX_DEATHS],
            max_rows=math.inf,
            is_deterministic=any(self._standings[x].needs_deterministic for x in tested),
            weight_errors=[],
            is_brief=is_brief,
        )
        if any(self._standings[replica].needs_exact for replica in tested):
            bits = 32
        precision = Precision(bits if bits >= 16 else 2 * bits)
        check = Check(self._replicas, tested, terms, precision, schedule.revision)
        self._open.update(dict.fromkeys(tested, check))
        self._pool.scheduler.note_check(self._agenda)
        return check

    def note_parts(self, replicas: Iterable[Replica]) -> None:
        """Note that these joiners have a part in the present step."""
        step = self._pool.clock.passes + 1
        self._pool.scheduler.note_step_of(self._agenda, is_divided=True)
        for replica in replicas:
            steps = self._standings[replica].steps
            steps[1:] = [step] if steps else [step, step]

    def _is_free(self, replica: Replica) -> bool:
        has_seat = not self._pool.fixed or self._pool.part_of(replica.peer) > 0
        is_resting = self._pool.scheduler.is_resting(replica)
        return has_seat and replica.peer.is_free and not (replica.is_refused or is_resting)

    def _deadline(self, replica: Replica, check: Check) -> float:
        """Until when a pass waits for a verdict."""
        if check.expected is None and not check.is_cancelled:
            return -math.inf
        if self._pool.waits_for(replica.peer) and check.requests:
            usual = 40 * check.expected.seconds if check.expected else 0.0
            is_known = self._speeds.last(replica) and not check.terms.with_trials
            patience = max(pending.STALL, usual) if is_known else PATIENCE
            return check.requests[replica][-1].began + patience
        is_quick = self._speeds.slowness(replica) <= 1 + _HEAD_START
        is_repeated = self._standings[replica].has_ever_passed and not check.terms.with_trials
        has_real_pass = not (check.terms.is_deterministic or check.terms.is_brief)
        if check.expected and is_quick and is_repeated and has_real_pass:
            return check.finished_at + _HEAD_START * check.expected.seconds
        return -math.inf

    def _judge(self, replica: Replica, check: Check) -> None:
        requests = check.requests.get(replica, [])
        if requests and not replica.peer.wait(requests[-1], self._deadline(replica, check)):
            if not replica.peer.gone:
                return
            if requests[0].reply is None:
                self._note_death(requests[0], 1)
        del self._open[replica]
        replies = [request.reply for request in requests if request.reply is not None]
        if check.terms.is_brief:
            self._note_brief(replica, check, replies[-1] if replies else None)
        elif failure := next((reply for reply in replies if not isinstance(reply, Done)), None):
            self._note_failure(replica, check, failure)
        elif check.error:
            raise check.error
        elif check.is_cancelled:
            self._pool.scheduler.note_cancelled_check(self._agenda)
        elif replies and check.expected and isinstance(verdict := requests[-1].reply, Verdict):
            self._note_verdict(replica, check, check.expected, verdict)

    def _note_brief(self, replica: Replica, check: Check, reply: object) -> None:
        """Whatever has gone wrong, the whole check that follows will show it, or clear it up."""
        standing = self._standings[replica]
        agrees = isinstance(reply, Verdict) and not (reply.problem or reply.is_weak)
        if check.is_cancelled or not agrees:
            standing.num_brief = math.inf
        elif check.revision == self.schedule.revision:
            standing.num_brief += 1
            standing.is_passed = True
            standing.steps.clear()

    def _note_death(self, request: Request, weight: int) -> None:
        if request.cut is not None and not self.schedule.tried:
            self._deaths[request.cut] += weight

    def _note_failure(self, replica: Replica, check: Check, reply: object) -> None:
        failure = reply if isinstance(reply, Failed) else Failed(cause="error")
        if failure.cause == "undividable":
            reason, advice = (printable(x, lines=False) for x in (failure.text, failure.advice))
            raise UndividableError(reason + self._suspects(replica, check), advice)
        if failure.cause == "inconclusive":
            raise InconclusiveError
        if failure.cause == "fatal":
            self._note_death(check.requests[replica][0], _MAX_DEATHS)
        else:
            rows = int(min(check.rows, replica.max_rows))
            self._replicas.note_failure(replica, failure, rows, in_check=True)

    def _note_verdict(
        self, replica: Replica, check: Check, expected: Result, verdict: Verdict
    ) -> None:
        standing = self._standings[replica]
        # A rounded weight may switch a ReLU or a maximum, which no estimate of the noise foresees.
        standing.needs_exact = bool(verdict.problem) and replica in check.rounded
        if standing.needs_exact:
            return
        if verdict.problem and (check.terms.is_deterministic or not verdict.may_differ):
            self._refuse(replica, standing, verdict.problem[:300])
            return
        if check.revision != self.schedule.revision:
            return
        if verdict.plan is not None:
            check.adopt(verdict.plan)
            self._pool.scheduler.note_trials_passed(self._agenda)
            if verdict.plan.cut is None and (suspects := self._suspects(replica, check)):
                self._pool.say_once(f"the split of {self._replicas.name} no longer fits{suspects}")
        if verdict.problem:
            standing.needs_deterministic = True
            return
        standing.num_brief = 0
        standing.is_passed = standing.has_ever_passed = True
        standing.steps.clear()
        if not self._speeds.pace:  # a card's events are read only later
            self._speeds.note_own(check.work, expected.seconds)
        usual = self._speeds.pace * check.work
        own = expected.seconds
        if not self._replicas.is_on_cpu:  # a card goes on working in the time of recording
            own = max(own, usual)
        # Recording may have slowed this pass, so a faster joiner must beat the usual time too.
        own = min(own, max(usual, verdict.seconds))
        self._speeds.note_check(replica, max(verdict.seconds, 1e-9) / max(own, 1e-9))
        self._welcome(replica, verdict, expected)

    def _suspects(self, replica: Replica, check: Check) -> str:
        """Trials that a change has called for come before any step that it could spoil."""
        steps = [] if check.terms.with_trials else self._standings[replica].steps
        return _describe_steps(replica, steps)

    def _welcome(self, replica: Replica, verdict: Verdict, expected: Result) -> None:
        pool = self._pool
        name = replica.peer.name
        devices = pool.journal.devices
        pool.awaited.add(replica.peer)
        pool.say_once(f"{name} ({devices[name]}) has passed the check", replica.peer.serial)
        if verdict.epsilon != expected.epsilon or pool.has_other_device(replica.peer):
            pool.say_once(f"unlike on one PC, {name}'s share has another device's precision")
        if verdict.is_weak:
            pool.say_once(
                f"the check of {self._replicas.name} is weak: rounding alone changes its gradient "
                "so much that a joiner with twice the gradient would pass"
            )

    def _refuse(self, replica: Replica, standing: Standing, problem: str) -> None:
        first = self._pool.name
        reason = f"it fails the check against {first}, since {problem}"
        reason += _describe_steps(replica, standing.steps)
        advice = "Both machines need the same code, packages and model"
        if standing.has_ever_passed:
            advice = (
                "It has passed before, so the gradient reads something that has since changed on "
                "one machine only. Keeping that in an attribute of the model would help"
            )
        self._replicas.refuse(replica, reason, advice)


def _describe_steps(replica: Replica, steps: list[int]) -> str:
    if not steps:
        return ""
    return (
        f". Since its last check, {replica.peer.name} took part in steps {steps[0]:,} to "
        f"{steps[1]:,}, so these may have differed from one PC"
    )
