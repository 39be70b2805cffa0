"""The meter of this machine's sensors: read at both ends of a window, and between where needed."""

from __future__ import annotations

import math
import threading
import time
from collections.abc import Callable, Sequence

from thinwire.energy.meter import Energy, Unmeasurable
from thinwire.energy.tracks import Source, Track


class SampledMeter:
    """Reads sensors; a thread does so within a window, where a sensor needs it.

    Args:
        sources: sensors, each of another device: what one counts no other may count too.
        reasons: why others can't be read.
        now: gives seconds.
    """

    def __init__(
        self,
        sources: Sequence[Source],
        reasons: Sequence[str] = (),
        now: Callable[[], float] = time.monotonic,
    ):
        self.sources = tuple(sources)
        self.reasons = tuple(reasons)
        self.now = now
        self._tracks: list[Track] = []
        self._failed: list[str] = []
        self._begun = 0.0
        self._ended = threading.Event()
        self._thread: threading.Thread | None = None

    def start(self) -> None:
        """See `Meter`."""
        assert self._thread is None, "the previous measurement has not been stopped"
        self._tracks, self._failed = [Track(source) for source in self.sources], []
        self._begun = self.now()
        self._read()
        interval = min((source.interval for source in self.sources), default=math.inf)
        if math.isfinite(interval):
            self._ended = threading.Event()
            self._thread = threading.Thread(target=self._follow, args=(interval,), daemon=True)
            self._thread.start()

    def stop(self) -> Energy:
        """See `Meter`."""
        if self._thread is not None:
            self._ended.set()
            self._thread.join()
            self._thread = None
        self._read()
        elapsed = self.now() - self._begun
        return energy_of(self._tracks, elapsed, (*self._failed, *self.reasons))

    def _follow(self, interval: float) -> None:
        while not self._ended.wait(interval):
            self._read()

    def _read(self) -> None:
        for track in list(self._tracks):
            try:
                value = track.source.read()
                track.add(self.now(), value)
            except Exception as error:  # a vendor's library may raise anything, in the thread too
                known = isinstance(error, Unmeasurable)
                self._failed.append(str(error) if known else f"{track.source.name}: {error!r}")
                self._tracks.remove(track)


def energy_of(tracks: Sequence[Track], elapsed: float, reasons: Sequence[str] = ()) -> Energy:
    """What the tracks of a window add up to.

    Args:
        tracks: of devices that count nothing twice.
        elapsed: seconds of the window.
        reasons: why others say nothing; with some devices left, they are notes.
    """
    parts, notes, missing, unsure = {}, [], list(reasons), 0.0
    for track in tracks:
        try:
            total = track.total()
        except Unmeasurable as error:
            missing.append(str(error))
            continue
        parts[track.source.name] = total.joules
        unsure += total.joules * total.error
        notes += total.notes
    if not parts:
        return Energy(elapsed=elapsed, reason="; ".join(missing) or "no sensor was found")
    joules = sum(parts.values())
    return Energy(
        elapsed=elapsed,
        joules=joules,
        how=", ".join(dict.fromkeys(t.source.how for t in tracks if t.source.name in parts)),
        error=unsure / joules,
        parts=parts,
        notes=(*notes, *(f"not in the joules: {reason}" for reason in missing)),
    )
