"""A client's part of a round: a job and its own state in, a reply and its new state out.

Shape suffixes: P the parameters that travel, N a client's samples.
"""

from __future__ import annotations

import itertools
import math
import traceback
from collections.abc import Callable, Iterable, Iterator
from typing import Any, TypeAlias

import torch
from torch import nn

from thinwire.errors import InputError
from thinwire.federated.astw import Layers
from thinwire.federated.message import Message, group, numbered
from thinwire.federated.settings import Settings, codec_of
from thinwire.federated.weights import Weights, checksum, diverged
from thinwire.federated.workload import Balancing, Workload, announced, seeded
from thinwire.methods.averaging import pack, unpack
from thinwire.seeds import seed_for

State: TypeAlias = dict[str, torch.Tensor]
"""What a client keeps between rounds: error memory, last download, local layers and optimizer."""

Local: TypeAlias = Callable[[Any, torch.Tensor], float]
"""Trains a model in place on the samples with these numbers, and returns the loss."""

_OPTIMIZER = "optimizer."


def without_optimizer(state: State) -> State:
    """What may stay on disk after a run. The moments are averages of one client's gradients."""
    return {name: x for name, x in state.items() if not name.startswith(_OPTIMIZER)}


def _moments_of(optimizer: torch.optim.Optimizer) -> State:
    return {
        f"{_OPTIMIZER}{place}.{key}": x.cpu()
        for place, own in optimizer.state_dict()["state"].items()
        for key, x in own.items()
        if x is not None
    }


def batches(index_N: torch.Tensor, settings: Settings, seed: int) -> Iterator[torch.Tensor]:
    """The sample numbers of each local step of a round."""
    generator = torch.Generator().manual_seed(seed_for(seed, "order"))

    def epoch(_: int) -> list[torch.Tensor]:
        order_N = index_N[torch.randperm(len(index_N), generator=generator)]
        found = list(order_N.split(settings.batch or len(index_N)))
        if len(found[-1]) == 1 < settings.batch:  # batch norm can't train on one sample
            found[-2:] = [torch.cat(found[-2:])]
        return found

    epochs = map(epoch, range(settings.steps or settings.epochs))
    return itertools.islice(itertools.chain.from_iterable(epochs), settings.steps or None)


