"""The settings of a federated run, equal on the server and on every client."""

from __future__ import annotations

import math
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field, fields
from typing import Any

from thinwire.errors import InputError
from thinwire.federated.privacy.budget import DELTA, check_budget
from thinwire.methods.astw import ASTW
from thinwire.methods.averaging import SERVER_RATES, UpdateCodec
from thinwire.methods.ranges import check_at_least
from thinwire.worker.plan import Optimizer

_CHOICES = {
    "optimizer": ("sgd", "adam", "adamw"),
    "decay": ("none", "cosine", "linear"),
    "server": tuple(SERVER_RATES),
    "share": ("all", "no-norm", "head"),
}

_WITH_EPSILON = ("rounds", "deadline", "seed", "min_sites", "secure", "epsilon", "delta", "balance")
_ASTW = ("astw_loop", "astw_deep", "astw_shallow", "astw_fade")
_NEED_EACH_UPDATE = ("up", "buffer", "astw")
_RECIPE = ("epochs", "batch", "optimizer", "lr", "momentum", "weight_decay", "decay", "clip")

SECURE_FROM = 3
"""Real sites from which a new run takes secure aggregation. Of two, each could work out the other's
values from the sum."""


@dataclass(frozen=True, kw_only=True)
class Settings:
    """FedAvg, and the options that turn it into its variants.

    Args:
        rounds: how often the clients do the work of `epochs` or `steps`.
        per_round: clients that train at a time; 0 is all.
        epochs: passes of a client over its data in a round.
        steps: local steps in a round, instead of epochs.
        averages: steps of the server in a round. A client's local steps are spread evenly over
            them, so there is more traffic but no more work. It takes at least one step for each.
        batch: samples of a local step; 0 is all of a client's.
        optimizer: the clients': "sgd", "adam" or "adamw".
        keep_optimizer: each client keeps its optimizer's state from round to round, and sends none
            of it. Otherwise the optimizer starts afresh in each round.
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
        min_sites: a round with fewer clients stops the run; see `fewest` for the default.
        secure: the server sees only the sum of the clients' updates.
        epsilon: the budget of differential privacy. A round is then one step of a linear head on
            all clients' clipped gradients, and the settings of local training don't apply.
        delta: of that budget.
        astw: ASTW: the deep layers go up in some rounds only, and the server averages every
            client's last upload, with less weight for older ones.
        astw_loop: rounds after which that pattern repeats.
        astw_deep: the first so many rounds of a loop upload all layers.
        astw_shallow: the share of the trained layers, from the first, that every round uploads.
        astw_fade: an upload's weight is divided by this for each round of its age.
        balance: train a classifier to answer as if all classes were equally common, which is what
            the balanced accuracy asks for. The workload must be `Balancing`.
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
    min_sites: int = 0
    secure: bool = False
    epsilon: float | None = None
    delta: float = DELTA
    astw: bool = False
    astw_loop: int = ASTW.loop
    astw_deep: int = ASTW.deep
    astw_shallow: float = ASTW.shallow
    astw_fade: float = ASTW.fade
    balance: bool = field(default=False, repr=False)  # stored runs are named by a hash of the repr
    keep_optimizer: bool = field(default=False, repr=False)
    averages: int = field(default=1, repr=False)

    def __post_init__(self) -> None:
        check_at_least(1, rounds=self.rounds, epochs=self.epochs, averages=self.averages)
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
        if self.averages > 1 and (self.buffer or self.astw):
            raise InputError(
                f"{'astw' if self.astw else 'buffer'} goes by rounds of one upload each, but "
                f"averages = {self.averages}: leave one of them out"
            )
        codec_of(self.up)
        codec_of(self.down)
        changed = [f.name for f in fields(self) if getattr(self, f.name) != f.default]
        self._check_privacy(changed)
        self._check_astw(changed)

    def _check_astw(self, changed: list[str]) -> None:
        for name in changed:
            if name in _ASTW and not self.astw:
                raise InputError(f"{name} has no effect without astw")
            if name in ("server", "server_lr", "buffer") and self.astw:
                raise InputError(
                    f"astw and {name} = {getattr(self, name)} both say how the server combines "
                    "the uploads: leave one of them out"
                )
        check_at_least(1, astw_deep=self.astw_deep, astw_fade=self.astw_fade)
        check_at_least(self.astw_deep, astw_loop=self.astw_loop)
        if not 0 < self.astw_shallow <= 1:
            raise InputError(
                f"astw_shallow = {self.astw_shallow}: it must be above 0 and at most 1"
            )

    def _check_privacy(self, changed: list[str]) -> None:
        if self.epsilon is not None:
            check_budget(self.epsilon, self.delta)
            check_with_epsilon(name for name in changed if name not in _RECIPE)
        elif "delta" in changed:
            raise InputError("delta has no effect without epsilon")
        for name in _NEED_EACH_UPDATE:
            if self.secure and name in changed:
                raise InputError(
                    f"{name} = {getattr(self, name)} needs each site's own update, and with secure "
                    "the server sees only their sum: leave one of them out"
                )
        if self.secure and self.min_sites == 1:
            raise InputError("min_sites = 1: secure aggregation needs at least 2 sites")
        if 0 < self.per_round < max(self.min_sites, 1 + self.secure):
            raise InputError(f"per_round = {self.per_round} is below min_sites, or 2 with secure")

    def against_secure(self) -> str:
        """The option that keeps a run from taking secure aggregation unasked, and why; or ""."""
        for name in _NEED_EACH_UPDATE:
            if getattr(self, name) != getattr(Settings, name):
                return f"--{name} needs each site's own update"
        if self.min_sites == 1:
            return "--min-sites 1 allows a round of one site"
        if 0 < self.per_round < SECURE_FROM:
            return f"--per-round {self.per_round} leaves too few sites in a sum"
        if self.epsilon is not None:
            # Sharing the noise is a choice: it weakens ε against another site, and needs all sites.
            return "with --epsilon each site adds all the noise itself. With --secure they share it"
        return ""

    def fewest(self, num_clients: int) -> int:
        """The clients that a round needs. Where they share the noise, that is all by default."""
        shared = self.secure and self.epsilon is not None
        return self.min_sites or (num_clients if shared else 1 + self.secure)

    @property
    def name(self) -> str:
        """The published names of what these settings do.

        >>> Settings().name, Settings(server="adam", proximal=0.1).name
        ('FedAvg', 'FedAdam + FedProx')
        """
        used = {
            "DP-GD": self.epsilon,
            "ASTW": self.astw,
            "FedBuff": self.buffer,
            "FedAvgM": self.server in ("momentum", "nesterov"),
            "FedAdam": self.server == "adam",
            "FedProx": self.proximal,
            "FedBN": self.share == "no-norm",
        }
        return " + ".join(name for name, on in used.items() if on) or "FedAvg"

    def check_clients(self, num_clients: int) -> None:
        """Raise an InputError if a round needs more clients than there are."""
        if self.secure and num_clients < 2:
            raise InputError(f"secure needs at least 2 clients, but there is {num_clients}")
        for key in ("per_round", "buffer", "min_sites"):
            count = getattr(self, key)
            if max(count, 1) > num_clients:
                raise InputError(f"{key} = {count}, but there are {num_clients} clients")

    def rate(self, number: int) -> float:
        """The clients' learning rate in a round, counted from 1."""
        schedule = Optimizer(lr=self.lr, decay=self.decay)  # pyright: ignore[reportArgumentType]
        return schedule.rate(0, (number - 1) / self.rounds)


