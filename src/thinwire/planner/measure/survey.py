"""The survey behind `doctor` and `probe`: each machine, each pair of ranks, then all at once."""

from __future__ import annotations

import collections
import contextlib
import socket
import time
from abc import ABC, abstractmethod
from datetime import datetime
from typing import Any, Literal, cast

import msgspec
from msgspec.structs import replace

from thinwire.errors import InputError, RendezvousError
from thinwire.planner.measure.compute import ComputeMeter
from thinwire.planner.measure.group import Group, Interrupted, Watchdog
from thinwire.planner.measure.host import gather_facts
from thinwire.planner.measure.links import MARGIN, Contact, LinkMeter, ramp_of, rounds
from thinwire.planner.measure.request import Request
from thinwire.planner.measure.results import AllToAll, Computing, Facts, Survey, Wire
from thinwire.wire._address import ANY_PORT, is_loopback, listen
from thinwire.wire._generation import Notes
from thinwire.wire.process_group import failed_calls, gloo_address
from thinwire.wire.rendezvous import Place, open_store, place_from_environment, reachable_master

_FACTS_LIMIT = 60.0  # beyond all timeouts of `gather_facts` together


class Watcher(ABC):
    """Receives a survey's progress on rank 0."""

    @abstractmethod
    def say(self, text: str, done: int, total: int) -> None:
        """What is measured next, and how many parts are done."""

    @abstractmethod
    def keep(self, found: Survey) -> None:
        """The results so far: after each part, at the end, and at an interrupt."""


def survey(request: Request, watcher: Watcher) -> Survey | None:
    """Measure this machine, or all ranks of its group. Returns None on ranks other than 0.

    Raises:
        InputError: no rank can load the model, or `request.refusal` is set.
        RendezvousError: the ranks can't meet, or rank 0 was lost.
    """
    place = place_from_environment()
    if place is None or place.size == 1:
        return _survey_alone(request, place, watcher)
    connecting = request.wire.connect * (place.size + 1)
    all_to_all = connecting + 10 * request.crowd + 60.0
    pairs = len(rounds(range(place.size))) * request.pair_limit
    longest = 3 * (request.deadline + request.compute_limit) + 2 * _FACTS_LIMIT + pairs + all_to_all
    with Watchdog(longest, f"rank {place.rank}: the rendezvous store stopped responding") as watch:
        store = open_store(place, reachable_master(place), time.monotonic() + request.deadline)
        with contextlib.closing(_Rank(request, place)) as rank:
            group = Group(Notes(store, place, watch.call), place, rank.execute)
            if place.rank == 0:
                with contextlib.closing(group):
                    return _Leader(request, group, watcher, place.size).run(connecting)
            limit = max(request.compute_limit, request.pair_limit, all_to_all) + request.slack
            # Rank 0 may still be loading its model.
            group.follow(2 * request.deadline + request.compute_limit, request.deadline + limit)
            return None


def _now() -> str:
    return datetime.now().astimezone().isoformat(sep=" ", timespec="minutes")


def _survey_alone(request: Request, place: Place | None, watcher: Watcher) -> Survey:
    if request.refusal:
        raise InputError(request.refusal)
    meter = ComputeMeter(request, request.load())
    found = Survey(ranks=[gather_facts(place, request.interface)], began=_now())
    watcher.say(f"{request.subject}: timing steps", 0, 1)
    try:
        meter.measure()
        found.finished = True
    finally:
        found.computing[0] = meter.result()
        watcher.keep(found)
    return found


class _Command(msgspec.Struct, frozen=True):
    action: Literal["describe", "compute", "pair", "listen", "call", "connect", "all to all"]
    peers: list[Contact] = []
    seconds: float = 0.0
    local_ranks: int = 1
    one_host: bool = False
    toward: str | None = None


class _Description(msgspec.Struct, frozen=True):
    facts: Facts
    contact: Contact | None


