"""Commits that hold a worker's change of the model, dense or sparse in either direction.

A sparse reply holds the entries in which the worker's copy of the model differs most from the
server's model. The other differences remain until they are among the largest, which is error
feedback. So the server must know that copy. It stamps each reply, and a commit names the stamp of
the worker's copy. Whatever has lost a reply or a copy, be it a resume, a reconnection or a restart
of the server, the stamps then differ, and the reply is the whole model.

Shape suffixes: P all parameters, K kept entries.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Literal, TypeAlias

import torch

from thinwire.compress.cost import scatter_work, selection_work
from thinwire.compress.topk import select_top
from thinwire.errors import InputError
from thinwire.gossip.steps import spend_passes
from thinwire.methods.serving import Center, Message, Replies, Rule, pull
from thinwire.worker import Worker
from thinwire.worker.stepping import Guessing, is_sgd

Down: TypeAlias = Literal["none", "topk"]
"""How replies are compressed."""

DENSE_FROM = 0.5
"""The density at which float32 values and their indices are as large as the whole vector."""


def check_down(down: Down, density: float) -> None:
    """Raise an InputError for sparse replies where the lowest density makes them dense."""
    if down != "none" and density >= DENSE_FROM:
        raise InputError(
            f"down = {down!r} has no effect with density = {density}: give a density below "
            f"{DENSE_FROM}, such as 0.03"
        )


class Changes:
    """A worker's side: takes local steps, packs their change, and continues from a reply.

    Args:
        w: the worker.
        down: as the rule's.
        released: as in ASHL's released code: each layer has the density, and unsent entries are
            lost. Otherwise they are added to the next commit, and under any optimizer but SGD they
            stay in the worker's weights until then.
        lr_scale: multiplies the learning rate.
    """

    def __init__(self, w: Worker, down: Down, released: bool = False, lr_scale: float = 1.0):
        self._lr_scale = lr_scale
        self._w, self._first, self._released = w, w.steps, released
        self._start_P = torch.empty_like(w.params)  # the last reply, less what is still unsent
        self._copy_P = torch.empty_like(w.params) if down == "topk" else None
        self._unsent_P: torch.Tensor | None = None
        self._stamp = 0.0
        # Adam would take an unsent step again and again at full length, and their sum overshoots.
        self._keeps_unsent = isinstance(w.replica, Guessing) and not is_sgd(w.replica.optimizer)

    @property
    def numbers(self) -> dict[str, float]:
        """What a commit must carry beside the method's own numbers."""
        return {} if self._copy_P is None else {"stamp": self._stamp}

    def step(self, grad_P: torch.Tensor) -> None:
        """Take a local step."""
        if self._w.steps == self._first:  # a user's loop may load weights until now
            self._start_P.copy_(self._w.params)
        if self._lr_scale == 1 or self._w.size > 1:
            self._w.apply(grad_P, self._lr_scale)
        else:  # under `serve` a worker takes itself for the only one, and would ignore the factor
            self._w.replica.apply(grad_P, self._lr_scale)

    def change(self) -> torch.Tensor:
        """All that the server hasn't got yet, (P,)."""
        with self._w.phase("apply"):
            spend_passes(self._w, 5)
            return self._w.params - self._start_P

    def pack(self, change_P: torch.Tensor, density: float) -> tuple[torch.Tensor, ...]:
        """Values and indices, or the change itself where that is no larger. Overwrites it."""
        w, spans = self._w, [(0, len(change_P))]
        if self._released:
            spans = [(layer.start, layer.stop) for layer in w.layers if layer.numel]
        counts = [math.ceil(density * (stop - start)) for start, stop in spans]
        if not _is_smaller(sum(counts), change_P):
            return (change_P,)
        with w.phase("select"):
            w.comm.spend(selection_work(len(change_P)))
            found = [
                select_top(change_P[start:stop], k).index + start
                for (start, stop), k in zip(spans, counts, strict=True)
            ]
            index_K = torch.cat(found).to(change_P.device, torch.int32)
            value_K = change_P.index_select(0, index_K)
            if not self._released:
                self._unsent_P = change_P.index_fill_(0, index_K.long(), 0)
            return value_K, index_K

    def take(self, reply: Message) -> None:
        """Continue from the model of a reply."""
        w, copy_P = self._w, self._copy_P
        if copy_P is not None:
            self._stamp = reply.numbers["stamp"]
            with w.phase("apply"):
                if "compressed" in reply.numbers:
                    _check_sparse("reply", reply.tensors, copy_P)
                    value_K, index_K = (x.to(copy_P.device) for x in reply.tensors)
                    copy_P.index_copy_(0, index_K.long(), value_K)
                    w.comm.spend(scatter_work(len(index_K)))
                else:
                    copy_P.copy_(reply.tensors[0])
            reply = Message((copy_P,))
        pull(w, reply)
        self._start_P.copy_(w.params)
        if self._unsent_P is not None and self._keeps_unsent:
            w.params.add_(self._unsent_P)
        elif self._unsent_P is not None:
            self._start_P.sub_(self._unsent_P)
        self._unsent_P = None


