"""A checksum that a tensor's own device computes, in one reading and without a copy."""

from __future__ import annotations

import functools

import numpy as np
import torch

_NUM_SUMS = 1021
"""A prime, so that a write to a whole tensor, a row or a column reaches the sums unequally.

One sum of the values' bits would stay the same when 512 values are halved, or two are negated.
"""


def checksum_of(words: torch.Tensor) -> torch.Tensor:
    """A scalar for a vector of whole numbers. It is the same on all devices, and stays on this one.

    >>> len({int(checksum_of(torch.full([512], x).view(torch.int32))) for x in (0.0, 1.0, -1.0)})
    3
    >>> len({int(checksum_of(torch.full([2042], x).view(torch.int32))) for x in (1.0, -1.0)})
    2
    """
    num_lines = max(0, len(words) - 1) // _NUM_SUMS  # the last values always count by themselves
    end = num_lines * _NUM_SUMS
    wrapped = words[:end].view(num_lines, _NUM_SUMS).sum(0, dtype=words.dtype)
    terms = torch.cat([wrapped, words[end:]])
    return (terms * _factors(words.device)[: len(terms)]).sum()


@functools.cache
def _factors(device: torch.device) -> torch.Tensor:
    odd = np.random.RandomState(0).randint(1 << 31, size=2 * _NUM_SUMS, dtype=np.int64) | 1
    with torch.inference_mode(False):
        return torch.from_numpy(odd).to(device)
