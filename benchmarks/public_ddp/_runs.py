"""Runs one program under one launcher, on new hosts that have no route out."""

from __future__ import annotations

import compileall
import contextlib
import functools
import importlib.util
import json
import os
import shlex
import shutil
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path

from common._processes import Launch, Process, Run
from common._stored_rows import Row
from common.netns import Lab, isolate, why_not
from public_ddp._figures import figures_of, last_epoch_loss, read_events
from public_ddp._programs import EPOCHS, PROGRAMS, Program

SHIM = Path(__file__).resolve().parent / "shim"
SLEEP = 0.06
"""The fast rank's seconds for an optimizer step with equal batches. The shim triples them on the
slow rank. Even with tiny models, a step's Python takes 15 to 40 ms, which no share shortens."""
LINK = "10gbit"
"""So fast that thinwire's two hosts differ from torchrun's one only in the launcher."""
DEADLINE = 300.0
"""Seconds for one run."""
ENVIRONMENT = {
    "HF_HUB_OFFLINE": "1",
    "HF_HUB_DISABLE_TELEMETRY": "1",
    "WANDB_MODE": "disabled",
    "DO_NOT_TRACK": "1",
    "RES_OPTIONS": "attempts:0",  # torch's store waits seconds for a name server
    "OMP_NUM_THREADS": "1",
    "CUDA_VISIBLE_DEVICES": "",
    "PYTHONUNBUFFERED": "1",
}


class RunError(Exception):
    """A run has given no figures."""


@dataclass(frozen=True, kw_only=True)
class Setup:
    """What all runs share.

    Args:
        clones: The folder with the repositories.
        source: The folder that holds the package thinwire.
        work: A temporary folder for the programs' files and data.
        logs: The folder that gets each host's output, and thinwire's lines.
        epoch_steps: The optimizer steps of an epoch, without a last short batch.
        sleep: See `SLEEP`.
    """

    clones: Path
    source: Path
    work: Path
    logs: Path
    epoch_steps: int
    sleep: float = SLEEP


def clone_of(clones: Path, program: Program) -> Path:
    return clones / program.repository.partition("/")[2]


def _has_commit(clones: Path, program: Program) -> bool:
    command = ["git", "-C", clone_of(clones, program), "cat-file", "-e", program.revision]
    return subprocess.run(command, capture_output=True).returncode == 0


@contextlib.contextmanager
def prepared(
    programs: Iterable[Program], clones: Path, logs: Path, epoch_steps: int, sleep: float
) -> Iterator[Setup]:
    """Check the clones, and leave the machine's network. It exits with the reason if it can't."""
    for program in programs:
        if program.repository and not _has_commit(clones, program):
            wanted = f"a clone of {program.repository} with commit {program.revision}"
            sys.exit(f"{clone_of(clones, program)} must be {wanted}")
    isolate()
    if reason := why_not():
        sys.exit(reason)
    # As an exception, the signal also ends the hosts' processes.
    signal.signal(signal.SIGTERM, lambda *_: sys.exit("stopped; the same command resumes"))
    # PYTHONPATH may name another checkout, which is then the one that is measured and named.
    package = importlib.util.find_spec("thinwire")
    assert package is not None
    assert package.origin is not None
    logs.mkdir(parents=True, exist_ok=True)
    with tempfile.TemporaryDirectory() as work:
        yield Setup(
            clones=clones.resolve(),
            source=Path(package.origin).resolve().parents[1],
            work=Path(work).resolve(),
            logs=logs.resolve(),
            epoch_steps=epoch_steps,
            sleep=sleep,
        )


def files_of(setup: Setup, name: str, program: Program) -> Path:
    """The program's files as they were committed, whatever the clone's work tree holds."""
    folder = setup.work / name
    if folder.exists():
        return folder
    folder.mkdir()
    if program.repository:
        tree = f"{program.revision}:{program.folder}"
        git = ["git", "-C", clone_of(setup.clones, program), "archive", tree, *program.paths]
        subprocess.run(["tar", "-x", "-C", folder], input=subprocess.check_output(git), check=True)
        compileall.compile_dir(folder, quiet=2)
    return folder


def data_of(setup: Setup, program: Program) -> Path:
    num_samples = program.num_samples(setup.epoch_steps)
    write = program.write_data
    folder = setup.work / f"{write.__module__}.{write.__name__}-{num_samples}"
    if not folder.exists():
        folder.mkdir()
        write(folder, num_samples)
    return folder


def script_of(program: Program, data: Path, num_hosts: int) -> list[str]:
    host_ranks = 2 // num_hosts
    command = program.command.format(
        data=shlex.quote(str(data)),
        epochs=EPOCHS,
        batch=program.batch,
        accumulation=program.accumulation,
        hosts=num_hosts,
        host_ranks=host_ranks,
        host_batch=host_ranks * program.batch,
    )
    return shlex.split(command)


