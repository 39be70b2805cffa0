"""What a workload's ways plan with: the hosts' speeds, the joiners to use, and the precision."""

from __future__ import annotations

import dataclasses
from collections.abc import Callable, Sequence

from thinwire.share._dealing.dealer import MIN_GAIN, Speed
from thinwire.share._dealing.precision import Load, Precision
from thinwire.share._dealing.speeds import Speeds
from thinwire.share._pool import delay_advice
from thinwire.share._pool.replicas import Replica, Replicas
from thinwire.share._pool.roster import Roster

PlanSeconds = Callable[[Sequence[Replica], list[Speed], Precision], float]
"""The time of a way's best plan with some joiners. The speeds begin with the first host's."""


class Planning:
    """Chooses the joiners of each pass, and foresees each host's speed with them.

    All remote joiners share the first host's link, so a joiner's delay and the precision depend on
    who else works. A way calls `hosts_for` once for each plan.

    Attributes:
        precision: That of the present pass.
    """

    def __init__(self, replicas: Replicas, speeds: Speeds):
        self.precision = Precision(replicas.pool.settings.bits or 32)
        self.roster = Roster(replicas.pool)
        self._pool = replicas.pool
        self._replicas = replicas
        self._speeds = speeds
        self._working: Sequence[Replica] = []

    def hosts_for(
        self,
        passed: Sequence[Replica],
        work: float,
        piece: float,
        seconds: PlanSeconds,
        is_repeated: bool = False,
    ) -> tuple[Sequence[Replica], list[Speed]]:
        """The joiners for a pass, and all hosts' speeds. A piece has at most the work `piece`.

        With `is_repeated` the speeds serve for several calls, and leave out what happens only once.
        """
        pool = self._pool
        if parts := pool.settings.parts:
            self.precision = self._precision_for(passed, self._load(passed, work, piece))
            self._working = passed
            fixed = [Speed(1 / pool.part_of(x.peer), 0.0, x.max_rows) for x in passed]
            return passed, [Speed(1 / parts[0]), *fixed]

        def seconds_with(joiners: Sequence[Replica]) -> float:
            return seconds(joiners, *self._foresee(joiners, work, piece))

        def rank(replica: Replica) -> float:
            speeds, _ = self._foresee([replica], work, piece)
            return speeds[1].seconds(work / (1 + len(passed)))

        working = self.roster.choose(passed, work, rank, seconds_with)
        speeds, precision = self._foresee(working, work, piece)
        if working != self._working:
            for replica, (_, added) in zip(working, self._waits(working, work, piece), strict=True):
                self._speeds.shift_delay(replica, added)
        self.precision = precision
        self._working = working
        return working, speeds if is_repeated else self._with_catching_up(speeds, work, seconds)

    def advise_on_stale_weights(self, work: float, piece: float, seconds: PlanSeconds) -> None:
        """After a Trainer's `hosts_for`, say what `--delay` would save of the joiners' waits."""
        working = self._working
        precision = self.precision
        if precision.bits > 8 or not delay_advice.is_open(self._pool):
            return
        load = self._load(working, work, piece)
        stale = dataclasses.replace(precision, is_delayed=True)
        waits = (self._replicas.waits(load, each, working) for each in (precision, stale))
        savings = [present - shorter for present, shorter in zip(*waits, strict=True)]
        if max(savings, default=0.0) < MIN_GAIN * load.step:  # which spares most steps two plans
            return
        speeds, _ = self._foresee(working, work, piece)
        faster = speeds[:1]
        for speed, saving in zip(speeds[1:], savings, strict=True):
            faster.append(dataclasses.replace(speed, delay=max(0.0, speed.delay - saving)))
        cost = self._speeds.cost
        present = min(load.step, seconds(working, speeds, precision) + cost)
        speed_up = present / (seconds(working, faster, stale) + cost)
        subject = f"the passes of {self._replicas.name}"
        delay_advice.advise(self._pool, subject, speed_up, in_trainer=True)

    def _with_catching_up(
        self, speeds: list[Speed], work: float, seconds: PlanSeconds
    ) -> list[Speed]:
        """A joiner that returns first needs the rounded changes that it has missed.

        Its share is smaller by that time. But if it would then be of no use, it is planned with
        all the same, and is late once. Otherwise it would only fall further behind.
        """
        working = self._working
        missed = list(map(self._replicas.missed, working))
        if self.precision.bits == 32 or not any(missed):  # exact weights need no earlier ones
            return speeds
        delayed = speeds[:1]
        for speed, size, rate in zip(
            speeds[1:], missed, self._replicas.rates(working), strict=True
        ):
            delayed.append(dataclasses.replace(speed, delay=speed.delay + size / rate))
        end = seconds(working, delayed, self.precision)
        pays = end + self._speeds.cost < (1 - MIN_GAIN) * speeds[0].seconds(work)
        return delayed if pays and all(speed.delay < end for speed in delayed) else speeds

    def _foresee(
        self, joiners: Sequence[Replica], work: float, piece: float
    ) -> tuple[list[Speed], Precision]:
        speeds = [Speed(self._speeds.pace)]
        waits = self._waits(joiners, work, piece)
        rates = self._replicas.rates(joiners)
        for replica, rate, (wait, added) in zip(joiners, rates, waits, strict=True):
            speed = self._speeds.of(replica, rate, wait - added)
            delay = max(0.0, speed.delay + added)
            speeds.append(dataclasses.replace(speed, delay=delay, max_rows=replica.max_rows))
        return speeds, self._precision_for(joiners, self._load(joiners, work, piece))

    def _waits(
        self, joiners: Sequence[Replica], work: float, piece: float
    ) -> list[tuple[float, float]]:
        """Each one's expected wait for the link, and how much longer that is than when timed."""

        def waits_of(working: Sequence[Replica]) -> dict[Replica, float]:
            load = self._load(working, work, piece)
            precision = self._precision_for(working, load)
            return dict(zip(working, self._replicas.waits(load, precision, working), strict=True))

        now = waits_of(joiners)
        before = waits_of(self._working) if self._working and joiners != self._working else {}
        return [(wait, wait - before.get(replica, wait)) for replica, wait in now.items()]

    def _load(self, joiners: Sequence[Replica], work: float, piece: float) -> Load:
        replicas = self._replicas
        pace = self._speeds.pace
        # A fast joiner hides less of the link behind its piece. Fixed parts ignore the speeds.
        slowness = 1.0 if self._pool.fixed else min(1.0, *map(self._speeds.slowness, joiners))
        return Load(
            count=replicas.stream.reference.count,
            piece=pace * min(slowness * piece, work / (1 + len(joiners))),
            step=pace * work,
            awaits_weights=any(replica.peer.awaits_weights for replica in joiners),
        )

    def _precision_for(self, joiners: Sequence[Replica], load: Load) -> Precision:
        settings = self._pool.settings
        present = self.precision if self._working else None
        precision = self._replicas.choose(load, joiners, present)
        if settings.bits:
            precision = Precision(settings.bits)
        if not (settings.delay and self._replicas.in_trainer):
            return precision
        if (settings.bits or 0) <= 8:
            return Precision(min(8, precision.bits), is_delayed=True)
        self._pool.say_once("in a Trainer, --delay has an effect only with 8 bits or fewer")
        return precision
