"""What the cuts depend on: the model's costs, each rank's speed and free memory, and the links."""

from __future__ import annotations

import contextlib
import math
import os
import socket
import time
from collections import Counter
from collections.abc import Sequence
from typing import Any

import torch
from torch import nn

from thinwire._base.system.memory import memory_facts, memory_within_ulimit, process_memory
from thinwire.errors import InputError
from thinwire.models.table import LOSS_COPIES
from thinwire.planner.pipeline import Costs, Hop, Machine, Part
from thinwire.split._channel import Channel
from thinwire.split._layout import Layout
from thinwire.wire import Work
from thinwire.wire.virtual.remote import RemoteComm

_TIMED = 0.5
"""Seconds for which a device multiplies, and which a message must take to tell a link's rate."""
_PROBES = (1 << 16, 1 << 18, 1 << 20, 1 << 22, 1 << 24)
_PLENTY = 5e8
"""Bytes per second beyond which a link is not timed more exactly."""
_BESIDE_PRODUCTS = 1.25
"""A layer's time over that of its matrices: attention, norms and adapters come on top."""


def own_device(device_map: Any) -> torch.device:
    """The device that a `device_map` names, else this rank's card, else the CPU.

    Raises:
        InputError: it names several.
    """
    named = set(device_map.values()) if isinstance(device_map, dict) else {device_map}
    if len(named) > 1 or "disk" in named:
        raise InputError(
            f"device_map = {device_map!r}: a rank of a split model uses one device. Start a rank "
            "for each card (torchrun --nproc-per-node), and leave device_map out"
        )
    [one] = named
    card = torch.accelerator.current_accelerator(check_available=True)
    if one in (None, "auto", "balanced", "balanced_low_0", "sequential"):
        one = card or "cpu"
    device = torch.device(one)
    if device.type != "cpu":
        if device.index is None:
            index = int(os.environ.get("LOCAL_RANK", "0")) % torch.accelerator.device_count()
            device = torch.device(device.type, index)
        if torch.accelerator.device_count() > 1:
            torch.accelerator.set_device_index(device)
    return device


def costs_of(skeleton: Any, layout: Layout, bits: float | None, full: bool) -> Costs:
    """Estimated from the shapes of the weights.

    Args:
        skeleton: the model without data, in its dtype.
        layout: of the model.
        bits: of a quantized weight of the layers; None where they are not quantized.
        full: whether all weights are trained, by Adam; else adapters are.
    """
    value_bytes, copies = skeleton.dtype.itemsize, 4 if full else 1
    chosen = getattr(skeleton.config.get_text_config(), "num_experts_per_tok", None)

    def part(names: Sequence[str], is_layer: bool = False) -> Part:
        flops = held = kept = 0.0
        for module in (m for name in names for m in skeleton.get_submodule(name).modules()):
            for param in module.parameters(recurse=False):
                packed = is_layer and bits is not None and param.dim() == 2
                held += param.numel() * (bits / 8 if bits and packed else copies * param.itemsize)
                if param.dim() > 1 and not isinstance(module, nn.Embedding):
                    used = param.shape[:-2].numel()
                    used = min(used, chosen) if isinstance(chosen, int) else used
                    flops += 2 * used * param.shape[-2:].numel()
                    kept += used * sum(param.shape[-2:]) * value_bytes
        if is_layer:
            flops *= _BESIDE_PRODUCTS
        elif flops:
            kept *= LOSS_COPIES * 4 / value_bytes  # the loss is computed in float32
        return Part(forward=flops, backward=flops * (1 + full), held=held, kept=kept)

    outer = {k: v for k, v in layout.places.items() if k not in layout.layers}
    embedding = skeleton.get_input_embeddings().weight
    return Costs(
        embedding=part([name for name, places in outer.items() if 0 in places]),
        layers=tuple(part([name], is_layer=True) for name in layout.layers),
        head=part([name for name, places in outer.items() if max(places) > 0]),
        width=embedding.shape[1],
        value_bytes=value_bytes,
        tied_bytes=embedding.nbytes if full and layout.ties else 0,
    )