class _Rank:
    """Runs the commands for one rank, rank 0 included."""

    def __init__(self, request: Request, place: Place):
        self._request, self._place = request, place
        self._links: LinkMeter | None = None
        self._like_gloo: socket.socket | None = None
        try:
            self._compute = ComputeMeter(request, request.load())
        except InputError as error:
            self._compute = ComputeMeter(request, None, str(error))

    def close(self) -> None:
        if self._links is not None:
            self._links.close()
        if self._like_gloo is not None:
            self._like_gloo.close()

    def execute(self, values: Any) -> object:
        command, links = msgspec.convert(values, _Command), self._links
        if command.action == "describe":
            return self._describe(command.one_host, command.toward)
        if command.action == "compute":
            try:
                self._compute.measure(command.local_ranks)
            except KeyboardInterrupt:
                raise Interrupted(self._compute.result()) from None
            return self._compute.result()
        assert links is not None
        if command.action == "pair":
            (peer,) = command.peers
            return links.measure(peer) if peer.rank < self._place.rank else links.answer(peer.rank)
        if command.action == "listen":
            return self._listen_like_gloo(links.contact)
        if command.action == "call":
            return self._call_like_gloo(*command.peers)
        if command.action == "connect":
            return AllToAll(problems=links.connect_all(command.peers, command.seconds))
        return links.all_to_all(command.seconds)

    def _listen_like_gloo(self, own: Contact) -> Contact | str:
        """Where it listens now, or why it can't."""
        try:
            address = gloo_address(own.rank, own.address)
            self._like_gloo = listen(address, self._place.size, ANY_PORT)
        except RendezvousError as error:
            return str(error)
        return replace(own, address=address, port=self._like_gloo.getsockname()[1])

    def _call_like_gloo(self, own: Contact, *peers: Contact) -> list[str]:
        calls = {peer.rank: (peer.address, peer.port) for peer in peers}
        return list(failed_calls(own.rank, own.address, calls, self._request.wire.connect).values())

    def _describe(self, one_host: bool, toward: str | None) -> _Description:
        facts = gather_facts(self._place, self._request.interface, one_host, toward)
        interface = facts.interface
        try:
            if interface.address:
                self._links = LinkMeter(facts.rank, interface.address, self._request.wire)
        except RendezvousError as error:
            interface = replace(interface, address="", problem=str(error))
        facts = replace(facts, interface=interface, model_problem=self._compute.problem)
        return _Description(facts, self._links.contact if self._links else None)


