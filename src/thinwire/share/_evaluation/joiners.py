"""The joiners of one evaluation, as the first host sees them."""

from __future__ import annotations

import math
from collections.abc import Mapping, MutableMapping
from dataclasses import dataclass
from typing import Any

import torch

from thinwire._base.printing import printable
from thinwire.share import _time
from thinwire.share._checking.noise import epsilon_of_model
from thinwire.share._dealing.precision import CPU_COPYING, GPU_COPYING, Precision
from thinwire.share._errors import MalformedError, SurpriseError, UndividableError
from thinwire.share._evaluation.ahead import WINDOW, ReadAhead, size_of
from thinwire.share._evaluation.check import Reference, Tolerance
from thinwire.share._evaluation.costs import Candidate, Costs
from thinwire.share._evaluation.effects import Effects
from thinwire.share._evaluation.evaluator import Evaluator, Past
from thinwire.share._evaluation.task import Batch, EvaluationTask, Output, Predicted
from thinwire.share._evaluation.timetable import assign
from thinwire.share._pool import pending
from thinwire.share._pool.replicas import PATIENCE, Replica, Replicas
from thinwire.share._script.marks import Kept, Path
from thinwire.share._script.state import State
from thinwire.share._trainer.effects import Kind, Record, verify_records
from thinwire.share._trainer.probe import mixed_type
from thinwire.share._transport.messages import Failed
from thinwire.share._transport.peer import Peer, Request

_GROWTH = 16
"""How much larger than the checked batch's an output may be, beside the inputs' own growth."""

_SPARE = 1 << 20
"""Bytes that any output may have, as when the checked batch has generated a single token."""


@dataclass(frozen=True)
class Result:
    """A batch that the joiner of this name has computed."""

    name: str
    output: Output
    record: Record


