"""How many samples stand behind the second moment of Adam, RMSprop and their relatives.

Such an optimizer averages the squared gradients of the last 1 / (1 − β₂) steps. A rank that has the
share s of each global batch sees s times DDP's samples in those steps. Its estimate is noisier, and
the training ends higher, although the ranks don't drift apart. `β₂ ** s` gives it DDP's samples.
"""

from __future__ import annotations

import contextlib
from collections.abc import Iterable, Iterator
from typing import Any, NamedTuple

import torch

_FADED = 0.05
"""The raised β₂ is used once its power with the number of steps is below this. Adam corrects its
bias by that power, and assumes that β₂ has never changed. From then on the correction is too small
to matter: a change in either direction alters a step by under 3 %. So the state fits the script's
own β₂ at any time, after exact steps, with other batches, and when it resumes without thinwire."""


class Share(NamedTuple):
    """Where a rank's optimizer stands.

    Attributes:
        of_batch: the rank's part of the samples of one of DDP's steps.
        steps: those that the optimizer has taken, or fewer.
    """

    of_batch: float
    steps: int


def lowest_beta2(optimizers: Iterable[torch.optim.Optimizer]) -> float:
    """That of the shortest memory; 1 if no optimizer has a second moment."""
    return min((beta2 for each in optimizers for _, beta2 in _beta2_by_group(each)), default=1.0)


@contextlib.contextmanager
def with_longer_memory(optimizer: torch.optim.Optimizer, share: Share) -> Iterator[None]:
    """Within, the optimizer has the β₂ that suits this share."""
    changed = []
    for group, beta2 in _beta2_by_group(optimizer):
        raised = beta2**share.of_batch
        if raised**share.steps < _FADED:
            key = "betas" if "betas" in group else "alpha"
            own = group[key]
            group[key] = (own[0], raised) if key == "betas" else raised
            changed.append((group, key, own, group[key]))
    try:
        yield
    finally:
        for group, key, own, given in changed:
            if group[key] is given:  # or the optimizer has set its own
                group[key] = own


def _beta2_by_group(optimizer: torch.optim.Optimizer) -> Iterator[tuple[dict[str, Any], float]]:
    # The names decide, since Lion's second beta is a momentum, and ASGD's alpha is an exponent.
    names = " ".join(kind.__name__ for kind in type(optimizer).__mro__).lower()
    for group in optimizer.param_groups:
        beta2 = None
        if "rmsprop" in names and "betas" not in group:
            beta2 = group.get("alpha")
        elif ("adam" in names or "lamb" in names) and len(group.get("betas") or ()) == 2:
            beta2 = group["betas"][1]
        if isinstance(beta2, float):  # reading a tensor could wait for a GPU
            yield group, beta2
