"""What speed.py compares: its scripts, and the hosts that they run on."""

from __future__ import annotations

import json
from dataclasses import asdict, dataclass, replace
from pathlib import Path

from sharing import _speed_limits as limits

HERE = Path(__file__).resolve().parent

WARM_UP = 20
"""Steps that aren't timed, since they hold the first checks."""

PERIOD = 50
"""Steps that are timed. The check recurs once in so many."""

STEPS_ALONE = 10
"""`python` and DDP have no checks, so this many steps show their time."""


@dataclass(frozen=True, kw_only=True)
class Sleeping:
    """The settings of `_sleeping_script.py`.

    Args:
        seconds: What the passes of a whole step take on the first host.
        forward: The fraction of that in the forward passes.
        samples: The samples in one call of the model.
        calls: The calls in a step.
        weights: The trained values.
        tensors: The tensors that hold them.
        is_contrastive: Whether the loss ties the samples together, so that a call can't be split.
        on_gpu: Whether a simulated GPU takes the place of the sleeps. Samples are then images.
    """

    seconds: float
    forward: float = 1 / 3
    samples: int = 1
    calls: int = 1
    weights: int = 16_384
    tensors: int = 4
    layers: int = 4
    in_trainer: bool = False
    is_contrastive: bool = False
    is_lora: bool = False
    on_gpu: bool = False
    steps: int = WARM_UP + PERIOD
    timed: int = PERIOD

    @property
    def files(self) -> list[Path]:
        """Those that the first host needs."""
        return [HERE / "_sleeping_script.py"]

    @property
    def words(self) -> list[str]:
        """The script and its arguments."""
        return [self.files[0].name, json.dumps(asdict(self))]

    def limit(self, speeds: tuple[float, ...]) -> float:
        """The speed-up of this script's way, if only the passes took time."""
        if self.samples > 1 and not self.is_contrastive:
            return sum(speeds)
        if self.in_trainer:
            return limits.by_micro_batches(speeds, self.calls)
        if self.calls == 1 and self.is_lora:
            return limits.delayed(speeds, self.forward)
        return limits.alternating(speeds, self.calls, self.forward)


@dataclass(frozen=True, kw_only=True)
class Llama:
    """The settings of `_real_size_script.py`, or else of `_real_size_loop.py`.

    Its steps are long, so only a few are timed, between two checks.
    """

    seconds: float = 4.0
    samples: int = 2
    calls: int = 6
    in_trainer: bool = True
    has_real_bytes: bool = False
    steps: int = 22
    timed: int = 6

    @property
    def files(self) -> list[Path]:
        """Those that the first host needs."""
        return [HERE / f"_real_size{part}.py" for part in ("_script", "_loop", "")]

    @property
    def words(self) -> list[str]:
        """The script and its arguments."""
        script = self.files[0 if self.in_trainer else 1]
        return [script.name, *map(str, (self.seconds, self.samples, self.calls, self.steps))]

    def limit(self, speeds: tuple[float, ...]) -> float:
        """The speed-up of this script's way, if only the passes took time."""
        same = Sleeping(seconds=self.seconds, samples=self.samples, calls=self.calls, is_lora=True)
        return replace(same, in_trainer=self.in_trainer).limit(speeds)


@dataclass(frozen=True)
class Scenario:
    """A script on its hosts.

    Args:
        speeds: Each host's speed over the first host's.
        in_one_pc: Whether the hosts are those of `--devices`, and not PCs that join.
        rate: That of each PC's link.
        round_trip: The link's latency in seconds.
        options: Those of `thinwire share`, beyond the ones that choose the hosts.
        has_ddp: Whether DDP runs beside `share`.
    """

    script: Sleeping | Llama
    speeds: tuple[float, ...] = (1, 1)
    in_one_pc: bool = False
    rate: str = "940mbit"
    round_trip: float = 0.0
    options: str = ""
    has_ddp: bool = False