def _part_of(steps: Iterator[torch.Tensor], part: int, count: int) -> list[torch.Tensor]:
    """The batches before one of a round's `count` averages.

    There is at least one, or a secure sum could consist of a single other site's update.
    """
    found = list(steps)
    start, stop = (len(found) * i // count for i in (part, part + 1))
    return found[start : max(stop, start + 1)]


class Client:
    """Trains for any number of clients in turn; nothing carries over from one to the next.

    Args:
        workload: gives the loss.
        model: from `build_model`; every job overwrites it.
        settings: the server's.
        local: replaces the local optimizer's steps.
    """

    def __init__(
        self, workload: Workload, model: nn.Module, settings: Settings, local: Local | None = None
    ):
        if settings.balance and (local or not isinstance(workload, Balancing)):
            raise InputError("balance needs the loss of a workload that has the method balance_for")
        if local and (settings.keep_optimizer or settings.averages > 1):
            raise InputError("keep_optimizer and averages have no effect on the steps of `local`")
        self.weights = Weights(model, settings.share)
        self.layers = Layers(self.weights, settings)
        self._workload, self._settings, self._local = workload, settings, local
        self._up, self._down = codec_of(settings.up), codec_of(settings.down)
        self._initial_local = pack(self.weights.local)

    def train(self, job: Message, index: Any, state: State) -> tuple[Message, State]:
        """Do a job. A failure becomes a reply that says why, and leaves the state as it was.

        Args:
            job: from `Server.assign`.
            index: the numbers of this client's training samples.
            state: from its last job, or empty; not written.
        """
        try:
            reply, state = self._train(job, torch.as_tensor(index, dtype=torch.int64), state)
        except Exception as error:
            why = f"raised {type(error).__name__}: {error}"
            reply = Message({}, {"error": why, "traceback": traceback.format_exc()})
        return Message(reply.tensors, {"round": job.info.get("round"), **reply.info}), state

    def personalize(self, state: State) -> None:
        """Give the model the layers that a client keeps for itself."""
        unpack(group("local", state) or self._initial_local, self.weights.local)

    def _train(self, job: Message, index_N: torch.Tensor, state: State) -> tuple[Message, State]:
        weights, seed = self.weights, job.info["seed"]
        if job.info["model"] != weights.digest:
            return Message({}, {"layout": weights.layout}), state
        if not len(index_N):
            return Message({}, {"error": "has no training samples"}), state
        base_P = self._download(job, state)
        if base_P is None:
            return Message({}, {"resend": True}), state
        weights.write(base_P, group("buffers", job.tensors))
        self.personalize(state)
        weights.train()
        moments: State = {}
        averages = job.info.get("averages", 1)
        before, average = divmod(job.info["round"] - 1, averages)
        steps = batches(index_N, self._settings, seed)
        if averages > 1:
            steps, seed = _part_of(steps, average, averages), seed_for(seed, "average", average)
        with seeded(seed, weights.device):
            if self._local is None:
                optimizer = self._optimizer(before + 1, state)
                loss, seen = self._fit(optimizer, index_N, steps)
                moments = _moments_of(optimizer) if self._settings.keep_optimizer else {}
            else:
                loss, seen = float(self._local(weights.model, index_N)), len(index_N)
        params_P, buffers = weights.read()
        own = [x.cpu() for x in pack(weights.local)]
        if not math.isfinite(loss) or diverged(params_P, *buffers, *own):
            why = "reached NaN or infinite values; check its data, lower lr or set clip"
            return Message({}, {"error": why, "seen": seen}), state
        kept = numbered("local", own) | moments | ({"base": base_P} if self._down else {})
        part = self.layers.uploaded(job.info["round"])
        if self._up:
            memory_P = state["memory"].clone() if "memory" in state else torch.zeros_like(base_P)
            sent, memory_P[part] = self._up.encode((params_P - base_P)[part], memory_P[part], seed)
            kept["memory"] = memory_P
            tensors = numbered("change", sent)
        elif self._down or self._settings.buffer:  # the base is not the server's model
            tensors = numbered("change", [(params_P - base_P)[part]])
        else:
            tensors = {"params": params_P[part]}
        info = {"samples": len(index_N), "seen": seen, "loss": float(f"{loss:.6g}")}
        return Message(tensors | numbered("buffers", buffers), info), kept

    def _download(self, job: Message, state: State) -> torch.Tensor | None:
        """The parameters to start from; None if the job patches a model that isn't here."""
        if "params" in job.tensors:
            return job.tensors["params"]
        base_P = state.get("base")
        if base_P is None or self._down is None:
            return None
        for i in range(job.info["patches"]):
            base_P = base_P + self._down.decode(group(f"patch{i}", job.tensors), len(base_P))
        return base_P if checksum(base_P) == job.info["checksum"] else None

    def _optimizer(self, number: int, state: State) -> torch.optim.Optimizer:
        """The optimizer for this round, with copies of the moments that the client has kept."""
        s = self._settings
        params = [p for p in self.weights.model.parameters() if p.requires_grad]
        options: dict[str, Any] = {"lr": s.rate(number), "weight_decay": s.weight_decay}
        if s.optimizer == "sgd":
            optimizer = torch.optim.SGD(params, momentum=s.momentum, **options)
        else:
            kind = torch.optim.Adam if s.optimizer == "adam" else torch.optim.AdamW
            optimizer = kind(params, **options)
        kept: dict[int, State] = {}
        for name, x in state.items():
            if name.startswith(_OPTIMIZER):
                _, place, key = name.split(".")
                kept.setdefault(int(place), {})[key] = x.clone()
        if kept:
            optimizer.load_state_dict(optimizer.state_dict() | {"state": kept})
        return optimizer

    @torch.enable_grad()
    def _fit(
        self, optimizer: torch.optim.Optimizer, index_N: torch.Tensor, steps: Iterable[torch.Tensor]
    ) -> tuple[float, int]:
        """The mean loss of the local steps, and the samples that they saw."""
        s, model, params = self._settings, self.weights.model, optimizer.param_groups[0]["params"]
        anchors = [(p, p.detach().clone()) for p in self.weights.params] if s.proximal else []
        if isinstance(self._workload, Balancing):
            self._workload.balance_for(index_N if s.balance else None)
        total, seen = 0.0, 0
        for batch in announced(self._workload, iter(steps)):
            optimizer.zero_grad()
            loss = self._workload.loss(model, batch)
            loss.backward()
            for p, anchor in anchors:
                if p.grad is not None:
                    p.grad.add_(p.detach() - anchor, alpha=s.proximal)
            if s.clip:
                nn.utils.clip_grad_norm_(params, s.clip)
            optimizer.step()
            total, seen = total + loss.detach().float() * len(batch), seen + len(batch)
        return float(total) / seen, seen
