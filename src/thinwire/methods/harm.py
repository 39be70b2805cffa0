"""Warnings about settings that will make a training worse, each with settings that work."""

from __future__ import annotations

import math
import warnings
from collections.abc import Sequence
from dataclasses import replace

from torch import nn
from torch.optim import Optimizer

from thinwire._base.advice import method_words, unless_compared, worded
from thinwire.errors import InputError
from thinwire.methods._fitting import (
    ALL_LINKS_FAST,
    RULES,
    Facts,
    fitted,
    name_of,
    outer_settings,
    steps_needed,
)
from thinwire.methods.base import Method
from thinwire.methods.choco import ChocoSGD
from thinwire.methods.diloco import DiLoCo
from thinwire.methods.easgd import EASGD
from thinwire.methods.odsgd import ODSGD
from thinwire.methods.powersgd import PowerSGD
from thinwire.methods.qsgd import QSGD
from thinwire.methods.saps import SAPS
from thinwire.methods.table import settings_of
from thinwire.worker.stepping import is_sgd

_MOMENTUM_SPANS, _STRONG_SPANS = 2, 20
"""Outer momentum μ remembers 1 / (1 − μ) rounds. It overshoots in fewer than so many such spans.
A script needs the second number where the outer optimizer at least doubles the steps."""

_TURNS_NEEDED, _TURNS_ADVISED = 1, 10
"""Times that a sparse method sends the average entry in the whole training."""


class SettingsWarning(UserWarning):
    """A method's settings don't suit the training."""