def name_of_average(number: int, averages: int) -> str:
    """The place of a run's `number`th average, if a round has so many `averages`.

    >>> name_of_average(3, 1), name_of_average(9, 7)
    ('round 3', 'round 2, average 2 of 7')
    """
    before, part = divmod(number - 1, averages)
    return f"round {before + 1}" + f", average {part + 1} of {averages}" * (averages > 1)


def check_with_epsilon(names: Iterable[str]) -> None:
    """Raise an InputError if one of these settings has no effect on a run with a budget."""
    for name in names:
        if name not in _WITH_EPSILON:
            raise InputError(
                f"{name} has no effect with epsilon, where a round is one step on all sites' "
                f"clipped gradients. These do apply: {', '.join(_WITH_EPSILON)}"
            )


def applying(settings: Mapping[str, Any]) -> dict[str, Any]:
    """Those fields of `Settings` that have an effect, for a report."""
    if settings["epsilon"] is None:
        unused = ("epsilon", "delta", *(() if settings.get("astw") else _ASTW))
        return {key: value for key, value in settings.items() if key not in unused}
    return {key: settings[key] for key in _WITH_EPSILON if key in settings}


def codec_of(text: str) -> UpdateCodec | None:
    """The codec that `Settings.up` or `Settings.down` names."""
    return None if text == "none" else UpdateCodec(text)
