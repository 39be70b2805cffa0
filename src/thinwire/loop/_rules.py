"""How a loop treats its gradients, as far as its method allows it."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Literal

from thinwire.errors import InputError, nearest
from thinwire.methods import Method


@dataclass(frozen=True, kw_only=True)
class Rules:
    """How a loop treats its gradients.

    Args:
        accumulate: backward passes before each step, for a method that sends during the last.
        clipping: "exchanged" where it acts on what has been exchanged, "own" on the rank's own.
        non_finite: "skip" where a gradient that isn't finite on some rank skips the step on all.
    """

    accumulate: int = 1
    clipping: Literal["exchanged", "own"] = "own"
    non_finite: Literal["raise", "skip"] = "raise"


def rules_for(method: Method, accumulate: int, clipping: str, non_finite: str) -> Rules:
    """How gradients are treated, if it can be done with this method."""
    for name, value, valid in (
        ("clipping", clipping, ("auto", "exchanged", "own")),
        ("non_finite", non_finite, ("raise", "skip")),
    ):
        if value not in valid:
            raise InputError(f"{name} = {value!r}; {nearest(str(value), valid)}")
    early, what = method.traits.kind == "overlapped", type(method).__name__
    if early and (clipping == "own" or non_finite == "skip"):
        raise InputError(
            f"{what} sends gradients during backward: they can't be clipped or held back on one "
            'rank. Leave out clipping="own" and non_finite="skip", or use a method that exchanges '
            "in optimizer.step(), such as ssgd"
        )
    if clipping == "exchanged" and method.num_servers:
        raise InputError(
            f'clipping = "exchanged": with {what} a server takes the steps; valid: auto, own'
        )
    exchanged = clipping == "exchanged" or (clipping == "auto" and (method.exact or early))
    return Rules(
        accumulate=accumulate,
        clipping="exchanged" if exchanged else "own",
        non_finite="skip" if non_finite == "skip" else "raise",
    )
