"""One host's pieces of a Trainer's step. The first host and the joiners run the same code."""

from __future__ import annotations

import contextlib
import functools
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from typing import Any

import torch

from thinwire._base.patching import patch
from thinwire._base.torch_internals import next_node_number
from thinwire.share._checking.signs import Pins, pinned
from thinwire.share._errors import NotFiniteError, SurpriseError
from thinwire.share._joiner.exchange import EffectsError
from thinwire.share._joiner.worker import Stages, Worker
from thinwire.share._script.devices import finished
from thinwire.share._script.gradients import without_hooks
from thinwire.share._script.marks import Path
from thinwire.share._script.random import seeded
from thinwire.share._script.state import State
from thinwire.share._script.trainers import scale_of
from thinwire.share._script.trees import detached, map_tensors
from thinwire.share._trainer.effects import Kind, Record, recording
from thinwire.share._trainer.norms import read_norms
from thinwire.share._trainer.stateful import guarding_stateful
from thinwire.share._transport.messages import Count, Done

Step = Callable[..., torch.Tensor]
"""A Trainer's plain `training_step`, with the model given."""


class StepRecords(Done, kw_only=True):
    """The reply to a `StepTask`. The frame has the pieces' losses, and batch norm's statistics.

    Attributes:
        nodes: The size of the graph of a piece that was cut from a micro-batch, or else 0.
        records: What each piece has counted and logged.
    """

    nodes: Count
    records: list[Record]


@dataclass(frozen=True, kw_only=True)
class PieceTask:
    """A micro-batch, or some of its rows.

    Attributes:
        weight: The factor of its loss.
        is_cut: Whether it has only some of its micro-batch's rows.
        is_last: Whether it belongs to the step's last micro-batch.
    """

    inputs: Any
    weight: float = 1.0
    seed: int = 0
    is_cut: bool = False
    is_last: bool = False


@dataclass(frozen=True, kw_only=True)
class StepTask:
    """A host's pieces.

    Attributes:
        args: The further arguments of `training_step`, such as the step's count of tokens.
        num_batches: The micro-batches of the whole step.
        scale: The factor of the first host's GradScaler.
        watched: The effects that are recorded.
    """

    pieces: Sequence[PieceTask] = ()
    args: tuple[Any, ...]
    kwargs: dict[str, Any]
    num_batches: int
    scale: float
    watched: dict[Path, Kind]
    pins: Pins = field(default_factory=dict)
    bits: int = 32

    may_overlap = True
    reply_type = StepRecords

    def rehearse(self, worker: Worker) -> Any:
        """Compute the first piece, whose result doesn't count, and return its loss."""
        step = self.prepare(worker)
        return run_piece(step, worker.state, self, detached(self.pieces[0])).loss

    def run(self, worker: Worker) -> Stages:
        """Compute the pieces. The gradient leaves during the last one."""
        yield from ()
        step = self.prepare(worker)
        began = finished(worker.device)
        results = []
        try:
            with contextlib.ExitStack() as sending:
                for piece in self.pieces:
                    worker.exchange.stop_if_cancelled()
                    if piece is self.pieces[-1]:
                        scale = scale_of(worker.trainer)
                        sending.enter_context(worker.sending_gradient(scale, self.bits))
                    # The first host has the hooks.
                    with seeded(piece.seed, worker.device), without_hooks(worker.params):
                        results.append(run_piece(step, worker.state, self, piece))
                after = worker.state_after_pass()
        except NotFiniteError:
            self.lower_scale(worker.trainer)
            raise
        cut = [result for piece, result in zip(self.pieces, results, strict=True) if piece.is_cut]
        records = [result.record for result in results]
        nodes = cut[0].nodes if cut else 0
        done = StepRecords(seconds=worker.since(began), nodes=nodes, records=records)
        losses = torch.stack([result.loss.float().sum() for result in results])
        statistics = torch.stack([result.norms for result in results])
        try:
            worker.state.restore(worker.refuse_effects(self.watched, after))
        except EffectsError as error:
            # In the joiner's place, the first host gives a whole micro-batch its right effect.
            raise SurpriseError(str(error)) if cut else error from None
        return done, [losses, statistics]

    def prepare(self, worker: Worker) -> Step:
        """Give the joiner's Trainer the settings of this step, and return its `training_step`."""
        trainer = worker.trainer
        if vars(trainer).get("current_gradient_accumulation_steps") != self.num_batches:
            trainer.current_gradient_accumulation_steps = self.num_batches
            worker.read_state()
        if self.scale != 1:
            _set_scale(trainer, self.scale)
        return functools.partial(trainer.training_step, trainer.model_wrapped)

    def lower_scale(self, trainer: Any) -> bool:
        """After an overflow, halve the factor of a GradScaler that only the joiner has."""
        if self.scale != 1 or scale_of(trainer) <= 1:
            return False
        _set_scale(trainer, scale_of(trainer) / 2)
        return True


def _set_scale(trainer: Any, scale: float) -> None:
    if (scaler := trainer.accelerator.scaler) and scaler.is_enabled():
        scaler.load_state_dict(scaler.state_dict() | {"scale": scale})


@dataclass(frozen=True)
class PieceResult:
    """A piece's share of the step's loss, its record, and the size of its graph.

    Attributes:
        norms: Its host's `read_norms` before and after it, as two rows.
    """

    loss: torch.Tensor
    record: Record
    norms: torch.Tensor
    nodes: int = 0


def run_piece(step: Step, state: State, task: StepTask, piece: PieceTask) -> PieceResult:
    """Add a piece's gradient to `.grad`."""
    accelerator = state.roots["<trainer>"].accelerator
    was_last = accelerator.sync_gradients
    accelerator.sync_gradients = piece.is_last
    norms_before = read_norms(state)
    first_node = next_node_number() + (piece.weight != 1)  # the weight is an operation too
    try:
        with (
            recording(state, task.watched) as record,
            guarding_stateful(state),
            _weighted(piece.weight),
            pinned(task.pins if piece.is_cut else {}),
        ):
            # A copy, since `compute_loss` may take the labels out.
            loss = step(map_tensors(torch.detach, piece.inputs), *task.args, **task.kwargs)
    finally:
        accelerator.sync_gradients = was_last
    nodes = max(0, next_node_number() - first_node)
    norms = torch.stack([norms_before, read_norms(state)])
    return PieceResult(loss.detach() * piece.weight, record, norms, nodes)


def _weighted(weight: float) -> contextlib.AbstractContextManager[None]:
    is_inside = False

    def backward(plain: Callable[..., None], tensors: Any, *args: Any, **kwargs: Any) -> None:
        nonlocal is_inside
        if is_inside:  # a checkpoint's own pass, whose gradients have the weight already
            return plain(tensors, *args, **kwargs)
        is_inside = True
        try:
            return plain(map_tensors(lambda loss: loss * weight, tensors), *args, **kwargs)
        finally:
            is_inside = False

    return contextlib.nullcontext() if weight == 1 else patch("torch.autograd.backward", backward)
