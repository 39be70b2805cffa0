"""A language model so small that a step takes about a millisecond."""

from __future__ import annotations

from dataclasses import dataclass
from functools import cached_property
from typing import ClassVar

import torch
import torch.nn.functional as F
from torch import nn

from thinwire.tasks.base import Split, Task
from thinwire.tasks.classification import accuracy_and_loss
from thinwire.tasks.text import Text

_CONTEXT = 8
_TARGETS = 4
_EMBEDDING = 16
_HIDDEN = 124
_TEST_SAMPLES = 4096
_TESTED_AT_ONCE = 256


@dataclass(frozen=True, kw_only=True)
class Characters(Task):
    """An MLP of 25,161 weights predicts a character of Shakespeare from the eight before it.

    A sample has four characters in a row. The text and its held-out tenth are those of `Text`.

    Args:
        train_limit: take only the first samples.
    """

    name: ClassVar[str] = "characters"
    uses_rngs: ClassVar[tuple[str, ...]] = ()
    train_limit: int | None = None

    def train_data(self) -> Split:
        """As `Task.train_data`: int64 of the shapes (n, 4, 8) and (n, 4)."""
        return self._splits[0]

    def test_data(self) -> Split:
        """As `Task.test_data`."""
        return self._splits[1]

    def model(self) -> nn.Module:
        """As `Task.model`."""
        return nn.Sequential(
            nn.Embedding(self._text.vocabulary, _EMBEDDING),
            nn.Flatten(-2),
            nn.Linear(_CONTEXT * _EMBEDDING, _HIDDEN),
            nn.ReLU(),
            nn.Linear(_HIDDEN, self._text.vocabulary),
        )

    def loss(self, model: nn.Module, x: torch.Tensor, y: torch.Tensor) -> torch.Tensor:
        """As `Task.loss`."""
        return F.cross_entropy(model(x.flatten(0, 1)), y.flatten())

    def evaluate(self, model: nn.Module) -> tuple[float, float]:
        """As `Task.evaluate`, by character."""
        return accuracy_and_loss(model, self.test_data(), _TESTED_AT_ONCE)

    @cached_property
    def _text(self) -> Text:
        return _Passages(context=_CONTEXT + _TARGETS - 1, train_limit=self.train_limit)

    @cached_property
    def _splits(self) -> list[Split]:
        passages = self._text.train_data(), self._text.test_data()
        return [(x.unfold(1, _CONTEXT, 1), y[:, -_TARGETS:]) for x, y in passages]


class _Passages(Text):
    max_tested: ClassVar[int] = _TEST_SAMPLES
