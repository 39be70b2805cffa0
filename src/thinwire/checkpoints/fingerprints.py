"""Digests that tell whether two hosts, or a model and a checkpoint, hold the same tensor."""

from __future__ import annotations

import hashlib
from collections.abc import Iterable

import torch

from thinwire._base.checksums import checksum_of

_PIECE = 1 << 24
"""Bytes that are copied from a device at a time."""


def fingerprint(tensor: torch.Tensor) -> str:
    """16 hex digits of a dense tensor's dtype, shape and bits, whatever its device and strides.

    >>> fingerprint(torch.ones(2, 3)) == fingerprint(torch.ones(3, 2).T)
    True
    >>> fingerprint(torch.ones(2, 3)) == fingerprint(torch.ones(6))
    False
    """
    # SHA-256, because most processors have instructions for it.
    found = hashlib.sha256(f"{tensor.dtype}{tuple(tensor.shape)}".encode())
    if tensor.numel() and not tensor.is_meta:
        for piece in tensor.data.contiguous().view(-1).view(torch.uint8).split(_PIECE):
            found.update(piece.cpu().numpy().data)
    return found.hexdigest()[:16]


def checksums(tensors: Iterable[torch.Tensor]) -> list[int]:
    """A number for each dense tensor that changes with nearly every change of its shape or values.
    It is computed on the tensor's device, and is much quicker than a fingerprint.

    >>> len(set(checksums([torch.ones(2), torch.ones(2), torch.ones(2).nextafter(torch.zeros(2))])))
    2
    >>> len(set(checksums([torch.zeros(512), torch.ones(512), torch.ones(512) / 2])))
    3
    """
    sums = [(tuple(x.shape), _sum_of_bits(x.data)) for x in tensors]
    return [hash((shape, int(total))) for shape, total in sums]


def _sum_of_bits(x: torch.Tensor) -> torch.Tensor | int:
    if type(x) is not torch.Tensor or x.is_meta or x.is_quantized:
        return 0
    word = {1: torch.int8, 2: torch.int16}.get(x.itemsize, torch.int32)
    return checksum_of(x.contiguous().view(-1).view(word))
