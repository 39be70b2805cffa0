"""Gives a method that a script names without settings those that suit its training.

A loop begins before the script has made its scheduler or loaded its checkpoint. So it begins with
the settings for an unknown length, and holds the method back. The settings are settled once, by
whichever comes first: a checkpoint, a trainer that tells its length, or the first step. The method
has then sent nothing, so a run with these settings written out is the same run.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from functools import partial
from typing import Any

from torch import nn
from torch.optim import Optimizer

from thinwire.loop.base._links import time_all_reduce
from thinwire.loop.core._loop import Loop
from thinwire.loop.core._schedulers import peak_of
from thinwire.loop.core._steps import GradientRules
from thinwire.methods import Method, load_method
from thinwire.methods._fitting import (
    FOLLOW_LINK,
    RULES,
    Facts,
    fitted,
    fitted_line,
    is_slow_link,
    resumed_line,
)
from thinwire.methods.table import method_from_repr
from thinwire.planner.kinds import kind_of
from thinwire.wire.base import Comm


def is_bare(method: str | Method, settings: Mapping[str, Any]) -> bool:
    """Whether this is a name without settings, of a method that has a rule for them."""
    is_name = isinstance(method, str) and "=" not in method
    return is_name and not settings and load_method(str(method)) in RULES


def facts_of(model: nn.Module, optimizers: Sequence[Optimizer], ranks: int) -> Facts:
    """What a script's model and optimizers say of its training."""
    names = list(dict.fromkeys(type(optimizer).__name__ for optimizer in optimizers))
    facts = Facts(ranks=ranks, optimizer=" with ".join(names))
    if ranks == 1 or not all("adam" in name.lower() for name in names):
        return facts
    trained = sum(param.numel() for param in model.parameters() if param.requires_grad)
    kind = kind_of(model, optimizers, trained, peak_of(optimizers))
    return replace(facts, rate=kind.rate, embeddings=kind.embeddings)


class BareName:
    """Settles the method of a model's loops. See `Fitting` for when it is called.

    Args:
        loops: the model's loops, one per optimizer, which have just begun.
        rules_for: gives a method's rules for gradients.
    """

    def __init__(self, loops: Sequence[Loop], rules_for: Callable[[Method], GradientRules]):
        self._loops = loops
        self._first = loops[0]
        self._rules_for = rules_for
        self._kind = type(self._first.method)
        for loop in loops:
            loop.decisions.before_first_step.append(partial(self.fit, loop))
            if loop.comm.size == 1:  # it has no meeting before its first step
                loop.before_step.append(partial(self.fit, loop))

    def fit(self, loop: Loop) -> None:
        """See `Fitting`."""
        if loop.is_settled:
            return
        length = self._first.length.told or max(each.length.least() for each in self._loops)
        facts = facts_of(loop.model, [each.optimizer for each in self._loops], loop.comm.size)
        lengths, rates = zip(*loop.control.share([length, facts.rate], "facts"), strict=True)
        slow_link = self._is_slow(loop.comm)
        facts = replace(facts, steps=min(lengths), rate=rates[0], slow_link=slow_link)
        for each in self._loops:
            each.cautions.facts = facts
        method = fitted(self._kind, facts)
        if facts.ranks > 1:
            self._first.say(fitted_line(method, facts))
        self._settle(method)

    def adopt(self, saved: str) -> None:
        """See `Fitting`."""
        method = method_from_repr(saved, [self._kind])
        if method is None or self._first.steps:
            return
        if not self._first.is_settled or (method != self._first.method and not method.num_servers):
            self._first.say(resumed_line(method))
            self._settle(method)

    def _is_slow(self, comm: Comm) -> bool:
        """Time the link if the method's rule needs that. Equal on all ranks, which all call."""
        # Within one host, a slow probe would only show a busy processor.
        num_hosts = len(set(comm.hosts or range(comm.size)))
        if self._kind not in FOLLOW_LINK or num_hosts == 1:
            return False
        nbytes = sum(loop.flat.params_P.nbytes for loop in self._loops)
        latency, seconds = time_all_reduce(comm, nbytes)
        return is_slow_link(seconds - latency, nbytes)

    def _settle(self, method: Method) -> None:
        for loop in self._loops:
            loop.settle(method, self._rules_for(method))
