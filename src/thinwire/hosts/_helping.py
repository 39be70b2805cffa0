"""`thinwire join INVITATION` for `share`: get the files, and keep the script's process running."""

from __future__ import annotations

import contextlib
import os
import subprocess
import sys
import tempfile
from collections.abc import Mapping
from pathlib import Path

import msgspec

from thinwire._base.system.processes import ProcessTree
from thinwire._base.system.signals import describe_exit
from thinwire.errors import RendezvousError, ThinwireError
from thinwire.hosts._channel import Channel, EndedError, LostError
from thinwire.hosts._entering import Entrance, GoneError, connect
from thinwire.hosts._helper import ASSIGNMENT, CONNECTED, OUTCOME, Assignment, Outcome
from thinwire.hosts._messages import Done, Help, Ready
from thinwire.hosts._ranks import memory_hint, python_path, reads_utf8
from thinwire.hosts._watch import say, telling
from thinwire.serve.invited import Purpose

HELPER = (sys.executable, "-c", "from thinwire.hosts._helper import main; main()")

_RESTARTS = 3
"""How often a process that was killed in the middle of its work is started again."""

_LAST_WORDS = 2.0


class _DiedError(EndedError):
    """The script's process has ended without a word, after it had reached the training."""


def help_run(entrance: Entrance, card: Mapping[str, str], patience: float) -> None:
    """Compute for a shared training until it is over. Blocks.

    Args:
        entrance: Connected to the first host.
        card: The variables that choose this join's card.
        patience: The seconds for which a first host that can't be reached is called again.

    Raises:
        ThinwireError: this PC can't take part, the run has failed, or the first host is gone.
    """
    helping = _Helping(entrance, card, patience)
    try:
        helping.run()
    except GoneError:  # the first host waits for no joiner that is still getting the files
        helping.is_cut = True
    ending = "is over" if helping.is_cut else "has ended well"
    say(f"the run {ending}. Its results are on {entrance.channel.peer}")


class _Helping:
    def __init__(self, entrance: Entrance, card: Mapping[str, str], patience: float):
        self._entrance = entrance
        self._card = card
        self._patience = patience
        self.is_cut = False
        self._first_knows = False

    def run(self) -> None:
        """Enter the run, and again whenever the script's process dies at its work. Blocks."""
        entrance = self._entrance
        for restarts in range(_RESTARTS + 1):
            with telling(lambda: [entrance.channel], entrance.receiver.hello.name):
                order = entrance.enter(Ready(processes=1, machine=""), Help)
            try:
                if order is not None:
                    with telling(self._listeners, order.name):
                        self._run_script(order)
                return
            except _DiedError as error:
                if restarts == _RESTARTS:
                    raise
                say(f"{error}. Starting it again")
                entrance.call_again()

    def _listeners(self) -> list[Channel]:
        """The connection over which the first host learns why this PC leaves, if it has to."""
        entrance = self._entrance
        if self._first_knows:
            return []
        if self.is_cut:
            with contextlib.suppress(ThinwireError):
                channel, _ = connect(entrance.invitation, Purpose.FAREWELL)
                channel.peer = entrance.channel.peer
                entrance.channel.close()
                entrance.channel = channel
                channel.send(entrance.receiver.hello)
        return [entrance.channel]

    def _run_script(self, order: Help) -> None:
        """Start the script, and return when the run has ended well. Blocks."""
        receiver = self._entrance.receiver
        self.is_cut = False
        assignment = Assignment(
            invitation=str(self._entrance.invitation),
            hello=receiver.hello,
            name=order.name,
            first=self._entrance.channel.peer,
            command=receiver.words,
            coded=order.coded,
            patience=self._patience,
        )
        variables = {"PYTHONUNBUFFERED": "1", **os.environ, **self._card}
        variables |= python_path(receiver.import_folders)
        if not order.utf8 or not reads_utf8():
            variables["PYTHONUTF8"] = str(int(order.utf8))
        if order.hash_seed is not None:
            variables["PYTHONHASHSEED"] = str(order.hash_seed)
        if not order.coded:
            say("running the script up to its training, to build the model")
        with tempfile.TemporaryDirectory(prefix="thinwire-", ignore_cleanup_errors=True) as name:
            notes = Path(name)
            (notes / ASSIGNMENT).write_bytes(msgspec.json.encode(assignment))
            with ProcessTree(
                [*HELPER, name], env=variables, cwd=receiver.folder, stdin=subprocess.DEVNULL
            ) as tree:
                try:
                    while (code := tree.wait(0.05)) is None:
                        if self._is_done():
                            tree.wait(_LAST_WORDS * (notes / CONNECTED).exists())
                            return
                finally:
                    tree.kill()  # the script's own handler of a signal might save or upload
            self._conclude(notes, code, order.name)

    def _is_done(self) -> bool:
        try:
            return not self.is_cut and isinstance(self._entrance.channel.poll(), Done)
        except LostError:
            self.is_cut = True  # the script's process finds out whether the run is still there
            return False

    def _conclude(self, notes: Path, code: int, name: str) -> None:
        if not (notes / OUTCOME).exists():
            kind = _DiedError if (notes / CONNECTED).exists() else EndedError
            raise kind(f"the script on {name} {describe_exit(code)}{memory_hint(code)}")
        outcome = msgspec.json.decode((notes / OUTCOME).read_bytes(), type=Outcome)
        self._first_knows = outcome.kind != "failed"
        if outcome.kind == "over":
            try:
                self._entrance.channel.receive(Done, 30.0)  # or how the script has failed
            except LostError:
                self.is_cut = True
        elif outcome.kind != "lost":
            raise EndedError(outcome.reason)
        elif not self._is_done():
            raise RendezvousError(outcome.reason)
