"""What went over the wire and where the time went, counted once."""

from __future__ import annotations

from dataclasses import dataclass, field

from thinwire._base.phases import Phases


@dataclass(slots=True)
class PeerMeter:
    """Traffic with one peer: bytes and messages in each direction, seconds waited for it.

    Waits are those of the program and of its tasks: what several waited at once counts as often.
    """

    sent: int = 0
    received: int = 0
    messages_sent: int = 0
    messages_received: int = 0
    waited: float = 0.0


class _Peers(dict[int, PeerMeter]):
    """Counters that begin at zero when first asked for."""

    def __missing__(self, rank: int) -> PeerMeter:
        found = self[rank] = PeerMeter()
        return found


@dataclass(slots=True)
class Meter:
    """Counters of one endpoint, per peer (key -1: a wait for anyone).

    Packets between endpoints of one machine cross no wire and are counted apart, in `local`. What
    is said for an evaluation's sake is none of the training's traffic: the sums lack `left_out`.
    `phases` is of the endpoint's own program; all else is of the tasks started by it, too. Sums may
    be read beside the thread that counts, which may be meeting a peer for the first time.
    """

    peers: dict[int, PeerMeter] = field(default_factory=_Peers)
    local: PeerMeter = field(default_factory=PeerMeter)
    left_out: PeerMeter = field(default_factory=PeerMeter)
    computed: float = 0.0
    phases: Phases = field(default_factory=Phases)

    def peer(self, rank: int) -> PeerMeter:
        """The counters of one peer."""
        return self.peers[rank]

    def _each(self) -> list[PeerMeter]:
        return list(self.peers.values())  # at once: a loop would see the dict grow

    @property
    def sent(self) -> int:
        """Bytes sent over the wire."""
        return sum(p.sent for p in self._each()) - self.left_out.sent

    @property
    def received(self) -> int:
        """Bytes received over the wire."""
        return sum(p.received for p in self._each()) - self.left_out.received

    @property
    def messages_sent(self) -> int:
        """Messages sent over the wire."""
        return sum(p.messages_sent for p in self._each()) - self.left_out.messages_sent

    @property
    def waited(self) -> float:
        """Seconds in which the endpoint's own program waited, for messages or for its tasks.

        What its tasks waited beside it is in none of them, so this is never more than its time.
        """
        return self.phases.so_far()["wait"] / 1e9
