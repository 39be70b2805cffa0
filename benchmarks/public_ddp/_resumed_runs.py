"""Runs a program on hosts with separate disks, stops it, resumes it, and scores its file."""

from __future__ import annotations

import contextlib
import functools
import json
import os
import runpy
import shlex
import shutil
import signal
import subprocess
import sys
import tempfile
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field, replace
from pathlib import Path

from common._code import ROOT
from common._processes import Launch, Process
from common._stored_rows import Row
from common.netns import Lab
from public_ddp import _runs
from public_ddp._case import Case
from public_ddp._figures import read_events, start_of
from public_ddp._lines import has_waited, is_named, thinwires_lines
from public_ddp._runs import RunError, Setup

LINK = "8mbit"
DELAY = 0.03
"""Seconds one way. Some models are so small that no rate alone would make their exchange slow."""
STOP_AFTER = 1.4
"""Epochs. The first checkpoint is complete by then, and the second one is far off."""
DEADLINE = 600.0
"""Seconds for one start of a program."""
GRACE = 90.0
"""Seconds for all hosts to end after one has. Both launchers give a stopped script 30."""

_FOLDERS = ("project", "joiner")
"""The hosts' working folders. They differ, so that no absolute path works on both."""


def on_disk(disk: Path, mount_point: Path, folder: str, words: Sequence[str]) -> list[str]:
    """A command that finds `disk` at `mount_point`, which hides all else that lies there."""
    mounts = 'mount --bind "$1" "$2" && mount -t tmpfs shm /dev/shm && cd "$2/$3"'
    script = f'{mounts} && shift 3 && exec "$@"'
    return [
        "unshare",
        "--mount",
        "sh",
        "-c",
        script,
        "-",
        str(disk),
        str(mount_point),
        folder,
        *words,
    ]


@dataclass(frozen=True, kw_only=True)
class Training:
    """One program on one side, from its first start to its shipped file.

    Args:
        side: "thinwire", or "torchrun" for the control.
        is_mixed: Whether it trains in mixed precision, on the CUDA stand-in.
        is_paired: Whether it is one side of a pair, of which only the metric is judged.
    """

    name: str
    case: Case
    side: str
    seed: int = 0
    is_mixed: bool = False
    is_paired: bool = False

    @property
    def resume(self) -> str | None:
        """The flags of its second start. It is None for a training without a stop."""
        return None if self.is_paired else self.case.resume

    @property
    def has_cuda(self) -> bool:
        return self.is_mixed or self.case.needs_cuda

    @property
    def has_launcher(self) -> bool:
        return self.side == "thinwire" or not self.case.starts_ranks

    @property
    def num_hosts(self) -> int:
        return 1 if self.side == "torchrun" else 2

    @property
    def label(self) -> str:
        if self.is_paired:
            return f"{self.name}-{self.side}-pair{self.seed}"
        return f"{self.name}-{self.side}-{'mixed' if self.is_mixed else self.seed}"


