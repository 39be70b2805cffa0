"""The contract of a task: what is learned, on which data, and how well.

A task knows nothing of workers, methods or time. It hands out data, a fresh model and a loss; the
worker cuts the batches and the run asks for evaluations.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from functools import cached_property
from typing import ClassVar, TypeAlias

import torch
from torch import nn

Split: TypeAlias = tuple[torch.Tensor, torch.Tensor]
"""Inputs and targets; the first dimension of both counts the samples."""


class Task(ABC):
    """A model with its data and its loss, which thinwire trains in its own loop.

        class Signs(tw.Task):
            name = "signs"
            def train_data(self): return X[:1000], Y[:1000]
            def test_data(self): return X[1000:], Y[1000:]
            def model(self): return nn.Linear(8, 2)
            def loss(self, model, x, y): return F.cross_entropy(model(x), y)
            def evaluate(self, model):
                x, y = self.test_data()
                accuracy = (model(x).argmax(1) == y).float().mean()
                return accuracy.item(), self.loss(model, x, y).item()

    A subclass needs a `name` and these five methods. Commands take it as `--task module:Class`.
    For a classifier, `thinwire.tasks.AbstractClassification` provides `loss` and `evaluate`.

    If a task has settings, make it a frozen dataclass with the settings as fields. Every process
    builds the task again, so its data and its model must depend on those fields alone.

    Attributes:
        name: the task's name in tables and records.
        uses_rngs: the global random generators that `loss` uses, as for dropout or augmentation.
            The choices are "torch", "numpy" and "random". A simulation keeps a separate state of
            these generators for each worker. `model` may use all three.
        timing_only: whether the model is on the meta device, so that its steps are timed but not
            computed.
    """

    name: ClassVar[str]
    uses_rngs: ClassVar[tuple[str, ...]] = ("torch",)
    timing_only: ClassVar[bool] = False

    @abstractmethod
    def train_data(self) -> Split:
        """Return the training inputs and targets: the same two CPU tensors at each call."""

    @abstractmethod
    def test_data(self) -> Split:
        """Return the test inputs and targets: the same two CPU tensors at each call."""

    @abstractmethod
    def model(self) -> nn.Module:
        """Build a new model in training mode, with randomness only from torch's global seed."""

    @abstractmethod
    def loss(self, model: nn.Module, x: torch.Tensor, y: torch.Tensor) -> torch.Tensor:
        """Return the mean loss of a batch, as a scalar on which `backward` can be called.

        It must not be a sum, because thinwire weights each worker's gradient by its batch size.
        """

    @abstractmethod
    def evaluate(self, model: nn.Module) -> tuple[float, float]:
        """Return the accuracy, from 0 to 1, and the mean loss on the test data.

        It must not change parameters, buffers, the modules' modes or any random generator.
        """

    @property
    def num_train(self) -> int:
        """The number of training samples."""
        return len(self.train_data()[1])

    @property
    def flops_per_sample(self) -> float:
        """The floating-point operations of one sample's forward pass; a multiply-add counts two.

        torch counts the matrix products and convolutions on meta tensors, so nothing is computed
        and no random number is drawn. A backward pass takes about twice as many operations.
        """
        return self._flops_per_sample

    @cached_property
    def _flops_per_sample(self) -> float:
        from torch.utils.flop_counter import FlopCounterMode  # a quarter second that few need

        with torch.random.fork_rng(devices=[]):
            model = self.model().to("meta").eval()
        x, y = (tensor[:1].to("meta") for tensor in self.train_data())
        with torch.no_grad(), FlopCounterMode(display=False) as counter:
            self.loss(model, x, y)
        return float(counter.get_total_flops())
