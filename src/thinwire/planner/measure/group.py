"""The ranks of a survey. Rank 0 posts commands in the launcher's store, and all ranks run them.

Unlike a training run, the group continues without ranks that are absent or stop responding:
finding those is part of the job.
"""

from __future__ import annotations

import contextlib
import itertools
import os
import subprocess
import sys
import threading
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import Any, TypeVar

import msgspec

from thinwire._base.cores import threads_per_process
from thinwire._base.interrupts import interrupted_once
from thinwire._base.system.signals import without_interrupts
from thinwire.errors import RendezvousError
from thinwire.wire._address import free_port
from thinwire.wire._generation import Card, Generation, Notes, own_card
from thinwire.wire.keys import token_environment
from thinwire.wire.rendezvous import Place

T = TypeVar("T")

_POLL = 0.05  # slow enough that waiting ranks don't disturb those that measure
_REMIND = 5.0
_HEARTBEAT, _DEAD_AFTER = 2.0, 15.0
_EXIT_WAIT = 5.0
_PARTIAL_WAIT = 3.0


class Interrupted(KeyboardInterrupt):
    """Raised by a command that was interrupted. Its argument is the result so far."""


class Group:
    """One rank's view of the group.

    Args:
        notes: the launcher's store.
        place: of this process.
        execute: runs a command, given as JSON values, and returns a result that msgspec can encode.

    Attributes:
        alive: on rank 0, the ranks that joined and still respond.
        lost: on rank 0, why each other rank is missing.
    """

    def __init__(self, notes: Notes, place: Place, execute: Callable[[Any], object]):
        self._notes, self._place, self._execute = notes, place, execute
        self._generation = Generation(notes, place, "thinwire-survey")
        self._card = msgspec.json.encode(Card(**own_card(place)))
        self._count = 0
        self._exit_wait = _EXIT_WAIT
        self._heartbeats: dict[int, tuple[bytes | None, float]] = {}
        self.alive: list[int] = []
        self.lost: dict[int, str] = {}

    def _get(self, key: str) -> bytes | None:
        return self._notes.get(self._generation.key(key))

    def _set(self, key: str, value: object = True) -> None:
        self._notes.set(self._generation.key(key), msgspec.json.encode(value))

    def _wait(self, key: str, until: float) -> bytes | None:
        while (value := self._get(key)) is None and time.monotonic() < until:
            time.sleep(_POLL)
        return value

    def _join(self) -> None:
        place = self._place
        if other := self._generation.come(f"rank/{place.rank}", self._card):
            raise RendezvousError(
                f"rank {place.rank} is already taken by {other}; does another run use "
                f"MASTER_PORT = {place.port}?"
            )

    # Rank 0.

    def wait_for_ranks(self, deadline: float, say: Callable[[str], None]) -> dict[int, str]:
        """Admit the ranks that join within `deadline` seconds, and return their host ids."""
        self._join()
        ranks = missing = list(range(self._place.size))
        until, remind = time.monotonic() + deadline, time.monotonic() + _REMIND
        while missing := [rank for rank in missing if self._get(f"rank/{rank}") is None]:
            if (now := time.monotonic()) > until:
                break
            if now > remind:
                remind += _REMIND
                say(f"waiting for rank {', '.join(map(str, missing))}, {until - now:.0f} s more")
            time.sleep(_POLL)
        cards = {rank: card for rank in ranks if (card := self._get(f"rank/{rank}"))}
        self._generation.admit(cards.values())
        self.alive = list(cards)
        self.lost = {rank: "never joined" for rank in ranks if rank not in cards}
        return {rank: msgspec.json.decode(card, type=Card).host for rank, card in cards.items()}

    def run(
        self,
        what: str,
        commands: Mapping[int, object],
        limit: float,
        kind: type[T],
        results: dict[int, T] | None = None,
    ) -> dict[int, T]:
        """Have ranks run one command each, and return the results that arrive.

        Args:
            what: names the work in messages.
            commands: by rank. Lost ranks are skipped.
            limit: seconds after which a rank without a result counts as lost.
            kind: the type of a result.
            results: filled in place, so that partial results outlive a KeyboardInterrupt.
        """
        found = {} if results is None else results
        commands = {rank: command for rank, command in commands.items() if rank in self.alive}
        number, self._count = self._count, self._count + 1

        def arrived(rank: int) -> bool:
            if result := self._get(f"result/{number}/{rank}"):
                found[rank] = msgspec.json.decode(result, type=kind)
            return rank in found

        self._set(f"commands/{number}", commands)
        until, pending = time.monotonic() + limit, list(commands)
        try:
            self._run_own(number, until)
            while pending := [r for r in pending if r in self.alive and not arrived(r)]:
                for rank in pending:
                    if time.monotonic() > until:
                        self._drop(rank, f"did not finish {what} within {limit:g} s")
                    elif self._is_dead(rank):
                        self._drop(rank, f"sent no heartbeat for {_DEAD_AFTER:g} s while {what}")
                time.sleep(_POLL)
        except KeyboardInterrupt as stop:
            if isinstance(stop, Interrupted):  # the launcher may have closed its store already
                found[0] = stop.args[0]
            # The others were interrupted too, or will be busy for longer than the user waits.
            self._exit_wait, until = 1.0, time.monotonic() + _PARTIAL_WAIT
            with contextlib.suppress(RendezvousError):
                for rank in pending:
                    if not arrived(rank) and rank and self._wait(f"left/{rank}", until):
                        arrived(rank)
            raise
        return found

    def _is_dead(self, rank: int) -> bool:
        beat, now = self._get(f"heartbeat/{rank}"), time.monotonic()
        if rank not in self._heartbeats or self._heartbeats[rank][0] != beat:
            self._heartbeats[rank] = beat, now
        return now - self._heartbeats[rank][1] > _DEAD_AFTER

    def _drop(self, rank: int, why: str) -> None:
        self.alive.remove(rank)
        self.lost[rank] = why

    def close(self) -> None:
        """Tell the other ranks to exit, and wait for them: this process may host the store."""
        until = time.monotonic() + self._exit_wait
        with contextlib.suppress(RendezvousError):
            self._set(f"commands/{self._count}", None)
            for rank in self.alive[1:]:
                self._wait(f"left/{rank}", until)

    # The other ranks.

    def follow(self, deadline: float, limit: float) -> None:
        """Join, and run rank 0's commands until it closes the group.

        Raises:
            RendezvousError: no admission within `deadline` seconds, or no command within `limit`.
        """
        rank, generation, until = self._place.rank, self._generation, time.monotonic() + deadline
        self._join()
        while not generation.admitted(self._card):
            if generation.moved():  # a launcher restarted all ranks and kept its store
                self._join()
            if time.monotonic() > until:
                why = "began without this rank" if generation.begun() else "never joined"
                raise RendezvousError(f"rank {rank}: rank 0 {why}; a longer --deadline may help")
            time.sleep(_POLL)
        done = threading.Event()
        thread = threading.Thread(target=self._send_heartbeats, args=(done,), daemon=True)
        thread.start()
        try:
            for number in itertools.count():
                if not self._run_own(number, time.monotonic() + limit):
                    break
        finally:
            done.set()
            thread.join(_HEARTBEAT)
            with contextlib.suppress(RendezvousError):
                self._set(f"left/{rank}")

    def _run_own(self, number: int, until: float) -> bool:
        """Run this rank's command of a round, if it has one. False when the group is closed."""
        rank = self._place.rank
        if (posted := self._wait(f"commands/{number}", until)) is None:
            raise RendezvousError(f"rank {rank}: rank 0 stopped responding")
        commands, key = msgspec.json.decode(posted), f"result/{number}/{rank}"
        try:
            if commands and str(rank) in commands:
                self._set(key, self._execute(commands[str(rank)]))
        except Interrupted as partial:
            with contextlib.suppress(RendezvousError):
                self._set(key, partial.args[0])
            raise
        return commands is not None

    def _send_heartbeats(self, done: threading.Event) -> None:
        while not done.wait(_HEARTBEAT):
            with contextlib.suppress(RendezvousError):  # the main thread reports it
                self._set(f"heartbeat/{self._place.rank}", time.monotonic())


