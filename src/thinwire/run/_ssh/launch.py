"""`thinwire launch`: the torchrun line of every host of a run, printed or started over ssh.

Over ssh each host gets a supervisor (`_supervisor.py`), sent as text, that starts torchrun there
and ends it with all its processes when the connection closes. So to end a host is to close its
input, and a launcher that dies takes the run with it. The launcher's own machine gets the same
supervisor as a child process, and so needs no ssh server.

torch's store then listens on the first host's loopback only (`_rendezvous.py`), and the ranks
encrypt as those of `run --hosts` do (`wire/_encrypted.py`). The store's key and the ranks' token
travel on ssh's standard input, never in a command line.
"""

from __future__ import annotations

import contextlib
import json
import os
import queue
import re
import shlex
import signal
import socket
import subprocess
import sys
import threading
import time
import uuid
from collections.abc import Sequence
from dataclasses import dataclass, field
from itertools import pairwise
from pathlib import Path
from typing import IO, TextIO

from thinwire._base.interrupts import handling
from thinwire._base.system.files import cache_folder
from thinwire._base.system.kind import refuse_windows
from thinwire._base.tls import new_certificate
from thinwire.errors import InputError
from thinwire.run._ssh._hosts import Hosts, Machine
from thinwire.run._ssh._hosts import load_hosts as load_hosts  # for the command line
from thinwire.run._ssh._relay import Printer, read_lines, shorten_tracebacks
from thinwire.run._ssh._rendezvous import BACKEND, MODULE, plugin_files
from thinwire.run._unedited.children import sitecustomize
from thinwire.run.program import Program
from thinwire.wire._address import is_loopback, source_address
from thinwire.wire._place import TLS
from thinwire.wire.keys import (
    TOKEN,
    TOKEN_FILE,
    keys_from_environment,
    new_token,
    token_environment,
)

_SUPERVISOR = Path(__file__).with_name("_supervisor.py")
_SSH_FAILED = 255
_WITH_METHOD = ("-m", "thinwire", "run", "--method")

_WHAT_HAS_TLS = (
    "the tensors and torch's store have TLS between the hosts. On a fast network that you trust, "
    "--no-tls keeps gloo or NCCL for speed"
)

_IMPORT_THINWIRE = """\
import importlib.util

lacking = sys.executable + " needs thinwire to encrypt. Install it, or launch with --no-tls"
if importlib.util.find_spec("thinwire"):
    if "RANK" in os.environ:
        import thinwire
elif "RANK" in os.environ:  # a script's child: if it makes a group, torch fails with this text
    os.environ["MASTER_PORT"] = lacking
else:  # torchrun itself
    print(lacking, file=sys.stderr, flush=True)
    os._exit(127)
"""
"""Runs first in every Python of a host. The import gives torch's groups the backend that can
encrypt, also in a script without a line of thinwire and in the processes that it starts."""


@dataclass(frozen=True, kw_only=True)
class Limits:
    """Seconds.

    Args:
        connect: for ssh to reach a host and start there.
        settle: that the others have to end by themselves when one has failed: they name the cause.
        patience: that the others have when one has ended well.
        grace: between asking a host's processes to end and killing them.
        redial: until an elastic run tries a lost host again.
    """

    connect: float = 30.0
    settle: float = 5.0
    patience: float = 60.0
    grace: float = 10.0
    redial: float = 20.0


@dataclass(frozen=True, kw_only=True)
class Elastic:
    """torchrun restarts the script whenever a host leaves or joins. The first host must stay.

    Args:
        min_hosts: with fewer, the run waits for ten minutes and then fails.
        max_restarts: on each host. A host that leaves or joins may use up one.
    """

    min_hosts: int = 1
    max_restarts: int = 20


def launch_lines(hosts: Hosts, command: Sequence[str], elastic: Elastic | None = None) -> list[str]:
    """The line to type on each host.

    Args:
        hosts: the first is node 0.
        command: a script, -m and a module, or a tool's command, with arguments.
        elastic: lets hosts come and go.

    >>> hosts = Hosts(machines=(Machine(name="a", address="10.0.0.1"),))
    >>> launch_lines(hosts, ["train.py", "--lr", "0.1"])[0].partition(" --master-addr")[0]
    'torchrun --nnodes 1 --node-rank 0 --nproc-per-node 1'
    """
    lines = []
    for i, machine in enumerate(hosts.machines):
        env = _environment(machine, elastic)
        words = [f"{name}={shlex.quote(value)}" for name, value in env.items() if name != TOKEN]
        if TOKEN in env or TOKEN in os.environ:  # never printed; the shell insists on it
            words.insert(0, f'{TOKEN}="${{{TOKEN}:?}}"')
        runner, *arguments = _torchrun(hosts, i, command, elastic)
        words += [_quoted_path(runner), shlex.join(arguments)]
        if machine.workdir:
            words.insert(0, f"cd {_quoted_path(machine.workdir)} &&")
        lines.append(" ".join(words))
    return lines