class Cautions:
    """Warns on rank 0, once of each kind of harm. The advice is that of `_fitting.py`, for the
    methods that have a rule there.

    Args:
        method: the training method.
        rank: of this process.
        size: number of workers.

    Attributes:
        facts: what is known of the training. A script that names a method with a rule sets them.
        given: the warnings so far, on every rank, for the run's summary.
    """

    def __init__(self, method: Method, rank: int, size: int):
        self._rank, self._size = rank, size
        self.facts = Facts(ranks=size)
        self.given: list[str] = []
        self.follow(method)

    def follow(self, method: Method) -> None:
        """The training goes on with this method."""
        self._method = method
        self._has_length = self._has_advised = self._doubts_statistics = False

    def begin(self, model: nn.Module) -> None:
        """Check what is known before the first step."""
        if self._size == 1 and _acts_alone(self._method):
            self.warn(
                "changes the updates even in one process, where nothing is exchanged, and the "
                f"model may learn worse. For the plain loop, use {method_words('auto')} or "
                + worded(code='"alone"', flags="alone")
            )
        apart = self._size > 1 and not self._method.traits.lockstep
        self._doubts_statistics = apart and _has_statistics(model)
        if not self._has_rule:  # or the length decides
            self._check_statistics()

    def _check_statistics(self) -> None:
        doubts, self._doubts_statistics = self._doubts_statistics, False
        # Under a rule's settings, the ranks' models stay close enough for their statistics.
        if doubts and not (self._has_rule and self._is_cautious()):
            self.warn(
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
            self._advise(
                f"selects from gradients, as published for SGD. Under {name} that can end at a "
                "much higher loss",
                worded(code='select="updates"', flags="select=updates"),
            )
        if isinstance(method, ODSGD) and method.local_momentum is not None:
            self.warn(
                f"guesses the next weights by SGD, which doesn't suit {name}. Leave out "
                f"local_momentum to guess by {name} itself"
            )

    def unknown_links(self) -> None:
        """The method runs in a script, where no cluster file gives the rates of the links."""
        method = self._method
        by_rate = isinstance(method, SAPS) and method.peers != "random"
        if by_rate and self._size > ALL_LINKS_FAST and not getattr(method, "measure", 0):
            self.warn(
                "pairs the ranks at random, because it doesn't know the rates of their links. "
                + worded(
                    code='Pass measure=20 to measure them while training, or peers="random"',
                    flags="Add :measure=20 to --method to measure them, or :peers=random",
                )
                + " to keep this"
            )

    def length(self, steps: float) -> None:
        """Check the steps of the whole training: as soon as they are known, or at the end."""
        if self._size > 1 and 0 < steps < math.inf and not self._has_length:
            self._check_length(int(steps))
        self._check_statistics()

    def _check_length(self, steps: int) -> None:
        self._has_length = True
        is_fitted = self._has_rule and self._method == fitted(type(self._method), self.facts)
        self.facts = replace(self.facts, steps=steps)
        if is_fitted:
            self._doubts_statistics = False
            self._check_reach()
        elif not self._is_cautious() and (
            harm := _too_short(self._method, steps, strictly=self._has_rule)
        ):
            self._advise(*harm)

    @property
    def _has_rule(self) -> bool:
        """Whether a script trains by a method with a rule. Tasks tune their own settings."""
        return bool(self.facts.optimizer) and type(self._method) in RULES

    def _is_cautious(self) -> bool:
        """Whether the method exchanges at least as much as by its rule, and overshoots no more."""
        if type(self._method) not in RULES:
            return False
        # Settings that were written out or resumed come without a timed link.
        if self._method == fitted(type(self._method), replace(self.facts, slow_link=True)):
            return True
        own, rule = vars(self._method), vars(fitted(type(self._method), self.facts))
        more = all(own[key] >= rule[key] for key in ("density", "commits") if key in own)
        keys = (key for key in ("every", "coarse", "outer_momentum") if key in own)
        return more and all(own[key] <= rule[key] for key in keys)

    def _check_reach(self) -> None:
        """Warn where no setting of the method is known to suit so short a training."""
        facts = self.facts
        needed = steps_needed(type(self._method), facts)
        if facts.steps >= needed or self._has_advised:
            return
        better = "diloco" if facts.steps >= steps_needed(DiLoCo, facts) else "ddp"
        self.warn(
            f"may end more than 5 % above DDP's loss: on {facts.ranks} ranks it needs about "
            f"{needed} steps, and the training has {facts.steps}. "
            + unless_compared(f"Take {method_words(better)}, or train longer")
        )

    def _advise(self, harm: str, without_rule: str) -> None:
        """Warn once with settings that avoid the harm."""
        if self._has_advised:
            return
        self._has_advised = True
        advice = without_rule
        if self.facts.on_buckets:
            advice = method_words("ddp")
        elif type(self._method) in RULES:
            advice = _by_rule(self._method, self.facts)
        self.warn(f"{harm}. Take {advice}, or {method_words('auto')}")

    def warn(self, text: str) -> None:
        """Give a warning, which begins with the method's name."""
        self.given.append(f"{type(self._method).__name__} {text}")
        if self._rank == 0:
            warnings.warn_explicit(self.given[-1], SettingsWarning, "thinwire", 0)


def _by_rule(method: Method, facts: Facts) -> str:
    """The rule's settings, with the user's others where they go together."""
    kind = type(method)
    rule = RULES[kind](facts)
    own = settings_of(method)
    try:
        kind(**own | rule)
    except InputError:
        own = {}
    return method_words(name_of(kind), **own | rule)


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


def _too_short(method: Method, steps: int, strictly: bool) -> tuple[str, str] | None:
    """Why the training is too short for these settings, and others for a method without a rule."""
    every = getattr(method, "every", 1)
    momentum, density = getattr(method, "outer_momentum", 0), getattr(method, "density", 1)
    if not all(isinstance(each, int | float) for each in (every, momentum, density)) or every < 1:
        return None  # a user's method that means something else by these names
    rounds = math.ceil(steps / every)
    length = f"{rounds} rounds of {every} steps" if every > 1 else f"{steps} steps"
    if every > steps:
        return (
            f"has rounds of {every} steps in a training of {steps}, so the workers train apart",
            _local_sgd(max(1, steps // 5)),
        )
    is_strong = strictly and getattr(method, "outer_lr", 1) >= 2 * (1 - momentum)
    spans = _STRONG_SPANS if is_strong else _MOMENTUM_SPANS
    if momentum and round(rounds * (1 - momentum), 6) < spans:
        return (
            f"has only {length}: too few for outer_momentum={momentum:g}, which overshoots",
            " and ".join(f"{key}={value:g}" for key, value in outer_settings(rounds).items()),
        )
    turns = _TURNS_ADVISED if strictly and not method.num_servers else _TURNS_NEEDED
    if density < 1 and rounds * density < turns and getattr(method, "warmup", 0) < steps:
        enough = _TURNS_ADVISED / rounds
        dense = _local_sgd(every if every > 1 else max(1, min(8, steps // 5)))
        return (
            f"has only {length}: at density={density:.3g} a worker sends the average entry only "
            f"{rounds * density:.2g} times",
            f"density={enough:.2g}" if enough <= 0.25 else dense,
        )
    return None
