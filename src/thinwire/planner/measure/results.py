"""What is measured. Field names are the keys of `--json`; units are seconds and bytes."""

from __future__ import annotations

import statistics
from collections.abc import Sequence
from typing import Literal, TypeAlias

import msgspec

SCHEMA = 1
Level: TypeAlias = Literal["fix", "look", "note"]

_NORMAL_IQR = 1.349
_MAX_WAITED = 0.2  # at this share of time lost to other programs, timings are a quarter too long


class Spread(msgspec.Struct, kw_only=True, frozen=True):
    """Median, quartiles (`low`, `high`) and extremes of `count` measurements; 0 without any."""

    median: float = 0.0
    low: float = 0.0
    high: float = 0.0
    count: int = 0
    min: float = 0.0
    max: float = 0.0

    @property
    def relative(self) -> float:
        """Relative standard deviation, estimated from the quartiles to ignore outliers."""
        return (self.high - self.low) / _NORMAL_IQR / self.median if self.median else 0.0


def spread_of(values: Sequence[float]) -> Spread:
    """Summarize repeated measurements."""
    if not values:
        return Spread()
    points = values if len(values) > 1 else [*values] * 2  # `quantiles` needs two
    low, median, high = statistics.quantiles(points, n=4, method="inclusive")
    return Spread(
        median=median, low=low, high=high, count=len(values), min=min(values), max=max(values)
    )


def drift_of(values: Sequence[float]) -> float | None:
    """Relative change of the median from the first third to the last; None below nine values.

    >>> drift_of([1.0] * 4 + [1.25] * 4 + [1.5] * 4)
    0.5
    """
    third = len(values) // 3
    if third < 3:
        return None
    first, last = statistics.median(values[:third]), statistics.median(values[-third:])
    return last / first - 1.0


class Interface(msgspec.Struct, kw_only=True, frozen=True):
    """The network interface that a rank would use. Unknown values are empty or 0.

    Attributes:
        problem: why there is no address.
        speed: bytes per second, as the driver reports.
        kind: "wire", "radio", "virtual" or "loopback".
        others: name and address of the machine's other interfaces.
    """

    name: str = ""
    address: str = ""
    problem: str = ""
    speed: float = 0.0
    mtu: int = 0
    kind: str = "wire"
    others: list[str] = []


class Lookup(msgspec.Struct, kw_only=True, frozen=True):
    """A host name and what it resolves to on a rank."""

    name: str
    addresses: list[str] = []
    problem: str = ""


class MeterState(msgspec.Struct, kw_only=True, frozen=True):
    """Whether a meter can be read, and what it said or why not."""

    name: str
    readable: bool
    detail: str
    todo: str = ""


class Facts(msgspec.Struct, kw_only=True, frozen=True):
    """A rank's process and machine.

    Attributes:
        host: equal for processes that share a loopback interface.
        cores: physical cores that the process may use; `own_cores` if no other rank shares them.
        processors: logical cores; 0 means as many as `cores`.
        threads: torch's thread count.
        load: the one-minute load average before measuring.
        ports: the range of listening ports.
        port_problem: why torchrun's default port is unavailable; only checked without a group.
        shared_memory: size of /dev/shm, or 0.
        model_problem: why the model to be timed could not be loaded.
    """

    rank: int
    size: int
    hostname: str
    host: str
    pid: int
    versions: dict[str, str]
    byte_order: str
    interface: Interface
    own_name: Lookup
    master_name: Lookup | None
    cores: int
    threads: int
    load: float
    ports: str
    port_problem: str
    memory_total: int
    memory_available: int
    shared_memory: int
    gpus: list[str]
    meters: list[MeterState]
    own_cores: bool = False
    processors: int = 0
    model_problem: str = ""


class Kernel(msgspec.Struct, kw_only=True, frozen=True):
    """The time of a memory-bound kernel, and the bytes that the cost model counts for it."""

    nbytes: float
    seconds: Spread

    @property
    def rate(self) -> float:
        """Bytes per second, 0 where nothing was measured."""
        return self.nbytes / self.seconds.median if self.seconds.median else 0.0


class Computing(msgspec.Struct, kw_only=True, frozen=True):
    """A rank's compute speed.

    Attributes:
        flops: of one training step, as the cost model counts them.
        total: forward plus backward pass. `update` is the optimizer, `step` all three.
        drift: of `total`, see `drift_of`.
        names: of the trainable tensors; `sizes` counts their elements.
        needed: by tensor, when its layer starts in the forward pass; None if it is unused.
        ready: by tensor, when its gradient is complete in the backward pass.
        memory: adding two vectors far larger than the caches.
        kernels: by key of `passes.KERNELS`, on vectors of the model's size.
        operations: seconds per unit of each of `passes.OPERATIONS`.
        waited: share of the timings that was lost to other programs and could not be subtracted.
        card: the `thinwire bench` card that the figures come from, if they were not timed.
        power: watts at rest and while training, from that card.
    """

    model: str = ""
    batch: int = 0
    threads: int = 0
    flops: float = 0.0
    num_params: int = 0
    total: Spread = Spread()
    forward: Spread = Spread()
    backward: Spread = Spread()
    update: Spread = Spread()
    step: Spread = Spread()
    drift: float | None = None
    names: list[str] = []
    sizes: list[int] = []
    needed: list[float | None] = []
    ready: list[float | None] = []
    memory: Kernel = Kernel(nbytes=0.0, seconds=Spread())
    kernels: dict[str, Kernel] = {}
    operations: dict[str, float] = {}
    waited: float = 0.0
    problem: str = ""
    card: str = ""
    power: tuple[float, float] | None = None

    @property
    def disturbed(self) -> bool:
        """Whether other programs have spoilt the times."""
        return self.waited > _MAX_WAITED

    @property
    def rate(self) -> float:
        """Effective FLOP/s, 0 where nothing was measured."""
        return self.flops / self.total.median if self.total.median else 0.0


