"""A joiner's part of one evaluation: one task, with a stage for each batch."""

from __future__ import annotations

import functools
from collections.abc import Callable, Container, Mapping
from dataclasses import dataclass
from typing import Any

import torch

from thinwire.share import _time
from thinwire.share._evaluation.effects import Unmarked, changed, count_writes
from thinwire.share._joiner.exchange import Answer, EffectsError
from thinwire.share._joiner.worker import Stages, Worker
from thinwire.share._script.devices import finished
from thinwire.share._script.marks import Absent, Items, Path, alike
from thinwire.share._script.state import State
from thinwire.share._script.trees import detached
from thinwire.share._trainer.effects import Kind, Record, recording
from thinwire.share._transport.messages import Done
from thinwire.share._whole_calls.outputs import Form, form_of

Output = tuple[Any, Any, Any]
"""A batch's loss, logits and labels."""


class Predicted(Done, kw_only=True):
    """The reply to a batch. The frame has the output's tensors.

    Attributes:
        record: What the step has added to the Trainer's metrics.
    """

    form: Form
    record: Record


def predict(trainer: Any, step: Callable[[], Output]) -> Output:
    """Run a step, and reduce its logits as the Trainer's loop would, so that less travels."""
    loss, logits, labels = step()
    if logits is not None and trainer.preprocess_logits_for_metrics is not None:
        logits = trainer.preprocess_logits_for_metrics(logits, labels)
    return loss, logits, labels


@dataclass(frozen=True, kw_only=True)
class Batch:
    """What a stage gets.

    Attributes:
        watched: The effects that are recorded.
        room: The bytes that the first host accepts for the output.
    """

    inputs: Any
    watched: dict[Path, Kind]
    room: int


@dataclass(frozen=True, kw_only=True)
class EvaluationTask:
    """Its first stage is the check: it repeats a batch that the first host has computed.

    Attributes:
        args: The further arguments of `prediction_step`.
        generation: The arguments that a Seq2SeqTrainer keeps for `generate`.
        is_wrapped: Whether the step gets the Trainer's `model_wrapped`, or else its `model`.
        autocast: The type of the script's own autocast around the evaluation, if it has one.
    """

    checked: Batch
    args: tuple[Any, ...]
    kwargs: dict[str, Any]
    generation: dict[str, Any] | None
    is_wrapped: bool
    autocast: torch.dtype | None

    may_overlap = False
    reply_type = Predicted

    def rehearse(self, worker: Worker) -> Any:
        """Compute the checked batch, and undo what that adds to the metrics."""
        worker.model.eval()
        self._prepare(worker)
        try:
            return self._predict(worker, detached(self.checked.inputs))
        finally:
            changes = worker.state.changes()
            worker.state.restore([path for path in changes if path[0].startswith("<")])

    def run(self, worker: Worker) -> Stages:
        """Answer each batch, until the first host releases the task."""
        self._prepare(worker)
        unmarked = Unmarked(worker.trainer)
        lazy: dict[Path, Any] = {}
        batch = self.checked
        while True:
            batch = yield self._answer(worker, batch, unmarked, lazy)

    def _answer(
        self, worker: Worker, batch: Batch, unmarked: Unmarked, lazy: dict[Path, Any]
    ) -> Answer:
        """The model is afterwards as before. `lazy` has what the check has set for a first time."""
        state = worker.state
        began = finished(worker.device)
        num_writes = count_writes(state)
        try:
            with recording(state, batch.watched) as record, unmarked.watching():
                output = self._predict(worker, batch.inputs)
        finally:
            changes = state.changes()
            state.restore(changes)
        if batch is self.checked:
            lazy.update(_first_settings(state, changes))
        else:
            _refuse_changes(changes, lazy, batch.watched)
        if count_writes(state) != num_writes:
            raise changed("a trained weight")
        unmarked.refuse()
        tensors: list[torch.Tensor] = []
        form = form_of(output, tensors)
        if sum(tensor.nbytes for tensor in tensors) > batch.room:
            raise EffectsError("one batch's output is far larger than the others'")
        tensors = [tensor.detach().cpu() for tensor in tensors]
        return Predicted(seconds=_time.now() - began, form=form, record=record), tensors

    def _prepare(self, worker: Worker) -> None:
        if self.generation is not None:
            worker.trainer._gen_kwargs = self.generation
        worker.read_state()

    def _predict(self, worker: Worker, inputs: Any) -> Output:
        trainer = worker.trainer
        model = trainer.model_wrapped if self.is_wrapped else trainer.model
        step = functools.partial(trainer.prediction_step, model, inputs, *self.args, **self.kwargs)
        if self.autocast is None:
            return predict(trainer, step)
        with torch.autocast(worker.device.type, self.autocast):
            return predict(trainer, step)


def _first_settings(state: State, changes: Mapping[Path, Any]) -> dict[Path, Any]:
    """What a library sets at its first call. The first host's value may not have travelled."""
    return {
        path: mark
        for path, mark in changes.items()
        if state.marks.get(path, Absent) in (None, Absent) and not isinstance(mark, Items)
    }


def _refuse_changes(
    changes: Mapping[Path, Any], lazy: Mapping[Path, Any], watched: Container[Path]
) -> None:
    for path, mark in changes.items():
        if path not in watched and not (path in lazy and alike(mark, lazy[path])):
            raise changed(path)
