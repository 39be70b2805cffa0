"""What the two verbs wire together: keys, folder, signals, live views, and torchrun's variables."""

from __future__ import annotations

import contextlib
import os
import re
import socket
import ssl
import sys
import threading
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from itertools import pairwise
from pathlib import Path
from typing import Any, Protocol

import torch
from rich.console import Console

from thinwire._base import printing
from thinwire._base.allocator import keep_freed_memory
from thinwire._base.cores import threads_per_process
from thinwire._base.devices import choose_device
from thinwire._base.folders import claim_folder
from thinwire._base.interrupts import interrupted_once
from thinwire._base.observing import LastingStream
from thinwire._base.secrets import is_secret_argument
from thinwire._base.system.files import allow_open_files
from thinwire._base.system.shell import command_line, quote
from thinwire._base.system.sockets import FIREWALL_NOTE
from thinwire.errors import InputError
from thinwire.report.screen import redrawn
from thinwire.run.program import Program
from thinwire.run.serve.cards import show_one_card
from thinwire.run.serve.client import Client, ClientSettings
from thinwire.run.serve.job import AbstractSetup, Setup, served, trusted
from thinwire.run.serve.pacing import Pacing
from thinwire.run.serve.page import LivePage
from thinwire.run.serve.protocol import ENDLESS, MAX_NAME, Job
from thinwire.run.serve.rounds import Rounds
from thinwire.run.serve.script import Script, run_script
from thinwire.run.serve.server import ElasticServer, ServerSettings
from thinwire.run.serve.status import terminal_view
from thinwire.run.settings import MethodSpec
from thinwire.wire._invitations.address import DEFAULT_PORT, Address
from thinwire.wire._invitations.invitation import Invitation, Kind
from thinwire.wire._invitations.invited import Inviter
from thinwire.wire._loopback import outer_master
from thinwire.wire.keys import Keys, keys_from_environment, new_token, read_keys, stored_keys

_TOKEN = "THINWIRE_TOKEN"
_EVERYWHERE = ("0.0.0.0", "::")
_SHOWN = ("epochs", "batch", "optimizer", "lr", "momentum")
_PROGRESS_EVERY = 10.0


class Files(Protocol):
    """Hands a script's files to invited workers.

    Attributes:
        sends: whether there are any.
        lines: tell the user what is sent.
    """

    sends: bool
    lines: list[str]

    def hand_out(self, sock: ssl.SSLSocket) -> None:
        """Serve one worker. Blocks."""


@dataclass(frozen=True, kw_only=True)
class Serving:
    """The command line of `thinwire serve`; None where an option was not given."""

    script: Sequence[str]
    settings: ServerSettings
    page: Address | None
    data: str | None
    out: Path | None
    keys: Path | None
    device: str | None
    invites: bool = False
    addresses: Sequence[str] = ()
    files: Files | None = None


def can_invite(settings: ServerSettings) -> bool:
    """Shards share their keys, and torchrun starts its own workers: neither has an invitation."""
    return not settings.shards and not _under_torchrun()


def default_listen(shards: tuple[Address, ...], shard: int) -> Address:
    """A shard's own address; all interfaces under a torchrun of several hosts; else loopback."""
    if shard >= max(1, len(shards)):
        raise InputError(f"--shard {shard}: --shards must list {shard + 1} addresses or more")
    if shards:
        host, port = shards[shard]
        # Many systems resolve their own name to loopback, where no other machine could connect.
        named = host != "localhost" and ":" not in host and not host.replace(".", "").isdigit()
        return Address("0.0.0.0" if named else host, port)
    return Address("0.0.0.0" if _several_hosts() else "127.0.0.1", DEFAULT_PORT)


def default_name() -> str:
    """Of a worker."""
    return socket.gethostname()[:MAX_NAME] or "worker"


def join(settings: ClientSettings, keys: Path | Invitation | None, device: str | None) -> None:
    """Be a worker until the run is over."""
    with interrupted_once():
        _work(_client(settings, _credentials(keys), device))


def join_script(
    command: Sequence[str],
    settings: ClientSettings,
    keys: Path | Invitation | None,
    device: str | None = None,
) -> None:
    """Run a script as a worker. A Trainer needs no line of thinwire."""
    program = _prepared(command, device)
    found, say = _credentials(keys), _printer(_console())

    def work(script: Script) -> Pacing:
        client = Client(settings, found, say, lambda offer: script.accept(offer, settings.method))
        return Pacing(script.loop, client, say)

    run_script(program, work, serving=False, imposing=True)


