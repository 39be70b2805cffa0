"""What training.py compares: its workloads, its links, and the settings of one run."""

from __future__ import annotations

from dataclasses import dataclass, field, replace
from pathlib import Path

HERE = Path(__file__).resolve().parent

LINKS = {"cable": 940e6, "Wi-Fi": 145e6}
"""The real links in bit/s. Their latency is under 1 % of a step, and is left out."""

ONE_PC = "none"
"""In place of a link: `share` takes `--devices`, and the peers talk over loopback."""

LIMIT_STEPS = 30
"""Those that two copies of `python` take side by side, unless they are timed in turns."""

PEERS = {"ddp": "DDP", "torchft": "torchft"}
TOLERANCE = 0.005
"""How far a peer's held-out loss may lie above that of `python`."""

LOGGING_STEPS = 10
"""Both scripts log the training loss after the first step, and at each multiple of this."""


@dataclass(frozen=True, kw_only=True)
class Workload:
    """A script that takes the arguments DATA STEPS SEED, and the GPU training that it stands for.

    Args:
        model: The pretrained model's name on the hub.
        steps: The default length, which takes one core about five minutes.
        values: The number of trained values.
        batch: The micro-batches or rows of a step, which the peers divide by hand.
        unequal_parts: Each peer's parts on hosts of 2:1.
        gpu_values: The number of trained values in the GPU's training.
        gpu_step: The seconds of a step there.
        arguments: The script's further arguments.
    """

    script: Path
    model: str
    steps: int
    values: int
    batch: int
    unequal_parts: dict[str, list[int]]
    gpu_values: float
    gpu_step: float
    arguments: tuple[str, ...] = ()

    def rate(self, link: str, step: float) -> str:
        """The rate at which an exchange lasts as many steps of `step` seconds as on the GPU."""
        scale = (self.values / step) / (self.gpu_values / self.gpu_step)
        return f"{LINKS[link] * scale / 1e3:.0f}kbit"


WORKLOADS = {
    # Unsloth's notebook for Llama 8B on a T4: an exchange lasts 0.19 steps, or 1.2 on Wi-Fi.
    "lora": Workload(
        script=HERE.parents[1] / "examples/finetune_plain.py",
        model="distilbert/distilgpt2",
        steps=180,
        values=589_824,
        batch=4,
        unequal_parts={"ddp": [3, 1], "torchft": [2, 1]},
        gpu_values=42e6,
        gpu_step=7.7,
    ),
    # Ultralytics' YOLOv8s on an RTX 3060: an exchange lasts 0.46 steps, or 3.0 on Wi-Fi.
    "images": Workload(
        script=HERE / "_training_images.py",
        model="timm/resnet18.a1_in1k",
        steps=280,
        values=11_181_642,
        batch=64,
        unequal_parts={"ddp": [43, 21], "torchft": [43, 21]},
        gpu_values=11.2e6,
        gpu_step=0.83,
    ),
}
# The same steps in four calls of 16 images, as Ultralytics takes them by default.
WORKLOADS["four-calls"] = replace(WORKLOADS["images"], arguments=("16",))


@dataclass(frozen=True)
class Case:
    """The settings of one run.

    Args:
        steps: The steps that one PC takes.
        way: "python", "limit", a peer, or "share" followed by its flags.
        hosts: "equal" or "2:1".
        parts: A peer's micro-batches or rows, for each host.
        tuned: torchft's settings.
        length: A peer's samples over those of one PC.
    """

    workload: str
    steps: int
    seed: int = 0
    way: str = "python"
    link: str = ""
    hosts: str = ""
    parts: list[int] = field(default_factory=list)
    tuned: dict[str, float] = field(default_factory=dict)
    length: float = 1.0

    @property
    def steps_taken(self) -> int:
        """The optimizer's steps. A peer's differ with its length and its batch."""
        if self.way == "limit" and self.link != ONE_PC:
            return min(self.steps, LIMIT_STEPS)
        batch = WORKLOADS[self.workload].batch
        return round(self.steps * self.length * batch / (sum(self.parts) or batch))