def with_method(command: Sequence[str], method: str) -> list[str]:
    """The command that runs a script with a method in place of its own.

    >>> " ".join(with_method(["train.py", "--lr", "0.1"], "localsgd:every=20"))
    '-m thinwire run --method localsgd:every=20 train.py --lr 0.1'

    Raises:
        InputError: an unknown method or setting.
    """
    from thinwire.run._unedited.rank import check_method
    from thinwire.run.settings import MethodSpec

    if ":" not in MethodSpec.parse(method).name:  # a user's own method may lie on the hosts only
        check_method(method)
    return [*_WITH_METHOD, method, *command]


def token_advice(hosts: Hosts) -> str:
    """How the printed lines get a token. Makes a token file if the user has no token."""
    if all(TOKEN_FILE in machine.env for machine in hosts.machines):
        return ""
    if keys_from_environment() is None and not any(TOKEN in m.env for m in hosts.machines):
        file = cache_folder() / "token"
        with contextlib.suppress(InputError):
            if not file.exists():
                new_token(file)
            return (
                "Without a token, whoever reaches these hosts can join. Copy this file to each "
                f"host, and first run there:\n  export {TOKEN_FILE}={shlex.quote(str(file))}"
            )
    return f"First set the same {TOKEN} on each host; it is never printed."


def _quoted_path(path: str) -> str:
    """Quoted, but for a leading ~ that the shell is to read."""
    home, slash, rest = path.partition("/")
    if re.fullmatch(r"~[\w.-]*", home):
        return home + slash + (shlex.quote(rest) if rest else "")
    return shlex.quote(path)


def _torchrun(
    hosts: Hosts, node: int, command: Sequence[str], elastic: Elastic | None, closed: bool = False
) -> list[str]:
    """A host's command. With `closed`, the hosts meet through `_rendezvous.py`."""
    machine, first, count = hosts.machines[node], hosts.machines[0].address, len(hosts.machines)
    runner = [machine.python, "-m", "torch.distributed.run"] if machine.python else ["torchrun"]
    restarts = []
    if elastic is None:
        nodes = ["--nnodes", str(count), *([] if closed else ["--node-rank", str(node)])]
        meeting = ["--master-addr", first, "--master-port", str(hosts.port)]
    else:
        if not 1 <= elastic.min_hosts <= count:
            raise InputError(f"--min-hosts {elastic.min_hosts}: the file lists {count} hosts")
        endpoint = f"[{first}]:{hosts.port}" if ":" in first else f"{first}:{hosts.port}"
        nodes = ["--nnodes", f"{elastic.min_hosts}:{count}"]
        restarts = ["--max-restarts", str(elastic.max_restarts)]
        meeting = [
            *("--rdzv-backend", "c10d", "--rdzv-endpoint", endpoint),
            # torchrun would guess both from the host's name, which others often can't resolve.
            *("--rdzv-conf", f"is_host={int(node == 0)}", "--local-addr", machine.address),
        ]
    if closed:
        # torchrun warns without an endpoint. This one is no address, so no rank looks for it.
        meeting = ["--rdzv-backend", BACKEND, "--rdzv-endpoint", f"{BACKEND}://"]
        meeting += ["--local-addr", machine.address]
    if Program.of(command).tool:  # torchrun would take it for a file
        command = [*_WITH_METHOD, "ddp", *command]
    processes = ["--nproc-per-node", str(machine.processes)]
    return [*runner, *nodes, *processes, *restarts, *meeting, *command]


def _script_of(command: Sequence[str]) -> str | None:
    """The file that a command runs; None for a module or a tool."""
    if tuple(command[:4]) == _WITH_METHOD:
        return next((word for word in command[5:6] if word.endswith(".py")), None)
    return None if command[0].startswith("-") or Program.of(command).tool else command[0]


