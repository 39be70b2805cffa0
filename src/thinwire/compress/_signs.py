"""The largest entries of a vector as signs with one common size, and their form on the wire.

Several vectors travel in two buffers::

    int32   for each vector, the bits of its size as a float32, and the bytes of its indices' code
    uint8   for each vector, that code (`indices.py`), and then one bit for each entry's sign

Meta tensors give buffers of the expected size. Shape suffixes: K kept entries.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from typing import NamedTuple

import numpy as np
import torch

from thinwire._base.passes import coded_size
from thinwire.compress._native import round_kernels
from thinwire.compress.indices import decode_indices, encode_indices
from thinwire.compress.topk import num_kept, select_top
from thinwire.errors import NonFiniteError

OVERSHOOT = 1.5
"""The common size over the entries' mean size. An entry that is large mostly goes on growing, and
the next round takes back what was too much. At 1.75, transformers ended higher again."""

_SAMPLED_FROM = 1 << 17
"""Elements from which a sample finds the threshold. Fewer are selected exactly."""

_SAMPLE, _LEAST_STRIDE = 1 << 16, 15


class Signs(NamedTuple):
    """Entries in main memory. Those of `largest_signs` have rising indices and one size."""

    index_K: torch.Tensor
    value_K: torch.Tensor


def no_signs() -> Signs:
    """Those of a vector of zeros."""
    empty = torch.empty(0, dtype=torch.float32, device="cpu")
    return Signs(empty.int(), empty)


def largest_on_device(x: torch.Tensor, density: float) -> Signs:
    """Entries on the device, in any order and with zeros. A fixed number needs no wait."""
    size_K, index_K = x.abs().topk(num_kept(density, len(x)), sorted=False)
    least = (OVERSHOOT / 2 * size_K.sum() / size_K.count_nonzero().clamp(min=1)).clamp(min=1e-37)
    is_kept_K = ~(size_K < least)
    size = OVERSHOOT * (size_K * is_kept_K).sum() / is_kept_K.sum().clamp(min=1)
    return Signs(index_K.int(), (size.copysign(x[index_K]) * is_kept_K).float())


def signs_of_unsorted(index_K: torch.Tensor, value_K: torch.Tensor) -> Signs:
    """Those of `largest_on_device`, once they are in main memory."""
    kept = value_K.nonzero()[:, 0]
    index_K, order = index_K[kept].sort()
    return Signs(index_K, value_K[kept][order])


def largest_signs(x: torch.Tensor, density: float) -> Signs:
    """Of a vector in main memory.

    >>> largest_signs(torch.tensor([3.0, -1.0, -5.0, 0.0]), 0.5)
    Signs(index_K=tensor([0, 2], dtype=torch.int32), value_K=tensor([ 6., -6.]))
    """
    if not len(x):
        return no_signs()
    if (signs := _about_largest(x, density)) is not None:
        return signs
    try:
        top = select_top(x, num_kept(density, len(x)))
    except NonFiniteError:
        # A training that has diverged does so on all ranks, as it would with dense rounds.
        index_K = (~x.isfinite()).nonzero()[:1, 0]
        return Signs(index_K.int(), torch.full_like(index_K, math.nan, dtype=torch.float32))
    if x.is_meta:
        return Signs(top.index, top.value)
    return _signs_of(top.index.numpy(), top.value.float().numpy())


def _about_largest(x: torch.Tensor, density: float) -> Signs | None:
    """In one compiled pass, by a sample's threshold. None if the sample has misled."""
    if (native := round_kernels(x, _SAMPLED_FROM)) is None:
        return None
    # An odd stride doesn't keep to one column of a matrix.
    sample = np.abs(x.numpy()[:: max(len(x) // _SAMPLE, _LEAST_STRIDE) | 1])
    top = np.partition(sample, -(count := num_kept(density, len(sample))))[-count:]
    limit = max(top[0], _least_of(top))
    expected = np.count_nonzero(top >= limit) * len(x) // len(sample)
    room = expected + expected // 4 + 256
    index_K, value_K = np.empty(room, np.int32), np.empty(room, np.float32)
    found = native.reaching(x.numpy(), limit, index_K, value_K)
    if found < expected // 2:
        return None
    return _with_one_size(index_K[:found], value_K[:found])


def _least_of(size_K: np.ndarray) -> np.float32:
    """Sending an entry that is less than half of the common size would enlarge its error. Most may
    be zero or nearly so, as in frozen layers and in the unused rows of an embedding."""
    mean = size_K.sum() / max(np.count_nonzero(size_K), 1)
    return np.fmax(np.float32(OVERSHOOT / 2 * mean), np.finfo(np.float32).tiny)


def _signs_of(index_K: np.ndarray, value_K: np.ndarray) -> Signs:
    size_K = np.abs(value_K)
    kept = np.flatnonzero(~(size_K < _least_of(size_K)))  # which keeps NaN
    return _with_one_size(index_K[kept], value_K[kept])


def _with_one_size(index_K: np.ndarray, value_K: np.ndarray) -> Signs:
    if not len(index_K):
        return no_signs()
    signed_K = np.copysign(np.float32(OVERSHOOT * np.abs(value_K).mean()), value_K)
    return Signs(torch.from_numpy(index_K), torch.from_numpy(signed_K))


def pack_signs(vectors: Sequence[Signs], counts: Sequence[int]) -> tuple[torch.Tensor, ...]:
    """The buffers of vectors that have at most so many elements."""
    head = np.zeros((len(vectors), 2), np.int32)
    if any(signs.index_K.is_meta for signs in vectors):
        kept = [len(signs.index_K) for signs in vectors]
        nbytes = sum(coded_size(k, n) + -(-k // 8) for k, n in zip(kept, counts, strict=True))
        return torch.from_numpy(head.ravel()), torch.empty(nbytes, dtype=torch.uint8, device="meta")
    body = []
    for row, (index_K, value_K), count in zip(head, vectors, counts, strict=True):
        code, values = encode_indices(index_K, count).numpy(), value_K.numpy()
        row[:] = np.abs(values[:1]).view(np.int32).sum(), len(code)
        body += [code, np.packbits(np.signbit(values))]
    return torch.from_numpy(head.ravel()), torch.from_numpy(np.concatenate(body))


def unpack_signs(buffers: Sequence[torch.Tensor], counts: Sequence[int]) -> list[Signs]:
    """What `pack_signs` was given. Meta buffers give no entries."""
    head, body = buffers
    if body.is_meta:
        return [no_signs() for _ in counts]
    vectors = []
    for (size, nbytes), count in zip(head.numpy().reshape(-1, 2), counts, strict=True):
        index_K = decode_indices(body[:nbytes], count)
        end = nbytes + -(-len(index_K) // 8)
        is_negative_K = np.unpackbits(body[nbytes:end].numpy(), count=len(index_K))
        both = np.array([1, -1], np.float32) * size.view(np.float32)
        vectors.append(Signs(index_K, torch.from_numpy(both[is_negative_K])))
        body = body[end:]
    return vectors