class Joiners:
    """Invites joiners, checks them, keeps their queues filled, and takes their results.

    Before each batch, the loop calls `collect` and `hand_out`. It then calls `result` if the batch
    is among `handed`, and otherwise `choose`. If that names joiners, `prepare`, `choose` again and
    `invite` follow. `close` comes last.

    Attributes:
        handed: By its index, each batch that a joiner has got and the loop hasn't reached.
    """

    def __init__(
        self,
        trainer: Any,
        replicas: Replicas,
        task: EvaluationTask,
        reference: Reference,
        pasts: MutableMapping[Replica, Past],
    ):
        self.handed: dict[int, tuple[Evaluator, Request]] = {}
        self._trainer = trainer
        self._replicas = replicas
        self._pool = replicas.pool
        self._task = task
        self._reference = reference
        self._pasts = pasts
        self._evaluators: dict[Replica, Evaluator] = {}
        self._epsilon = 0.0
        self._batch_size = size_of(reference.inputs)
        self._trained_size = sum(x.nbytes for x in trainer.model.parameters() if x.requires_grad)
        self._frozen_size = 0

    @property
    def active(self) -> list[Evaluator]:
        """The joiners that take part."""
        return [x for x in self._evaluators.values() if not x.is_out]

    # Inviting.

    def choose(
        self, count: int, pace: float, reading: float, upkeep: float
    ) -> dict[Replica, float]:
        """The further joiners with which `count` batches end sooner. See `Costs.choose`."""
        replicas = [x for x in self._replicas.offer() if x not in self._evaluators]
        candidates = [self._candidate(x, pace) for x in replicas if not x.peer.is_silent]
        if not candidates:
            return {}
        weights_size = self._trained_size + self._frozen_size
        copying = CPU_COPYING if self._replicas.is_on_cpu else GPU_COPYING
        rates = [1 / self._pace_of(evaluator, pace) for evaluator in self.active]
        costs = Costs(
            count=count,
            pace=pace,
            joint_pace=1 / (1 / pace + sum(rates)),
            batch_size=self._batch_size,
            output_size=self._reference.size,
            weights_size=weights_size,
            setup=0.0 if self._evaluators else 2 * reading + weights_size / copying,
            upkeep=0.0 if rates else upkeep,
            is_forced=self._pool.fixed,
        )
        try:
            return costs.choose(candidates)
        except UndividableError:
            if self._evaluators:
                return {}
            raise

    def prepare(self, state: State) -> None:
        """Find out what joiners lack of this state, which `choose` then counts."""
        paths = self._replicas.history.note_evaluation(state)
        tensors = [state.objects[x] for x in paths if isinstance(state.marks.get(x), Kept)]
        self._frozen_size = size_of([x for x in tensors if x.layout == torch.strided])
        self._epsilon = epsilon_of_model(state, [mixed_type(self._trainer), self._task.autocast])
        self._replicas.admit(state)

    def invite(self, state: State, chosen: Mapping[Replica, float]) -> None:
        """Send the exact weights and the check."""
        replicas = self._replicas
        ready = [replica for replica in chosen if replica.follower and not replica.is_refused]
        if not ready:
            return
        replicas.retrain(state)
        tasks = dict.fromkeys(ready, (self._task, self._task.checked.room))
        for replica, request in replicas.send(state, tasks, Precision(32)).items():
            past = self._pasts.setdefault(replica, Past())
            ready_at = _time.now() + chosen[replica]
            self._evaluators[replica] = Evaluator(replica.peer, past, request, ready_at)

    def _candidate(self, replica: Replica, pace: float) -> Candidate[Replica]:
        replicas = self._replicas
        peer = replica.peer
        past = self._pasts.get(replica, Past())
        slowness = self._fixed_slowness(peer) or past.slowness
        is_ready = replica.offer.reply is not None and peer.is_free
        is_able = not past.rest and slowness < math.inf
        is_exact = replicas.has_exact(replica)
        return Candidate(
            key=replica,
            pace=slowness * pace,
            rate=replicas.rates([replica])[0],
            is_wanted=is_able and (is_ready or self._pool.waits_for(peer)),
            follows=self._trainer.is_in_train and not (is_exact or replicas.missed(replica)),
            has_own_stream=is_exact and replica.is_exact_always,
        )

    def _fixed_slowness(self, peer: Peer) -> float | None:
        if not (parts := self._pool.settings.parts):
            return None
        part = self._pool.part_of(peer)
        return parts[0] / part if part else math.inf

    def _pace_of(self, evaluator: Evaluator, pace: float) -> float:
        """A joiner's seconds for a batch, where the first host needs `pace`."""
        if slowness := self._fixed_slowness(evaluator.peer):
            return slowness * pace
        computing = evaluator.pace.seconds or evaluator.past.slowness * pace
        return max(computing, max(self._batch_size, self._reference.size) / evaluator.peer.rate)

    # Before each batch.

    def collect(self, pace: float) -> None:
        """Judge the replies that have come.

        Raises:
            UndividableError: A joiner's step has had an effect that can't be followed.
        """
        for evaluator in self.active:
            for request in evaluator.answered():
                if isinstance(request.reply, Failed):
                    self._note_failure(evaluator, request.reply)
                    break
                if request is evaluator.check:
                    self._judge(evaluator)
            if evaluator.peer.gone:
                evaluator.close()
            if evaluator.pace.count > 1:
                evaluator.past.slowness = evaluator.pace.seconds / pace

    def hand_out(self, batches: ReadAhead, pace: float, effects: Effects) -> None:
        """Give each joiner enough batches to be busy until the next call."""
        for evaluator in self.active:
            if not evaluator.is_checked and self._pool.waits_for(evaluator.peer):
                evaluator.peer.wait(evaluator.check, evaluator.check.began + PATIENCE)
                self.collect(pace)
        takers = [evaluator for evaluator in self.active if evaluator.wants_batch]
        if not takers:
            return
        lanes = [evaluator.lane(self._pace_of(evaluator, pace)) for evaluator in takers]
        count = batches.count_left() + (0 if batches.keeps_last else 1)
        ahead = range(batches.position, batches.position + min(WINDOW, count))
        unhanded = [index for index in ahead if index not in self.handed]
        for place, lane in assign(pace, lanes, len(unhanded)):
            evaluator = takers[lane]
            inputs = batches.read(unhanded[place]) if evaluator.wants_batch else None
            if inputs is not None:
                growth = _GROWTH * max(1.0, size_of(inputs) / max(1, self._batch_size))
                room = round(growth * self._reference.size) + _SPARE
                batch = Batch(inputs=inputs, watched=effects.watched, room=room)
                request = evaluator.send(batch, effects.state.device)
                self.handed[unhanded[place]] = evaluator, request

    def result(self, index: int, pace: float, watched: Mapping[Path, Kind]) -> Result | None:
        """A handed batch's result. None means that the first host must compute it. May block."""
        evaluator, request = self.handed.pop(index)
        if request.reply is None and not evaluator.is_out:
            evaluator.peer.wait(request, _time.now() + self._patience(evaluator, request, pace))
            self.collect(pace)
        reply = request.reply
        if reply is None:
            evaluator.take_over(request)
        if not (isinstance(reply, Predicted) and evaluator.is_checked):
            return None
        try:
            verify_records([reply.record], watched, 1)
            output = self._reference.build(reply.form, request.tensors)
        except (MalformedError, SurpriseError):
            return None  # as when only some batches have labels
        evaluator.num_used += 1
        return Result(evaluator.peer.name, output, reply.record)

    def close(self) -> None:
        """No further result is needed."""
        self.handed.clear()
        for evaluator in self.active:
            evaluator.close()
        for replica, past in self._pasts.items():
            if evaluator := self._evaluators.get(replica):
                past.note_invited(evaluator.num_used > 0)
            else:
                past.note_absent()

    def _patience(self, evaluator: Evaluator, request: Request, pace: float) -> float:
        if evaluator.is_late:
            return 0.0
        if self._pool.waits_for(evaluator.peer):
            return max(pending.STALL, 10 * evaluator.pace.seconds)
        # Waiting as long as taking over would take loses at most that time.
        expected = evaluator.lane(self._pace_of(evaluator, pace), until=request).busy
        return pace if evaluator.is_checked and expected < pace else 0.0

    # The check.

    def _judge(self, evaluator: Evaluator) -> None:
        pool = self._pool
        reply = evaluator.check.reply
        assert isinstance(reply, Predicted)
        name = evaluator.peer.name
        try:
            output = self._reference.build(reply.form, evaluator.check.tensors)
        except (MalformedError, SurpriseError) as error:
            return self._dismiss(evaluator, f"it has sent {error}")
        tolerance = Tolerance.of(self._epsilon, pool.has_other_device(evaluator.peer))
        if what := self._reference.mismatch(output, tolerance):
            advice = "Both machines need the same code, packages and model"
            if tolerance.flipped and what == "the predictions":
                advice = "Its GPU's rounding may be enough for that, and float32 would then help"
            reason = (
                f"it fails the check against {pool.name}, since they differ in {what} of the same "
                f"batch. {advice}"
            )
            return self._dismiss(evaluator, reason)
        evaluator.is_checked = True
        if pool.has_other_device(evaluator.peer) or self._reference.mismatch(output, Tolerance()):
            pool.say_once(
                f"unlike on one PC, {name}'s batches of an evaluation are rounded differently. "
                "That can change a metric's last digits, and now and then a predicted token"
            )
        return None

    def _note_failure(self, evaluator: Evaluator, failure: Failed) -> None:
        text = printable(" ".join(failure.text.split()), lines=False)
        if failure.cause == "undividable":
            raise UndividableError(text, printable(failure.advice, lines=False))
        if failure.cause == "writes":
            raise UndividableError(f"its step writes to {text}")
        reason = "a batch doesn't fit its memory" if failure.cause == "memory" else text
        self._dismiss(evaluator, reason or "it has failed")

    def _dismiss(self, evaluator: Evaluator, reason: str) -> None:
        """Leave a joiner out of the rest of this evaluation."""
        evaluator.close()
        name = evaluator.peer.name
        line = f"{name} leaves its batches of an evaluation to the others: {reason}"
        self._pool.say_once(printable(line, lines=False))
