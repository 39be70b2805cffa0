"""The user's program, as `python` takes it: a file or `-m MODULE`. Or a tool's command."""

from __future__ import annotations

import importlib.util
import os
import runpy
import shutil
import sys
from collections.abc import Sequence
from dataclasses import dataclass
from importlib import metadata
from pathlib import Path

from thinwire.errors import InputError
from thinwire.run._spawning import guard_loader_workers


@dataclass(frozen=True, kw_only=True)
class Program:
    """A program that runs in this process.

    Args:
        target: a file's path, a module's name, or the command of an installed Python package.
        is_module: whether `target` followed `-m`.
        arguments: the program's own.
    """

    target: str
    is_module: bool = False
    arguments: tuple[str, ...] = ()

    @staticmethod
    def of(words: Sequence[str]) -> Program:
        """Read `SCRIPT ARGS` or `-m MODULE ARGS`.

        >>> Program.of(["-m", "trl.scripts.sft", "--config", "a.yaml"])
        Program(target='trl.scripts.sft', is_module=True, arguments=('--config', 'a.yaml'))
        """
        if words[0] != "-m":
            return Program(target=words[0], arguments=tuple(words[1:]))
        if len(words) < 2 or words[1].startswith("-"):
            raise InputError("-m needs the name of a module, as in -m trl.scripts.sft")
        return Program(target=words[1], is_module=True, arguments=tuple(words[2:]))

    @property
    def name(self) -> str:
        """What messages call it."""
        return self.target if self.is_module else Path(self.target).name

    @property
    def tool(self) -> metadata.EntryPoint | None:
        """The entry point, if the target is the command of an installed package, such as `trl`."""
        path = Path(self.target)
        in_this_folder = path.name == self.target and path.is_file()
        if self.is_module or path.suffix not in ("", ".exe") or in_this_folder:
            return None
        if path.name != self.target and not path.is_file():
            return None
        return next(iter(metadata.entry_points(group="console_scripts", name=path.stem)), None)

    def check(self) -> None:
        """Raise an InputError if this host lacks the program. Imports nothing."""
        if self.is_module:
            package = self.target.partition(".")[0]
            if self.target.endswith(".py") and Path(self.target).is_file():
                raise InputError(f"{self.target} is a file: leave out -m")
            if not package or importlib.util.find_spec(package) is None:
                raise InputError(f"-m {self.target}: {sys.executable} has no module {package!r}")
        elif not Path(self.target).is_file() and self.tool is None:
            hint = "give a Python file, -m and a module, or the command of an installed package"
            if command := shutil.which(self.target):
                hint = f"{command} isn't a command of the packages of {sys.executable}"
            raise InputError(f"{self.target}: no such file in {os.getcwd()}; {hint}")

    def run(self) -> None:
        """Run it as `__main__`, with the `sys.argv` and `sys.path` that `python` would give it."""
        self.check()
        guard_loader_workers()
        sys.argv = [self.target, *self.arguments]
        if self.is_module:
            runpy.run_module(self.target, run_name="__main__", alter_sys=True)
            return
        if (tool := self.tool) is not None:
            sys.exit(tool.load()())
        if os.getcwd() in sys.path[1:2] and sys.path[0] == os.getcwd():  # `python -m thinwire`
            del sys.path[0]
        sys.path[0] = str(Path(self.target).resolve().parent)
        runpy.run_path(self.target, run_name="__main__")
