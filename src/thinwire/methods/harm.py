"""Warnings about settings that will make a training worse, each with settings that work."""

from __future__ import annotations

import math
import warnings
from collections.abc import Sequence

from torch import nn
from torch.optim import Optimizer

from thinwire._base.advice import method_words, worded
from thinwire.methods.base import Method
from thinwire.methods.choco import ChocoSGD
from thinwire.methods.easgd import EASGD
from thinwire.methods.odsgd import ODSGD
from thinwire.methods.powersgd import PowerSGD
from thinwire.methods.qsgd import QSGD
from thinwire.methods.saps import SAPS
from thinwire.worker.stepping import is_sgd

_MOMENTUM_SPANS = 2
"""Outer momentum μ remembers 1 / (1 − μ) rounds. It overshoots in fewer than so many such spans."""

_TURNS_NEEDED, _TURNS_ADVISED = 1, 10
"""Times that a sparse method sends the average entry in the whole training."""


class SettingsWarning(UserWarning):
    """A method's settings don't suit the training."""


class Cautions:
    """Warns on rank 0, once of each kind of harm.

    Args:
        method: the training method.
        rank: of this process.
        size: number of workers.
        guessed: whether `auto` has chosen the method without knowing the training's length.
    """

    def __init__(self, method: Method, rank: int, size: int, guessed: bool = False):
        self._method, self._rank, self._size, self._guessed = method, rank, size, guessed
        self._has_length = False

    def begin(self, model: nn.Module) -> None:
        """Check what is known before the first step."""
        if self._size == 1 and _acts_alone(self._method):
            self._warn(
                "changes the updates even in one process, where nothing is exchanged, and the "
                f"model may learn worse. For the plain loop, use {method_words('auto')} or "
                + worded(code='"alone"', flags="alone")
            )
        if self._size > 1 and not self._method.traits.lockstep and _has_statistics(model):
            self._warn(
                "changes the weights after BatchNorm has gathered its running statistics, which "
                "can cost accuracy. Recompute them after training, with "
                "torch.optim.swa_utils.update_bn(loader, model, device), or use GroupNorm"
            )

    def optimizers(self, optimizers: Sequence[Optimizer]) -> None:
        """Check the script's optimizers against forms that were published for SGD."""
        method = self._method
        name = next((type(each).__name__ for each in optimizers if not is_sgd(each)), "")
        if not name or self._size == 1:
            return
        if getattr(method, "select", "") == "gradients" and getattr(method, "density", 1) < 1:
            self._warn(
                f"selects from gradients, as published for SGD. Under {name} that can end at a "
                "much higher loss. "
                + worded(code='Pass select="updates"', flags="Add :select=updates to --method")
                + " to select from each rank's own updates"
            )
        if isinstance(method, ODSGD) and method.local_momentum is not None:
            self._warn(
                f"guesses the next weights by SGD, which doesn't suit {name}. Leave out "
                f"local_momentum to guess by {name} itself"
            )

    def unknown_links(self) -> None:
        """The method runs in a script, where no cluster file gives the rates of the links."""
        method = self._method
        by_rate = isinstance(method, SAPS) and method.peers != "random"
        if by_rate and self._size > 2 and not getattr(method, "measure", 0):
            self._warn(
                "pairs the ranks at random, because it doesn't know the rates of their links. "
                + worded(
                    code='Pass measure=20 to measure them while training, or peers="random"',
                    flags="Add :measure=20 to --method to measure them, or :peers=random",
                )
                + " to keep this"
            )

    def length(self, steps: float) -> None:
        """Check the steps of the whole training: as soon as they are known, or at the end."""
        if self._has_length or self._size == 1 or not 0 < steps < math.inf:
            return
        self._has_length = True
        if text := _too_short(self._method, int(steps)):
            auto = method_words("auto")
            if self._guessed:
                auto += f"{worded(code=' with ', flags=':')}steps={int(steps)}"
                auto += ", so that it knows the length"
            self._warn(f"{text}, or {auto}")

    def _warn(self, text: str) -> None:
        if self._rank == 0:
            name = type(self._method).__name__
            warnings.warn_explicit(f"{name} {text}", SettingsWarning, "thinwire", 0)


def _acts_alone(method: Method) -> bool:
    """Whether it compresses a single worker's own updates, or takes outer steps along them."""
    if isinstance(method, ChocoSGD | SAPS):  # they compress only what neighbours get
        return False
    if getattr(method, "select", "") == "updates":  # what isn't sent stays in the weights
        return False
    plain = {"density": 1, "outer_lr": 1, "outer_momentum": 0}
    changed = any(getattr(method, key, value) != value for key, value in plain.items())
    return changed or isinstance(method, EASGD | PowerSGD | QSGD)


def _has_statistics(model: nn.Module) -> bool:
    norms = (each for each in model.modules() if getattr(each, "track_running_stats", False))
    # A model may still be in evaluation mode as a whole; single layers in that mode are frozen.
    return any(each.training or not model.training for each in norms)


def _local_sgd(every: int) -> str:
    code = f'method="localsgd" with every={every}'
    return worded(code=code, flags=method_words("localsgd", every=every))


def _too_short(method: Method, steps: int) -> str:
    every = getattr(method, "every", 1)
    momentum, density = getattr(method, "outer_momentum", 0), getattr(method, "density", 1)
    if not all(isinstance(each, int | float) for each in (every, momentum, density)) or every < 1:
        return ""  # a user's method that means something else by these names
    rounds = math.ceil(steps / every)
    length = f"{rounds} rounds of {every} steps" if every > 1 else f"{steps} steps"
    if every > steps:
        return (
            f"has rounds of {every} steps in a training of {steps}, so the workers train apart. "
            f"Take {_local_sgd(max(1, steps // 5))}"
        )
    if momentum and round(rounds * (1 - momentum), 6) < _MOMENTUM_SPANS:
        return (
            f"has only {length}: too few for outer_momentum={momentum:g}, which overshoots. "
            f"Take outer_lr=1 and outer_momentum={0.5 if rounds >= 10 else 0}"
        )
    if rounds * density < _TURNS_NEEDED and getattr(method, "warmup", 0) < steps:
        enough = _TURNS_ADVISED / rounds
        dense = _local_sgd(every if every > 1 else max(1, min(8, steps // 5)))
        return (
            f"has only {length}: at density={density:.3g} a worker sends at most "
            f"{100 * rounds * density:.2g} % of the entries even once. "
            f"Take {f'density={enough:.2g}' if enough <= 0.25 else dense}"
        )
    return ""
