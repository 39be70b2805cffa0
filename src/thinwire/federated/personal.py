"""Personalized models: after the rounds, each client fine-tunes the global model on its own data.

Nothing here is sent anywhere, so it is the same in a simulation and at a real site.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

from torch import nn

from thinwire.errors import InputError
from thinwire.federated.client import Client, State
from thinwire.federated.message import Message, numbered
from thinwire.federated.settings import Settings
from thinwire.federated.workload import Workload, build_model
from thinwire.seeds import seed_for

if TYPE_CHECKING:
    from thinwire.federated.simulation import Result

_KEPT = "batch optimizer keep_optimizer momentum weight_decay decay clip balance"


@dataclass(frozen=True, kw_only=True)
class Personalization:
    """How a client fine-tunes. It trains the layers that the rounds trained, with their optimizer.

    Args:
        epochs: passes over the client's training samples. The learning rate decays over them as
            it did over the rounds.
        lr: the first epoch's learning rate; by default the first round's.
    """

    epochs: int
    lr: float | None = None

    def __post_init__(self) -> None:
        if self.epochs < 1:
            raise InputError(f"personalize = {self.epochs}: give at least 1 epoch, or 0 for none")
        if self.lr is not None and not 0 < self.lr < float("inf"):
            raise InputError(f"personal_lr = {self.lr}: it must be above 0 and finite")


def personalization_of(epochs: int, lr: float | None, settings: Settings) -> Personalization | None:
    """What the options --personalize and --personal-lr ask of a run with these settings."""
    if not epochs:
        if lr is not None:
            raise InputError("personal_lr has no effect without personalize")
        return None
    if settings.epsilon is not None:
        raise InputError(
            "personalize trains on each client's images without noise, so its models would not be "
            "within the budget of epsilon: leave one of them out"
        )
    return Personalization(epochs=epochs, lr=lr)


class FineTuner:
    """Fine-tunes `model` in place, from whatever weights it has. `settings` are the rounds'."""

    def __init__(
        self, workload: Workload, model: nn.Module, settings: Settings, how: Personalization
    ):
        kept = {key: getattr(settings, key) for key in _KEPT.split()}
        local = Settings(rounds=how.epochs, lr=how.lr or settings.lr, **kept)
        self._client, self._epochs = Client(workload, model, local), how.epochs
        self._seed = settings.seed

    def tune(self, name: str, index: Any) -> str:
        """Train on a client's samples. Returns "", or why it failed and left the model as it is."""
        weights, problem, state = self._client.weights, "", State()
        params_P, buffers = weights.read()
        tensors = {"params": params_P} | numbered("buffers", buffers)
        for epoch in range(1, self._epochs + 1):
            seed = seed_for(self._seed, "personalize", epoch, name)
            job = Message(tensors, {"round": epoch, "seed": seed, "model": weights.digest})
            reply, state = self._client.train(job, index, state)
            tensors = reply.tensors
            if problem := reply.info.get("error", ""):
                weights.write(params_P, buffers)
                break
        weights.model.zero_grad()
        weights.model.eval()
        return problem


def personalized(
    workload: Workload,
    parts: Mapping[str, Any],
    settings: Settings,
    result: Result,
    how: Personalization,
) -> Iterator[tuple[str, nn.Module, str]]:
    """Fine-tune the result of `simulate` for each client, with FedBN from its own layers.

    Yields:
        A client's name, its model, and "" or why the model could not be fine-tuned. All clients
        share one model object, so score, save or copy it before taking the next.
    """
    start = {key: x.to("cpu", copy=True) for key, x in result.model.state_dict().items()}
    model = build_model(workload, settings)
    tuner = FineTuner(workload, model, settings, how)
    try:
        for name, index in parts.items():
            model.load_state_dict(start | result.local.get(name, {}))
            yield name, model, tuner.tune(name, index)
    finally:  # the workload's model may be the result's
        model.load_state_dict(start)
