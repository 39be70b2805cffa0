"""Digests that tell whether two hosts, or a model and a checkpoint, hold the same tensor."""

from __future__ import annotations

import hashlib

import torch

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
