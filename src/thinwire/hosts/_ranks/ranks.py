"""The ranks of one host: how many, with which variables, and how they end."""

from __future__ import annotations

import codecs
import contextlib
import locale
import os
import sys
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Self

from thinwire._base import log
from thinwire._base.cores import num_cores
from thinwire._base.files import write_whole
from thinwire._base.system.processes import ProcessTree, end_trees
from thinwire._base.system.scratch import Scratch
from thinwire._base.system.signals import describe_exit
from thinwire.errors import InputError
from thinwire.hosts._cards import card_names
from thinwire.hosts._messages import MAX_PROCESSES, Ready, Start
from thinwire.hosts._ranks.tunnel import LOOPBACK
from thinwire.run._unedited.failure import (
    ERROR_FILE,
    LOG_FILE,
    LOST_FILE,
    STARTED_FILE,
    read_failure,
)
from thinwire.run._unedited.restart import EQUAL_BATCHES, TRIAL_FILE, discard_record
from thinwire.wire._address import host_id
from thinwire.wire.keys import TOKEN, TOKEN_FILE, Keys

RANK = (sys.executable, "-m", "thinwire", "run")

DEFAULTS = {
    "PYTHONUNBUFFERED": "1",
    "TORCH_NCCL_ASYNC_ERROR_HANDLING": "1",
    # The store warns whenever reverse DNS fails, and prints a C++ trace when the first host leaves.
    "TORCH_CPP_LOG_LEVEL": "ERROR",
}
"""The ranks' variables, unless the user has set them."""

_SAVING = 600.0
"""Seconds that rank 0 gets to save its weights, after the loss of a host has made it fail."""

_LAST_WORDS = 3.0
"""Seconds that a rank which has failed gets to print its error."""


def check_processes(asked: int | None) -> None:
    """Raise an InputError for more ranks than a host may have."""
    if asked and asked > MAX_PROCESSES:
        raise InputError(f"--processes {asked}: a machine starts at most {MAX_PROCESSES} ranks")


def readiness(asked: int | None) -> Ready:
    """This host's ranks: as many as were asked for, or else one for each card, or one."""
    cards = card_names()[:MAX_PROCESSES]
    processes = asked or len(cards) or 1
    devices = " and ".join(dict.fromkeys(cards[:processes])) or "CPU"
    return Ready(processes=processes, machine=host_id(), devices=devices)


def seed_in(variable: str) -> int | None:
    """The seed that the user has put into a variable of the environment."""
    text = os.environ.get(variable, "")
    return int(text) if text.isdecimal() else None


def reads_utf8() -> bool:
    """Whether `open` takes text for UTF-8 in this process."""
    return codecs.lookup(locale.getpreferredencoding(False)).name == "utf-8"


def python_path(folders: Sequence[str]) -> dict[str, str]:
    """The variable that puts these folders on the path of a child Python."""
    entries = filter(None, [*folders, os.environ.get("PYTHONPATH")])
    return {"PYTHONPATH": os.pathsep.join(entries)} if folders else {}


def memory_hint(code: int) -> str:
    """What to add to the description of an exit code, if it is that of SIGKILL."""
    return ", as happens when the memory runs out" if code == -9 else ""


def lasting(silence: float) -> float:
    """The seconds for which connections must outlast a silence.

    TCP doubles its pauses between attempts, so it may notice only after twice the time that a link
    is back. The launchers decide when a run ends.
    """
    return 2 * silence + 30


