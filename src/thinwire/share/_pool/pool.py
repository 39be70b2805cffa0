"""The hosts of a run as the first host sees them, and what it tells their users."""

from __future__ import annotations

import itertools
import time
import weakref
from collections import defaultdict, deque
from collections.abc import Callable, Hashable, Mapping
from typing import Any

import torch

from thinwire._base import log
from thinwire.share import _time
from thinwire.share._dealing.clock import Clock
from thinwire.share._dealing.timeline import EndedPass, Timeline
from thinwire.share._errors import describe_obstacle
from thinwire.share._memory import partner
from thinwire.share._pool.progress import Progress
from thinwire.share._pool.reasons import Certainty, Reasons
from thinwire.share._pool.scheduler import Scheduler, StepState
from thinwire.share._report import Journal
from thinwire.share._script.devices import describe_device
from thinwire.share._script.following import History
from thinwire.share._settings import Sharing
from thinwire.share._transport.link import Link
from thinwire.share._transport.messages import Goodbye, Note, Status
from thinwire.share._transport.peer import Peer
from thinwire.share._transport.shared_link import SharedLink
from thinwire.share._transport.silence import NOTICE, Silence
from thinwire.share._transport.uplink import Uplink
from thinwire.units import format_time

_STATUS_EVERY = 1.0
_PARTS_EVERY = 60.0
_SLOW_TRANSFER = 60.0

LOCAL_STEPS = "`thinwire run --hosts` can take local steps, which need less of the link"