def serve_script(
    request: Serving, method: str | None, given: Mapping[str, Any], steps: int | None
) -> None:
    """Run a script up to its training, and serve that. With a method, a Trainer needs no line."""
    program = _prepared(request.script, request.device)
    if method:  # before the script spends minutes on its model and data
        spec = MethodSpec.parse(method)
        served(spec.name, spec.settings)

    def host(script: Script) -> None:
        with interrupted_once():
            script.report_loss(_serve(request, script.propose(method, given, steps), None))

    run_script(program, host, serving=True, imposing=bool(method))


def _prepared(command: Sequence[str], device: str | None) -> Program:
    """Check that the script is there, and choose the card that it sees."""
    (program := Program.of(command)).check()
    chooses = any(re.search(r"\b(cuda|xpu):[1-9]", word) for word in program.arguments)
    show_one_card("all" if device is None and chooses else device)
    return program


def serve(request: Serving, job: Job) -> None:
    """Be a server until the run is over. Under torchrun rank 0 is, and every rank is a worker."""
    settings = request.settings
    trusted(job, job.task, job.method)  # or every worker would refuse it
    if not _under_torchrun():
        if request.device is not None:
            raise InputError("--device has no effect on a server; give it to thinwire join")
        with interrupted_once():
            _serve(request, Setup(job, request.data), None)
        return
    if not settings.listen.port or settings.shard:
        raise InputError("under torchrun, --listen needs a fixed port and --shard must be 0")
    host = settings.listen.host
    first = Address(
        outer_master(os.environ["MASTER_ADDR"]) if host in _EVERYWHERE else host,
        settings.listen.port,
    )
    worker = ClientSettings(
        addresses=settings.shards or (first,),
        name=default_name(),
        task=job.task,
        method=job.method,
        data=request.data,
    )
    if int(os.environ["RANK"]):
        join(worker, request.keys, request.device)
        return
    everybody = max(settings.wait_for, int(os.environ["WORLD_SIZE"]))
    request = replace(request, settings=replace(settings, wait_for=everybody))
    with interrupted_once():
        _serve(request, Setup(job, request.data), worker)


def _under_torchrun() -> bool:
    return "TORCHELASTIC_RUN_ID" in os.environ


def _several_hosts() -> bool:
    return _under_torchrun() and os.environ["WORLD_SIZE"] != os.environ["LOCAL_WORLD_SIZE"]


def _credentials(given: Path | Invitation | None) -> Keys | Invitation:
    return given if isinstance(given, Invitation) else _keys(given)


def _keys(path: Path | None) -> Keys:
    if path is not None:
        return read_keys(path)
    if (keys := keys_from_environment()) is None:
        raise InputError(
            f"a token is needed: set {_TOKEN}, or give --keys FILE before any script. A server "
            "prints its key file at startup; thinwire serve --new-keys FOLDER makes new keys"
        )
    return keys


def _client(settings: ClientSettings, keys: Keys | Invitation, device: str | None) -> Client:
    keep_freed_memory()
    torch.set_num_threads(threads_per_process())
    chosen = choose_device(device or "auto", int(os.environ.get("LOCAL_RANK", 0)))
    return Client(replace(settings, device=chosen), keys, _printer(_console()))


def _work(client: Client) -> None:
    _printer(_console())(f"the run is over; this worker made {client.run()} commits")


def _console() -> Console:
    stream: Any = LastingStream(sys.stderr)
    return printing.guarded(Console(file=stream))


def _printer(console: Console) -> Callable[[str], None]:
    return lambda line: console.out(line, highlight=False)


def _serve(request: Serving, setup: AbstractSetup, worker: ClientSettings | None) -> float:
    """Serve until the run is over, and return its mean training loss."""
    settings, key_file, console = request.settings, request.keys, _console()
    shared = key_file or keys_from_environment() or settings.shards or worker
    keys = _keys(key_file) if shared else None
    if isinstance(setup, Setup):
        torch.set_num_threads(setup.train.threads or 1)  # each connection would start its own pool
    allow_open_files(1024)  # two a connection, and some systems begin with 256
    out = claim_folder(request.out, "serve")
    folder = out / f"shard-{settings.shard}" if settings.shard else out
    if keys is None:
        key_file = folder / "token"
        if not key_file.exists():
            new_token(key_file)
        keys = read_keys(key_file)
    say = _printer(console)
    # In the run folder, so that the invitation stays valid when the server restarts.
    own = stored_keys(folder / "invitation.key") if request.invites else None
    inviter = own and Inviter(own, request.files.hand_out if request.files else None)
    with contextlib.ExitStack() as stack:
        server = ElasticServer(setup, folder, keys, settings, say, inviter)
        stack.callback(server.close)
        lines = _directions(request, setup, server, keys, key_file)
        if own is not None:
            lines[2:2] = _invitation_lines(request, setup.job, server.address, own)
        if request.page is not None:
            page = LivePage(request.page, keys, server.status)
            stack.callback(page.close)
            lines.append(f"  watch:  http://{_reachable(page.address)}{page.path}")
        place = " before the script" if request.script else ""
        say("\n".join([*lines, f"  resume: the same command with --out {quote(str(out))}{place}"]))
        stack.enter_context(_showing(server, console))
        if worker is None:
            server.run()
        else:
            _run_beside(server, _client(worker, keys, request.device))
    say(server.status().line())
    if not settings.shard:
        say(f"model:  {server.model_path}\nreport: thinwire report {quote(str(folder))}")
    return server.shard.mean_loss


