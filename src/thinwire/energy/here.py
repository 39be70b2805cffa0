"""The meter of this machine."""

from __future__ import annotations

from pathlib import Path

from thinwire.energy.nvml import nvml_sources
from thinwire.energy.rapl import rapl_sources
from thinwire.energy.sampled import SampledMeter
from thinwire.energy.tracks import Source
from thinwire.energy.zeus import amd_sources, apple_sources, has_amd, is_apple


def meter_here(visible: str | None = None, *, powercap: Path | None = None) -> SampledMeter:
    """All of this machine's GPUs, processors and memory that say what they draw.

    Args:
        visible: CUDA_VISIBLE_DEVICES of what is measured; None: all GPUs. For AMD's, Zeus reads
            the environment.
        powercap: see `rapl_sources`.
    """
    gpus, no_gpus = ([], []) if is_apple() else nvml_sources(visible)
    if has_amd():
        amd, no_amd = amd_sources()
        gpus, no_gpus = [*gpus, *amd], [*no_gpus, *no_amd]
    processors, no_processors = host_sources(powercap)
    return SampledMeter([*gpus, *processors], [*no_gpus, *no_processors])


def host_sources(powercap: Path | None = None) -> tuple[list[Source], list[str]]:
    """Sensors of processors and memory, and why others have none; see `rapl_sources`."""
    return apple_sources() if is_apple() else rapl_sources(powercap)
