"""What the cuts depend on: each rank's speed and free memory, and the links."""

from __future__ import annotations

import contextlib
import math
import socket
import time
from collections import Counter
from weakref import WeakKeyDictionary

import torch

from thinwire._base.system.memory import memory_facts, memory_within_ulimit, process_memory
from thinwire.planner.pipeline import Hop, Machine
from thinwire.run.split._channel import Channel
from thinwire.wire import Work
from thinwire.wire.virtual.remote import RemoteComm

_TIMED = 0.5
"""Seconds for which a device multiplies, and which a message must take to tell a link's rate."""
_PROBES = (1 << 16, 1 << 18, 1 << 20, 1 << 22, 1 << 24)
_PLENTY = 5e8
"""Bytes per second beyond which a link is not timed more exactly."""

_next_links: WeakKeyDictionary[Channel, tuple[float, float] | None] = WeakKeyDictionary()
"""A script's further models, such as a reference model, don't wait for the links' timing again."""


def measure(
    channel: Channel, device: torch.device, dtype: torch.dtype, width: int, tokens: int
) -> tuple[list[Machine], list[Hop]]:
    """Each rank's machine, and its link to the next rank. All ranks call. Blocks."""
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
    if channel not in _next_links:
        _next_links[channel] = _time_links(channel)
    hop = _next_links[channel]
    told = [each.facts for each in channel.share("machine", [name, flops, memory, own_limit, hop])]
    sharing = Counter(name for name, *_ in told)
    machines = [
        Machine(name=name, flops=flops, memory=min(memory / sharing[name], limit))
        for name, flops, memory, limit, _ in told
    ]
    hops = [Hop(rate=hop[0], latency=hop[1]) for *_, hop in told[:-1]]
    return machines, hops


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


def _time_links(channel: Channel) -> tuple[float, float] | None:
    """The link from this rank to the next one, if there is one. All ranks call. Blocks."""
    rank, hop = channel.rank, None
    for turn in (0, 1):  # each rank has one link timed at a time
        if rank % 2 == turn and rank + 1 < channel.size:
            hop = _time_link(channel, rank + 1)
        elif rank % 2 != turn and rank:
            _echo(channel, rank - 1)
    return hop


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
        if device.type == "mps":
            return torch.mps.recommended_max_memory() - torch.mps.driver_allocated_memory()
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