_RESNET = Sleeping(seconds=0.4, samples=32, weights=11_000_000, tensors=64, layers=8)
_GPT = Sleeping(seconds=1.5, samples=32, weights=124_000_000, tensors=144, layers=12)
# YOLO11n's defaults. Its loss is divided by a sum over the batch, so its calls aren't split either.
_YOLO = Sleeping(
    seconds=4 * 0.22,
    forward=0.4,
    samples=16,
    calls=4,
    weights=2_600_000,
    tensors=256,
    layers=8,
    is_contrastive=True,
    on_gpu=True,
)

ONE_PC = {
    "11M weights, 0.4 s": Scenario(_RESNET, in_one_pc=True, has_ddp=True),
    "124M weights, 1.5 s": Scenario(_GPT, in_one_pc=True, has_ddp=True),
    "YOLO, four calls of 0.22 s with 79 MB each": Scenario(_YOLO, in_one_pc=True),
}

_FAST = Llama(seconds=1.5, samples=1, calls=4, steps=28)
_FOUR_CALLS = Llama(seconds=6, samples=1, calls=4, in_trainer=False, steps=12)
_ONE_CALL = Llama(seconds=1.5, samples=1, calls=1, in_trainer=False, steps=46, timed=18)
_STALE = "--bits 2 --delay"

LLAMA = {
    "Llama, one PC, scaled bytes": Scenario(Llama(), in_one_pc=True),
    "Llama, one PC, real bytes": Scenario(Llama(has_real_bytes=True), in_one_pc=True),
    "Llama, cable": Scenario(Llama(), options="--bits 4"),
    "Llama, Wi-Fi": Scenario(Llama(), rate="145mbit", round_trip=0.005, options=_STALE),
    "Llama, between homes": Scenario(Llama(), rate="50mbit", round_trip=0.03, options=_STALE),
    "Llama, a joiner of half the speed": Scenario(Llama(), (1, 0.5)),
    "Llama, fast GPUs on a cable": Scenario(_FAST, options="--bits 4"),
    "Llama, a fast GPU that nobody joins": Scenario(_FAST, (1,)),
    "Llama, a loop with four calls": Scenario(_FOUR_CALLS),
    "Llama, a loop with one call": Scenario(_ONE_CALL, options="--delay"),
    "Llama, a loop with four calls, half the speed": Scenario(_FOUR_CALLS, (1, 0.5)),
    "Llama, a loop with one call, half the speed": Scenario(_ONE_CALL, (1, 0.5), options="--delay"),
}

EXCHANGE = Scenario(replace(_FAST, steps=15), options="--parts 1:1 --bits 4")
"""For the time in Python, which doesn't depend on the GPU's."""

WAYS = {
    "a batch split by samples": Sleeping(seconds=2.0, samples=56),
    "a Trainer with 8 micro-batches": Sleeping(seconds=2.0, calls=8, in_trainer=True),
    "a loop of 8 calls": Sleeping(seconds=1.6, calls=8),
    "a contrastive loss in a Trainer": Sleeping(
        seconds=1.0, samples=8, in_trainer=True, is_contrastive=True
    ),
    "LoRA with a batch of one": Sleeping(seconds=1.0, is_lora=True),
    "a batch of one without LoRA": Sleeping(seconds=1.0),
}

SPEEDS = {
    **{f"{count} hosts": (1,) * count for count in (2, 3, 4, 8)},
    "1 : 0.5 : 0.25": (1, 0.5, 0.25),
    "1 : 3": (1, 3),
}

MANY_HOSTS = {
    f"{way}, {hosts}": Scenario(script, speeds, options="--delay" if script.is_lora else "")
    for way, script in WAYS.items()
    for hosts, speeds in SPEEDS.items()
}

TABLES = {"pc": ONE_PC, "llama": LLAMA, "hosts": MANY_HOSTS}