@dataclass(frozen=True, kw_only=True)
class Placement:
    """What the ranks of this host are started with.

    Args:
        start: the hosts of the run, and which of them this one is.
        command: the program and its arguments, after the options of `thinwire run`.
        folder: where the ranks run.
        keys: the invitation's secret.
        store_port: the port of loopback that leads to torch's store.
        address: this host's address on the way to the others, or an interface that the user named.
        ports: where the ranks listen; None leaves that to the system.
        first_address: the address at which a joiner has reached the first host.
        listen: where the ranks listen in place of `address`, if joiners come by several networks.
        import_folders: further folders for Python's path.
    """

    start: Start
    command: Sequence[str]
    folder: Path
    keys: Keys
    store_port: int
    address: str
    ports: range | None
    first_address: str = ""
    listen: str = ""
    import_folders: Sequence[str] = ()

    def variables(self, local_rank: int) -> dict[str, str]:
        """The whole environment of a rank."""
        start, run = self.start, self.keys.sign("run")[:16]
        processes, size = start.processes[start.host], sum(start.processes)
        rank = sum(start.processes[: start.host]) + local_rank
        defaults, hosts = dict(DEFAULTS), zip(start.machines, start.processes, strict=True)
        sharing = sum(count for machine, count in hosts if machine == start.machines[start.host])
        if sharing > 1:
            defaults["OMP_NUM_THREADS"] = str(max(1, num_cores() // sharing))
        own = {
            "RANK": rank,
            "LOCAL_RANK": local_rank,
            "WORLD_SIZE": size,
            "LOCAL_WORLD_SIZE": processes,
            "GROUP_RANK": start.host,
            "GROUP_WORLD_SIZE": len(start.processes),
            "ROLE_NAME": "default",
            "ROLE_RANK": rank,
            "ROLE_WORLD_SIZE": size,
            "MASTER_ADDR": LOOPBACK,
            "MASTER_PORT": self.store_port,
            "TORCHELASTIC_RUN_ID": run,
            "TORCHELASTIC_RESTART_COUNT": 0,
            "TORCHELASTIC_MAX_RESTARTS": 0,
            "TORCHELASTIC_USE_AGENT_STORE": True,
            TOKEN: self.keys.sign("ranks"),
            "PYTHONHASHSEED": start.hash_seed,
            "THINWIRE_SEED": start.seed,
            "THINWIRE_HOSTS": 1,
            "THINWIRE_STORE": f"{LOOPBACK}:{self.store_port}",
            "THINWIRE_HOST_ID": f"{run}/{start.host}",
            "THINWIRE_HOST_NAME": start.names[start.host],
            "THINWIRE_INTERFACE": self.address,
            "THINWIRE_FIRST_ADDRESS": self.first_address,
            "THINWIRE_LISTEN": self.listen,
            "THINWIRE_PORTS": f"{self.ports[0]}-{self.ports[-1]}" if self.ports else "",
            "THINWIRE_SILENCE": lasting(start.silence),
            **python_path(self.import_folders),
        }
        inherited = {name: value for name, value in os.environ.items() if name != TOKEN_FILE}
        return {name: str(value) for name, value in (defaults | inherited | own).items()}


class Ranks:
    """Starts the ranks in a `with`, whose end leaves none of them and nothing that they started."""

    def __init__(self, placement: Placement):
        self._placement = placement
        self._trees: list[ProcessTree] = []

    def __enter__(self) -> Self:
        placement, start = self._placement, self._placement.start
        self._errors = Scratch()
        self._started = self._errors.path / "started"
        self._lost = self._errors.path / "lost"
        self._trial = self._errors.path / "trial"
        command = [*RANK, *placement.command]
        try:
            for index in range(start.processes[start.host]):
                variables = placement.variables(index) | {
                    ERROR_FILE: str(self._error_file(index)),
                    STARTED_FILE: str(self._started),
                    LOST_FILE: str(self._lost),
                    LOG_FILE: log.path(),
                    TRIAL_FILE: "" if start.restart_reason else str(self._trial),
                    EQUAL_BATCHES: "1" if start.restart_reason else "",
                }
                self._trees.append(ProcessTree(command, env=variables, cwd=placement.folder))
        except BaseException:
            self.__exit__()
            raise
        return self

    def __exit__(self, *_: object) -> None:
        try:
            for index, tree in enumerate(self._trees):
                if self._error_file(index).exists():
                    tree.wait(_LAST_WORDS)
                    break
        finally:
            end_trees(self._trees)
            self._errors.remove()

    def end_for_restart(self) -> None:
        """Kill the ranks, and leave no record of this attempt. At SIGTERM a script might save a
        checkpoint, from which the next attempt would resume."""
        for tree in self._trees:
            tree.kill()
        discard_record(self._trial)

    @property
    def is_on_trial(self) -> bool:
        """Whether unequal batches are being tried, so that a failure calls for a restart."""
        return self._trial.exists()

    @property
    def is_restarted(self) -> bool:
        """Whether this is the second attempt, with equal batches."""
        return bool(self._placement.start.restart_reason)

    @property
    def done(self) -> bool:
        """Whether all have ended well."""
        return all(tree.process.poll() == 0 for tree in self._trees)

    @property
    def have_trained(self) -> bool:
        """Whether the training has begun, so that there is work to lose."""
        return self._started.exists()

    @property
    def first_runs(self) -> bool:
        """Whether this host's first rank has neither ended nor failed."""
        return self._trees[0].process.poll() is None and not self._error_file(0).exists()

    def tell_loss(self, reason: str) -> None:
        """Let the ranks know that another host is gone."""
        with contextlib.suppress(OSError):
            write_whole(self._lost, reason.encode())

    def outlasts_loss(self) -> bool:
        """Wait for this host's first rank, which saves if it can't go on. Whether it ended well."""
        while (code := self._trees[0].wait(0.1)) is None:
            if self._error_file(0).exists():  # an error of the script's own may leave it hanging
                self._trees[0].wait(_SAVING)
                return False
        if code == 0:
            for tree in self._trees:
                tree.wait(_LAST_WORDS)
        return code == 0

    def failure(self) -> tuple[str, int] | None:
        """What has gone wrong, and the exit code for it; None while nothing has."""
        start = self._placement.start
        for index, tree in enumerate(self._trees):
            code, file = tree.process.poll(), self._error_file(index)
            rank = f"rank {sum(start.processes[: start.host]) + index} on {start.names[start.host]}"
            if failure := read_failure(file):
                return f"{rank} failed: {failure[0]}", failure[1]
            if code:
                return (
                    f"{rank} {describe_exit(code)}{memory_hint(code)}",
                    code if 0 < code < 126 else 1,
                )
        return None

    def _error_file(self, index: int) -> Path:
        return self._errors.path / str(index)
