"""The tiny problems of quantization.py, which need no download.

torch's global generator chooses the first trained values and the batches. The data and the frozen
weights are the same for all seeds.
"""

from __future__ import annotations

import copy
import functools
from pathlib import Path
from typing import Protocol

import torch
from sklearn.datasets import load_digits
from torch import Tensor, nn
from torch.nn import functional

_TEXT = Path(__file__).resolve().parents[2] / "LICENSE"
_LENGTH = 24
_WIDTH = 32


class Problem(Protocol):
    model: nn.Module

    def loss(self, model: nn.Module) -> Tensor:
        """That of a new batch, for the model or a copy of it."""
        ...

    def held_out_loss(self) -> Tensor: ...


class Lora(nn.Module):
    def __init__(self, base: nn.Linear):
        super().__init__()
        self.base = base.requires_grad_(False)
        self.down = nn.Linear(base.in_features, 4, bias=False)
        self.up = nn.Linear(4, base.out_features, bias=False)
        nn.init.zeros_(self.up.weight)

    def forward(self, x: Tensor) -> Tensor:
        return self.base(x) + self.up(self.down(x))


class Gpt(nn.Module):
    """One block, which predicts the next byte."""

    def __init__(self) -> None:
        super().__init__()
        self.tokens = nn.Embedding(128, _WIDTH)
        self.positions = nn.Parameter(torch.zeros(_LENGTH, _WIDTH))
        sizes = {"qkv": (1, 3), "mix": (1, 1), "wide": (1, 4), "narrow": (4, 1)}
        self.linears = nn.ModuleDict(
            {name: nn.Linear(_WIDTH * a, _WIDTH * b) for name, (a, b) in sizes.items()}
        )
        self.head = nn.Linear(_WIDTH, 128)

    def forward(self, rows: Tensor) -> Tensor:
        linears = self.linears
        norm = functools.partial(functional.layer_norm, normalized_shape=[_WIDTH])
        x = self.tokens(rows[:, :-1]) + self.positions
        query, key, value = linears["qkv"](norm(x)).chunk(3, -1)
        attended = functional.scaled_dot_product_attention(query, key, value, is_causal=True)
        x = x + linears["mix"](attended)
        x = x + linears["narrow"](linears["wide"](norm(x)).relu())
        return functional.cross_entropy(self.head(norm(x)).flatten(0, 1), rows[:, 1:].flatten())


class Language:
    """A GPT learns the bytes of this project's licence from scratch, with 4 samples in a step."""

    def __init__(self, is_reversed: bool = False):
        text = torch.tensor(list(b" ".join(_TEXT.read_bytes().split()))).clamp(max=127)
        rows = (text.flip(0) if is_reversed else text).unfold(0, _LENGTH + 1, _LENGTH + 1)
        is_held_out = torch.arange(len(rows)) % 5 == 0
        self._train = rows[~is_held_out]
        self._held_out = rows[is_held_out]
        self.model = Gpt()

    def loss(self, model: nn.Module) -> Tensor:
        return model(self._train[torch.randint(len(self._train), (4,))])

    def held_out_loss(self) -> Tensor:
        return self.model(self._held_out)


@functools.cache
def _pretrained() -> Gpt:
    with torch.random.fork_rng(devices=[]):
        torch.manual_seed(0)
        problem = Language(is_reversed=True)
        optimizer = torch.optim.AdamW(problem.model.parameters(), 0.005)
        for _ in range(300):
            problem.loss(problem.model).backward()
            optimizer.step()
            optimizer.zero_grad()
    return problem.model.requires_grad_(False)


class LanguageLora(Language):
    """LoRA teaches the text to a GPT that has learnt it backwards."""

    def __init__(self) -> None:
        super().__init__()
        self.model = copy.deepcopy(_pretrained())
        self.model.linears.update({name: Lora(x) for name, x in self.model.linears.items()})


class Digits:
    """Three layers classify scikit-learn's digits, with 32 samples in a step."""

    def __init__(self) -> None:
        images, labels = load_digits(return_X_y=True)
        self._images = torch.tensor(images).float() / 16
        self._labels = torch.tensor(labels)
        self.model = nn.Sequential(
            nn.Linear(64, 64), nn.ReLU(), nn.Linear(64, 64), nn.ReLU(), nn.Linear(64, 10)
        )

    def loss(self, model: nn.Module) -> Tensor:
        rows = torch.randint(1300, (32,))
        return functional.cross_entropy(model(self._images[rows]), self._labels[rows])

    def held_out_loss(self) -> Tensor:
        return functional.cross_entropy(self.model(self._images[1300:]), self._labels[1300:])


class Residual(nn.ModuleList):
    def forward(self, x: Tensor) -> Tensor:
        for layer in self:
            x = x + layer(x).tanh() / 2
        return x


class RegressionLora:
    """LoRA on three random residual layers learns a fixed function, from one sample in a step."""

    def __init__(self) -> None:
        with torch.random.fork_rng(devices=[]):
            torch.manual_seed(0)
            bases = [nn.Linear(16, 16) for _ in range(3)]
            self._held_out = torch.randn(100, 64, 16)
        self.model = Residual(map(Lora, bases))

    def loss(self, model: nn.Module) -> Tensor:
        return _regression_loss(model, torch.randn(1, 64, 16))

    def held_out_loss(self) -> Tensor:
        return _regression_loss(self.model, self._held_out)


def _regression_loss(model: nn.Module, x: Tensor) -> Tensor:
    return functional.mse_loss(model(x), x + x.roll(1, -1).tanh() / 2)
