"""Brings the launcher's method to a training that the program starts in another process.

* A child Python finds a `sitecustomize` module on its path, and takes the method before its first
  line. That also reaches through shells and other wrappers.
* torchrun and `accelerate launch` would start ranks of their own. This process is a rank already,
  so they run their script here instead.
* A tool such as `trl` opens a process group while it reads its arguments, and a child could not
  open a second one at the same address. So a tool's script runs in the tool's process.
* Once a process has trained, its children count as helpers. One that opens a process group would
  train without the method, and is stopped.
"""

from __future__ import annotations

import atexit
import os
import subprocess
import sys
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import Any

from thinwire._base.importing import when_imported
from thinwire._base.patching import patch
from thinwire._base.system.scratch import Scratch
from thinwire.errors import InputError
from thinwire.run.program import Program

_SITECUSTOMIZE = """\
import importlib, os, sys

own = sys.modules.pop(__name__)
sys.path[:] = [path for path in sys.path if path != os.path.dirname(__file__)]
try:
    importlib.import_module(__name__)  # the system's own
except ImportError:
    sys.modules[__name__] = own
"""

_ACT_AS_RANK = """\
if not any("multiprocess" in word for word in getattr(sys, "orig_argv", ())):
    try:
        from {module} import {function}

        {function}(os.path.dirname(__file__))
    except Exception as error:  # torch.distributed then fails with this text, before any training
        os.environ["MASTER_PORT"] = "thinwire can't act in %s: %s" % (sys.executable, error)
"""

_OF_THIS_RANK = ("MASTER_ADDR", "MASTER_PORT", "ACCELERATE_USE_CPU", "OMP_NUM_THREADS")
"""Variables that an inner launcher must not change."""


class Handover:
    """A folder in which a rank and the Pythons below it leave notes for each other.

    Attributes:
        folder: its path.
        request: the file with the launcher's request.
        started: exists once the method has begun in a child.
        group: exists while the rank itself has a process group.
        lost: exists once a child has learnt of a lost joiner.
    """

    def __init__(self, folder: str):
        self.folder = folder
        self.request, self.started, self.group = (
            Path(folder, name) for name in ("request.json", "started", "group")
        )
        self.lost = Path(folder, "lost")

    @staticmethod
    def offer(request: bytes) -> Handover:
        """Have every Python that this process starts from now on take the request."""
        scratch = Scratch()
        scratch.keep_across_exec()
        folder, pid = str(scratch.path), os.getpid()
        atexit.register(lambda: os.getpid() == pid and scratch.remove())
        _call_at_start(Path(folder), "thinwire.run._unedited.rank", "adopt_child")
        _call_at_start(Path(folder, "helpers"), __name__, "guard_helper")
        (handover := Handover(folder)).request.write_bytes(request)
        handover.pass_on()
        return handover

    def pass_on(self) -> None:
        """Have the Pythons that this process starts find this folder."""
        _set_path([self.folder, *_path()])

    def left_out_of(self, variables: Mapping[str, str]) -> dict[str, str]:
        """These variables, for a Python that takes the request in a way of its own."""
        folders = variables.get("PYTHONPATH", "").split(os.pathsep)
        others = [folder for folder in folders if folder != self.folder]
        return {**variables, "PYTHONPATH": os.pathsep.join(others)}

    def withdraw(self) -> None:
        """The training runs in this process, so its children are helpers, and get no method."""
        helpers = os.path.join(self.folder, "helpers")
        _set_path([helpers if folder == self.folder else folder for folder in _path()])


def _call_at_start(folder: Path, module: str, function: str) -> None:
    """Have a Python with this folder on its path call the function, with the folder."""
    run_at_start(folder, _ACT_AS_RANK.format(module=module, function=function))


def run_at_start(folder: Path, code: str) -> None:
    """Have a Python with this folder on its path run the code, with `os` and `sys` imported."""
    folder.mkdir(exist_ok=True)
    (folder / "sitecustomize.py").write_text(sitecustomize(code), "utf-8")


def sitecustomize(code: str) -> str:
    """The text of the module that `run_at_start` writes. It keeps the system's own working."""
    return _SITECUSTOMIZE + code


