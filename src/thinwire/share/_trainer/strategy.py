"""Deals a Trainer's micro-batches to the hosts, whole or cut by rows."""

from __future__ import annotations

import dataclasses
import functools
import math
from collections import defaultdict
from collections.abc import Callable, Container, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

import torch

from thinwire._base.printing import printable
from thinwire._base.torch_internals import gradient_hooks
from thinwire.seeds import seed_for
from thinwire.share import _time
from thinwire.share._checking.consumption import guarding_consumables
from thinwire.share._checking.probe import probe
from thinwire.share._dealing.dealer import CutCost, Piece, Speed, deal_batches, duration, work_of
from thinwire.share._errors import DoubtError, SurpriseError, UndividableError
from thinwire.share._joiner.trials import fitting_rows
from thinwire.share._pool.checks import Check
from thinwire.share._pool.pending import Pending
from thinwire.share._pool.replicas import Replica
from thinwire.share._pool.workload import Workload
from thinwire.share._pool.writes import stopping_writes
from thinwire.share._script.data_parallel import chunking_of
from thinwire.share._script.devices import finished
from thinwire.share._script.gradients import through_hooks
from thinwire.share._script.marks import Path, name_of
from thinwire.share._script.random import seeded
from thinwire.share._script.rows import common_weights, cost_of, trial_parts
from thinwire.share._script.state import State
from thinwire.share._script.trainers import ACCUMULATE, WHOLE_NORMS, cuts_for
from thinwire.share._script.trees import outline, tensors_of
from thinwire.share._trainer.check import CheckedBatch, run_recorded
from thinwire.share._trainer.effects import Record, is_number_mark, merged, verify_records
from thinwire.share._trainer.norms import read_norms, update_in_turn
from thinwire.share._trainer.plan import StepPlan, shares_of
from thinwire.share._trainer.probe import PiecePass, StepProbe
from thinwire.share._trainer.task import (
    PieceResult,
    PieceTask,
    Step,
    StepRecords,
    StepTask,
    run_piece,
)
from thinwire.share._transport.stream import (
    accumulate,
    gradients_in,
    verify_gradient,
    verify_tensors,
)


@dataclass
class _Part:
    """One host's pieces. The first host's has no replica.

    Attributes:
        work: Its share of the step's work.
        effort: That work with what the cuts add, by which its time is judged.
    """

    replica: Replica | None
    pieces: dict[Piece, PieceTask]
    work: float
    effort: float
    pending: Pending | None = None


class Training:
    """What lasts from step to step in one call of `train`.

    Attributes:
        batch_outline: That of the micro-batches for which the plan's cut holds.
        has_cut: Whether a micro-batch was cut since the last whole check.
        wants_cut: Whether trials are to search for a cut. Whole micro-batches often do.
        longest_step: The most micro-batches that a checked or dealt step has had.
    """

    def __init__(self, workload: Workload, trainer: Any):
        self.workload = workload
        self.trainer = trainer
        self.plan = StepPlan()
        self.batch_outline: Any = None
        self.has_cut = False
        self.wants_cut = workload.pool.fixed
        self.longest_step = 0
        self.cut_cost = CutCost()

    def adopt(self, batch_outline: Any, allowed: Container[Path], plan: StepPlan) -> None:
        """Take a joiner's plan. It may set only numbers, and what the real step has changed."""
        plan.watched = {
            path: kind
            for path, kind in plan.watched.items()
            if kind == "cache" or path in allowed or path in self.plan.watched
        }
        plan.why_whole = printable(plan.why_whole[:500], lines=False)
        self.plan = plan
        self.batch_outline = batch_outline
        self.cut_cost.forget()

    def note_whole(self, work: float, seconds: float) -> None:
        """Note the time of an undivided step."""
        self.workload.note_whole(work, seconds)
        self.cut_cost.note(work, 1, seconds)

    def count(self, batch: Any) -> int:
        """A micro-batch's number of rows; 1 if it can't be cut."""
        if self.plan.cut is None or outline(batch) != self.batch_outline:
            return 1
        return max(1, self.plan.cut.count(batch))

    def most_rows(self, batch: Any) -> int:
        """The most that any candidate for a cut would count."""
        return max([1, *(cut.count(batch) for cut in cuts_for(self.trainer, batch))])

    def weights(self, batch: Any, rows: Sequence[range]) -> tuple[list[Any], list[float] | None]:
        """A micro-batch's pieces, and their losses' factors. None if those are in doubt."""
        plan = self.plan
        if len(rows) == 1 or plan.cut is None:
            return [batch], [1.0]
        parts = [plan.cut.take(batch, part) for part in rows]
        return parts, common_weights(plan.weightings, parts, rows, plan.epsilon)


