"""A joiner's rows of a call, and their backward passes."""

from __future__ import annotations

import contextlib
from collections.abc import Container, Sequence
from dataclasses import dataclass, field
from typing import Any

import numpy as np
import torch

from thinwire._base.torch_internals import next_node_number
from thinwire.share._by_rows.batch_norm import coupling, digest_of_reach, joint_norms
from thinwire.share._calls.numbers import numbers_of
from thinwire.share._calls.task import CallTask, GradOutputs, Inputs, backward, forward, sources_of
from thinwire.share._checking.signs import Pins, pinned
from thinwire.share._errors import SurpriseError
from thinwire.share._joiner.exchange import Answer, EffectsError
from thinwire.share._joiner.worker import Stages, Worker
from thinwire.share._script.devices import finished
from thinwire.share._script.following import flat_statistics
from thinwire.share._script.gradients import without_hooks
from thinwire.share._script.marks import Path
from thinwire.share._script.random import seeded
from thinwire.share._script.trees import PLAIN, detached, leaves_of, tensors_of
from thinwire.share._transport.messages import Count, Done, NormUse


class RowsOutputs(Done, kw_only=True):
    """The reply to a `RowsTask`. The frame has the outputs, the numbers, and the norms' statistics.

    Attributes:
        nodes: The size of the call's graph.
        plain_values: The output's other numbers, and its texts.
        reach: In lockstep, the outputs' `digest_of_reach`.
    """

    nodes: Count
    plain_values: str
    reach: str = ""


class InputGradients(Done, kw_only=True):
    """The reply to a `RowsBackward`.

    Attributes:
        present: The inputs whose gradients the frame has.
    """

    present: list[Count]


@dataclass(frozen=True, kw_only=True)
class RowsTask(CallTask):
    """The `Task` of a joiner that computes some rows of a call.

    Attributes:
        withheld: The outputs that don't travel.
        numbers: Those of the output's `numbers_of` that depend on the rows.
        effects: What the call is known to change, alike for any rows.
        in_lockstep: Whether batch norm sees the rows of all hosts.
    """

    withheld: Sequence[int] = ()
    numbers: Sequence[int] = ()
    effects: Sequence[Path] = ()
    in_lockstep: bool = False
    pins: Pins = field(default_factory=dict)
    reply_type = RowsOutputs

    @property
    def may_overlap(self) -> bool:
        """Not in lockstep, where the first sums of a batch norm come after all weights."""
        return not self.in_lockstep

    def rehearse(self, worker: Worker) -> Any:
        """Run a forward pass whose result doesn't count."""
        return forward(worker.model, self, detached(self.inputs), worker.device)

    def run(self, worker: Worker) -> Stages:
        """The forward pass, and then a backward pass for each `RowsBackward`."""
        inputs = worker.fitted(self.inputs)
        outputs, answer = self._forward(worker, inputs)
        while True:
            order: RowsBackward = yield answer
            answer = order.run(worker, outputs, sources_of(inputs))
            if not order.keep:
                return answer

    def _forward(self, worker: Worker, inputs: Inputs) -> tuple[list[torch.Tensor], Answer]:
        def others(use: NormUse, own: torch.Tensor) -> torch.Tensor:
            return worker.exchange.others(use, own)  # the backward pass has another exchange

        worker.exchange.stop_if_cancelled()
        began = finished(worker.device)
        with seeded(self.seed, worker.device, self.choices), contextlib.ExitStack() as stack:
            if self.in_lockstep:
                stack.enter_context(joint_norms(worker.state, others, coupling(others)))
            first_node = next_node_number()
            with pinned(self.pins):
                output = forward(worker.model, self, inputs, worker.device)
            nodes = next_node_number() - first_node
        outputs = tensors_of(output)
        after = worker.state_after_pass()
        done = RowsOutputs(
            seconds=worker.since(began),
            nodes=nodes,
            plain_values=plain_values(output, self.numbers),
            reach=digest_of_reach(outputs, first_node) if self.in_lockstep else "",
        )
        try:
            worker.refuse_effects(self.effects, after)
        except EffectsError as error:  # the first host in its place would have some rows only too
            raise SurpriseError(str(error)) from None
        sent = [x.new_empty(0) if i in self.withheld else x for i, x in enumerate(outputs)]
        if self.numbers:
            sent += (x for position, x in numbers_of(output).items() if position in self.numbers)
        return outputs, (done, [*sent, flat_statistics(worker.state)])


@dataclass(frozen=True, kw_only=True)
class RowsBackward:
    """Asks a `RowsTask` for a backward pass.

    Attributes:
        scale: The GradScaler's factor, which `grad_outputs` have in them.
        keep: Whether another backward pass may follow.
        kind: See `PassKinds`. None if the script wants only the inputs' gradients.
    """

    grad_outputs: GradOutputs
    scale: float
    keep: bool
    bits: int
    kind: int | None

    def run(
        self, worker: Worker, outputs: list[torch.Tensor], sources: list[torch.Tensor]
    ) -> Answer:
        """Send the weights' gradient, and answer with those of the `sources` among the inputs."""
        began = finished(worker.device)
        for source in sources:
            source.grad = None
        if self.kind is not None:
            sending = worker.sending_gradient(self.scale, self.bits, self.kind)
            with without_hooks(worker.params), sending:
                backward(outputs, self.grad_outputs, self.keep)
        elif sources:
            backward(outputs, self.grad_outputs, self.keep, sources)
        gradients = {i: source.grad for i, source in enumerate(sources) if source.grad is not None}
        reply = InputGradients(seconds=worker.since(began), present=list(gradients))
        return reply, [*gradients.values()]


def plain_values(output: Any, apart_from: Container[int]) -> str:
    """The numbers and texts beside an output's tensors, on which all hosts must agree."""
    leaves = (leaf for position, leaf in enumerate(leaves_of(output)) if position not in apart_from)
    return repr([leaf for leaf in leaves if isinstance(leaf, (*PLAIN, list, np.number))])[:1000]