def environment_of(
    setup: Setup, name: str, program: Program, events: Path, **settings: object
) -> dict[str, str]:
    """A host's variables. `settings` are further ones for the shim."""
    shim = {
        "program": name,
        "batch": program.batch,
        "num_samples": program.num_samples(setup.epoch_steps),
        "sleep": setup.sleep / program.accumulation,
        "events": str(events),
        **settings,
    }
    # A program's own packages would change what other programs find, or clash with theirs.
    # thinwire takes a package for an installed library only in a folder of the last name.
    sites = [setup.clones / folder for folder in (f"site-{name}", "site", "site-packages")]
    path = os.pathsep.join(map(str, (SHIM, setup.source, *sites)))
    state = setup.logs / "state"  # thinwire writes the details of an error there
    own = {"SHIM": json.dumps(shim), "PYTHONPATH": path, "XDG_STATE_HOME": str(state)}
    return os.environ | ENVIRONMENT | own


def wait_until(
    is_done: Callable[[], object], hosts: Sequence[Process], deadline: float = DEADLINE
) -> None:
    """Raises `RunError` if a host fails before that."""
    until = time.monotonic() + deadline
    while not is_done():
        if any(host.run.code for host in hosts):
            raise RunError(f"exit codes {[host.run.code for host in hosts]}")
        if time.monotonic() > until:
            raise RunError(f"no end after {deadline:.0f} s")
        time.sleep(0.05)


def invitation_of(first_host: Process, deadline: float = DEADLINE) -> str:
    invitations = functools.partial(first_host.run.find, r"thinwire join (tw\S+)")
    wait_until(invitations, [first_host], deadline)
    return invitations()[0][1]


def _launch(setup: Setup, name: str, side: str, folder: Path, label: str) -> list[Run]:
    """Run the side's commands to their end. Each host has its own copy of the program."""
    program = PROGRAMS[name]
    num_hosts = 1 if side == "torchrun" else 2
    script = script_of(program, data_of(setup, program), num_hosts)
    for host in range(num_hosts):
        shutil.copytree(files_of(setup, name, program), folder / f"host{host}")
    hosts: list[Process] = []
    with Lab(num_hosts, LINK) as lab, contextlib.ExitStack() as stack:

        def start(*words: str) -> None:
            host = len(hosts)
            launch = Launch(
                words=[sys.executable, "-m", *words, *script],
                folder=folder / f"host{host}",
                env=environment_of(setup, name, program, folder),
                log=setup.logs / f"{label}-{side}-host{host}.log",
                popen=functools.partial(lab.start_on, host, process_group=0),
            )
            hosts.append(Process(launch))
            stack.callback(hosts[-1].close)

        if side == "torchrun":
            start("torch.distributed.run", "--nproc-per-node", "2")
        else:
            start("thinwire", "run", "--hosts", "2", "--no-send")
            start("thinwire", "join", invitation_of(hosts[0]))
        wait_until(lambda: all(host.run.code == 0 for host in hosts), hosts)
    return [host.run for host in hosts]


def _keep_thinwires_lines(logs: Path, label: str) -> None:
    """From the hosts' logs, which a failed run has too. Their lines begin with the time."""
    kept = []
    for host, log in enumerate(sorted(logs.glob(f"{label}-thinwire-host?.log"))):
        for line in log.read_text("utf-8").splitlines():
            if line.lstrip().partition(" ")[2].startswith("thinwire"):
                kept.append(f"host{host} {line}\n")
    (logs / f"{label}-lines.log").write_text("".join(kept), "utf-8")


def measure(setup: Setup, name: str, side: str, label: str) -> Row:
    """The figures of one run. Its logs' names begin with `label`."""
    program = PROGRAMS[name]
    with tempfile.TemporaryDirectory(dir=setup.work) as temporary:
        folder = Path(temporary)
        try:
            runs = _launch(setup, name, side, folder, label)
        finally:
            if side == "thinwire":
                _keep_thinwires_lines(setup.logs, label)
        ranks = [read_events(folder / f"rank{rank}.jsonl") for rank in (0, 1)]
    if not all(ranks):
        raise RunError("a rank has not trained")
    if not program.pattern:
        metric = last_epoch_loss(ranks, EPOCHS)
    elif matches := runs[0].find(program.pattern):
        metric = float(matches[-1][1])
    else:
        raise RunError("the program has printed no metric")
    command_seconds = max(run.began + run.seconds for run in runs) - runs[0].began
    return figures_of(ranks) | {"command": round(command_seconds, 2), "metric": metric}