@dataclass
class Divided:
    """Some micro-batches that are done.

    Attributes:
        works: What each joiner has computed of them.
    """

    losses: list[torch.Tensor]
    records: list[Record]
    works: dict[str, float]


@dataclass
class MicroBatches:
    """A `Strategy` for the micro-batches of a step that are still to be computed.

    Attributes:
        batches: All of the step's, of which the first `start` are done.
        task: The step's settings, without pieces.
        is_sent: Whether a part was sent out.
        recorded: A micro-batch's position, and how the Trainer is to run it, if a check needs that.
    """

    training: Training
    step: Step
    batches: Sequence[Any]
    start: int
    task: StepTask
    is_sent: bool = False
    recorded: tuple[int, Callable[[Callable[[], Any]], Any]] | None = None
    includes_backward = True
    needs_whole_batch = False
    _suspect: int | None = None
    _adding: float = 0.0

    @property
    def plan(self) -> StepPlan:
        """What the trials have found so far."""
        return self.training.plan

    def has_sample(self, state: State) -> bool:
        """Two samples can stand for the step, or else one of several micro-batches."""
        training = self.training
        if state.norms or (training.wants_cut and not self.plan.has_tried_cuts):
            return False
        left = self.batches[self.start :]
        return len(left) > 2 or training.count(left[0]) > 2

    def check(self, state: State, check: Check) -> None:
        """Begin a check with the smallest micro-batch that may be cut, or with a suspect one."""
        self._keep_norms_whole(state)
        self._note_single(is_checked=False)
        batches = self.batches
        index = self._suspect
        if index is None:
            left = range(self.start, len(batches))
            index = min(
                left, key=lambda i: (self.training.most_rows(batches[i]) < 2, cost_of(batches[i]))
            )
        batch = batches[index]
        is_same = outline(batch) == self.training.batch_outline
        plan = self.plan if is_same else dataclasses.replace(self.plan, cut=None)
        is_brief = check.terms.is_brief
        if is_brief and plan.cut:
            batch = fitting_rows(plan.cut, batch, 2)
        piece = PieceTask(inputs=batch, is_last=index == len(batches) - 1)
        task = dataclasses.replace(self.task, pieces=[piece])
        allowed = {path for path, mark in state.marks.items() if is_number_mark(mark)}
        rows = self.training.most_rows(batch)
        adopt = functools.partial(self.training.adopt, outline(batch), allowed)
        if not is_brief:
            self._foresee_cuts(check.tested)
        subject = CheckedBatch(task, plan, self.training.has_cut, self.training.wants_cut)
        self.training.has_cut &= is_brief

        def extra_pass(still: State) -> StepProbe:
            extra = probe(PiecePass(self.step, still, task, piece))
            allowed.update(extra.effects)
            return extra

        check.begin(state, subject, rows, cost_of(batch), adopt, extra_pass)
        if is_brief:
            return check.run_sample(PiecePass(self.step, state, task, piece))
        size = sum(tensor.nbytes for tensor in tensors_of(batch))
        self.training.workload.speeds.traffic = size / cost_of(batch)

        def run(plain: Callable[[], torch.Tensor]) -> torch.Tensor:
            loss, effects = run_recorded(check, state, plain)
            allowed.update(effects)
            return loss

        if not check.terms.is_deterministic:
            self.recorded = index, run

    def deal(self, state: State, passed: Sequence[Replica]) -> list[_Part] | None:
        """Each host's pieces, or None if the micro-batches stay on the first host."""
        training = self.training
        workload = training.workload
        self._keep_norms_whole(state)
        self._note_single(is_checked=True)
        # The script's hooks on gradients must get each micro-batch's by itself.
        is_hooked = any(map(gradient_hooks, state.params))
        indices = range(self.start, len(self.batches))[: 1 + len(passed) if is_hooked else None]
        costs = [cost_of(self.batches[index]) for index in indices]
        floor = 0.0 if workload.pool.fixed else training.cut_cost.floor
        counts = [training.count(self.batches[index]) for index in indices]

        is_in_rounds = is_hooked and len(indices) > 1
        if is_in_rounds and any(replica.max_rows < max(counts) for replica in passed):
            return self._deal_without_small(state, passed, max(counts))

        def seconds(joiners: Sequence[Replica], speeds: list[Speed], _: object) -> float:
            if is_in_rounds:  # each of which has one micro-batch for each host
                longest = max(speed.seconds(max(costs)) for speed in speeds[: len(indices)])
                return longest * math.ceil((len(self.batches) - self.start) / len(speeds))
            # Until a cut has been searched for, a joiner that it would make useful stays.
            is_known = self.plan.has_tried_cuts
            return self._seconds(counts if is_known else self._most_rows, costs, speeds)

        replicas, speeds = workload.planning.hosts_for(passed, sum(costs), max(costs), seconds)
        if not workload.obstacle:  # or `--delay` would end the offloading
            workload.planning.advise_on_stale_weights(sum(costs), max(costs), seconds)
        if is_in_rounds:
            indices = indices[: len(speeds)]
            del costs[len(speeds) :], counts[len(speeds) :]
        elif not self.plan.has_tried_cuts:
            self._judge_cuts(speeds, costs)
        # Where the weights of a cut's pieces are in doubt, whole micro-batches still go.
        for rows in (counts, [1] * len(indices)):
            if is_in_rounds:
                hands = [[Piece(i, range(count))] for i, count in enumerate(rows)]
                hands += [[]] * (len(speeds) - len(hands))
            else:
                hands = deal_batches(rows, costs, speeds, workload.replicas.least_rows, floor)
            efforts = [work_of(pieces, rows, costs, floor) for pieces in hands]
            is_futile = rows is not counts and not any(efforts[1:])
            if is_futile or not workload.pays(speeds, efforts, sum(costs)):
                break
            if tasks := self._cut([piece for pieces in hands for piece in pieces]):
                parts = [
                    _Part(replica, {x: tasks[x] for x in hand}, work_of(hand, rows, costs), effort)
                    for replica, hand, effort in zip([None, *replicas], hands, efforts, strict=True)
                    if hand or replica is None
                ]
                return None if workload.sends_ahead(state) else parts
            if any(speed.max_rows < max(rows) for speed in speeds):
                return self._deal_without_small(state, passed, max(rows))
        return None

    def _foresee_cuts(self, tested: Sequence[Replica]) -> None:
        """Before any timing, whole micro-batches will do if all hosts can get equally many."""
        training = self.training
        count = len(self.batches)
        is_uneven = not training.longest_step and count % (1 + len(training.workload.pool.peers))
        training.longest_step = max(training.longest_step, count)
        if is_uneven or any(replica.max_rows < math.inf for replica in tested):
            training.wants_cut = True

    def _judge_cuts(self, speeds: Sequence[Speed], costs: Sequence[float]) -> None:
        """Have the next check search for a cut, if one would shorten this step.

        Raises:
            DoubtError: A joiner is of no use without a cut, so the search can't wait.
        """
        training = self.training
        training.longest_step = max(training.longest_step, len(self.batches))
        is_small = any(speed.max_rows < math.inf for speed in speeds)
        if len(costs) < training.longest_step and not is_small:
            return
        whole = self._seconds([1] * len(costs), costs, speeds)
        helps = self._seconds(self._most_rows, costs, speeds) < whole
        training.wants_cut |= helps or is_small
        if is_small or (helps and whole >= speeds[0].seconds(sum(costs))):
            raise DoubtError

    @functools.cached_property
    def _most_rows(self) -> list[int]:
        return [self.training.most_rows(batch) for batch in self.batches[self.start :]]

    def _seconds(
        self, rows: Sequence[int], costs: Sequence[float], speeds: Sequence[Speed]
    ) -> float:
        """The time of the best plan for micro-batches of so many rows."""
        floor = self.training.cut_cost.floor
        hands = deal_batches(rows, costs, speeds, self.training.workload.replicas.least_rows, floor)
        return duration(speeds, [work_of(hand, rows, costs, floor) for hand in hands])

    def _deal_without_small(
        self, state: State, replicas: Sequence[Replica], rows: int
    ) -> list[_Part] | None:
        """Micro-batches must stay whole, so only joiners that hold so many rows take part."""
        large = [replica for replica in replicas if replica.max_rows >= rows]
        return self.deal(state, large) if large else None

    def compute(self, state: State, deal: list[_Part]) -> Divided:
        """Compute all parts. The effects are in the records, and have yet to be applied."""
        pieces = {key: piece for part in deal for key, piece in part.pieces.items()}
        by_batch = _by_batch(list(pieces))
        cut = [index for index, rows in by_batch.items() if len(rows) > 1]
        self._suspect = self.start + cut[0] if cut else None
        self.training.has_cut |= bool(cut)
        task = dataclasses.replace(self.task, watched=self.plan.watched, pins=self.plan.pins)
        if state.norms and cut:
            self.training.workload.announce_norms()
        norms_at_start = read_norms(state)
        try:
            self._send(state, task, deal[1:], 2 * len(pieces) * norms_at_start.nbytes)
            with (
                stopping_writes(state),
                guarding_consumables(state),
                through_hooks(state.params if len(by_batch) == 1 else []),
            ):
                results, works = self._compute(state, task, deal, by_batch)
        finally:
            for part in deal:
                if part.pending:
                    part.pending.withdraw()
        divided = Divided([], [], works)
        device = self.training.trainer.args.device
        norms = []
        for index, rows in by_batch.items():
            keys = [Piece(index, part) for part in rows]
            losses = [results[key].loss.to(device).float().sum() for key in keys]
            divided.losses.append(torch.stack(losses).sum())
            shares = shares_of([pieces[key].inputs for key in keys], rows)
            records = [results[key].record for key in keys]
            divided.records.append(merged(records, shares, task.watched))
            norms.append([(len(key.rows) / rows[-1].stop, results[key].norms) for key in keys])
        update_in_turn(state, norms_at_start, norms)
        return divided

    def _keep_norms_whole(self, state: State) -> None:
        """The hosts compute their pieces at different times, so batch norm can't see them all."""
        if state.norms and not self.training.workload.pool.settings.local_norm:
            self.plan.keep_whole(WHOLE_NORMS)
            self.plan.has_tried_cuts = True

    def _note_single(self, is_checked: bool) -> None:
        """A step of one batch that can't be cut may still go whole to a faster joiner."""
        workload = self.training.workload
        workload.obstacle = self._obstacle(is_checked)
        settings = workload.pool.settings
        if workload.obstacle and (settings.parts or settings.delay):
            raise workload.obstacle

    def _obstacle(self, is_checked: bool) -> UndividableError | None:
        """Why the step has only one piece, if that is so."""
        training = self.training
        args = training.trainer.args
        num_chunks, _ = chunking_of(training.trainer.model_wrapped)
        why_whole = self.plan.why_whole
        is_small = args.train_batch_size < 2 * training.workload.replicas.least_rows * num_chunks
        if is_small and why_whole == WHOLE_NORMS:  # `--local-norm` wouldn't split it either
            why_whole = ""
        if args.gradient_accumulation_steps > 1:
            if is_checked and why_whole:
                training.workload.pool.say_once(f"micro-batches are assigned whole: {why_whole}")
        elif why_whole:
            return UndividableError(why_whole, ACCUMULATE)
        elif is_small:
            return UndividableError("its batch is too small to divide", ACCUMULATE)
        elif is_checked and self.plan.cut is None:  # packed into one row, or an epoch's last
            if training.most_rows(self.batches[0]) > 1:
                raise DoubtError
            if training.trainer.state.global_step > 2:
                return UndividableError("its batch has one sample", ACCUMULATE)
        return None

    def _cut(self, pieces: Sequence[Piece]) -> dict[Piece, PieceTask]:
        """Each piece's task. Empty if the weights of a cut's pieces aren't known."""
        training = self.training
        trainer = training.trainer
        tasks = {}
        for place, rows in _by_batch(pieces).items():
            index = self.start + place
            batch = self.batches[index]
            parts, weights = training.weights(batch, rows)
            if weights is None and not training.weights(batch, trial_parts(rows[-1].stop))[1]:
                self._suspect = index
                raise DoubtError
            if not weights or not all(weights):  # a mean over no labels is NaN
                return {}
            for part, inputs, weight in zip(rows, parts, weights, strict=True):
                tasks[Piece(place, part)] = PieceTask(
                    inputs=inputs,
                    weight=weight,
                    seed=seed_for(trainer.args.seed, trainer.state.global_step, index, part.start),
                    is_cut=len(rows) > 1,
                    is_last=index == len(self.batches) - 1,
                )
        return tasks

    def _send(self, state: State, task: StepTask, parts: Sequence[_Part], norms_size: int) -> None:
        workload = self.training.workload
        size = workload.replicas.gradient_size + norms_size
        task = dataclasses.replace(task, bits=workload.precision.bits)
        tasks = {
            part.replica: (dataclasses.replace(task, pieces=list(part.pieces.values())), size)
            for part in parts
            if part.replica
        }
        requests = workload.send(state, tasks, self.plan.has_noise)
        if self.plan.has_noise and not workload.replicas.is_on_cpu:
            workload.announce_draws(state.device)
        for part, sent in zip(parts, requests.items(), strict=True):
            rows = max(len(piece.rows) for piece in part.pieces)
            part.pending = workload.track(*sent, part.effort, rows)
        self.is_sent = True

    def _compute(
        self, state: State, task: StepTask, parts: Sequence[_Part], rows: Mapping[int, list[range]]
    ) -> tuple[dict[Piece, PieceResult], dict[str, float]]:
        workload = self.training.workload
        began = finished(state.device)
        results = self._compute_own(state, task, parts[0], rows)
        workload.refuse_writes(state)  # whose kernels are queued while the card is still at work
        workload.speeds.note_own(parts[0].effort, finished(state.device) - began)
        if any(piece.is_cut for piece in parts[0].pieces.values()):
            _refuse_new_effects(state, task)
        works = {}
        for part in parts[1:]:
            assert part.pending is not None
            with through_hooks(state.params):
                if answer := self._collect(state, part, part.pending, began):
                    results.update(zip(part.pieces, answer, strict=True))
                    works[part.pending.replica.peer.name] = part.work
                    continue
                # A later micro-batch may have drawn or taken what was due to these.
                if any(key.batch > next(iter(part.pieces)).batch for key in results):
                    _refuse_new_effects(state, task)
                for key, piece in part.pieces.items():
                    with seeded(piece.seed, state.device):
                        results[key] = run_piece(self.step, state, task, piece)
        workload.speeds.note_cost("adding", self._adding)
        return results, works

    def _compute_own(
        self, state: State, task: StepTask, part: _Part, rows: Mapping[int, list[range]]
    ) -> dict[Piece, PieceResult]:
        training = self.training
        if all(len(ranges) == 1 for ranges in rows.values()):
            return {key: run_piece(self.step, state, task, x) for key, x in part.pieces.items()}
        results = {}
        for key, piece in part.pieces.items():
            began = finished(state.device)
            results[key] = run_piece(self.step, state, task, piece)
            seconds = finished(state.device) - began
            if piece.is_cut:
                training.workload.note_graph(None, results[key].nodes)
            fraction = len(key.rows) / rows[key.batch][-1].stop
            cost = cost_of(self.batches[self.start + key.batch])
            training.cut_cost.note(cost, fraction, seconds)
        return results

    def _collect(
        self, state: State, part: _Part, pending: Pending, began: float
    ) -> list[PieceResult]:
        """Add a joiner's gradient, whole or not at all. Returns its pieces' results, if it did."""
        workload = self.training.workload
        request = pending.request
        spans = workload.replicas.stream.reference.spans

        def verify(done: StepRecords) -> None:
            count = len(part.pieces)
            expected = [torch.zeros(count).float(), read_norms(state).expand(count, 2, -1)]
            verify_tensors(request.tensors, [tensor.shape for tensor in expected], expected)
            verify_records(done.records, self.plan.watched, len(part.pieces))
            verify_gradient(spans, request.packets)

        if (done := pending.result(verify)) is None:
            return []
        if done.nodes:
            workload.note_graph(pending.replica, done.nodes)
        pending.note_time(done.seconds, request.ended - began)
        params = state.params
        losses = request.tensors[0].to(self.training.trainer.args.device)  # while the card is idle
        arrived = _time.now()
        accumulate(params, gradients_in(spans, request.packets, params, self.task.scale))
        self._adding += _time.now() - arrived
        return list(map(PieceResult, losses, done.records, request.tensors[1]))


def _refuse_new_effects(state: State, task: StepTask) -> None:
    """Raise a SurpriseError if the first host's pieces have changed what no check has seen."""
    for path in state.changes():
        is_known = path in task.watched or path[:-1] in task.watched
        if not is_known and path[-1] != "training":
            raise SurpriseError(f"its pass also sets {name_of(path)}")


def _by_batch(pieces: Sequence[Piece]) -> dict[int, list[range]]:
    rows = defaultdict(list)
    for piece in sorted(pieces, key=lambda piece: (piece.batch, piece.rows.start)):
        rows[piece.batch].append(piece.rows)
    return rows
