"""What is trained: a model, its loss and its score, on samples that are addressed by number."""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Iterable, Iterator, Mapping
from dataclasses import dataclass
from typing import Any, Protocol, runtime_checkable

import torch
from torch import nn
from torch.nn.functional import cross_entropy

from thinwire.federated.settings import Settings
from thinwire.seeds import seed_for


class Workload(Protocol):
    """A model with its training and test data."""

    def model(self) -> nn.Module:
        """A new model on its device, initialised from torch's global generator."""
        ...

    def loss(self, model: Any, index: torch.Tensor, /) -> torch.Tensor:
        """The mean loss of these training samples; may draw from torch's global generator."""
        ...

    def evaluate(self, model: Any, index: torch.Tensor | None = None, /) -> Mapping[str, Any]:
        """JSON values for these test samples, or all: "score" in 0..1, and any others."""
        ...


@runtime_checkable
class Prefetching(Protocol):
    """A workload that can load a batch while the model computes the one before."""

    def prefetch(self, index: torch.Tensor, /) -> None:
        """Begin to load these training samples, and return at once."""
        ...


@runtime_checkable
class Balancing(Protocol):
    """A workload whose loss can allow for the class shares of the client that trains."""

    def balance_for(self, index: torch.Tensor | None, /) -> None:
        """Allow for the classes of these training samples from now on; with None, for none."""
        ...


def announced(workload: Workload, batches: Iterable[torch.Tensor]) -> Iterator[torch.Tensor]:
    """The batches. A `Prefetching` workload hears of each one step before it is due."""
    waiting: list[torch.Tensor] = []
    prefetch = workload.prefetch if isinstance(workload, Prefetching) else lambda _: None
    for batch in batches:
        prefetch(batch)
        yield from waiting
        waiting = [batch]
    yield from waiting


@dataclass(frozen=True)
class TensorWorkload:
    """Classification of samples that are in memory, scored by accuracy.

    Args:
        build: makes the model.
        train: inputs and class numbers.
        test: likewise.
        device: of the model.
    """

    build: Callable[[], nn.Module]
    train: tuple[torch.Tensor, torch.Tensor]
    test: tuple[torch.Tensor, torch.Tensor]
    device: str | torch.device = "cpu"

    def model(self) -> nn.Module:
        """See `Workload`."""
        return self.build().to(self.device)

    def loss(self, model: nn.Module, index: torch.Tensor) -> torch.Tensor:
        """See `Workload`."""
        x, y = (each.index_select(0, index).to(self.device) for each in self.train)
        return cross_entropy(model(x), y)

    def evaluate(self, model: nn.Module, index: torch.Tensor | None = None) -> dict[str, Any]:
        """See `Workload`."""
        x, y = self.test if index is None else (each[index] for each in self.test)
        logits = torch.cat([model(part.to(self.device)).cpu() for part in x.split(256)])
        right = int((logits.argmax(1) == y).sum())
        return {"score": right / len(y), "loss": float(cross_entropy(logits, y))}


@contextlib.contextmanager
def seeded(seed: int, device: torch.device | None = None) -> Iterator[None]:
    """Seed torch's generators of the CPU and the device; the CPU's is restored afterwards."""
    before = torch.get_rng_state()
    # torch.manual_seed records a stack trace for each accelerator that is not in use.
    on_cpu = device is not None and device.type == "cpu"
    (torch.default_generator.manual_seed if on_cpu else torch.manual_seed)(seed)
    try:
        yield
    finally:
        torch.set_rng_state(before)


def build_model(workload: Workload, settings: Settings) -> nn.Module:
    """The run's initial model.

    With `share="head"` all is frozen except the child called head, heads, classifier or fc, or else
    the last layer that has parameters.
    """
    with seeded(seed_for(settings.seed, "model")):
        model = workload.model()
    if settings.share == "head":
        heads = [m for n, m in model.named_children() if n in ("head", "heads", "classifier", "fc")]
        heads = [m for m in heads if 0 < len([*m.parameters()]) < len([*model.parameters()])]
        layers = [m for m in model.modules() if list(m.parameters(recurse=False))]
        model.requires_grad_(False)
        (heads or layers)[-1].requires_grad_(True)
    return model
