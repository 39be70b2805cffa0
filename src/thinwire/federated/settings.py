"""The settings of a federated run, equal on the server and on every client."""

from __future__ import annotations

import math
from dataclasses import dataclass

from thinwire.errors import InputError
from thinwire.methods.averaging import SERVER_RATES, UpdateCodec
from thinwire.methods.ranges import check_at_least
from thinwire.worker.plan import Optimizer

_CHOICES = {
    "optimizer": ("sgd", "adam", "adamw"),
    "decay": ("none", "cosine", "linear"),
    "server": tuple(SERVER_RATES),
    "share": ("all", "no-norm", "head"),
}


@dataclass(frozen=True, kw_only=True)
class Settings:
    """FedAvg, and the options that turn it into its variants.

    Args:
        rounds: steps of the server.
        per_round: clients that train at a time; 0 is all.
        epochs: passes of a client over its data in a round.
        steps: local steps in a round, instead of epochs.
        batch: samples of a local step; 0 is all of a client's.
        optimizer: the clients': "sgd", "adam" or "adamw". Its state is reset each round.
        lr: its learning rate.
        momentum: of sgd.
        weight_decay: at least 0.
        decay: of the learning rate over the rounds: "none", "cosine" or "linear".
        clip: largest norm of a gradient; 0 is no limit.
        proximal: FedProx's μ, which adds μ/2 · ‖x − x_global‖² to the loss.
        server: "mean" (FedAvg), "momentum" (FedAvgM), "nesterov" or "adam" (FedAdam).
        server_lr: by default 1; 0.7 for nesterov and 0.01 for adam.
        server_momentum: also adam's β₁.
        share: "all"; "no-norm" keeps normalisation layers on the clients (FedBN); "head" freezes
            everything but the head.
        buffer: FedBuff: the server steps after so many updates, without waiting for the others.
        up: the codec of uploads, see `UpdateCodec`, or "none".
        down: the codec of downloads.
        deadline: seconds after which a client is left out; 0 is no limit.
        seed: of the model, the choice of clients and their batches.
    """

    rounds: int = 20
    per_round: int = 0
    epochs: int = 1
    steps: int = 0
    batch: int = 32
    optimizer: str = "sgd"
    lr: float = 0.05
    momentum: float = 0.9
    weight_decay: float = 0.0
    decay: str = "none"
    clip: float = 0.0
    proximal: float = 0.0
    server: str = "mean"
    server_lr: float | None = None
    server_momentum: float = 0.9
    share: str = "all"
    buffer: int = 0
    up: str = "none"
    down: str = "none"
    deadline: float = 0.0
    seed: int = 0

    def __post_init__(self) -> None:
        check_at_least(1, rounds=self.rounds, epochs=self.epochs)
        for key, value in vars(self).items():
            if key in _CHOICES and value not in _CHOICES[key]:
                raise InputError(f"{key} = {value!r}; valid: {', '.join(_CHOICES[key])}")
            limit = 1 if key.endswith("momentum") else math.inf
            if isinstance(value, int | float) and not 0 <= value < limit:
                raise InputError(f"{key} = {value}: it must be at least 0 and below {limit}")
            if key.endswith("lr") and value == 0:
                raise InputError(f"{key} = 0: it must be above 0")
        if self.steps and self.epochs != 1:
            raise InputError("epochs and steps both set the length of a round: give one of them")
        if self.optimizer != "sgd" and self.momentum not in (0, Settings.momentum):
            raise InputError(f"momentum = {self.momentum} has no effect with {self.optimizer}")
        if self.server == "mean" and self.server_momentum not in (0, Settings.server_momentum):
            raise InputError("server_momentum needs server = momentum, nesterov or adam")
        codec_of(self.up)
        codec_of(self.down)

    @property
    def name(self) -> str:
        """The published names of what these settings do.

        >>> Settings().name, Settings(server="adam", proximal=0.1).name
        ('FedAvg', 'FedAdam + FedProx')
        """
        used = {
            "FedBuff": self.buffer,
            "FedAvgM": self.server in ("momentum", "nesterov"),
            "FedAdam": self.server == "adam",
            "FedProx": self.proximal,
            "FedBN": self.share == "no-norm",
        }
        return " + ".join(name for name, on in used.items() if on) or "FedAvg"

    def check_clients(self, num_clients: int) -> None:
        """Raise an InputError if a round needs more clients than there are."""
        for key, count in (("per_round", self.per_round), ("buffer", self.buffer)):
            if max(count, 1) > num_clients:
                raise InputError(f"{key} = {count}, but there are {num_clients} clients")

    def rate(self, number: int) -> float:
        """The clients' learning rate in a round, counted from 1."""
        schedule = Optimizer(lr=self.lr, decay=self.decay)  # pyright: ignore[reportArgumentType]
        return schedule.rate(0, (number - 1) / self.rounds)


def codec_of(text: str) -> UpdateCodec | None:
    """The codec that `Settings.up` or `Settings.down` names."""
    return None if text == "none" else UpdateCodec(text)