class _Leader:
    """Rank 0's schedule."""

    def __init__(self, request: Request, group: Group, watcher: Watcher, size: int):
        self._request, self._group, self._watcher = request, group, watcher
        self._found = Survey(size=size, began=_now())
        self._contacts: dict[int, Contact] = {}
        self._done, self._total = 0, 1

    def run(self, connecting: float) -> Survey:
        self._meet()
        quick, schedule = self._request.quick, rounds(self._group.alive)
        self._total = len(schedule) + (1 if quick else 2)
        try:
            # An interrupted probe needs the steps for its file. The doctor takes them last, so
            # that a model which hangs or kills its process hides no faulty link.
            if not quick:
                self._measure_compute()
            for pairs in schedule:
                self._measure_pairs(pairs)
            if quick:
                self._try_ports_of_frameworks()
                self._measure_compute()
            else:
                self._measure_all_to_all(connecting)
            self._found.finished = True
        finally:
            self._keep()
        return self._found

    def _say(self, text: str) -> None:
        self._watcher.say(text, self._done, self._total)
        self._done += 1

    def _keep(self) -> None:
        self._found.lost = dict(self._group.lost)
        self._watcher.keep(self._found)

    def _meet(self) -> None:
        request, group = self._request, self._group
        hosts = group.wait_for_ranks(request.deadline, lambda text: self._watcher.say(text, 0, 1))
        if request.refusal:
            raise InputError(request.refusal)
        replies: dict[int, _Description] = {}
        # The first host last: as in a run, it may learn its network from another's address.
        for first in (False, True):
            addresses = (reply.facts.interface.address for reply in replies.values())
            toward = next((each for each in addresses if each and not is_loopback(each)), None)
            command = _Command("describe", one_host=len({*hosts.values()}) == 1, toward=toward)
            commands = {r: command for r, host in hosts.items() if (host == hosts[0]) == first}
            group.run("describing its machine", commands, _FACTS_LIMIT, _Description, replies)
        self._contacts = {rank: reply.contact for rank, reply in replies.items() if reply.contact}
        ranks = self._found.ranks = [replies[rank].facts for rank in sorted(replies)]
        if ranks[0].model_problem and len({facts.model_problem for facts in ranks}) == 1:
            raise InputError(ranks[0].model_problem)

    def _measure_compute(self) -> None:
        request, found = self._request, self._found
        self._say(f"{request.subject}: timing steps on all ranks at once")
        # Network namespaces of one machine count as different hosts, but share its cores.
        machines = {facts.rank: facts.host.partition("/")[0] for facts in found.ranks}
        counts = collections.Counter(machines.values())
        commands = {r: _Command("compute", local_ranks=counts[m]) for r, m in machines.items()}
        limit = request.compute_limit + request.slack
        self._group.run("computing", commands, limit, Computing, found.computing)
        self._keep()

    def _measure_pairs(self, pairs: list[tuple[int, int]]) -> None:
        found, facts = self._found, {facts.rank: facts for facts in self._found.ranks}
        pairs = [pair for pair in pairs if all(rank in self._group.alive for rank in pair)]
        names = ", ".join(f"{low}-{high}" for low, high in pairs)
        self._say(f"measuring link {names}" if pairs else "skipping the links of lost ranks")
        commands: dict[int, _Command] = {}
        for low, high in pairs:
            if why := why_unreachable(facts[low], facts[high]):
                found.wires.append(Wire(low=low, high=high, problem=why))
            else:
                commands[low] = _Command("pair", [self._contacts[high]])
                commands[high] = _Command("pair", [self._contacts[low]])
        wires = self._group.run(f"measuring {names}", commands, self._request.pair_limit, Wire)
        for low, high in pairs:
            if low in commands:
                silent = f"rank {high} and rank {low} stopped responding: are they still running?"
                wire = wires.get(high) or wires.get(low) or Wire(low=low, high=high, problem=silent)
                found.wires.append(replace(wire, at_once=len(pairs) > 1))
        self._keep()

    def _try_ports_of_frameworks(self) -> None:
        """gloo and NCCL take any port and call in either direction, unlike thinwire's own wire."""
        group, found = self._group, self._found
        firsts = sorted({facts.host: facts.rank for facts in reversed(found.ranks)}.values())
        good = [(w.low, w.high) for w in found.wires if not w.problem]
        pairs = [pair for pair in good if all(rank in firsts for rank in pair)]
        if not pairs:
            return
        limit = self._request.pair_limit
        commands = {rank: _Command("listen") for pair in pairs for rank in pair}
        replies = group.run("listening", commands, limit, cast(Any, Contact | str))
        found.blocked = [reply for reply in replies.values() if isinstance(reply, str)]
        calls = {rank: [reply] for rank, reply in replies.items() if isinstance(reply, Contact)}
        for low, high in pairs:
            if low in calls and high in calls:
                calls[low].append(replies[high])
                calls[high].append(replies[low])
        commands = {rank: _Command("call", peers) for rank, peers in calls.items()}
        for problems in group.run("calling other hosts", commands, limit, list[str]).values():
            found.blocked += problems

    def _measure_all_to_all(self, connecting: float) -> None:
        """Shared links show only when all ranks send at once."""
        group, slack = self._group, self._request.slack
        good = [wire for wire in self._found.wires if not wire.problem]
        peers: dict[int, list[Contact]] = collections.defaultdict(list)
        for low, high in sorted((wire.low, wire.high) for wire in good):
            if low in group.alive and high in group.alive:
                peers[low].append(self._contacts[high])
                peers[high].append(self._contacts[low])
        if not peers:
            return
        self._say("all ranks sending to all at once")
        commands = {rank: _Command("connect", own, connecting) for rank, own in peers.items()}
        parts = [*group.run("connecting to all", commands, connecting + slack, AllToAll).values()]
        seconds = max(self._request.crowd, ramp_of(max(w.trip.median for w in good)) / MARGIN)
        commands = dict.fromkeys(peers, _Command("all to all", seconds=seconds))
        parts += group.run("sending to all", commands, seconds + slack + 10.0, AllToAll).values()
        self._found.crowd = AllToAll(
            received={rank: rates for part in parts for rank, rates in part.received.items()},
            seconds=seconds,
            problems=[problem for part in parts for problem in part.problems],
        )


def why_unreachable(low: Facts, high: Facts) -> str:
    """Why two ranks have no addresses to connect by; empty if they have."""
    for facts in (low, high):
        if not facts.interface.address:
            return f"rank {facts.rank}: {facts.interface.problem}"
        if low.host != high.host and is_loopback(facts.interface.address):
            return (
                f"rank {facts.rank} would listen on the loopback address "
                f"{facts.interface.address}, which other hosts cannot reach"
            )
    return ""