@dataclass
class _Copy:
    """The model as a worker has it once it has taken the reply with this stamp."""

    params_P: torch.Tensor
    stamp: float


class ChangesRule(Rule):
    """The server's side. With sparse replies it keeps a copy of the model for each worker.

    Args:
        center: the model.
        down: how replies are compressed.
    """

    def __init__(self, center: Center, down: Down):
        super().__init__(center)
        self._sparse_replies = down == "topk"
        self._copies: dict[int, _Copy] = {}
        if self._sparse_replies:
            self.numbers = (*self.numbers, "stamp")

    def check_tensors(self, tensors: Sequence[torch.Tensor]) -> None:
        """See `Rule`."""
        if len(tensors) == 2:
            _check_sparse("commit", tensors, self.center.params)
        else:
            super().check_tensors(tensors)

    def add(self, worker: int, message: Message, share: float) -> None:
        """Add a multiple of a commit's change to the model."""
        share *= message.weight
        if worker in self._copies and self._copies[worker].stamp != message.numbers["stamp"]:
            del self._copies[worker]
        if len(message.tensors) == 1:
            self.center.params.add_(message.tensors[0], alpha=share)
            self.spend_passes(3)
        else:
            value_K, index_K = message.tensors
            self.center.params.index_add_(0, index_K, value_K, alpha=share)
            self.center.spend(scatter_work(len(value_K)))

    def reply(self, worker: int, density: float, /, **numbers: float) -> Message:
        """The model, or the share of its entries that the worker's copy lacks most."""
        if not self._sparse_replies:
            return self.model(**numbers)
        # A count would repeat after a restart, when workers send their unsaved commits again.
        params_P, stamp = self.center.params, 1 + self.center.now()
        copy, k = self._copies.get(worker), math.ceil(density * len(params_P))
        if copy is None or not _is_smaller(k, params_P):
            self._copies[worker] = _Copy(params_P.clone(), stamp)
            self.spend_passes(2)
            return self.model(**numbers, stamp=stamp)
        self.center.spend(selection_work(len(params_P)))
        index_K = select_top(params_P - copy.params_P, k).index.to(params_P.device, torch.int32)
        value_K = params_P.index_select(0, index_K)  # not differences, whose sums would round
        copy.params_P.index_copy_(0, index_K.long(), value_K)
        copy.stamp = stamp
        return Message((value_K, index_K), {**numbers, "stamp": stamp, "compressed": 1})

    def forget(self, worker: int) -> Replies:
        """See `Rule`."""
        self._copies.pop(worker, None)
        return {}


def _is_smaller(num_entries: int, dense_P: torch.Tensor) -> bool:
    return num_entries * (4 + dense_P.itemsize) < dense_P.nbytes


def _check_sparse(what: str, tensors: Sequence[torch.Tensor], params_P: torch.Tensor) -> None:
    typed = [x.dtype for x in tensors] == [params_P.dtype, torch.int32]
    if not (typed and 0 < len(tensors[0]) == len(tensors[1])):
        raise InputError(f"a sparse {what} needs as many {params_P.dtype} as int32 indices")
    index_K = tensors[1]
    if not index_K.is_meta and (index_K.min() < 0 or index_K.max() >= len(params_P)):
        raise InputError(f"a sparse {what} needs indices from 0 to {len(params_P) - 1}")
