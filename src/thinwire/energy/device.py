"""The meter for work on one torch device: that device, and the host's processors and memory."""

from __future__ import annotations

import os

import torch

from thinwire.energy.here import host_sources
from thinwire.energy.meter import Energy
from thinwire.energy.nvml import nvml_sources
from thinwire.energy.sampled import SampledMeter
from thinwire.energy.tracks import Source
from thinwire.energy.zeus import APPLE_CPU, APPLE_GPU, amd_sources

_ON_HOST = {"cpu": ("package", APPLE_CPU), "mps": (APPLE_GPU,)}
"""By type of device, how the names of its sensors begin."""


class DeviceMeter:
    """Has joules only where the device itself was measured: the processor's alone would pass for
    those of a training on a GPU. Other GPUs of the host aren't counted.

    Args:
        device: that does the work.

    Attributes:
        identities: by name of a sensor, what all processes of the host know it by.
    """

    def __init__(self, device: torch.device):
        sources, reasons = host_sources()
        if device.type in _ON_HOST:
            own = [each for each in sources if each.name.startswith(_ON_HOST[device.type])]
        else:
            own, missing = _accelerator_sources(device)
            sources, reasons = ([*own, *sources], reasons) if own else ([], missing)
        self._needed = [each.name for each in own]
        self._meter = SampledMeter(sources if own else [], reasons)
        self.identities = {each.name: each.identity or each.name for each in sources}

    def start(self) -> None:
        """See `Meter`."""
        self._meter.start()

    def stop(self) -> Energy:
        """See `Meter`."""
        energy = self._meter.stop()
        if energy.joules is None or all(name in energy.parts for name in self._needed):
            return energy
        return Energy(elapsed=energy.elapsed, reason="; ".join(energy.notes))


def device_identity(device: torch.device) -> str:
    """A name that is the same in all processes of a host, whichever GPUs each of them sees."""
    if device.type != "cuda":
        return str(device)
    card = torch.cuda.get_device_properties(device)
    if torch.version.hip:
        return f"{card.pci_domain_id:04x}:{card.pci_bus_id:02x}:{card.pci_device_id:02x}"
    visible = os.environ.get("CUDA_VISIBLE_DEVICES", "").strip()
    if visible.startswith("MIG-"):  # NVML doesn't find an instance by the UUID that CUDA gives
        return visible.split(",")[device.index or 0].strip()
    return f"GPU-{card.uuid}"


def _accelerator_sources(device: torch.device) -> tuple[list[Source], list[str]]:
    if device.type != "cuda":
        return [], [f"{device}: no energy counter is known for this kind of device"]
    identity = device_identity(device)
    if not torch.version.hip:
        return nvml_sources(identity)
    sources, reasons = amd_sources()
    own = [each for each in sources if each.identity.startswith(identity)]
    return own[:1], reasons or [f"{device}: Zeus lists no GPU at the PCI address {identity}"]
