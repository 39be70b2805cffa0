"""What any rank tells of a loop on the real wire."""

from __future__ import annotations

import socket
from collections.abc import Mapping, Sequence
from dataclasses import asdict, is_dataclass
from typing import Any, NamedTuple

from thinwire._base.flat import Flat, digest
from thinwire._base.observing import Observer
from thinwire.energy.ranks import RankMeter
from thinwire.loop._ask import Asked
from thinwire.loop._interface import counters, interface_of
from thinwire.loop._journal import Book
from thinwire.loop._talk import AbstractTalk
from thinwire.methods import METHODS, Method
from thinwire.report.writer import RunWriter, Totals
from thinwire.runtime.results import RankResult, gather_results
from thinwire.wire._address import host_id
from thinwire.wire.meter import Meter
from thinwire.wire.sockets import SocketComm

__all__ = ["About", "Measured", "RankBook", "about"]


def about(
    built: Method, method: str | Method, settings: Mapping[str, Any], name: str, seed: int
) -> About:
    """A loop in words: a method's runs with other settings, or of other pairs, are other rows.

    Args:
        built: the method at work.
        method: as the script gave it.
        settings: as the script gave them.
        name: of the pair.
        seed: of the method.
    """
    known = {cls: key for key, cls in METHODS.items()}
    short = method if isinstance(method, str) else known.get(type(built), type(built).__name__)
    given = ",".join(f"{key}={value}" for key, value in settings.items())
    label = f"{short}:{given}" if given else short
    if isinstance(method, Method) and is_dataclass(method):
        settings = asdict(method)
    return About(
        label=f"{label} ({name})" if name else label,
        method=short,
        seed=seed,
        settings=dict(settings),
        agree=built.traits.agree,
    )


class About(NamedTuple):
    """What a record says of a loop at its beginning."""

    label: str
    method: str
    seed: int
    settings: dict[str, Any]
    agree: bool


class RankBook(Book):
    """Of any rank but 0, whose lines are in rank 0's record: it reports at the end.

    Args:
        asked: what to tell; alike on all ranks as to whether there is a record.
        comm: this rank's.
        talk: with the other ranks.
        flat: the parameters.
    """

    def __init__(self, asked: Asked, comm: SocketComm, talk: AbstractTalk, flat: Flat):
        self._asked = asked
        self._comm = comm
        self._talk = talk
        self._flat = flat
        address = comm.local_address
        self._interface = interface_of(address) if address else None
        self._start = self._measured(0)
        self._messages_before = 0
        self._carried = counters(self._interface) if self._interface else None
        self._at = 0, 0.0
        self._own = RankResult()
        self._record = RunWriter("", self._own.collect)
        self._energy = RankMeter(flat.params_P.device, host_id()) if asked.record else None

    def begin(self, servers: Sequence[Meter] = ()) -> list[str]:
        """Meet the other ranks' books; the hosts, by rank. All ranks call. Blocks.

        Args:
            servers: meters of those that run here.
        """
        if self._asked.record is None:
            return []
        return self._talk.share(socket.gethostname(), "hosts")

    def start(self) -> None:
        """The training begins: nothing before is counted."""
        if self._energy is not None:
            self._energy.start()
        meter = self._comm.meter
        meter.phases.restart()
        self._start = self._measured(0)
        self._messages_before = meter.messages_sent
        self._carried = counters(self._interface) if self._interface else None

    def _measured(self, step: int) -> Measured:
        meter = self._comm.meter
        return Measured(step, self._comm.now(), meter.sent, meter.waited)

    def _time(self) -> float:
        return self._comm.now() - self._start.time

    def measure(self, step: int, samples: int) -> None:
        """See `Book`."""
        self._at = step, self._time()

    def step(self, values: dict[str, float]) -> None:
        """See `Book`: told at the end."""
        if values and self._asked.record is not None:
            self._record.values(self._comm.rank, *self._at, values)

    def served(self, rank: int, step: int, values: dict[str, float]) -> None:
        """See `Book`: servers run beside rank 0."""

    def evaluation(self, step: int, samples: int, accuracy: float, loss: float) -> None:
        """See `Book`: nothing."""

    def end(self, steps: int, samples: int) -> None:
        """See `Book`."""
        self._results(steps, samples)
        del self._flat  # what is logged later needs no parameters

    def fail(self, error: BaseException, steps: int) -> None:
        """See `Book`: rank 0 learns of it by itself."""
        if self._energy is not None:
            self._energy.stop()

    def _results(self, steps: int, samples: int) -> list[RankResult]:
        """Every rank's, at rank 0 of a recorded run whose ranks answer; else this rank's alone."""
        own = self._result(steps, samples)
        if self._asked.record is None:
            return [own]
        gathering = Observer("gathering the ranks' reports")
        return gathering(gather_results, self._comm, own, self._record) or [own]

    def _result(self, steps: int, samples: int) -> RankResult:
        own = self._own
        own.energy = self._energy.stop() if self._energy else None
        own.digest = Observer("the digest of the parameters")(digest, self._flat.params_P) or ""
        own.totals = Totals.of(self._comm.meter, steps)
        own.totals.sent -= self._start.sent
        own.totals.messages -= self._messages_before
        own.samples, own.interface = samples, self._over_interface()
        return own

    def _over_interface(self) -> tuple[str, int, int] | None:
        """Its name, and bytes of all programs since the beginning."""
        name, before = self._interface, self._carried
        now = counters(name) if name else None
        if name is None or now is None or before is None:
            return None
        return name, now.sent - before.sent, now.received - before.received


class Measured(NamedTuple):
    step: int
    time: float
    sent: int
    waited: float
