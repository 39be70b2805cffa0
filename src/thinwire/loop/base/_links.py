"""Times the links between the ranks by short probes, for `auto` and for a run's first line."""

from __future__ import annotations

import math
import os
import weakref
from typing import NamedTuple

import torch

from thinwire import collectives
from thinwire.planner.measure.host import memory_facts
from thinwire.wire.base import Comm, Work
from thinwire.wire.hosts import levels_of, ranks_by_host

_PROBE_SECONDS, _PROBE_BYTES = 0.1, 16 << 20
"""A probe of the links grows until it reaches either."""

_PROBE_GROWTH = 8
"""The most by which a probe is larger than the one before."""


class _Probes(NamedTuple):
    """The seconds of an all-reduce of a few bytes, and the bytes and seconds of the last two."""

    latency: float
    before: tuple[int, float]
    last: tuple[int, float]

    @property
    def enough(self) -> float:
        """Seconds from which a probe shows the link's rate."""
        return max(_PROBE_SECONDS, 4 * self.latency)

    def next_size(self, most: int) -> int:
        """Each probe costs round trips, so aim at the last one. A shaper's burst may mislead."""
        (size, took), enough = self.last, self.enough
        growth = math.ceil(enough / max(took - self.latency, enough / _PROBE_GROWTH))
        return min(most, size * max(growth, 2))

    def confirm(self, size: int, took: float) -> bool:
        """Whether a larger probe shows the last one's rate. A stall makes it slower, and a TCP
        window that is still growing makes it faster."""
        smaller, beyond = self.last[0], self.last[1] - self.latency
        return 0.75 * beyond * size < (took - self.latency) * smaller < 1.1 * beyond * size

    def seconds(self, nbytes: int) -> float:
        """Of an all-reduce of any size."""
        (size, took), (smaller, sooner) = self.last, self.before
        per_byte = max(took - self.latency, 0.0) / size
        if nbytes > size:  # the slope sees through a first burst, and latency that bytes hide
            per_byte = max(per_byte, (took - sooner) / (size - smaller))
        return took + per_byte * (nbytes - size)


_kept: weakref.WeakKeyDictionary[Comm, tuple[str, _Probes]] = weakref.WeakKeyDictionary()
"""The algorithm and the probes that the next timing on a communicator may begin with."""


def time_all_reduce(comm: Comm, nbytes: int, *, keep: bool = False) -> tuple[float, float]:
    """Seconds of an all-reduce of a few bytes and of `nbytes`, extrapolated from short probes.
    Equal on all ranks, which all call. Blocks.

    Args:
        comm: this rank's endpoint.
        nbytes: of the vector.
        keep: let the next call on `comm` use these probes, and add larger ones only if it must.
    """
    hosts = len(ranks_by_host(comm.hosts)) or comm.size
    algorithm = collectives.choose_all_reduce(hosts, nbytes)
    # Algorithms with as many hops have the same latency.
    hops = "ring" if hosts == 2 else algorithm.removeprefix("segmented_")

    def probe(size: int) -> float:
        # Random, because a tunnel may compress zeros.
        x = torch.empty(size // 4, dtype=torch.float32, device="cpu")
        x.uniform_(generator=torch.Generator())
        began = comm.now()
        collectives.all_reduce(comm, x, algorithm, tag="auto probe")
        return comm.now() - began

    def extended(probes: _Probes, size: int, took: float) -> _Probes:
        if (size == most or took >= probes.enough) and not probes.confirm(size, took):
            took = min(took, slowest(comm, probe(size)))  # one stall must not count
        return _Probes(probes.latency, probes.last, (size, took))

    first = min(nbytes, 16 << 10)
    most = max(first, min(nbytes // 4, _PROBE_BYTES))
    kept_hops, probes = _kept.pop(comm, ("", None))
    if probes is None or kept_hops != hops:
        times = [probe(size) for size in (4 * comm.size, 4 * comm.size, first)]
        latency, took = _slowest_of(comm, [min(times), times[-1]])
        if latency < _PROBE_SECONDS / 2:  # a busy host weighs more there, and a probe costs less
            latency = min(latency, slowest(comm, probe(4 * comm.size)))
        probes = extended(_Probes(latency, (0, latency), (0, latency)), first, took)
    while probes.last[0] < most and probes.last[1] < probes.enough:
        size = probes.next_size(most)
        probes = extended(probes, size, slowest(comm, probe(size)))
    if keep:
        _kept[comm] = hops, probes
    return probes.latency, probes.seconds(nbytes)


def slowest(comm: Comm, seconds: float) -> float:
    """The largest of all ranks' values. All ranks call. Blocks."""
    return _slowest_of(comm, [seconds])[0]


def _slowest_of(comm: Comm, times: list[float]) -> list[float]:
    by_rank = collectives.all_gather(comm, torch.tensor(times, device="cpu"))
    return torch.stack(list(by_rank)).amax(0).tolist()


class Link(NamedTuple):
    """What `auto` has timed, equal on all ranks. Times are seconds.

    Attributes:
        nbytes: the size of the trained weights.
        latency: an all-reduce of a few bytes.
        exchange: an all-reduce of the weights.
        inside: the part of that which is spent inside the hosts.
        byte_time: in which the slowest rank that codes beside its steps reads a byte.
    """

    nbytes: int
    latency: float = 0.0
    exchange: float = 0.0
    inside: float = 0.0
    byte_time: float = 0.0


def time_link(comm: Comm, nbytes: int, codes_on_cpu: bool) -> Link:
    """Time all that the rule needs to know of the links. All ranks call. Blocks.

    Args:
        comm: this rank's endpoint.
        nbytes: the size of the trained weights.
        codes_on_cpu: whether coding would take this rank's processor from its steps.
    """
    byte_time = slowest(comm, _time_byte(comm, nbytes) if codes_on_cpu else 0.0)
    latency, exchange = time_all_reduce(comm, nbytes)
    # A stall in this probe must not make the link between the hosts seem free.
    inside = min(_time_inside(comm, nbytes), max(exchange - latency, 0.0) / 2)
    return Link(nbytes, latency, exchange, inside, byte_time)


def _time_inside(comm: Comm, nbytes: int) -> float:
    """Seconds of an all-reduce inside the slowest host, without its latency. Blocks."""
    if (levels := levels_of(comm)) is None:
        return 0.0
    several = levels.inside.size > 1
    latency, seconds = time_all_reduce(levels.inside, nbytes) if several else (0.0, 0.0)
    return slowest(comm, max(seconds - latency, 0.0))


def _time_byte(comm: Comm, nbytes: int) -> float:
    """Seconds in which this host reads a byte of a vector of `nbytes`, which may be too
    large for the processor's cache."""
    x, times = torch.ones(min(max(nbytes // 4, 1 << 20), 1 << 25), device="cpu"), []
    for _ in range(3):
        began = comm.now()
        x.sum()
        comm.spend(Work(memory_bytes=x.nbytes))
        times.append(comm.now() - began)
    return min(times) / x.nbytes


def spare_host_memory() -> float:
    """Bytes of host memory that this rank may take; infinite where the system doesn't say."""
    total, available = memory_facts()
    return 0.8 * available / int(os.environ.get("LOCAL_WORLD_SIZE", 1)) if total else math.inf