def _hang_up(remote: _Remote) -> None:
    """Also for one that has ended, whose pipe would fail when it is collected."""
    assert remote.process.stdin is not None
    with contextlib.suppress(OSError):
        remote.process.stdin.close()


def _is_local(machine: Machine) -> bool:
    """Whether a host is this machine. Its key `ssh` may lead to another user or a container."""
    if machine.ssh is None:
        with contextlib.suppress(OSError, ValueError):
            source = source_address(machine.address)  # equal to the target only on its own host
            return is_loopback(source) or source in _addresses_of(machine.address)
    return False


def _addresses_of(host: str) -> list[object]:
    return [entry[4][0] for entry in socket.getaddrinfo(host, None)]


def _same_places(path: str) -> list[str]:
    """Where a path of this machine may lie on a host, whose home folder may have another name."""
    with contextlib.suppress(ValueError):
        return [path, f"~/{Path(path).relative_to(Path.home()).as_posix()}"]
    return [path]


def _environment(machine: Machine, elastic: Elastic | None) -> dict[str, str]:
    # torchrun announces a shared store in the first round only, so a host that joins later fails.
    found = {"TORCH_DISABLE_SHARE_RDZV_TCP_STORE": "1"} if elastic else {}
    if machine.interface is None:
        return {**found, **machine.env}
    found["THINWIRE_INTERFACE"] = machine.interface
    if not machine.interface.replace(".", "").isdigit() and ":" not in machine.interface:
        # These take names only. For an address, each rank finds the name itself.
        found |= dict.fromkeys(("GLOO_SOCKET_IFNAME", "NCCL_SOCKET_IFNAME"), machine.interface)
    return {**found, **machine.env}


def run_over_ssh(
    hosts: Hosts,
    command: Sequence[str],
    limits: Limits | None = None,
    out: TextIO | None = None,
    err: TextIO | None = None,
    elastic: Elastic | None = None,
    tls: bool = True,
) -> int:
    """Start all hosts, pass their output on line by line, and end all when one ends.

    Args:
        hosts: the first is node 0. One without `python` or `workdir` takes this process's where it
            has them, and otherwise those of a login. This machine is started without ssh.
        command: as for `launch_lines`; it must lie on every host.
        limits: how long to wait for what.
        out: for the hosts' output.
        err: for their errors and what the launcher itself says.
        elastic: only the first host's end ends the run, and lost hosts are dialled again.
        tls: whether the ranks of different hosts encrypt.

    Returns:
        0, or the exit code of the first host that failed: 255 where ssh itself did.

    Raises:
        KeyboardInterrupt: after all hosts have been ended.
    """
    refuse_windows("thinwire launch", "train with thinwire run --hosts")
    limits = limits or Limits()
    printer = Printer(
        [machine.name for machine in hosts.machines], out or sys.stdout, err or sys.stderr
    )
    tls = tls and len(hosts.machines) > 1  # a single host keeps gloo or NCCL
    if tls:
        printer.say(_WHAT_HAS_TLS)
    # A launcher that is asked to end ends its hosts first; nohup keeps its meaning.
    heard = [n for n in (signal.SIGTERM, signal.SIGHUP) if signal.getsignal(n) != signal.SIG_IGN]
    with handling(dict.fromkeys(heard, signal.default_int_handler)):
        return _Launch(hosts, command, limits, printer, elastic, tls).run()


@dataclass
class _Remote:
    """A host that has been started."""

    machine: Machine
    process: subprocess.Popen[bytes]
    local: bool
    threads: list[threading.Thread] = field(default_factory=list)
    answered: threading.Event = field(default_factory=threading.Event)
    code: int | None = None

    @property
    def ssh_failed(self) -> bool:
        return self.code == _SSH_FAILED and not self.local