class Pool:
    """What all shared models of a run have in common. It belongs to the script's thread.

    It holds the joiners' connections, the scheduler and the journal, and prints the run's lines.
    The router or a Trainer's step calls `begin` and `poll` before each backward pass, and
    `end_pass` after it. The first host calls `close` at the script's end.

    Args:
        arrivals: New connections with their joiners' names. The listener's threads append to it.
        on_training: Called at the first training pass.

    Attributes:
        awaited: The joiners for which a pass with fixed parts waits. One that comes later
            catches up first, while the training goes on.
        failed: The names of the joiners that have failed for good. Any thread may add to it.
        scaler: The script's GradScaler, if the present pass has one.
        models_gone: The numbers of the models that the script has let go.
        first_structures: The structure with which each model has begun to train.
        uplink: The first host's own link, which all remote joiners share.
        reasons: Why models train alone, as far as the user has been told.
    """

    def __init__(
        self,
        settings: Sharing,
        name: str,
        say: Callable[[str], None],
        arrivals: deque[tuple[str, Link]],
        on_training: Callable[[], None],
    ):
        self.settings = settings
        self.name = name
        self.fixed = settings.parts is not None
        self.peers: dict[str, Peer] = {}
        self.clock = Clock()
        self.scheduler = Scheduler(self.clock, self.fixed, self.peers)
        self.timeline = Timeline(self.clock, self.scheduler)
        self.journal = Journal(name)
        self.awaited: set[Peer] = set()
        self.failed: set[str] = set()
        self.has_begun = False
        self.scaler: Any = None
        self.histories: dict[str, History] = {}
        self.first_structures: weakref.WeakKeyDictionary[Any, str] = weakref.WeakKeyDictionary()
        self.piece_numbers = itertools.count()
        self.models_gone: list[int] = []
        self.reasons = Reasons(name, self.say)
        self.uplink = Uplink()
        self._say = say
        self._arrivals = arrivals
        self._on_training = on_training
        self._said: set[Hashable] = set()
        self._seats: dict[int, str] = {}
        self._num_divided = 0
        self._progress = Progress(self.clock)
        self._status_at = 0.0
        self._parts_at = 0.0
        self._silences: dict[str, Silence] = defaultdict(Silence)
        self._earlier_traffic = 0

    def begin(self, device: torch.device) -> None:
        """At the first training pass, wait for the machines of `--hosts`. Blocks."""
        if self.has_begun:
            return
        self.has_begun = True
        self.journal.devices[self.name] = describe_device(device)
        log.note_environment(self.journal.devices[self.name])
        self._on_training()
        began = _time.now()
        while (missing := self.settings.num_awaited - self._count_settled()) > 0:
            self.say_once(f"waiting for {missing} more machine{'s' * (missing > 1)} to be ready")
            time.sleep(0.05)
        if len(self.peers) < self.settings.num_awaited:
            names = " and ".join(sorted(self.failed.difference(self.peers)))
            self.say(f"the training begins without {names}, which can't take part")
        self.awaited = set(self.peers.values()) if self.settings.num_awaited else set()
        self.journal.waited = _time.now() - began

    def poll(self) -> list[Peer]:
        """Take in what has come. Returns the joiners that are connected."""
        for peer in list(self.peers.values()):
            peer.read()
            self._tell_silence(peer)
            if isinstance(peer.link, SharedLink) and peer.link.problem:
                self.say_once(partner.describe_fallback(peer.name, peer.link.problem))
            if peer.gone:
                self._remove(peer)
                self.say(f"{peer.name} has left ({peer.gone}). The training goes on without it")
            elif (seconds := peer.seconds_queued) > _SLOW_TRANSFER:
                self.say_once(
                    f"{peer.name}'s link is slow: the weights need another {format_time(seconds)} "
                    f"or more, and the training goes on meanwhile. {LOCAL_STEPS}",
                    ("queued", peer.name),
                )
        while self._arrivals:
            name, link = self._arrivals.popleft()
            if name in self.peers:
                self._remove(self.peers[name])
            self.peers[name] = Peer(name, SharedLink(link) if partner.expected else link)
            self._tell_silence(self.peers[name])
            self.scheduler.note_joiner(name)
            for text in self.reasons.lines:
                self.peers[name].tell(Note(text=text))
        return list(self.peers.values())

    def waits_for(self, peer: Peer) -> bool:
        """Whether a pass waits for this joiner's admission and checks."""
        return self.fixed and peer in self.awaited and not (peer.is_late or peer.is_silent)

    def has_other_device(self, peer: Peer) -> bool:
        """Whether a joiner has another kind of device, or another model of card."""
        return len({self.journal.devices[x].split(",")[0] for x in (peer.name, self.name)}) > 1

    def part_of(self, peer: Peer) -> float:
        """A joiner's number in `--parts`: by the order of joining, or that of one that has left."""
        parts = self.settings.parts or ()
        for name in self.peers:
            vacant = [s for s in range(1, len(parts)) if self._seats.get(s) not in self.peers]
            if vacant and name not in self._seats.values():
                self._seats[vacant[0]] = name
        return sum(parts[seat] for seat, name in self._seats.items() if name == peer.name)

    def end_pass(self, works: Mapping[str, float], loss: Any, ended: EndedPass | None) -> None:
        """Count a pass. `works` is by host. A pass that nobody has watched has neither."""
        self.scheduler.end_step()
        self.journal.add(works or {self.name: 1.0}, loss)
        self._progress.add(self.journal.last)
        if ended is not None:
            self.timeline.add(ended)
            if ended.is_divided:
                self._tell_parts()
        if self.peers and _time.now() >= self._status_at:
            self._send_status()
        if self.scheduler.is_slower:
            self.say_once(
                "divided steps take longer than this machine's own, so it trains alone and tries "
                "again now and then. Dividing saves less than the exchange costs. A "
                f"larger batch would help, and {LOCAL_STEPS}"
            )

    def keep_alone(self, name: str, error: Exception) -> None:
        """Say why a model that has no workload isn't divided."""
        self.scheduler.note(StepState.REFUSED)
        self.reasons.tell(name, name, describe_obstacle(error), Certainty.FOR_GOOD)

    def say(self, text: str, but: Peer | None = None) -> None:
        """Print a line on all hosts but one, and keep it for the report."""
        self._say(f"thinwire: {text}")
        log.said(text)
        self.journal.note(text)
        for peer in self.peers.values():
            if peer is not but:
                peer.tell(Note(text=text))

    def say_once(self, text: str, key: Hashable = None) -> None:
        """As `say`, unless this text or one with this key has been said."""
        if (key or text) not in self._said:
            self._said.add(key or text)
            self.say(text)

    def has_said(self, key: Hashable) -> bool:
        """Whether `say_once` has said a text with this key."""
        return key in self._said

    def close(self) -> None:
        """Dismiss the joiners."""
        peers = self.poll()
        for peer in peers:
            peer.tell(Goodbye())
        until = _time.now() + 1.0
        for peer in peers:
            peer.link.close(linger=until - _time.now())

    @property
    def scale(self) -> float:
        """The GradScaler's present factor. Reading it waits for the card."""
        return (self.scaler and self.scaler.get_scale()) or 1.0

    @property
    def traffic(self) -> int:
        """The bytes that have crossed the links, in both directions."""
        links = (peer.link for peer in self.peers.values())
        return self._earlier_traffic + sum(x.bytes_sent + x.bytes_received for x in links)

    def _count_settled(self) -> int:
        """The number of joiners that have come, or that never will."""
        return len(self.failed.union(peer.name for peer in self.poll()))

    def _remove(self, peer: Peer) -> None:
        del self.peers[peer.name]
        self.awaited.discard(peer)
        self._silences[peer.name].since = peer.link.heard  # so that its return is told
        peer.gone = peer.gone or "it has connected again"
        peer.close()
        self._earlier_traffic += peer.link.bytes_sent + peer.link.bytes_received

    def _tell_silence(self, peer: Peer) -> None:
        if peer.gone:
            return
        silence = self._silences[peer.name]
        if (seconds := silence.ends(peer.link.heard)) is not None:
            self.say(f"{peer.name} is back after {format_time(seconds)}")
        elif silence.begins(peer.link.heard):
            self.say(
                f"{peer.name} has been silent for {NOTICE:g} s: its link is down, or it sleeps. "
                "The training goes on without it",
                but=peer,  # which would read it only when it is back
            )

    def _tell_parts(self) -> None:
        """The first host's terminal is the script's, so it gets a line only for other hosts."""
        self._num_divided += 1
        hosts = tuple(self.journal.last)
        if self._num_divided > 4 and hosts not in self._said and _time.now() > self._parts_at:
            self._parts_at = _time.now() + _PARTS_EVERY
            self._status_at = 0.0
            self.say_once(f"step {self.clock.passes:,}: {self.journal.describe_last()}", hosts)

    def _send_status(self) -> None:
        self._status_at = _time.now() + _STATUS_EVERY
        text = self._progress.describe()
        for name, peer in self.peers.items():
            if not peer.is_silent:
                part = self._progress.part_of(name)
                peer.tell(Status(name=name, first=self.name, part=part, text=text))
