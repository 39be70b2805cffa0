"""The worker's side: it takes the master's requests in order and answers with products."""

from __future__ import annotations

import math
from collections.abc import Callable

import torch

from thinwire.coded._messages import ANSWERS, REQUESTS, Reply, Request, pack, unpack
from thinwire.coded._operators import operator_from
from thinwire.coded._share import Share
from thinwire.coded.code import Code
from thinwire.coded.table import CODES
from thinwire.errors import DeadlineError, PeerFinishedError
from thinwire.wire.base import ANY, Comm, Work
from thinwire.wire.packet import Packet


class Inbox:
    """The master's requests, with a look at whether the next one has come."""

    def __init__(self, comm: Comm):
        self._comm = comm
        self._ahead: list[Packet | None] = []

    def wait(self) -> Packet | None:
        """The next request; None once the master is gone."""
        if self._ahead:
            return self._ahead.pop()
        return self._receive(None if self._comm.simulated else math.inf)

    def has_more(self) -> bool:
        """Whether the master has sent something since, and so waits for no earlier answer."""
        if not self._ahead:
            try:
                self._ahead.append(self._receive(0.0))
            except DeadlineError:
                return False
        return True

    def _receive(self, deadline: float | None) -> Packet | None:
        while True:
            try:
                arrival = self._comm.wait(ANY, REQUESTS, deadline)
            except PeerFinishedError:
                return None
            if arrival.packet is not None or arrival.src == 0:
                return arrival.packet


class _Worker:
    """What a worker holds, and what it does with each request."""

    def __init__(self, comm: Comm, before_product: Callable[[], object], device: torch.device):
        self.comm = comm
        self.device = device
        self.before_product = before_product
        self.inbox = Inbox(comm)
        self.shares: dict[int, Share] = {}

    def run(self) -> None:
        """Until the master says END, or is gone."""
        last = 0
        while (packet := self.inbox.wait()) is not None:
            (serial, request, *arguments), tensors = unpack(packet)
            if request == Request.END:
                return
            if serial <= last:
                continue  # overtaken by later ones, and so counted as lost
            if serial > last + 1 or request == Request.RESET:
                self.shares.clear()  # what was missed may have been an update
            last, self.comm.step = serial, packet.step
            self._do(packet, request, arguments, tensors)

    def _do(
        self, packet: Packet, request: int, arguments: list[int], tensors: list[torch.Tensor]
    ) -> None:
        if request == Request.HOLD:
            self.shares[packet.layer] = _share(arguments, tensors, self.device)
        elif request in (Request.UPDATE, Request.FORGET):
            for share in self.shares.values():
                if request == Request.UPDATE and share.factors:
                    share.update(*tensors[0].tolist())
                    self.comm.spend(Work(flops=share.update_flops))
                share.forget()
        elif (share := self.shares.get(packet.layer)) is None:
            self._reply(packet, Reply.EMPTY)
        elif request == Request.UPDATE_ONE:
            if arguments[0]:
                sent = [tensor.to(share.blocks[0]) for tensor in tensors[1:]]
                share.factors = list(zip(sent[::2], sent[1::2], strict=True))
            share.update(*tensors[0].tolist())
            self.comm.spend(Work(flops=share.update_flops))
            share.forget()
        elif request == Request.GIVE:
            self._reply(packet, Reply.RESULT, share.blocks[0].clone(), share.momentum[0].clone())
        else:
            do = self._forward if request == Request.FORWARD else self._backward
            do(packet, share, tensors[0].to(share.blocks[0]), arguments)

    def _forward(self, packet: Packet, share: Share, x: torch.Tensor, arguments: list[int]) -> None:
        call, keep = arguments
        if keep:
            share.inputs[call] = x
        if self._begin_product(packet):
            product = share.operator.forward(share.blocks[0], x)
            self.comm.spend(Work(flops=2.0 * share.blocks[0].numel() * product[0].numel()))
            self._reply(packet, Reply.RESULT, product)

    def _backward(
        self, packet: Packet, share: Share, error: torch.Tensor, arguments: list[int]
    ) -> None:
        call, wanted, update, *size = arguments
        if update:
            share.factors.append((share.inputs.pop(call), error))
        if wanted and self._begin_product(packet):
            product = share.operator.backward(share.blocks[1], error, size)
            self.comm.spend(Work(flops=2.0 * share.blocks[1].numel() * error[:, 0].numel()))
            self._reply(packet, Reply.RESULT, product)

    def _begin_product(self, packet: Packet) -> bool:
        """False where nobody waits for it any more."""
        if self.inbox.has_more():
            self._reply(packet, Reply.SKIPPED)
            return False
        self.before_product()
        return True

    def _reply(self, packet: Packet, reply: Reply, *tensors: torch.Tensor) -> None:
        on_host = [tensor.cpu() for tensor in tensors]
        self.comm.post(0, pack([reply], on_host, packet.layer, packet.step), ANSWERS)


def _share(arguments: list[int], tensors: list[torch.Tensor], device: torch.device) -> Share:
    code, rows, columns, k, s, machine, *operator = arguments
    layout = list(CODES.values())[code]
    by_row, by_column = (Code(layout(size, k, s), size) for size in (rows, columns))
    if tensors[0].dtype != torch.float32:  # few cards are fast in the other types, or have them
        device = torch.device("cpu")
    # Copies, because the blocks are written, and the tensors belong to the wire.
    held = [tensor.to(device, copy=True) for tensor in tensors]
    return Share(by_row, by_column, machine, held[:2], held[2:], operator_from(operator))


def serve_coded(
    comm: Comm,
    *,
    before_product: Callable[[], object] = lambda: None,
    device: str | torch.device = "cpu",
) -> None:
    """Hold coded blocks and multiply by them for the master, rank 0, until it ends.

    Args:
        comm: of a rank above 0; losses must be "elastic".
        before_product: called before each product that is not skipped. Pause in it to rehearse
            stragglers.
        device: Where the blocks are held and multiplied. Those of int8 and float64 stay on the CPU.
    """
    with torch.no_grad():
        _Worker(comm, before_product, torch.device(device)).run()
