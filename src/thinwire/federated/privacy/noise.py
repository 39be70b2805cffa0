"""Gaussian noise from a cryptographic generator."""

from __future__ import annotations

import numpy as np
import torch

from thinwire.federated.privacy.masks import stream


def gaussian(seed: bytes, count: int) -> torch.Tensor:
    """Standard normal numbers in float64, which nobody can predict without the seed."""
    bits = np.frombuffer(stream(seed, "noise", 8 * count), "<u8") >> np.uint64(12)
    return torch.special.ndtri(torch.from_numpy((bits + 0.5) / 2.0**52))
