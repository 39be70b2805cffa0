"""The workloads of advice.py. Each trains in seconds on one core."""

from __future__ import annotations

import copy
from dataclasses import dataclass
from functools import cached_property
from pydoc_data.topics import topics
from typing import NamedTuple

import torch
import torch.nn.functional as F
from torch import nn

from thinwire.tasks import Task
from thinwire.tasks.base import Split
from thinwire.tasks.classification import AbstractClassification
from thinwire.tasks.images import FashionMnist
from thinwire.tasks.text import Shakespeare


class Adapted(nn.Module):
    """A frozen layer with a LoRA adapter of rank 8."""

    def __init__(self, base: nn.Linear):
        super().__init__()
        self.base = base
        self.lora_A = nn.Linear(base.in_features, 8, bias=False)
        self.lora_B = nn.Linear(8, base.out_features, bias=False)
        nn.init.zeros_(self.lora_B.weight)

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        return self.base(x) + 2 * self.lora_B(self.lora_A(x))


@dataclass(frozen=True, kw_only=True)
class FineTune(Shakespeare):
    """A GPT that has learned Python's language reference is adapted to the plays."""

    @cached_property
    def base(self) -> nn.Module:
        known = set(self.decode(torch.arange(self.vocabulary)))
        text = " ".join("".join(filter(known.__contains__, "".join(topics.values()))).split())
        rows = self.encode(text).unfold(0, self.context + 1, self.context)
        with torch.random.fork_rng(devices=[]), torch.enable_grad():
            torch.manual_seed(0)
            model = Shakespeare.model(self)
            optimizer = torch.optim.AdamW(model.parameters(), 0.005)
            for batch in rows[torch.randint(len(rows), (500, 8))]:
                self.loss(model, batch[:, :-1], batch[:, 1:]).backward()
                optimizer.step()
                optimizer.zero_grad()
        return model.requires_grad_(False)

    def model(self) -> nn.Module:
        model = copy.deepcopy(self.base)
        for name, layer in list(model.named_modules()):
            if isinstance(layer, nn.Linear):
                model.set_submodule(name, Adapted(layer))
        return model


class Clothes(AbstractClassification):
    """A CNN on Fashion-MNIST at 14 × 14 pixels."""

    name, uses_rngs = "clothes", ()

    @cached_property
    def splits(self) -> list[Split]:
        full = FashionMnist(train_limit=30_000, test_limit=1000)
        both = full.train_data(), full.test_data()
        return [((F.avg_pool2d(x.float(), 2) - 73) / 81, y) for x, y in both]

    def train_data(self) -> Split:
        return self.splits[0]

    def test_data(self) -> Split:
        return self.splits[1]

    def model(self) -> nn.Module:
        return nn.Sequential(
            *(nn.Conv2d(1, 16, 3, 2, 1), nn.ReLU(), nn.Conv2d(16, 32, 3, 2, 1), nn.ReLU()),
            *(nn.Flatten(), nn.Linear(512, 48), nn.ReLU(), nn.Linear(48, 10)),
        )


class DenseClothes(Clothes):
    """A perceptron on the same images."""

    def model(self) -> nn.Module:
        hidden = nn.Linear(196, 96), nn.GELU(), nn.Linear(96, 64), nn.GELU()
        return nn.Sequential(nn.Flatten(), *hidden, nn.Linear(64, 10))


class RowReader(nn.Module):
    """An LSTM over the rows of an image."""

    def __init__(self) -> None:
        super().__init__()
        self.rows, self.classes = nn.LSTM(14, 64, batch_first=True), nn.Linear(64, 10)

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        return self.classes(self.rows(x[:, 0])[0][:, -1])


class RowClothes(Clothes):
    """The planner's table of losses doesn't have it."""

    def model(self) -> nn.Module:
        return RowReader()


class Workload(NamedTuple):
    """DDP's best loss after `steps` is the target; the search for learning rates starts at `lr`.
    A batch takes the fastest machine `step_time` seconds."""

    task: Task
    machines: int
    batch: int
    steps: int
    optimizer: str
    lr: float
    step_time: float


WORKLOADS = {
    "gpt": Workload(Shakespeare(), 4, 4, 320, "adamw", 0.005, 0.005),
    "lora": Workload(FineTune(), 2, 4, 160, "adamw", 0.01, 0.008),
    "cnn": Workload(Clothes(), 4, 16, 320, "sgd", 0.04, 0.005),
    "mlp": Workload(DenseClothes(), 3, 16, 400, "adam", 0.004, 0.004),
    "lstm": Workload(RowClothes(), 2, 16, 400, "adamw", 0.01, 0.004),
}
