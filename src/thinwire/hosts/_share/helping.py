"""`thinwire join INVITATION` for `share`: get the files, and keep the script's process running."""

from __future__ import annotations

import contextlib
import logging
import os
import subprocess
import sys
import time
from collections.abc import Mapping
from pathlib import Path
from typing import Any

import msgspec

from thinwire._base import log
from thinwire._base.files import write_whole
from thinwire._base.printing import printable, say
from thinwire._base.system.processes import ProcessTree
from thinwire._base.system.scratch import Scratch
from thinwire._base.system.shared_memory import inheriting
from thinwire._base.system.signals import describe_exit
from thinwire.errors import RendezvousError, ThinwireError
from thinwire.hosts._channel import Channel, EndedError, LeftError, LostError
from thinwire.hosts._meeting.entering import Entrance, GoneError, connect
from thinwire.hosts._messages import Done, Help, Offer, Ready
from thinwire.hosts._ranks.pause import Pause
from thinwire.hosts._ranks.placement import python_path
from thinwire.hosts._ranks.ranks import memory_hint, reads_utf8
from thinwire.hosts._ranks.watch import telling
from thinwire.hosts._share.helper import (
    ASSIGNMENT,
    CONNECTED,
    OUTCOME,
    RELEASED,
    Assignment,
    Outcome,
)
from thinwire.share._memory.partner import forget
from thinwire.wire._invitations.invited import Purpose

HELPER = (sys.executable, "-c", "from thinwire.hosts._share.helper import main; main()")

OUTPUT = "output"
"""The file in the private folder that gets what a local joiner prints."""

_RESTARTS = 3
"""How often in a row a process that was killed in the middle of its work is started again."""

_STEADY = 60.0
"""Seconds of work after which the earlier deaths count no more. A run may last for weeks."""

_LAST_WORDS = 2.0

ONLY_RANK = {
    **dict.fromkeys(["RANK", "LOCAL_RANK"], "0"),
    **dict.fromkeys(["WORLD_SIZE", "LOCAL_WORLD_SIZE"], "1"),
    "MASTER_ADDR": "localhost",
    "MASTER_PORT": "0",
}
"""What a script expects of torchrun. With port 0, torch takes a free one."""


class _DiedError(LeftError):
    """The script's process has ended without a word at its work, and is to be started again."""


def help_run(entrance: Entrance, card: Mapping[str, str], patience: float) -> None:
    """Compute for each shared training of a run, until the run is over. Blocks.

    Args:
        entrance: Connected to the first host.
        card: The variables that choose this join's card.
        patience: The seconds for which a first host that can't be reached is called again.

    Raises:
        ThinwireError: this PC can't take part, the run has failed, or the first host is gone.
    """
    helping = _Helping(entrance, card, patience)
    receiver = entrance.receiver
    done = Done()
    try:
        with helping.pause.handling():
            while (done := helping.run()).has_next:
                if helping.has_started:
                    results = f"the training is over. Its results are on {entrance.channel.peer}"
                    say(done.failure or results)
                receiver.hello = msgspec.structs.replace(receiver.hello, is_back=True)
                entrance.call_again()
    except GoneError:  # the first host waits for no joiner that is still getting the files
        helping.is_cut = True
    if done.is_interrupted:
        say(f"the run is over, since {printable(done.failure)}")
        return
    if done.failure:
        raise EndedError(printable(done.failure))
    ending = "is over" if helping.is_cut else "has ended well"
    say(f"the run {ending}. Its results are on {entrance.channel.peer}")


class Script:
    """The script's process, and the private folder by which its launcher talks to it."""

    def __init__(self, assignment: Assignment, variables: Mapping[str, str], folder: Path):
        self.imports_only = assignment.imports_only
        self._handles = assignment.handles
        self._scratch = Scratch()
        self.notes = self._scratch.path
        command = [*HELPER, str(self.notes)]
        try:
            (self.notes / ASSIGNMENT).write_bytes(msgspec.json.encode(assignment))
            with (self.notes / OUTPUT).open("wb") as file:
                streams: dict[str, Any] = {"stdin": subprocess.DEVNULL}
                if assignment.is_local:  # the terminal is the first host's
                    streams = {"stdin": subprocess.PIPE, "stdout": file, "stderr": file}
                if handles := assignment.handles:
                    streams |= inheriting([handles.first, handles.joiner])
                pauses = self.notes / "pauses"
                self.tree = ProcessTree(
                    command, env=variables, pause_file=pauses, cwd=folder, bufsize=0, **streams
                )
        except BaseException:
            self._scratch.remove()
            raise

    def close(self) -> None:
        self.tree.kill()  # the script's own handler of a signal might save or upload
        if self.tree.process.stdin is not None:
            self.tree.process.stdin.close()
        if self._handles:
            forget(self._handles)
        self._scratch.remove()


class Restarts:
    """Counts the deaths of a joiner's process that have followed each other quickly."""

    def __init__(self) -> None:
        self._count = 0

    def allow(self, notes: Path) -> bool:
        """Whether a process that has just died at its work is started again. See `Script.notes`."""
        if time.time() - (notes / CONNECTED).stat().st_mtime >= _STEADY:
            self._count = 0
        self._count += 1
        return self._count <= _RESTARTS