@dataclass
class _Hosts:
    """A training's hosts, whose disks last from one start to the next.

    The disks lie inside the setup's work folder, and each host sees its own in the place of that
    folder. So no host can reach another's files, or the originals of the first host's.
    """

    setup: Setup
    training: Training
    lab: Lab
    folder: Path
    result: Row = field(default_factory=dict)

    @property
    def project(self) -> Path:
        return self.folder / "disk0" / _FOLDERS[0]

    def fill_disks(self) -> None:
        program = self.training.case.program
        for host in range(self.training.num_hosts):
            for name in (_FOLDERS[host], "home", "tmp"):
                (self.folder / f"disk{host}" / name).mkdir(parents=True)
        # The lab makes a temporary file before the host has its disk.
        (self.setup.work / "tmp").mkdir(exist_ok=True)
        files = _runs.files_of(self.setup, self.training.name, program)
        shutil.copytree(files, self.project, dirs_exist_ok=True)
        data = _runs.data_of(self.setup, program)
        shutil.copytree(data, self.project / "data", copy_function=os.link, dirs_exist_ok=True)

    def newest(self, pattern: str) -> Path:
        paths = list(self.project.glob(pattern))
        if not paths:
            raise RunError(f"there is no {pattern}")
        return max(paths, key=lambda path: path.stat().st_mtime_ns)

    def events(self, stage: str) -> list[list[Row]]:
        disks = [self.folder / f"disk{rank % self.training.num_hosts}" for rank in (0, 1)]
        return [read_events(disk / stage / f"rank{rank}.jsonl") for rank, disk in enumerate(disks)]

    def _environment(self, stage: str) -> dict[str, str]:
        training = self.training
        work = self.setup.work
        settings = {
            "seed": training.seed,
            "has_cuda": training.has_cuda,
            "has_launcher": training.has_launcher,
        }
        program = training.case.program
        variables = _runs.environment_of(
            self.setup, training.name, program, work / stage, **settings
        )
        variables = {name: text for name, text in variables.items() if not name.startswith("XDG_")}
        variables |= {"HOME": str(work / "home"), "TMPDIR": str(work / "tmp")}
        if training.has_cuda:
            del variables["CUDA_VISIBLE_DEVICES"]
            variables |= runpy.run_path(str(ROOT / "tests/cuda_standin/standin.py"))["variables"]()
            variables["STANDIN_GPUS"] = ",".join(["4090"] * (2 // training.num_hosts))
        return variables

    @contextlib.contextmanager
    def _started(self, host: int, stage: str, words: Sequence[str]) -> Iterator[Process]:
        disk = self.folder / f"disk{host}"
        (disk / stage).mkdir()
        command = [sys.executable, *words]
        case = self.training.case
        folder = _FOLDERS[host]
        variables = self._environment(stage)
        # A joiner's user knows nothing of the program.
        if host == 0:
            folder = os.path.join(folder, case.start_folder)
            variables |= case.variables
            if case.python_path:
                variables["PYTHONPATH"] = case.python_path + os.pathsep + variables["PYTHONPATH"]
        launch = Launch(
            words=on_disk(disk, self.setup.work, folder, command),
            folder=disk,
            env=variables,
            log=self.setup.logs / f"{self.training.label}-{stage}-host{host}.log",
            popen=functools.partial(self.lab.start_on, host, process_group=0),
        )
        with contextlib.closing(Process(launch)) as process:
            yield process

    def _script(self, more_flags: str) -> list[str]:
        case = self.training.case
        precision = case.mixed_precision if self.training.is_mixed else case.cpu
        script = _runs.script_of(case.program, Path("data"), self.training.num_hosts)
        return script + shlex.split(f"{case.flags} {precision} {more_flags}")

    def check_sends(self) -> None:
        """Start the first host without `--send`, and see whether it names what the case sends."""
        words = ["-m", "thinwire", "run", "--hosts", "2", *self._script("")]
        with self._started(0, "listing", words) as first_host:
            _runs.invitation_of(first_host, DEADLINE)
            first_host.ended.wait(5)  # the list may follow the invitation
        lines = [line for _, line in first_host.run.lines]
        for path in self.training.case.send:
            if not is_named(path, lines):
                raise RunError(f"thinwire doesn't name {path} before the training")

    @contextlib.contextmanager
    def running(self, stage: str, more_flags: str = "") -> Iterator[list[Process]]:
        """Start all hosts. Their figures go into the result, also if the block fails."""
        script = self._script(more_flags)
        hosts: list[Process] = []
        with contextlib.ExitStack() as stack:

            def start(*words: str) -> None:
                hosts.append(stack.enter_context(self._started(len(hosts), stage, words)))

            try:
                if not self.training.has_launcher:
                    start(*script)
                elif self.training.side == "torchrun":
                    start("-m", "torch.distributed.run", "--nproc-per-node", "2", *script)
                else:
                    sends = [f"--send={path}" for path in self.training.case.send]
                    start("-m", "thinwire", "run", "--hosts", "2", *sends, *script)
                    invitation = _runs.invitation_of(hosts[0], DEADLINE)
                    start("-m", "thinwire", "join", "--yes", invitation)
                yield hosts
            finally:
                self._record(stage, hosts)

    def _record(self, stage: str, hosts: Sequence[Process]) -> None:
        _wait_for_the_others(hosts)
        figures = start_of(self.events(stage)) | {"codes": [host.run.code for host in hosts]}
        if self.training.side == "thinwire":
            places = {
                "DISK": self.setup.work,
                "CLONES": self.setup.clones,
                "CHECKOUT": self.setup.source.parent,
                "VENV": Path(sys.prefix),
                "PYTHON": Path(sys.base_prefix),
            }
            outputs = [[line for _, line in host.run.lines] for host in hosts]
            figures["lines"] = [thinwires_lines(output, places) for output in outputs]
            figures["has_waited"] = any(map(has_waited, outputs))
            self._keep_lines(stage, figures["lines"])
        self.result[stage] = figures

    def _keep_lines(self, stage: str, hosts: Sequence[Sequence[str]]) -> None:
        text = "".join(f"host{host} {line}\n" for host, lines in enumerate(hosts) for line in lines)
        (self.setup.logs / f"{self.training.label}-{stage}-lines.log").write_text(text, "utf-8")

    def score(self, files: Sequence[Path]) -> list[float]:
        """The files' metrics, from one process that has neither a launcher nor thinwire."""
        name = self.training.name
        variables = _runs.environment_of(self.setup, name, self.training.case.program, self.folder)
        command = [sys.executable, _runs.SHIM / "_shim_scoring.py", *files]
        scoring = subprocess.run(
            command, cwd=self.project, env=variables | {"RANK": "0"}, capture_output=True, text=True
        )
        (self.setup.logs / f"{self.training.label}-score.log").write_text(scoring.stderr, "utf-8")
        if scoring.returncode:
            raise RunError("a plain process can't load and score the shipped file")
        return json.loads(scoring.stdout.splitlines()[-1])


def _wait_for_the_others(hosts: Sequence[Process]) -> None:
    """Once a host has ended, the others' last lines and exit codes are part of the result."""
    if any(host.ended.is_set() for host in hosts):
        for host in hosts:
            host.ended.wait(GRACE)


def _run_to_the_end(hosts: _Hosts, stage: str, flags: str = "") -> None:
    with hosts.running(stage, flags) as processes:
        _runs.wait_until(lambda: all(x.run.code == 0 for x in processes), processes, DEADLINE)


def _run_and_stop(hosts: _Hosts) -> None:
    """Press Ctrl-C on the first host, in the second epoch."""
    samples = STOP_AFTER * hosts.training.case.program.num_samples(hosts.setup.epoch_steps)
    with hosts.running("stopped") as processes:

        def is_due() -> bool:
            return sum(start_of(hosts.events("stopped"))["samples"]) >= samples

        _runs.wait_until(is_due, processes, DEADLINE)
        os.killpg(processes[0].pid, signal.SIGINT)  # a terminal signals the whole group
        processes[0].ended.wait(GRACE)
    if None in hosts.result["stopped"]["codes"]:
        raise RunError("a host went on after Ctrl-C")


def _train(hosts: _Hosts) -> None:
    case = hosts.training.case
    resume = hosts.training.resume
    if case.send and hosts.training.side == "thinwire":
        hosts.check_sends()
    if resume is None:
        _run_to_the_end(hosts, "whole")
        hosts.result["metric"] = hosts.score([hosts.newest(case.shipped)])[0]
        return
    _run_and_stop(hosts)
    checkpoint = hosts.newest(case.checkpoint or case.shipped).relative_to(hosts.project)
    hosts.result["checkpoint"] = str(checkpoint)
    shipped = hosts.newest(case.shipped)
    copy = shutil.copytree if shipped.is_dir() else shutil.copy
    early_file = Path(copy(shipped, hosts.folder / shipped.name))
    _run_to_the_end(hosts, "resumed", resume.format(checkpoint=shlex.quote(str(checkpoint))))
    metrics = hosts.score([early_file, hosts.newest(case.shipped)])
    hosts.result["metric_at_stop"], hosts.result["metric"] = metrics


def measure(setup: Setup, training: Training) -> Row:
    """The figures of each start, and the "metric" or else the "failure"."""
    delay = DELAY
    if training.side == "torchrun":
        # Its result doesn't depend on the pace. It only needs the time to be stopped.
        setup = replace(setup, sleep=setup.sleep / 5)
        delay = 0.0
    with (
        tempfile.TemporaryDirectory(dir=setup.work) as folder,
        Lab(training.num_hosts, LINK, delay=delay) as lab,
    ):
        hosts = _Hosts(setup, training, lab, Path(folder))
        hosts.fill_disks()
        try:
            _train(hosts)
        except RunError as error:
            hosts.result["failure"] = str(error)
        for host in range(training.num_hosts):
            _keep_state(hosts.folder / f"disk{host}", setup.logs / f"{training.label}-state{host}")
        return hosts.result


def _keep_state(disk: Path, target: Path) -> None:
    """thinwire's own logs have the details of an error."""
    shutil.rmtree(target, ignore_errors=True)
    with contextlib.suppress(FileNotFoundError):
        shutil.copytree(disk / "home/.local/state", target)
