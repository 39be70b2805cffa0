"""The proof that a model may be split: a miniature gives the same loss and gradients both ways.

Some families feed every layer from the embedding, or share keys between layers. They would train
silently wrong, and no list of families can know those of tomorrow.
"""

from __future__ import annotations

import copy
from collections import defaultdict, deque
from collections.abc import Sequence
from typing import Any, cast

import torch

from thinwire._base.observing import one_line
from thinwire.errors import InputError
from thinwire.run.split._channel import Channel
from thinwire.run.split._layout import Layout
from thinwire.run.split._miniature import batch_of, check_memory
from thinwire.run.split._stage import Sent, Stage, stage_backward
from thinwire.wire import Arrival, Comm, Packet, Tag

_TOLERANCE = 1e-4
"""Of a gradient's largest value. Sums in another order differ by a hundredth of that."""


class _Queues:
    """The wire of stages that run in turn, in one process."""

    def __init__(self, rank: int, size: int, queues: dict[tuple[int, int], deque[Packet]]):
        self.rank, self.size, self._queues = rank, size, queues

    def now(self) -> float:
        return 0.0

    def post(self, dst: int, packet: Packet, tag: Tag) -> None:
        self._queues[self.rank, dst].append(packet)

    def wait(self, src: int, tag: Tag) -> Arrival:
        return Arrival(src, tag, self._queues[src, self.rank].popleft(), 0.0)


def prove(miniature: Any, layout: Layout, cuts: Sequence[int]) -> None:
    """Compare the loss and the gradient of every weight, from which any adapter's follows.

    Raises:
        InputError: they differ; names the model, the cuts and the weight.
    """
    batch = batch_of(miniature, 9)
    refusal = (
        f"{type(miniature).__name__} can't be split before layer {', '.join(map(str, cuts))}: "
    )
    try:
        with torch.enable_grad(), stage_backward():
            parts = [_without(miniature, layout.absent(s, cuts)) for s in range(len(cuts) + 1)]
            loss, grads = split_pass(parts, layout, cuts, batch)
            whole = miniature(**batch).loss
            whole.backward()
    except Exception as error:  # a layer that misses what another one leaves may raise anything
        check_memory(error)
        raise InputError(f"{refusal}a split miniature of it fails ({one_line(error)})") from error
    floor = 1e-3 * max(p.grad.abs().max() for p in miniature.parameters() if p.grad is not None)
    zero = torch.zeros_like(loss)
    pairs = {"the loss": (whole.detach(), loss)}
    for name, param in miniature.named_parameters():
        right = zero if param.grad is None else param.grad
        pairs[f"the gradient of {name}"] = right, grads.get(name, zero)
    miniature.zero_grad()
    for what, (right, found) in pairs.items():
        if not (found - right).abs().max() <= _TOLERANCE * max(right.abs().max(), floor):
            raise InputError(
                f"{refusal}on a miniature of it, {what} differs whole and split. Its layers "
                "depend on more than the hidden states of the layer before them"
            )


def split_pass(
    parts: Sequence[Any], layout: Layout, cuts: Sequence[int], batch: dict[str, Any]
) -> tuple[torch.Tensor, dict[str, torch.Tensor]]:
    """Run a batch through each stage's model, in this process. Return the loss and gradients."""
    size, queues = len(parts), defaultdict(deque)
    stages: list[Stage] = []
    for index, model in enumerate(parts):
        channel = Channel(cast(Comm, _Queues(size - 1 - index, size, queues)))
        stages.append(Stage(model, layout, cuts, channel, batch["input_ids"].device))
    loss = torch.zeros(())
    for stage in stages:
        try:
            with stage.passing():
                loss = stage.model(**batch).loss
        except Sent as sent:
            loss = sent.zero
        loss.backward()
    grads: dict[str, torch.Tensor] = {}
    for stage in reversed(stages):
        stage.after_backward()
        stage.drain()
        for name, param in stage.model.named_parameters():
            if param.grad is not None:  # tied weights are added up, as in a run
                grads[name] = grads[name] + param.grad if name in grads else param.grad
    return loss.detach(), grads


def _without(model: Any, absent: Sequence[str]) -> Any:
    """A copy in which these modules have no data. The others share theirs with the model."""
    gone = [model.get_submodule(name) for name in absent]
    memo: dict[int, Any] = {id(p): torch.nn.Parameter(p.detach()) for p in model.parameters()}
    for module in gone:
        memo |= {id(p): torch.nn.Parameter(p.detach().to("meta")) for p in module.parameters()}
        memo |= {id(buffer): buffer.to("meta") for buffer in module.buffers()}
    return copy.deepcopy(model, memo)