class Watchdog:
    """Prints a message and exits if its block takes `seconds`, or a call in it `call_limit`.

    A call to the store of an unreachable machine ignores its timeout and can't be interrupted.
    """

    def __init__(self, seconds: float, message: str, call_limit: float = 20.0):
        self._until = time.monotonic() + seconds
        self._call_until = float("inf")
        self._call_limit = call_limit
        self._message = message
        self._over = threading.Event()

    def __enter__(self) -> Watchdog:
        threading.Thread(target=self._watch, daemon=True).start()
        return self

    def __exit__(self, *_: object) -> None:
        self._over.set()

    @contextlib.contextmanager
    def call(self) -> Iterator[None]:
        """A call that should be short."""
        self._call_until = time.monotonic() + self._call_limit
        try:
            yield
        finally:
            self._call_until = float("inf")

    def _watch(self) -> None:
        while (left := min(self._until, self._call_until) - time.monotonic()) > 0:
            if self._over.wait(min(left, 1.0)):
                return
        print(self._message, file=sys.stderr, flush=True)
        os._exit(1)


def start_processes(count: int, arguments: Sequence[str], farewell: float = 0.0) -> int:
    """Run `thinwire ARGUMENTS` as `count` local ranks, and return rank 0's exit code.

    At SIGINT or SIGTERM rank 0 gets `farewell` seconds to save its results. Then all ranks are
    killed and KeyboardInterrupt is raised.
    """
    environment = {
        **os.environ,
        **token_environment(),
        "WORLD_SIZE": str(count),
        "LOCAL_WORLD_SIZE": str(count),
        "MASTER_ADDR": "127.0.0.1",
        "MASTER_PORT": str(free_port()),
    }
    environment.setdefault("OMP_NUM_THREADS", str(threads_per_process(count)))
    command = [sys.executable, "-m", "thinwire", *arguments]
    children: list[subprocess.Popen[bytes]] = []
    with interrupted_once():
        try:
            with without_interrupts():
                for rank in range(count):
                    place = {"RANK": str(rank), "LOCAL_RANK": str(rank)}
                    children.append(subprocess.Popen(command, env={**environment, **place}))
            return _wait_for_exit(children)
        except KeyboardInterrupt:
            if farewell and children:
                for child in children:  # all, so that rank 0 gets their partial results
                    child.terminate()
                with contextlib.suppress(subprocess.TimeoutExpired):
                    children[0].wait(farewell)
            raise
        finally:
            for child in children:
                if child.poll() is None:
                    child.kill()
                    child.wait()


def _wait_for_exit(children: Sequence[subprocess.Popen[bytes]]) -> int:
    """Wait for rank 0, and briefly for the others."""
    while (code := children[0].poll()) is None:
        time.sleep(0.05)  # on Windows, Ctrl-C doesn't end a wait for a process
    until = time.monotonic() + _EXIT_WAIT
    for child in children[1:]:
        try:
            child.wait(max(0.0, until - time.monotonic()))
        except subprocess.TimeoutExpired:
            break
    return code if code >= 0 else 1
