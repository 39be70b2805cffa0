"""GPUs by name, at the rate that training a Transformer in mixed precision can be expected to get.

None of the rates was measured: each is `UTILISATION` times a published peak.
NVIDIA's is that of dense 16-bit tensor cores with 32-bit sums, Apple's that of float32.
"""

from __future__ import annotations

import math
import re
from dataclasses import dataclass

from thinwire.errors import InputError, nearest
from thinwire.units import format_compute

UTILISATION = 0.4
"""Share of the peak; small batches and small models get less."""


@dataclass(frozen=True)
class GPU:
    """One accelerator.

    Args:
        title: as it is sold.
        peak: FLOP/s.
        memory_rate: bytes per second, nominal.
        memory: bytes; of Apple's the most that can be ordered.
        source: who lists the peak.
    """

    title: str
    peak: float
    memory_rate: float
    memory: float
    source: str

    @property
    def flops(self) -> float:
        """Effective FLOP/s."""
        return UTILISATION * self.peak

    @property
    def host_memory(self) -> float | None:
        """See `Node`: Apple's GPUs share the main memory."""
        return None if self.title.startswith("Apple") else math.inf

    @property
    def assumption(self) -> str:
        """The effective rate and where it is from, as a sentence."""
        return (
            f"{self.title}: {format_compute(self.flops)} in mixed precision, "
            f"{100 * UTILISATION:.0f} % of its peak ({self.source}), not measured."
        )


_NANOCHAT, _EXO = "as nanochat lists it", "as exo lists it"
_GIB = 2**30

GPUS = {
    "rtx3060": GPU("RTX 3060", 26e12, 360e9, 12 * _GIB, _EXO),
    "rtx3090": GPU("RTX 3090", 71e12, 936e9, 24 * _GIB, _NANOCHAT),
    "rtx4090": GPU("RTX 4090", 165.2e12, 1008e9, 24 * _GIB, _NANOCHAT),
    "rtx5090": GPU("RTX 5090", 209.5e12, 1792e9, 32 * _GIB, _NANOCHAT),
    "t4": GPU("T4", 65e12, 320e9, 16 * _GIB, "as Lightning lists it"),
    "l40s": GPU("L40S", 362e12, 864e9, 48 * _GIB, _NANOCHAT),
    "a100": GPU("A100 SXM 80 GB", 312e12, 2039e9, 80 * _GIB, _NANOCHAT),
    "h100": GPU("H100 SXM", 989e12, 3350e9, 80 * _GIB, _NANOCHAT),
    "m1max": GPU("Apple M1 Max", 10.6e12, 400e9, 64 * _GIB, _EXO),
    "m2ultra": GPU("Apple M2 Ultra", 26.98e12, 800e9, 192 * _GIB, _EXO),
    "m3max": GPU("Apple M3 Max", 14.2e12, 400e9, 128 * _GIB, _EXO),
    "m4": GPU("Apple M4", 4.26e12, 120e9, 32 * _GIB, _EXO),
    "m4max": GPU("Apple M4 Max", 18.03e12, 546e9, 128 * _GIB, _EXO),
}


def find_gpu(name: object) -> GPU:
    """The GPU of a name; capitals, spaces and the maker don't matter.

    Raises:
        InputError: an unknown one, with the nearest.

    >>> find_gpu("NVIDIA GeForce RTX 4090") is find_gpu("4090")
    True
    """
    key = re.sub(r"nvidia|geforce|tesla|apple|[\s_-]", "", str(name).lower())
    found = GPUS.get(key) or GPUS.get(f"rtx{key}")
    if found is None:
        raise InputError(
            f"unknown GPU {name!r}; {nearest(key, GPUS)}. For another give its effective FLOP/s"
        )
    return found