def _run_beside(server: ElasticServer, client: Client) -> None:
    """Rank 0 under torchrun. If its worker fails, so does the rank, as any other would."""

    def work() -> None:
        try:
            _work(client)
        except Exception as error:
            server.shard.fail(error)

    thread = threading.Thread(target=work, daemon=True)
    thread.start()
    server.run()
    thread.join()


def _reachable(address: Address) -> Address:
    return address._replace(host=socket.gethostname()) if address.host in _EVERYWHERE else address


def _worker_options(request: Serving, job: Job) -> list[str]:
    words = []
    for option, name in (("--task", job.task), ("--method", job.method)):
        words += [option, name] if ":" in name else []
    return words + (["--data", request.data] if request.data else [])


def _without_secrets(words: Sequence[str]) -> list[str]:
    """The invitation's line is passed on to others, who must fill in their own."""
    shown = []
    for before, word in pairwise(["", *words]):
        pair = re.fullmatch(r"([-+]*[\w.-]+=)(.*)", word, re.S)
        prefix, value = pair.groups() if pair else ("", word)
        is_secret = not value.startswith("--") and is_secret_argument(prefix or before, value)
        shown.append(f"{prefix}..." if is_secret else word)
    return shown


def _invitation_lines(request: Serving, job: Job, address: Address, keys: Keys) -> list[str]:
    kind = Kind.SERVED_SCRIPT if request.script else Kind.SERVED_TASK
    invitation, files = Invitation.to(address, keys, request.addresses, kind), request.files
    words = ["thinwire", "join", str(invitation), *_worker_options(request, job)]
    if files is None or not files.sends:
        words += _without_secrets(request.script)
    return [
        *(f"  {line}" for line in (files.lines if files else ())),
        f"  port:   a firewall must let in TCP port {address.port}",
        *([f"          {FIREWALL_NOTE}"] if FIREWALL_NOTE else []),
        f"  invite: {command_line(words)}",
    ]


def _directions(
    request: Serving, setup: AbstractSetup, server: ElasticServer, keys: Keys, key_file: Path | None
) -> list[str]:
    job, host = setup.job, server.address.host
    addresses = request.settings.shards or [_reachable(server.address)]
    words = ["thinwire", "join", ",".join(map(str, addresses))]
    if key_file is not None:
        words += ["--keys", str(key_file.with_name("worker.key") if keys.pem else key_file)]
    words += [*_worker_options(request, job), *request.script]
    train = [f"{key} {job.train[key]}" for key in _SHOWN if job.train]
    if not train:
        known = setup.plan.steps < ENDLESS
        train = [
            f"{setup.plan.steps} steps" if known else "the script's loop",
            "shared by all workers",
        ]
    if isinstance(setup.method, Rounds):
        train.append(f"in {setup.method}")
    if host in ("localhost", "::1") or host.startswith("127."):
        how = "for this machine only (--listen 0.0.0.0 admits others)"
    else:
        how = "with TLS"
    return [
        f"serving {server.status().title} at {server.address}, {how}",
        f"  train:  {', '.join(train)}",
        f"  join:   {command_line(words, {} if key_file else {_TOKEN: '...'})}",
    ]


@contextlib.contextmanager
def _showing(server: ElasticServer, console: Console) -> Iterator[None]:
    """A table that is redrawn on a terminal; elsewhere a line now and then."""
    done = threading.Event()

    def print_progress() -> None:
        shown = 0
        while not done.wait(_PROGRESS_EVERY):
            if (status := server.status()).commits != shown:
                _printer(console)(status.line())
                shown = status.commits

    live = redrawn(console, lambda: terminal_view(server.status()))
    if live is None:
        threading.Thread(target=print_progress, daemon=True).start()
    try:
        yield
    finally:
        done.set()
        if live is not None:
            live.stop()