def measure(
    channel: Channel, device: torch.device, dtype: torch.dtype, width: int, tokens: int
) -> tuple[list[Machine], list[Hop]]:
    """The machines and the links between them, in the order of the stages; all ranks call."""
    comm = channel.comm
    channel.share("measuring")  # ranks that share a processor are timed while they do
    if isinstance(comm, RemoteComm):
        began = comm.now()
        comm.spend(Work(flops=1e9))
        name, flops = f"node {comm.rank}", 1e9 / (comm.now() - began)
        memory, own_limit = comm.node_memory() or math.inf, math.inf
    else:
        name, flops = f"{socket.gethostname()} {device}", _flops(device, dtype, width, tokens)
        memory, own_limit = _free_memory(device), _own_limit(device)
    hop = None
    for turn in (0, 1):  # each rank has one link timed at a time
        if comm.rank % 2 == turn and comm.rank + 1 < comm.size:
            hop = _time_link(channel, comm.rank + 1)
        elif comm.rank % 2 != turn and comm.rank:
            _echo(channel, comm.rank - 1)
    told = [each.facts for each in channel.share("machine", [name, flops, memory, own_limit, hop])]
    sharing = Counter(name for name, *_ in told)
    machines = [
        Machine(name=name, flops=flops, memory=min(memory / sharing[name], limit))
        for name, flops, memory, limit, _ in told
    ]
    hops = [Hop(rate=hop[0], latency=hop[1]) for *_, hop in told[:-1]]
    return machines[::-1], hops[::-1]


def _flops(device: torch.device, dtype: torch.dtype, width: int, tokens: int) -> float:
    width, tokens = min(width, 1024 if device.type == "cpu" else 4096), min(tokens, 1024)
    x = torch.full((tokens, width), 0.5, dtype=dtype, device=device)
    weight = torch.full((2 * width, width), 0.5, dtype=dtype, device=device)

    def multiply(times: int) -> None:
        for _ in range(times):
            out = x @ weight.T
        out[0, 0].item()  # pyright: ignore[reportPossiblyUnboundVariable]

    multiply(1)
    began, count = time.perf_counter(), 0
    limit = _TIMED * min(1.0, width / 256)  # a toy model isn't worth the wait
    while (elapsed := time.perf_counter() - began) < limit or not count:
        multiply(times := 1 + count // 4)
        count += times
    return count * 2 * tokens * weight.numel() / elapsed


def _time_link(channel: Channel, peer: int) -> tuple[float, float]:
    """Bytes per second of the slower direction, and seconds one way."""

    def trip(there: int, back: int) -> float:
        began = channel.comm.now()
        channel.post(peer, "probe", back, [torch.zeros(there, dtype=torch.uint8, device="cpu")])
        channel.wait(peer, "probe")
        return channel.comm.now() - began

    empty = min(trip(0, 0) for _ in range(4))

    def rate(forth: bool) -> float:
        def timed(size: int) -> float:
            return max(trip(size * forth, size * (not forth)) - empty, empty / 4, 1e-6)

        size, taken = 0, 0.0
        for size in _PROBES:  # the smaller ones also open TCP's window
            taken = timed(size)
            if taken > _TIMED / 2 + empty or size > _PLENTY * taken:
                break
        return size / min(taken, timed(size))  # one pause must not cost a run its exactness

    rates = rate(forth=True), rate(forth=False)
    channel.post(peer, "probed")
    return min(rates), empty / 2


def _echo(channel: Channel, peer: int) -> None:
    while (message := channel.wait(peer, "probe", "probed")).kind == "probe":
        answer = torch.zeros(message.facts, dtype=torch.uint8, device="cpu")
        channel.post(peer, "probe", None, [answer])


def _free_memory(device: torch.device) -> float:
    if device.type == "cpu":
        return memory_facts()[1] or math.inf
    with contextlib.suppress(RuntimeError, AttributeError):  # not every kind of device tells
        return torch.get_device_module(device).mem_get_info(device)[0]
    return math.inf


def _own_limit(device: torch.device) -> float:
    """What `ulimit -d` and `ulimit -v` leave this process."""
    return memory_within_ulimit() if device.type == "cpu" else math.inf


def memory_in_use(device: torch.device, peak: bool = False) -> int:
    """Bytes that this process holds on a device, now or at most so far; 0 where nobody tells."""
    if device.type == "cpu":
        return process_memory(peak)
    with contextlib.suppress(RuntimeError, AttributeError):
        module = torch.get_device_module(device)
        return (module.max_memory_allocated if peak else module.memory_allocated)(device)
    return 0
