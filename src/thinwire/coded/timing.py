"""The time of a step of coded layers on the virtual cluster, without their arithmetic.

The messages have the sizes, and the workers spend the operations, of layers whose workers update.
A test holds this to the time that the layers themselves take there.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import dataclass
from typing import NamedTuple

import torch

from thinwire.cluster import Cluster
from thinwire.coded._messages import ANSWERS, REQUESTS
from thinwire.coded.pauses import Pauses
from thinwire.coded.table import make_code
from thinwire.coded.worker import Inbox
from thinwire.wire.base import ANY, Comm, Work
from thinwire.wire.packet import Packet
from thinwire.wire.virtual import World

_PRODUCTS = 400
"""At least so many are simulated, to average over pauses and jitter."""

_UPDATE = -1


@dataclass(frozen=True, kw_only=True)
class LayerShape:
    """What the time of a layer depends on.

    Args:
        inputs: features or channels.
        outputs: likewise.
        positions: vectors that it maps in a step: samples times tokens or pixels.
        kernel: height times width of a convolution's kernel.
    """

    inputs: int
    outputs: int
    positions: int
    kernel: int = 1

    @property
    def flops(self) -> float:
        """Of the forward and the backward pass on one machine."""
        return 6.0 * self.inputs * self.outputs * self.kernel * self.positions


class _Product(NamedTuple):
    """What is sent to all; then by machine its operations and its answer."""

    request: torch.Tensor
    flops: list[float]
    answers: list[torch.Tensor]


def _product(layer: LayerShape, inner: int, rows: int, k: int, s: int) -> _Product:
    code = make_code("circular" if s else "none", rows=rows, k=k, s=s, max_error=math.inf)
    return _Product(
        torch.empty(inner * layer.positions, device="meta"),
        [2.0 * length * inner * layer.kernel * layer.positions for length in code.lengths],
        [torch.empty(length * layer.positions, device="meta") for length in code.lengths],
    )


def step_time(
    cluster: Cluster,
    layers: Sequence[LayerShape],
    *,
    k: int,
    s: int,
    pauses: Pauses,
    master_flops: float = 0.0,
) -> float:
    """Mean seconds of a training step in float32, with the default code, or with none if s is 0.

    Args:
        cluster: the master, then k + s workers or more.
        layers: in the order of the forward pass.
        k: answers that suffice.
        s: further workers.
        pauses: of the workers.
        master_flops: operations of a step that stay with the master.

    Raises:
        InputError: a layer is too small for this k.
    """
    products = [_product(each, each.inputs, each.outputs, k, s) for each in layers]
    products += [_product(each, each.outputs, each.inputs, k, s) for each in reversed(layers)]
    steps = -(-_PRODUCTS // len(products))

    def worker(comm: Comm) -> None:
        inbox, pause, machine = Inbox(comm), pauses.of(comm), comm.rank - 1
        while (packet := inbox.wait()) is not None:
            comm.step = packet.step
            if packet.layer == _UPDATE:
                comm.spend(Work(flops=sum(product.flops[machine] for product in products)))
            elif not inbox.has_more():
                pause()
                product = products[packet.layer]
                comm.spend(Work(flops=product.flops[machine]))
                comm.post(0, Packet((product.answers[machine],), step=packet.step), ANSWERS)

    def post(comm: Comm, index: int, *buffers: torch.Tensor) -> None:
        comm.step += 1
        for rank in range(1, comm.size):
            comm.post(rank, Packet(buffers, step=comm.step, layer=index), REQUESTS)

    def master(comm: Comm) -> float:
        for _ in range(steps):
            post(comm, _UPDATE)  # that of the step before
            for index, product in enumerate(products):
                post(comm, index, product.request)
                answered = 0
                while answered < k:
                    packet = comm.wait(ANY, ANSWERS).packet
                    answered += packet is not None and packet.step == comm.step
                comm.spend(Work(flops=master_flops / len(products)))
        return comm.now() / steps

    world = World(cluster.select(range(1 + k + s)), losses="elastic")
    return world.run(lambda comm: worker(comm) if comm.rank else master(comm))[0]