class Flow(msgspec.Struct, kw_only=True, frozen=True):
    """A TCP stream as its receiver saw it: `nbytes` in `seconds`.

    Attributes:
        rate: bytes per second over slices of time. Its `median` holds the interquartile mean.
        head: bytes of the initial burst, which a token bucket or buffer let through above the rate.
    """

    rate: Spread = Spread()
    nbytes: int = 0
    seconds: float = 0.0
    head: float = 0.0


class Wire(msgspec.Struct, kw_only=True, frozen=True):
    """The link between two ranks.

    Attributes:
        trip: round trip of a few bytes over plain TCP.
        packets: round trip of a small packet through thinwire's transport.
        up: the stream from `high` to `low`; `down` is the reverse.
        clock_offset: how far `low`'s clock is ahead of `high`'s, within half a round trip.
        at_once: other pairs were measured at the same time.
        problem: what failed. Values measured before that are kept.
    """

    low: int
    high: int
    trip: Spread = Spread()
    packets: Spread = Spread()
    up: Flow = Flow()
    down: Flow = Flow()
    clock_offset: float = 0.0
    at_once: bool = False
    problem: str = ""


class AllToAll(msgspec.Struct, kw_only=True, frozen=True):
    """All ranks sending to all at once: bytes per second by receiver, then by sender."""

    received: dict[int, dict[int, float]] = {}
    seconds: float = 0.0
    problems: list[str] = []


class Survey(msgspec.Struct, kw_only=True):
    """All measurements. `lost` says why a rank is absent or dropped out, and `blocked` what would
    keep gloo or NCCL from connecting."""

    schema: int = SCHEMA
    size: int = 1
    ranks: list[Facts] = []
    lost: dict[int, str] = {}
    computing: dict[int, Computing] = {}
    wires: list[Wire] = []
    crowd: AllToAll | None = None
    finished: bool = False
    began: str = ""
    blocked: list[str] = []

    @property
    def problems(self) -> list[str]:
        """All that went wrong, one line each."""
        found = [f"rank {rank}: {why}" for rank, why in sorted(self.lost.items())]
        found += [f"rank {r}: {c.problem}" for r, c in sorted(self.computing.items()) if c.problem]
        found += [
            f"rank {r}: other programs had the cores for {c.waited:.0%} of the time, so its flops, "
            "memory_rate, kernel_rates and layer times are UNRELIABLE; measure again "
            "when the machine is idle"
            for r, c in sorted(self.computing.items())
            if c.disturbed
        ]
        found += [wire.problem for wire in self.wires if wire.problem]
        return found + (self.crowd.problems if self.crowd else [])


# The doctor's summary of a survey.


class StepTime(msgspec.Struct, kw_only=True, frozen=True):
    """Seconds of a training step: median, fastest and slowest of `count`; `problem` if none."""

    what: str
    median: float = 0.0
    fastest: float = 0.0
    slowest: float = 0.0
    count: int = 0
    num_params: int = 0
    problem: str = ""


class Pair(msgspec.Struct, kw_only=True, frozen=True):
    """A `Wire` in short: its fastest round trip, and its rates in bytes per second."""

    low: int
    high: int
    round_trip: float = 0.0
    up: float = 0.0
    down: float = 0.0
    clock_offset: float = 0.0
    problem: str = ""


class Finding(msgspec.Struct, kw_only=True, frozen=True):
    """Something to "fix" before a run, to "look" at, or a "note". `where` lists machines."""

    level: Level
    topic: str
    what: str
    why: str = ""
    todo: str = ""
    where: tuple[str, ...] = ()

    @property
    def text(self) -> str:
        """Where and what."""
        return f"{', '.join(self.where)}: {self.what}" if self.where else self.what


class Examination(msgspec.Struct, kw_only=True):
    """The doctor's result. A rank that joined and then dropped out has no entry in `steps`."""

    schema: int = SCHEMA
    size: int = 1
    ranks: list[Facts] = []
    absent: list[int] = []
    pairs: list[Pair] = []
    at_once: bool = False
    steps: dict[int, StepTime] = {}
    blocked: list[str] = []
    findings: list[Finding] = []

    @property
    def exit_code(self) -> int:
        """1 where something must be fixed, else 0."""
        return int(any(finding.level == "fix" for finding in self.findings))
