"""Adds the settings that suit a script's training to those that its user has given.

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
from thinwire.loop.launch import counts_passes
from thinwire.loop.observer._listeners import Listener
from thinwire.methods import Method, load_method
from thinwire.methods._fitting import (
    FOLLOW_LINK,
    Facts,
    fitted,
    fitted_line,
    has_settings,
    is_slow_link,
    open_keys,
    resumed_line,
)
from thinwire.methods.table import convert_values, method_from_repr
from thinwire.planner.kinds import kind_of
from thinwire.wire.base import Comm
from thinwire.worker.second_moment import lowest_beta2


def given_settings(method: str | Method, settings: Mapping[str, Any]) -> dict[str, Any] | None:
    """The user's settings in their fields' types, if a rule may add to them; otherwise None.

    Args:
        method: a name as `resolve_alias` returns it, or a method, which has all its settings.
        settings: the keyword arguments that came with it.

    Raises:
        InputError: an unknown method or setting.
    """
    if not isinstance(method, str):
        return None
    kind = load_method(method)
    if all(key in settings for key in open_keys(kind)):
        return None
    own = dict(settings)
    if counts_passes(kind):
        own.pop("accumulate", None)
    return convert_values(kind, method, own)


def facts_of(model: nn.Module, optimizers: Sequence[Optimizer], ranks: int) -> Facts:
    """What a script's model and optimizers say of its training."""
    names = list(dict.fromkeys(type(optimizer).__name__ for optimizer in optimizers))
    facts = Facts(ranks=ranks, optimizer=" with ".join(names), beta2=lowest_beta2(optimizers))
    if ranks == 1 or not all("adam" in name.lower() for name in names):
        return facts
    trained = sum(param.numel() for param in model.parameters() if param.requires_grad)
    kind = kind_of(model, optimizers, trained, peak_of(optimizers))
    return replace(facts, rate=kind.rate, embeddings=kind.embeddings)


class SuitedSettings:
    """Settles the method of a model's loops. See `Fitting` for when it is called.

    Args:
        loops: the model's loops, one per optimizer, which have just begun.
        given: the user's own settings.
        rules_for: gives a method's rules for gradients.
    """

    def __init__(
        self,
        loops: Sequence[Loop],
        given: Mapping[str, Any],
        rules_for: Callable[[Method], GradientRules],
    ):
        self._loops = loops
        self._given = given
        self._first = loops[0]
        self._rules_for = rules_for
        self._kind = type(self._first.method)
        for loop in loops:
            loop.decisions.before_first_step.append(partial(self.fit, loop))
            if loop.comm.size == 1:  # it has no meeting before its first step
                loop.events.before_step.listen(Listener.SETTINGS, partial(self.fit, loop))
        if self._first.method.traits.kind == "overlapped":  # it sends before the first step
            self.fit(self._first)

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
        facts = replace(facts, given=self._given)
        if line := fitted_line(self._kind, facts):
            self._first.say(line)
        self._settle(fitted(self._kind, facts))

    def adopt(self, saved: str) -> None:
        """See `Fitting`."""
        method = method_from_repr(saved, [self._kind])
        if method is None or self._first.steps or not has_settings(method, self._given):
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
