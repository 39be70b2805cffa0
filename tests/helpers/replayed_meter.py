"""A recorded stream of readings in place of a sensor."""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass

from thinwire.energy.meter import Energy, Unmeasurable
from thinwire.energy.sampled import energy_of
from thinwire.energy.tracks import Kind, Source, Track


@dataclass(frozen=True, kw_only=True)
class Recording:
    """What one sensor read.

    Args:
        name: of the device.
        kind: see `Source`.
        readings: joules or watts by time in seconds, in order; text is the error that came instead.
        update: see `Source`.
        wrap: see `Source`.
        notes: see `Energy`.
    """

    name: str
    kind: Kind
    readings: Mapping[float, float | str]
    update: float = 0.1
    wrap: float = math.inf
    notes: tuple[str, ...] = ()

    @classmethod
    def of_power(cls, name: str, readings: Mapping[float, float | str]) -> Recording:
        """Watts by time."""
        return cls(name=name, kind="power", readings=readings)


class ReplayedMeter:
    """Each window is the whole recording, by its own clock.

    Args:
        recordings: one for each device.
    """

    def __init__(self, recordings: Sequence[Recording]):
        self.recordings = tuple(recordings)

    def start(self) -> None:
        """See `Meter`."""

    def stop(self) -> Energy:
        """See `Meter`."""
        tracks, failed, times = [], [], []
        for recording in self.recordings:
            track = Track(_source(recording))
            times += recording.readings
            try:
                for time, value in recording.readings.items():
                    if isinstance(value, str):
                        raise Unmeasurable(f"{recording.name}: {value}")
                    track.add(time, value)
            except Unmeasurable as error:
                failed.append(str(error))
                continue
            tracks.append(track)
        elapsed = max(times, default=0.0) - min(times, default=0.0)
        return energy_of(tracks, elapsed, failed)


def _source(recording: Recording) -> Source:
    return Source(
        name=recording.name,
        how=f"replayed {recording.kind}",
        kind=recording.kind,
        read=lambda: math.nan,
        update=recording.update,
        wrap=recording.wrap,
        notes=lambda: recording.notes,
    )
