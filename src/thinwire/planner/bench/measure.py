"""How long a step takes once it is steady, what it draws, and what spoils the figure."""

from __future__ import annotations

import functools
import math
import statistics
import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field, replace

import torch

from thinwire.energy import Meter, measured
from thinwire.planner.bench.mode import Mode
from thinwire.planner.bench.work import Work, counted_flops

ROUNDS = 7
_FEW_ROUNDS = 3  # of a step so long that seven don't fit
_STEADY = 0.05
_NOISY = 0.05  # of the median, half the distance between the quartiles
_SHARED = 0.9


@dataclass(frozen=True, kw_only=True)
class Row:
    """One work in one mode.

    Args:
        name: of the work.
        kind: of the work.
        mode: that it ran in.
        samples: of a step.
        unit: of a sample.
        flops: of a step.
        intensity: FLOP for each byte; None: unknown.
        nbytes: of a step; 0: unknown.
        times: seconds of a step, by round; empty where it failed.
        passes: the median of each pass through the list; the rest is of the fastest pass.
        setup: seconds before the rounds: compiling, checking and warming up.
        watts: mean power; None: not measurable.
        notes: what spoils it.
        error: why it failed.
    """

    name: str
    kind: str
    mode: Mode
    samples: int = 1
    unit: str = "step"
    flops: float = 0.0
    intensity: float | None = None
    nbytes: float = 0.0
    times: list[float] = field(default_factory=list)
    passes: list[float] = field(default_factory=list)
    setup: float = 0.0
    watts: float | None = None
    notes: list[str] = field(default_factory=list)
    error: str = ""

    def __post_init__(self) -> None:
        if len(self.times) == 1 or not all(0 < each < math.inf for each in self.times):
            raise ValueError(f"{self.name}: times must be two or more, all above 0")
        if self.samples < 1 or min(self.flops, self.nbytes) < 0:
            raise ValueError(f"{self.name}: samples must be 1 or more, flops and nbytes 0 or more")

    @property
    def label(self) -> str:
        """Name and mode: unique on a card."""
        return f"{self.name}, {self.mode}"

    @property
    def time(self) -> float:
        """Seconds of a step: the median."""
        return statistics.median(self.times)

    @property
    def spread(self) -> float:
        """Half the distance between the quartiles, or the passes if more, over the median."""
        low, _, high = statistics.quantiles(self.times, n=4)
        return max(high - low, max(self.passes, default=0.0) - self.time) / 2 / self.time

    @property
    def rate(self) -> float:
        """FLOP/s; 0 where only bytes count."""
        return self.flops / self.time

    @property
    def joules(self) -> float | None:
        """Of a sample; None: not measurable."""
        return None if self.watts is None else self.watts * self.time / self.samples


def measure(work: Work, device: torch.device, mode: Mode, seconds: float, meter: Meter) -> Row:
    """Set a work up, hold its result to the right one, and time it.

    Args:
        work: whose step is repeated.
        device: any of torch's.
        mode: its precision, eager or compiled.
        seconds: for all rounds; the warm-up takes up to half as long again.
        meter: of the device; what it can't measure has no watts.

    Returns:
        A row without times where the work failed or its result is wrong.
    """
    row = Row(name=work.name, kind=work.kind, mode=mode, samples=work.samples, unit=work.unit)
    try:
        flops = _flops(work)
        with mode.in_force():
            begun = time.perf_counter()
            ready = work.make(device, mode)
            if not (off := ready.error()) <= mode.tolerance:
                return replace(row, error=f"wrong result: {off:.2g} off")
            timed = functools.partial(_round, ready.step, device)
            timed(1)  # compiles the backward pass, and lets cuDNN choose
            steps = seconds / _warm_up(timed, seconds)
            rounds = min(ROUNDS, max(_FEW_ROUNDS, round(steps)))
            per_round = max(1, round(steps / rounds))
            setup, cpu = time.perf_counter() - begun, time.thread_time()
            with measured(meter) as window:
                times = [timed(per_round) for _ in range(rounds)]
            cpu = time.thread_time() - cpu
    except (RuntimeError, TypeError) as error:  # no memory, kernel, compiler or such precision
        return replace(row, error=(str(error).strip() or repr(error)).splitlines()[0])
    row = replace(
        row,
        flops=flops,
        intensity=work.intensity(mode.dtype),
        nbytes=work.numbers * mode.dtype.itemsize,
        times=times,
        setup=setup,
        watts=window.energy.watts,
    )
    notes = [*_doubts(row, device, cpu / (sum(times) * per_round)), *window.energy.notes]
    if mode.compiled and not work.compiles:
        notes.append("torch.compile leaves recurrent layers as they are")
    return replace(row, notes=notes)


def fastest(passes: Sequence[Row]) -> Row:
    """One row of a work's passes: the fastest, since other programs only ever add time.

    A virtual machine's speed changes for seconds at a time. Rounds that follow each other then
    agree, and only passes that lie far apart show it.
    """
    if failed := [row for row in passes if not row.times]:
        return failed[0]
    best = min(passes, key=lambda row: row.time)
    row = replace(best, passes=[each.time for each in passes], setup=passes[0].setup)
    if row.spread > _NOISY >= best.spread:
        return replace(row, notes=["noisy", *row.notes])
    return row


@functools.lru_cache(maxsize=128)
def _flops(work: Work) -> float:
    """The formula's, unless the step does far less: its rate would be one that nothing reached."""
    if work.counted:
        return work.flops
    if work.kind == "model":
        return work.flops or counted_flops(work)
    if work.flops and (counted := counted_flops(work)) < work.flops / 2:
        raise RuntimeError(f"torch counts {counted:.3g} FLOP, the formula has {work.flops:.3g}")
    return work.flops


def _round(step: Callable[[], object], device: torch.device, count: int) -> float:
    """Mean seconds of that many steps, until the device has done the last."""
    begun = time.perf_counter()
    for _ in range(count):
        step()
    if device.type != "cpu":
        torch.accelerator.synchronize(device)
    return (time.perf_counter() - begun) / count


def _warm_up(timed: Callable[[int], float], seconds: float) -> float:
    """Until two rounds in a row take as long; seconds of a step then."""
    end = time.perf_counter() + seconds / 2
    before, now = math.inf, timed(1)
    while abs(now / before - 1) >= _STEADY and time.perf_counter() < end:
        before, now = now, timed(max(1, round(seconds / ROUNDS / now) // 4))
    return now


def _doubts(row: Row, device: torch.device, busy: float) -> list[str]:
    doubts, times = [], row.times
    if row.spread > _NOISY:
        doubts.append("noisy")
    if device.type == "cpu" and busy < _SHARED:
        doubts.append("the processor was shared")
    elif statistics.median(times[-3:]) > (1 + 2 * _STEADY) * statistics.median(times[:3]):
        doubts.append("became slower meanwhile: heat, or other work")
    return doubts
