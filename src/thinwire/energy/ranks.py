"""The energy of a real run: every rank reads its devices, and rank 0 counts each device once.

A run's joules are all measured or all estimated. The two are never added up.
"""

from __future__ import annotations

import socket
from collections.abc import Sequence
from typing import Any

import msgspec
import torch

from thinwire._base.observing import Observer
from thinwire.cluster import Node
from thinwire.cluster.spec import node_joules
from thinwire.energy.device import DeviceMeter, device_identity


class Reading(msgspec.Struct, kw_only=True):
    """What one rank has measured.

    Attributes:
        host: the same for all ranks on one machine.
        device: that it trained on, see `device_identity`.
        parts: name and joules, by identity of the sensor; empty: not measurable.
        how: what was read.
        notes: what a reader must know; without parts, the reason.
    """

    host: str
    device: str = ""
    parts: dict[str, tuple[str, float]] = {}
    how: str = ""
    notes: list[str] = []


class RankMeter:
    """One rank's meter. It never raises: what goes wrong is told once and is in the reading.

    Args:
        device: that the rank trains on.
        host: see `host_id`; containers of one machine differ after its "/" and share its sensors.
    """

    def __init__(self, device: torch.device, host: str):
        self._observe = Observer("the energy meter")
        self._reading = Reading(
            host=host.partition("/")[0],
            device=self._observe(device_identity, device) or str(device),
            notes=[f"the meter failed on {socket.gethostname()}"],
        )
        self._meter = self._observe(DeviceMeter, device)

    def start(self) -> None:
        """The training begins."""
        if self._meter is not None:
            self._observe(self._meter.start)

    def stop(self) -> Reading:
        """The training has ended; later calls give the same reading."""
        meter, self._meter = self._meter, None
        if meter is not None and (energy := self._observe(meter.stop)) is not None:
            self._reading = msgspec.structs.replace(
                self._reading,
                parts={meter.identities[name]: (name, j) for name, j in energy.parts.items()},
                how=energy.how,
                notes=[energy.reason] if energy.reason else list(energy.notes),
            )
        return self._reading


def estimated_joules(
    node: Node, elapsed: float, busy: float, sent: int, received: int = 0
) -> float | None:
    """Joules of a real run by a node's stated powers, as in simulation; None if it states none."""
    if node.power_idle is None or node.power_busy is None:
        return None
    computing, network = node_joules(node, elapsed, min(busy, elapsed), sent, received)
    return computing + min(network, (node.power_network or 0.0) * elapsed)


def energy_fields(
    readings: Sequence[Reading], estimates: Sequence[float | None] = ()
) -> dict[str, Any]:
    """The fields about energy of a record's `End` line.

    Args:
        readings: by rank, of all ranks.
        estimates: joules by rank, used unless every rank was measured; empty: there are none.
    """
    sensors: dict[tuple[str, str], list[float]] = {}
    labels: dict[tuple[str, str], str] = {}
    for rank, reading in enumerate(readings):
        for identity, (name, joules) in reading.parts.items():
            sensors.setdefault((reading.host, identity), []).append(joules)
            labels.setdefault((reading.host, identity), f"rank {rank}: {name}")
    fields: dict[str, Any] = {"sensors": {labels[key]: max(sensors[key]) for key in sensors}}
    if all(reading.parts for reading in readings):
        notes = [f"read from {reading.how}" for reading in readings]
        notes += [note for reading in readings for note in reading.notes]
        fields |= {"joules": _by_host(sensors), "energy_source": "measured"}
    else:
        notes = _reasons(readings)
        if estimates and all(estimates):
            devices: dict[tuple[str, str], list[float]] = {}
            for reading, joules in zip(readings, filter(None, estimates), strict=True):
                devices.setdefault((reading.host, reading.device), []).append(joules)
            fields |= {"joules": _by_host(devices), "energy_source": "estimated"}
    return {**fields, "energy_notes": list(dict.fromkeys(notes))}


def _by_host(devices: dict[tuple[str, str], list[float]]) -> list[float]:
    """Ranks begin together, so the largest figure for a shared device covers the others."""
    hosts: dict[str, float] = {}
    for (host, _), joules in devices.items():
        hosts[host] = hosts.get(host, 0.0) + max(joules)
    return list(hosts.values())


def _reasons(readings: Sequence[Reading]) -> list[str]:
    ranks: dict[str, list[str]] = {}
    for rank, reading in enumerate(readings):
        if not reading.parts:
            ranks.setdefault("; ".join(reading.notes), []).append(str(rank))
    return [
        f"not measurable {'here' if len(some) == len(readings) else 'on rank ' + ', '.join(some)}: "
        f"{reason}"
        for reason, some in ranks.items()
    ]
