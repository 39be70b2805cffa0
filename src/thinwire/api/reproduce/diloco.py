"""DiLoCo, its streaming form and SparseLoCo: loss at equal tokens, bytes, and what is hidden."""

from __future__ import annotations

import itertools
from collections.abc import Iterator
from dataclasses import dataclass
from functools import partial
from typing import ClassVar, cast

from thinwire.api.reproduce._rounds_bed import BATCH, STEPS, WORKERS, scene_of, train
from thinwire.api.reproduce.base import result_of
from thinwire.api.reproduce.line import Line, Result, resting_on
from thinwire.methods import SSGD, Paper
from thinwire.methods.diloco import DiLoCo
from thinwire.methods.sparseloco import SparseLoCo
from thinwire.planner.simulate import simulate, trace
from thinwire.tasks import Text


@dataclass(frozen=True)
class DiLoCoPaper:
    """A small GPT trained in four ways, and rounds of GPT-2's size timed.

    Args:
        steps: of each training, which has 30 rounds.

    Example:
        >>> DiLoCoPaper().name
        'diloco'
    """

    steps: int = STEPS

    name: ClassVar[str] = "diloco"
    title: ClassVar[str] = "DiLoCo, streaming and SparseLoCo: loss, bytes and overlap"
    paper: ClassVar[Paper] = cast(Paper, DiLoCo.paper)

    def run(self) -> Result:
        """See `Reproduction`."""
        notes = (
            f"{WORKERS} workers learn Shakespeare with a GPT of one block, {self.steps:,} steps of "
            f"{BATCH} samples each, one seed. benchmarks/published/rounds.py has tuned the "
            "settings, and has three seeds and shorter rounds.",
            "The published gap is of a model of 51M parameters, 850 times this one.",
            "Rounds are simulated for 124M parameters, steps of 0.4 s and links of 1 Gbit/s.",
        )
        trained = resting_on("trained", _losses(self.steps))
        simulated = resting_on("simulated", (*_exchange(), *_streaming()))
        return result_of(self, (*trained, *simulated), notes)


def _losses(steps: int) -> Iterator[Line]:
    every = steps // 30
    line = partial(Line, section=f"Loss above DDP's at equal tokens, H = {every}", unit="%")
    rounds = DiLoCo(every=every, outer_lr=1.0, outer_momentum=0.5)
    ddp, diloco, muon, muloco = (
        train(method, lr, steps=steps, optimizer=optimizer).loss
        for optimizer, rates in (("adamw", (0.005, 0.005)), ("muon", (0.01, 0.007)))
        for method, lr in zip((SSGD(), rounds), rates, strict=True)
    )
    gap = 100 * (diloco / ddp - 1)
    yield line(name="DiLoCo", ours=gap, published=6.3, kind="claim", at_most=6.3, series="DiLoCo")
    halved = partial(line, kind="claim", at_most=round(gap / 2, 2))
    yield halved(name="MuLoCo: half of DiLoCo's", ours=100 * (muloco / ddp - 1))
    yield halved(name="the same above DDP with Muon", ours=100 * (muloco / muon - 1))


def _exchange() -> Iterator[Line]:
    section = "The float32 model over one message of SparseLoCo, headers and tables included"
    line = partial(Line, section=section, published=146, kind="claim", at_least=200, series="bytes")
    task, rounds = Text(), 3
    size = sum(param.nbytes for param in task.model().parameters())
    sent = train(SparseLoCo(every=10), 0.005, steps=10 * rounds, workers=2, task=task).sent
    yield line(name="the task text, counted", ours=size * rounds / sent, basis="trained")
    found = simulate(scene_of(124_000_000, 0.4, 125e6), SparseLoCo(every=10))
    message = 10 * found.bytes_per_step / (WORKERS - 1)
    yield line(name="124M parameters, uniform indices", ours=4 * 124e6 / message)


def _streaming() -> Iterator[Line]:
    line = partial(Line, section="Streaming with 4 fragments beside DiLoCo, H = 40", kind="claim")
    scene, plain = scene_of(124_000_000, 0.4, 125e6), {"every": 40}
    whole = simulate(scene, "diloco", plain)

    def longest_stall(method: str, **settings: int) -> float:
        spans = trace(scene, method, plain | settings, 80)[1]
        own = [(a, b) for rank, what, a, b in spans if (rank, what) == (0, "compute")]
        steps = sorted((a, b) for a, b in own if b - a > 0.1)  # not those of an optimizer
        return max(after[0] - before[1] for before, after in itertools.pairwise(steps))

    ratio = longest_stall("diloco") / longest_stall("streaming", bits=32, delay=0)
    yield line(name="times smaller bursts", ours=ratio, published=4, tolerance=0.05)
    late = simulate(scene, "streaming", plain | {"bits": 32, "delay": 4})
    hidden = 100 * (1 - late.exposed / whole.exposed)
    yield line(name="% hidden: 1.5 s behind a delay of 4 steps", ours=hidden, at_least=90)
    fewer = whole.bytes_per_step / simulate(scene, "streaming", plain).bytes_per_step
    yield line(name="times fewer bytes with 4 bits", ours=fewer, published=8, tolerance=0.05)
