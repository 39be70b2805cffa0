"""What methods remember, for another number of ranks.

A method applies the sum over the ranks of what they send, and a rank's gradient enters its memory
times its weight, 1/P on P equal ranks. So what waits in a memory is a part of a mean already, and
stays that part whatever the number of ranks becomes: no factor is due. P memories e become P′
memories e′ with the same sum::

    e′_s = Σ e_r over all r with r mod P′ = s;   e′_s = 0 for s ≥ P
    Σ_s e′_s = Σ_r e_r

The sum is exact where ranks are added. Where several memories come together on one rank, each of
their elements is rounded as in any other addition.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

import torch

from thinwire.errors import InputError


def merged(
    base: Mapping[str, torch.Tensor],
    taken: Sequence[Mapping[str, torch.Tensor]],
    ranks: Mapping[str, Any],
) -> dict[str, torch.Tensor]:
    """What one rank of another number remembers; what it begins anew with is left out.

    Args:
        base: what the rank remembered whose model this is.
        taken: what those remembered that it takes over.
        ranks: for each name what its tensors are over the ranks, see `Worker.remember`.

    Raises:
        InputError: nobody has said what a tensor is.
    """
    found = {}
    for name, kept in base.items():
        what = ranks.get(name)
        if what == "alike":
            found[name] = kept
        elif what == "sum" and taken:
            found[name] = taken[0][name].clone()
            for other in taken[1:]:
                found[name].add_(other[name])
        elif what is None:
            raise InputError(
                f"the method's state {name!r} has no rule for another number of ranks: resume "
                f"with as many as before, or declare it in w.remember({name!r}, ..., ranks='sum'), "
                "or 'alike' or 'own'"
            )
    return found