class _Helping:
    def __init__(self, entrance: Entrance, card: Mapping[str, str], patience: float):
        self._entrance = entrance
        self._card = card
        self._patience = patience
        self.has_started = False
        self._done: Done | None = None
        self.is_cut = False
        self._is_out_of_reach = False
        self._script: Script | None = None
        self._restarts = Restarts()
        self.pause = Pause(
            entrance.receiver.hello.name,
            lambda: [] if self.is_cut else [entrance.channel],
            is_first=False,
            effect="this PC is paused, and the training goes on without it",
        )

    def run(self) -> Done:
        """Enter a training, again if the script dies at its work, and return its end. Blocks."""
        entrance = self._entrance
        self.has_started = False
        self._done = None
        self.is_cut = False
        self._is_out_of_reach = False
        self._restarts = Restarts()
        while True:
            try:
                with telling(lambda: [entrance.channel], entrance.receiver.hello.name):
                    order = self._enter()
                if order is None:
                    return entrance.done
                self.has_started = True
                with telling(self._listeners, order.name):
                    self._follow(order.name)
                # The program may outlive a training whose own process was killed.
                return self._done or Done(has_next=order.training > 0)
            except _DiedError as error:
                say(f"{error}. Starting it again")
                entrance.call_again()
            finally:
                self._stop_script()

    def _enter(self) -> Help | None:
        """Start the script at the first order, and return the last. None if the run is over."""
        ready = Ready(processes=1, machine="")
        while order := self._entrance.enter(ready, Help, self._keep_script):
            self._script = self._script or self._start_script(order)
            if not order.is_early:
                write_whole(self._script.notes / RELEASED, msgspec.json.encode(order.places))
                break
        return order

    def _keep_script(self, offer: Offer) -> bool:
        """Stop an early script, unless it has run as it would have with this offer's files."""
        receiver = self._entrance.receiver
        early = receiver.offer
        if self._script is None or early is None:
            return False
        if early.training != offer.training:
            self._stop_script()
            return False
        if self._script.imports_only:
            fits = set(early.files) <= set(offer.files)
        else:
            fits = set(early.files) == set(offer.files) and set(offer.folders) <= set(early.folders)
        if fits and early.command == offer.command:
            return True
        self._stop_script()
        say("the script has started without some of its files, so it starts again")
        return False

    def _stop_script(self) -> None:
        if self._script is not None:
            self._script.close()
            self._script = None

    def _listeners(self) -> list[Channel]:
        """The connection over which the first host learns why this PC leaves, if it has to."""
        entrance = self._entrance
        if self._is_out_of_reach:
            return []
        if self.is_cut:
            with contextlib.suppress(ThinwireError):
                channel, _ = connect(entrance.invitation, Purpose.FAREWELL)
                channel.peer = entrance.channel.peer
                entrance.channel.close()
                entrance.channel = channel
                channel.send(entrance.receiver.hello)
        return [entrance.channel]

    def _start_script(self, order: Help) -> Script:
        receiver = self._entrance.receiver
        assignment = Assignment(
            invitation=str(self._entrance.invitation),
            hello=msgspec.structs.replace(receiver.hello, training=order.training),
            name=order.name,
            first=self._entrance.channel.peer,
            command=receiver.words,
            coded=order.coded,
            patience=self._patience,
            imports_only=order.imports_only or bool(receiver.undecided),
        )
        variables = {"PYTHONUNBUFFERED": "1", **os.environ, **self._card}
        variables |= python_path(receiver.import_folders)
        if not order.utf8 or not reads_utf8():
            variables["PYTHONUTF8"] = str(int(order.utf8))
        if order.is_rank:
            variables |= ONLY_RANK
        if order.hash_seed is not None:
            variables["PYTHONHASHSEED"] = str(order.hash_seed)
        if not order.coded:
            say("running the script up to its training, to build the model")
        return Script(assignment, variables, receiver.folder)

    def _follow(self, name: str) -> None:
        """Return when the training has ended. Blocks."""
        script = self._script
        assert script is not None
        self.is_cut = False
        with self.pause.following():
            while (code := script.tree.process.poll()) is None and not self._is_done():
                self.pause.update()
                if not self.pause.is_on:
                    self._send_log()
                time.sleep(0.02)
        if code is None:
            self._send_log()
            self._entrance.channel.close()  # the first host's end waits for that
            script.tree.wait(_LAST_WORDS * (script.notes / CONNECTED).exists())
            return
        script.tree.kill()
        if not self.is_cut:  # or `telling` does, if the first host is still there
            self._send_log()
        self._conclude(script.notes, code, name)

    def _send_log(self) -> None:
        """Only a traceback is worth a new connection."""
        records = log.follow()
        if not self.is_cut or any(record.level > logging.INFO for record in records):
            for channel in self._listeners():
                channel.send_log(records)

    def _is_done(self) -> bool:
        try:
            if not self.is_cut and isinstance(message := self._entrance.channel.poll(), Done):
                self._done = message
        except LostError:
            self.is_cut = True  # the script's process finds out whether the run is still there
        return self._done is not None

    def _conclude(self, notes: Path, code: int, name: str) -> None:
        if not (notes / OUTCOME).exists():
            may_restart = (notes / CONNECTED).exists() and self._restarts.allow(notes)
            kind = _DiedError if may_restart else EndedError
            raise kind(f"the script on {name} {describe_exit(code)}{memory_hint(code)}")
        outcome = msgspec.json.decode((notes / OUTCOME).read_bytes(), type=Outcome)
        self._is_out_of_reach = outcome.kind != "failed"
        if outcome.kind == "over":
            try:
                self._done = self._entrance.channel.receive(Done, 30.0)
            except LostError:
                self.is_cut = True
        elif outcome.kind != "lost":
            advice = outcome.advice
            if not (notes / CONNECTED).exists():  # a lacking secret may show as any error
                first = self._entrance.channel.peer
                advice = self._entrance.receiver.advice_on_withheld(first) or advice
            raise EndedError(". ".join(filter(None, [outcome.reason, advice])))
        elif not self._is_done():
            raise RendezvousError(outcome.reason)
