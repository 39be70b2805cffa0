"""Selection from vectors on an accelerator: what is chosen crosses to the host, after one wait.

The k largest are found by torch's own top-k, which takes any of several equal ones. With the
entries comes how many were left out that equal the smallest chosen; where there are some, which is
rare, the choice is made again by index.
"""

from __future__ import annotations

from collections.abc import Sequence

import numpy as np
import torch

from thinwire.collectives.sparse import Sparse, index_dtype
from thinwire.wire.staging import to_host


def largest_of_each(
    vectors: Sequence[torch.Tensor], kept: Sequence[int]
) -> tuple[list[Sparse], list[torch.Tensor]]:
    """The k elements of largest magnitude of each vector, as `select_top` chooses them.

    Args:
        vectors: 1-D, float32 or float64, of one accelerator.
        kept: k of each, 1..its elements.

    Returns:
        The entries, not finite where the vector isn't; and their places, on the device.
    """
    places, sent = [], []
    for x, k in zip(vectors, kept, strict=True):
        magnitude = x.abs()
        largest, index = magnitude.topk(k, sorted=False)
        smallest = largest.min()
        left_out = (magnitude == smallest).sum() - (largest == smallest).sum()
        index = index.sort().values
        places.append(index)
        sent += [index.to(index_dtype(x.numel())), x[index], left_out]
    found, came = [], to_host(*sent)
    for i, (index, value, left_out) in enumerate(
        zip(came[::3], came[1::3], came[2::3], strict=True)
    ):
        x = vectors[i]
        if int(left_out):
            places[i] = _by_index(x, float(np.abs(value.numpy()).min()), kept[i])
            found.append(entries_at(x, places[i]))
        else:
            found.append(Sparse(index, value, x.numel()))
    return found, places


def _by_index(x: torch.Tensor, smallest: float, k: int) -> torch.Tensor:
    """Places of the k largest, of those that equal the smallest the first."""
    magnitude = x.abs()
    above = (magnitude > smallest).nonzero().view(-1)
    equal = (magnitude == smallest).nonzero().view(-1)[: k - above.numel()]
    return torch.cat((above, equal)).sort().values


def entries_at(x: torch.Tensor, index: torch.Tensor) -> Sparse:
    """The entries of a vector at rising places on its device."""
    places, value = to_host(index.to(index_dtype(x.numel())), x[index])
    return Sparse(places, value, x.numel())


def take_largest(vectors: Sequence[torch.Tensor], kept: Sequence[int]) -> list[Sparse] | None:
    """`largest_of_each`, taken out: zero in the vectors. None, and nothing is taken, where one of
    them isn't finite."""
    found, places = largest_of_each(vectors, kept)
    # What isn't finite is larger than all that is.
    if not all(np.isfinite(own.value.numpy()).all() for own in found):
        return None
    for x, index in zip(vectors, places, strict=True):
        x.index_fill_(0, index, 0)
    return found