def guard_helper(_folder: str) -> None:
    """Keep this child of a rank that has trained from meeting the other ranks' children."""
    refuse_group("has trained as this rank, and the method ends with it")


def refuse_group(reason: str) -> None:
    """Raise an InputError when this process opens a group of several ranks. Imports no torch."""

    def create(plain: Any, host: str, port: int, rank: int, size: int, *more: Any) -> Any:
        if size == 1:
            return plain(host, port, rank, size, *more)
        name = this_program().target
        raise InputError(
            f"{name} can't open a process group, because the program that started it {reason}. "
            f"Give thinwire {name} itself"
        )

    module = "torch.distributed.rendezvous"
    when_imported(module, lambda home: patch(f"{module}._create_c10d_store", create, on=home))


def this_program() -> Program:
    """What this Python was started to run."""
    words = [word for word in sys.orig_argv[1:] if not word.startswith("-")]
    return Program(target=words[0] if words and "-c" not in sys.orig_argv else "python")


def _path() -> list[str]:
    return [folder for folder in os.environ.get("PYTHONPATH", "").split(os.pathsep) if folder]


def _set_path(folders: Sequence[str]) -> None:
    os.environ["PYTHONPATH"] = os.pathsep.join(folders)
    if not folders:
        del os.environ["PYTHONPATH"]


def keep_launchers_here() -> None:
    """Have torchrun and `accelerate launch` run their script in this process, as this rank."""

    def torchrun(_: Any, config: Any, entrypoint: Any, args: list[Any], **__: Any) -> Any:
        if callable(entrypoint):
            return {int(os.environ["RANK"]): entrypoint(*args)}
        _run_here([entrypoint, *map(str, args)])
        return {}

    module = "torch.distributed.launcher.api"
    when_imported(module, lambda home: patch(f"{module}.launch_agent", torchrun, on=home))
    keep_accelerate_here(_OF_THIS_RANK)


def keep_accelerate_here(fixed: Sequence[str] = ()) -> None:
    """Have `accelerate launch` run a single process's script here, and leave these variables."""
    module = "accelerate.commands.launch"

    def launch(_: Any, args: Any) -> None:
        command, env = sys.modules[module].prepare_simple_launcher_cmd_env(args)
        _run_here(command, env, fixed)

    when_imported(module, lambda home: patch(f"{module}.simple_launcher", launch, on=home))


def keep_script_here(until: Callable[[], bool], fixed: Sequence[str] = _OF_THIS_RANK) -> None:
    """Have a tool's `subprocess.run` of a Python script run it in this process, until then."""

    def run(plain: Any, args: Any, *more: Any, **options: Any) -> Any:
        is_plain_call = not more and options.keys() <= {"check", "env"}
        if until() or not is_plain_call or isinstance(args, str) or _program_of(args) is None:
            return plain(args, *more, **options)
        _run_here(args, options.get("env"), fixed)
        return subprocess.CompletedProcess(args, 0)

    patch("subprocess.run", run)


def keep_training_here(program: Program, until: Callable[[], bool]) -> None:
    """For a program that is no rank: have the script that a tool starts run in this process."""
    keep_accelerate_here()
    if program.tool is not None:
        keep_script_here(until, fixed=())


def _program_of(command: Sequence[Any]) -> Program | None:
    """What a command line of this Python runs; None for any other command."""
    if not isinstance(command, list | tuple):
        return None
    python, *words = map(os.fsdecode, command)
    words = words[words[:1] == ["-u"] :]
    if python != sys.executable or not words or (words[0].startswith("-") and words[0] != "-m"):
        return None
    return Program.of(words)


def _run_here(
    command: Sequence[Any],
    env: Mapping[str, str] | None = None,
    fixed: Sequence[str] = _OF_THIS_RANK,
) -> None:
    if (program := _program_of(command)) is None:
        raise InputError(
            f"the program starts ranks of its own by {command[0]}, which the method can't reach. "
            "Give thinwire the Python script or module that those ranks run"
        )
    os.environ.update({k: v for k, v in (env or {}).items() if k not in fixed})
    try:
        program.run()
    except SystemExit as end:
        if end.code:
            raise
