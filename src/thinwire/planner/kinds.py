"""What kind of training a model and its optimizer make.

torch is imported only by the functions, so that a plan is printed at once.
"""

from __future__ import annotations

import math
import statistics
from collections.abc import Sequence
from typing import TYPE_CHECKING, Any, NamedTuple

if TYPE_CHECKING:
    import torch
    from torch import nn

    from thinwire.tasks import Task

_ADAPTED_SIZE = 0.05
"""Stands for the size of an adapter's weights, half of which begin at zero."""


class Kind(NamedTuple):
    """What the rule reads from a model and its optimizers.

    Args:
        optimizer: its name in lower case.
        peak: the highest learning rate; 0 if there is none.
        size: of the weights, from `size_of_weights`.
        adapters: whether most of the model is frozen.
        embeddings: see `mostly_embeddings`.
    """

    optimizer: str
    peak: float
    size: float
    adapters: bool
    embeddings: bool

    @property
    def rate(self) -> float:
        """See `relative_rate`."""
        size = max(self.size, _ADAPTED_SIZE) if self.adapters else self.size
        return relative_rate(self.optimizer, self.peak, size)

    def fields(self, steps: int | None) -> dict[str, Any]:
        """Those of a `Situation`, for so many steps of each machine; None if they are unknown."""
        return {"steps": steps, "embeddings": self.embeddings, "rate": self.rate}


def kind_of(
    model: nn.Module, optimizers: Sequence[torch.optim.Optimizer], trained: int, peak: float = 0.0
) -> Kind:
    """Of a model with so many trained parameters, whose schedulers reach this rate."""
    name = type(optimizers[0]).__name__.lower()
    return _kind(model, name, max(peak, *map(peak_rate, optimizers)), trained)


def kind_of_task(task: Task, optimizer: str, peak: float) -> Kind:
    """Of a task's model, alike in all processes."""
    import torch

    with torch.random.fork_rng(devices=[]):
        torch.default_generator.manual_seed(0)
        model = task.model()
    trained = sum(param.numel() for param in model.parameters() if param.requires_grad)
    return _kind(model, optimizer, peak, trained)


def _kind(model: nn.Module, optimizer: str, peak: float, trained: int) -> Kind:
    return Kind(
        optimizer=optimizer,
        peak=peak,
        size=size_of_weights(model),
        adapters=2 * trained < sum(param.numel() for param in model.parameters()),
        embeddings=mostly_embeddings(model),
    )


def relative_rate(optimizer: str, rate: float, size: float) -> float:
    """The share of its size by which a step can move a weight; 0 if that is unknown.

    Adam moves a weight by about the learning rate in a step at most. Other optimizers' rates say
    nothing of the kind.

    Args:
        optimizer: its name in lower case.
        rate: the highest learning rate.
        size: of the weights, from `size_of_weights`.

    >>> relative_rate("adamw", 0.004, 0.05), relative_rate("sgd", 0.004, 0.05)
    (0.08, 0.0)
    """
    return rate / size if "adam" in optimizer and size else 0.0


def peak_rate(optimizer: torch.optim.Optimizer) -> float:
    """The highest learning rate that the optimizer knows of, also during a warm-up."""
    groups, keys = (optimizer.defaults, *optimizer.param_groups), ("lr", "initial_lr", "max_lr")
    return max(float(group.get(key) or 0.0) for group in groups for key in keys)


def size_of_weights(model: nn.Module) -> float:
    """The median root mean square of the trained matrices; 0 if there are none."""
    trained = (x.detach() for x in model.parameters() if x.requires_grad and not x.is_meta)
    sizes = [float(x.norm()) / math.sqrt(x.numel()) for x in trained if x.dim() > 1 and x.numel()]
    return statistics.median(sizes) if sizes else 0.0


def mostly_embeddings(model: nn.Module) -> bool:
    """Whether nine tenths of the trained parameters are only looked up, as in a recommender. An
    embedding that is tied to an output layer isn't."""
    from torch import nn

    dense, numel = set(), {id(x): x.numel() for x in model.parameters() if x.requires_grad}
    for module in model.modules():
        if not isinstance(module, nn.Embedding | nn.EmbeddingBag):
            dense.update(map(id, module.parameters(recurse=False)))
    return 10 * sum(count for key, count in numel.items() if key in dense) < sum(numel.values())