class _Launch:
    """One run on all hosts."""

    def __init__(
        self,
        hosts: Hosts,
        command: Sequence[str],
        limits: Limits,
        printer: Printer,
        elastic: Elastic | None,
        tls: bool,
    ):
        self._elastic = elastic
        self._tls = tls
        # It travels on ssh's standard input, never in a command line.
        self._token = (
            {} if any(TOKEN_FILE in m.env for m in hosts.machines) else token_environment()
        )
        self._store_key = "".join(new_certificate())
        self._redials: dict[int, float] = {}
        self._hosts = hosts
        self._command = command
        self._limits = limits
        self._printer = printer
        self._marker = f"thinwire-launch {uuid.uuid4().hex}"
        self._ended: queue.Queue[_Remote] = queue.Queue()
        self._remotes: list[_Remote] = []
        self._failed = 0

    def run(self) -> int:
        try:
            for node in range(len(self._hosts.machines)):
                self._remotes.append(self._start(node))
            self._wait()
        except KeyboardInterrupt:
            self._printer.say("interrupted: ending all hosts")
            raise
        finally:
            self._end_all()
        return self._code()

    def _start(self, node: int) -> _Remote:
        machine = self._hosts.machines[node]
        pythons = [machine.python] if machine.python else _same_places(sys.executable)
        torchrun = _torchrun(self._hosts, node, self._command, self._elastic, closed=True)
        arguments = torchrun[torchrun.index("--nnodes") :]
        needs_thinwire = self._tls or ("-m", "thinwire") in pairwise(arguments)
        env = {"PYTHONUNBUFFERED": "1", **self._token, **_environment(machine, self._elastic)}
        first = self._hosts.machines[0].address, self._hosts.port
        order = {
            "marker": self._marker,
            "arguments": arguments,
            "pythons": pythons if machine.python else [*pythons, None],
            "modules": ["torch", "thinwire"] if needs_thinwire else ["torch"],
            "workdirs": [machine.workdir] if machine.workdir else [*_same_places(os.getcwd()), "~"],
            "script": _script_of(self._command),
            "env": {**env, TLS: "1" if self._tls else ""},
            "plugin": MODULE,
            "plugin_files": plugin_files(self._store_key, node, *first, self._elastic is not None),
            "sitecustomize": sitecustomize(_IMPORT_THINWIRE) if self._tls else None,
            "grace": self._limits.grace,
            "master": first if node else None,
        }
        program = f"{_SUPERVISOR.read_text('utf-8')}\nsupervise({json.dumps(order)!r})\n".encode()
        reader = f"import sys; exec(sys.stdin.buffer.read({len(program)}))"
        local = _is_local(machine)
        try:
            process = subprocess.Popen(
                [sys.executable, "-c", reader] if local else self._ssh(machine, pythons, reader),
                cwd=Path.home() if local else None,  # as after a login, for relative paths
                stdin=subprocess.PIPE,
                stdout=subprocess.PIPE,
                stderr=subprocess.PIPE,
                start_new_session=True,  # a terminal's Ctrl-C is for the launcher alone
            )
        except OSError as error:
            raise InputError(f"cannot start ssh: {error}") from error
        remote = _Remote(machine, process, local)
        assert process.stdin is not None
        with contextlib.suppress(OSError):  # it has ended already, and will say why
            process.stdin.write(program)
            process.stdin.flush()
        for file, error in ((process.stdout, False), (process.stderr, True)):
            thread = threading.Thread(target=self._pass_on, args=(remote, file, error), daemon=True)
            remote.threads.append(thread)
            thread.start()
        threading.Thread(target=self._watch, args=(remote,), daemon=True).start()
        return remote

    def _ssh(self, machine: Machine, pythons: Sequence[str], code: str) -> list[str]:
        """The command that runs code on a host, by the first of these interpreters that it has."""
        candidates = " ".join(map(_quoted_path, [*pythons, "python3"]))
        script = (
            f'for python in {candidates}; do command -v "$python" > /dev/null && '
            f'exec "$python" -c "{code}"; done; exit 127'
        )
        connect = max(1, int(self._limits.connect / 2))
        options = ("BatchMode=yes", f"ConnectTimeout={connect}", "ServerAliveInterval=5",
                   "ServerAliveCountMax=3")  # fmt: skip
        ssh = ["ssh", "-T", *(word for option in options for word in ("-o", option))]
        return [*ssh, machine.target, f"sh -c {shlex.quote(script)}"]  # a login's shell may be fish

    def _watch(self, remote: _Remote) -> None:
        code = remote.process.wait()
        for thread in remote.threads:  # what it said last belongs before the word of its end
            thread.join(1.0)
        remote.code = code if code >= 0 else 128 - code
        self._ended.put(remote)

    def _pass_on(self, remote: _Remote, file: IO[bytes], error: bool) -> None:
        for line in shorten_tracebacks(read_lines(file)):
            if line.text.endswith(self._marker):
                remote.answered.set()
            else:
                self._printer.line(remote.machine.name, line, error)

    # The run.

    def _wait(self) -> None:
        """Until all have ended, or it is time to end them."""
        started, until = time.monotonic(), float("inf")
        alive = len(self._remotes)
        while alive:
            for node, when in list(self._redials.items()):
                if time.monotonic() > when and self._remotes[0].code is None:
                    del self._redials[node]
                    _hang_up(self._remotes[node])
                    self._remotes[node] = self._start(node)
                    alive += 1
            try:
                remote = self._ended.get(timeout=0.1)
                alive -= 1
                if remote in self._needed:
                    self._note_end(remote)
                    left = self._limits.settle if self._failed else self._limits.patience
                    until = min(until, time.monotonic() + left)
                elif remote.code:
                    self._note_absence(remote)
            except queue.Empty:
                pass
            if self._printer.broken or time.monotonic() > until:
                return
            if time.monotonic() > started + self._limits.connect and self._silent():
                return

    @property
    def _needed(self) -> list[_Remote]:
        """The hosts without which the run fails."""
        return self._remotes[:1] if self._elastic else self._remotes

    def _note_absence(self, remote: _Remote) -> None:
        then = "it is not started again"
        if remote.ssh_failed:  # a host whose script fails would use up all restarts
            self._redials[self._remotes.index(remote)] = time.monotonic() + self._limits.redial
            then = f"trying again in {self._limits.redial:g} s"
        self._printer.say(f"{remote.machine.name} {_why(remote)}; {then}")

    def _note_end(self, remote: _Remote) -> None:
        if remote.code and not self._failed:
            self._failed = remote.code
            self._printer.say(f"{remote.machine.name} {_why(remote)}")

    def _silent(self) -> bool:
        """Whether a host has not answered in time; it then is the first that failed."""
        for remote in self._needed:
            if remote.code is None and not remote.answered.is_set():
                name, target = remote.machine.name, remote.machine.target
                self._printer.say(
                    f"{name}: no answer within {self._limits.connect:g} s; does "
                    f"ssh {target} python3 --version work without a password?"
                )
                self._failed = self._failed or 1
                return True
        return False

    # The end.

    def _end_all(self) -> None:
        alive = [remote for remote in self._remotes if remote.process.poll() is None]
        if alive:
            names = ", ".join(remote.machine.name for remote in alive)
            self._printer.say(f"ending {names}")
        for remote in self._remotes:
            _hang_up(remote)
        until = time.monotonic() + self._limits.grace + 8.0
        for remote in alive:
            self._end(remote, until)
        for remote in self._remotes:
            for thread in remote.threads:
                thread.join(1.0)

    def _end(self, remote: _Remote, until: float) -> None:
        if not remote.answered.is_set():
            until = min(until, time.monotonic() + 2.0)  # perhaps there is no supervisor
        try:
            remote.process.wait(max(0.0, until - time.monotonic()))
        except subprocess.TimeoutExpired:
            with contextlib.suppress(ProcessLookupError):
                os.killpg(remote.process.pid, signal.SIGKILL)
            remote.process.wait()
            if remote.answered.is_set():
                self._printer.say(
                    f"{remote.machine.name}: did not end; processes may be left there"
                )
        except KeyboardInterrupt:
            self._printer.say("interrupted again: not waiting for the hosts any longer")
            for other in self._remotes:
                with contextlib.suppress(ProcessLookupError):
                    os.killpg(other.process.pid, signal.SIGKILL)

    def _code(self) -> int:
        if self._failed:
            return self._failed
        late = [r.machine.name for r in self._needed if r.code != 0]
        if late:
            self._printer.say(
                f"{', '.join(late)}: stopped, because it was still running long after the others"
            )
        return int(bool(late))


def _why(remote: _Remote) -> str:
    if remote.ssh_failed and not remote.answered.is_set():
        return f"cannot be reached: ssh {remote.machine.target} failed (exit code 255)"
    if remote.ssh_failed:
        return "was lost: its ssh connection ended (exit code 255)"
    if not remote.answered.is_set():
        return (
            f"could not start: is there a {remote.machine.python or 'python3'}? Give the host's "
            f"interpreter as `python` in the hosts file (exit code {remote.code})"
        )
    return f"ended with exit code {remote.code}"
