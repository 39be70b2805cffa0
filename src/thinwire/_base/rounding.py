"""Whether the processors of a run round alike.

Kernels differ with what a processor can do: one that multiplies and adds in one instruction rounds
once, another twice. Replicas that take the same steps on such processors drift apart in their last
digits. That is normal on machines of different age, so it is found out before the training begins:
by calculating the same few things everywhere, since the names of processors tell too little.
"""

from __future__ import annotations

import platform
from collections.abc import Mapping, Sequence

import torch

from thinwire._base.flat import digest

REMEDY = "ATEN_CPU_CAPABILITY=default"
"""The variable by which torch uses the kernels that every processor of an architecture has."""

_MOST = 8
"""Ranks that a message lists of a kind."""


def rounding(device: torch.device | str = "cpu") -> dict[str, str]:
    """What this process calculates with, and digests of what comes out: to be compared between
    ranks by the functions below. Takes less than a millisecond and no random number.

    Args:
        device: on which the training updates its parameters.

    Returns:
        `architecture` (of an accelerator: its type) and `kernels` by name; `elementwise` digests
        what optimizers do to parameters, `other` sums, norms and matrix products.

    >>> sorted(rounding())
    ['architecture', 'elementwise', 'kernels', 'other']
    """
    x = (torch.arange(1.0, 1025.0, device="cpu") / 1025).to(device)
    y = x.flip(0)
    update = x.clone().add_(y, alpha=0.1).lerp_(y, 0.3)
    update.addcmul_(x, y, value=0.7).addcdiv_(y, update.sqrt().add_(1e-8), value=-0.01)
    square = update.view(32, 32)
    other = torch.cat([(square @ square.t()).flatten(), update.sum().view(1), x.norm().view(1)])
    return {
        "architecture": platform.machine() if x.is_cpu else x.device.type,
        "kernels": _kernels(torch.device(device)),
        "elementwise": digest(update),
        "other": digest(other),
    }


def _kernels(device: torch.device) -> str:
    if device.type == "cuda":
        return torch.cuda.get_device_name(device)
    return torch.backends.cpu.get_cpu_capability() if device.type == "cpu" else device.type


def round_alike(found: Sequence[Mapping[str, str]]) -> bool:
    """Whether all ranks calculate alike. Where they don't, replicas that differ at the end are no
    sign of a mistake.

    Args:
        found: every rank's `rounding`.
    """
    return all(each == found[0] for each in found)


def rounding_warning(found: Sequence[Mapping[str, str]]) -> str:
    """What to tell before a training in which replicas will drift apart; "" where they won't.

    Args:
        found: every rank's `rounding`, by rank.

    >>> old, new = (
    ...     {"architecture": "x86_64", "kernels": name, "elementwise": name}
    ...     for name in ("DEFAULT", "AVX2")
    ... )
    >>> rounding_warning([new, new])
    ''
    >>> print(rounding_warning([new, old, new]))  # doctest: +ELLIPSIS
    the processors round differently (x86_64 AVX2: rank 0, 2; x86_64 DEFAULT: rank 1): ...
    >>> card = {"architecture": "cuda", "kernels": "T4", "elementwise": "T4"}
    >>> REMEDY in rounding_warning([card, new])
    False
    """
    kinds: dict[tuple[str, str, str], list[int]] = {}
    for rank, each in enumerate(found):
        kind = each["architecture"], each["kernels"], each["elementwise"]
        kinds.setdefault(kind, []).append(rank)
    if len({elementwise for _, _, elementwise in kinds}) < 2:
        return ""
    listed = "; ".join(f"{a} {k}: rank {_listed(ranks)}" for (a, k, _), ranks in kinds.items())
    architectures = {architecture for architecture, _, _ in kinds}
    if architectures & {"cuda", "xpu", "mps"}:
        remedy = "No setting makes a GPU round like a CPU or like another kind of GPU"
    elif len(architectures) > 1:
        remedy = "No setting makes processors of different architectures round alike"
    else:
        remedy = f"{REMEDY} in the environment of every rank makes them round alike"
    return (
        f"the processors round differently ({listed}): their copies of the model will differ in "
        f"the last digits, and rank 0's is the result. {remedy}"
    )


def _listed(ranks: Sequence[int]) -> str:
    more = f" and {len(ranks) - _MOST} more" if len(ranks) > _MOST else ""
    return ", ".join(map(str, ranks[:_MOST])) + more
