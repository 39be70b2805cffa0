"""The user's program, as `python` takes it: a file or `-m MODULE`. Or a tool's command,
or a notebook."""

from __future__ import annotations

import ast
import builtins
import importlib.util
import linecache
import os
import re
import runpy
import shutil
import sys
import sysconfig
from collections.abc import Sequence
from dataclasses import dataclass
from importlib import metadata
from importlib.machinery import SourceFileLoader
from pathlib import Path
from types import ModuleType
from typing import Any

from thinwire._base.observing import tell
from thinwire._base.printing import printable
from thinwire._base.system.commands import starter_of
from thinwire._base.system.shell import command_line
from thinwire.errors import InputError
from thinwire.run._notebook import SUFFIX, read_notebook
from thinwire.run._shell_scripts import refusal
from thinwire.run._spawning import guard_loader_workers

PYTHON = re.compile(r"(?:py|python)(\d(?:\.\d+)?)?(?:\.exe)?", re.I)
"""The names of the interpreter. The group is the version, if the name has one."""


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

    @property
    def is_notebook(self) -> bool:
        """Whether the target is a notebook's file."""
        return not self.is_module and self.target.lower().endswith(SUFFIX)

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
            if PYTHON.fullmatch(self.target):
                hint = f"leave out the word {self.target}, since thinwire takes its place"
            elif command := shutil.which(self.target):
                hint = f"{command} isn't a command of the packages of {sys.executable}"
            raise InputError(f"{self.target}: no such file in {os.getcwd()}; {hint}")
        elif self.is_notebook:
            read_notebook(self.target)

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
        if self.is_notebook:
            _run_notebook(self.target)
        else:
            runpy.run_path(self.target, run_name="__main__")

    def take_over(self) -> None:
        """Run it as the last thing that this process does, exactly as `python` would.

        Unlike with `run`, it stays `__main__` for its threads and exit handlers, and its `__file__`
        is absolute. `sys.path` must be as Python has made it for the launcher.
        """
        guard_loader_workers()
        sys.argv = [self.target, *self.arguments]
        if self.is_module:
            _begin_path_with(os.getcwd())
            _new_main()
            vars(runpy)["_run_module_as_main"](self.target)  # what `python -m` calls
        elif (tool := self.tool) is not None:
            _begin_path_with(sysconfig.get_path("scripts"))
            sys.exit(tool.load()())
        else:
            _begin_path_with(str(Path(self.target).resolve().parent))
            (_run_notebook if self.is_notebook else _run_file)(self.target)


def without_python(words: Sequence[str]) -> list[str]:
    """The command without a first word that stands for this interpreter, unless options follow.

    >>> without_python(["python", "train.py"]), without_python(["python", "-u", "train.py"])
    (['train.py'], ['python', '-u', 'train.py'])
    """
    if not is_this_python(words[0]):
        return list(words)
    if len(words) == 1:
        raise InputError(f"{words[0]} needs a script, as in thinwire share {words[0]} train.py")
    return list(words if words[1].startswith("-") and words[1] != "-m" else words[1:])


def is_this_python(word: str) -> bool:
    """Whether a word names this interpreter. A bare `python` does, also where thinwire's
    environment isn't activated."""
    path = Path(word)
    name = PYTHON.fullmatch(path.name)
    if name is None or name[1] not in (None, "3", "{}.{}".format(*sys.version_info)):
        return False
    if path.name == word:
        return not path.is_file()
    # Not the files are compared: all environments' interpreters are links to one.
    return path.parent.resolve() == Path(sys.executable).parent.resolve()


def program_words(words: Sequence[str], run: str) -> list[str]:
    """The words of a `Program`: without a first word that stands for this Python.

    Args:
        words: What follows thinwire's options.
        run: The beginning of the user's command, for the errors.

    Raises:
        InputError: The words start something else, such as a shell script. It says what to type.

    >>> program_words(["python3", "-u", "-m", "lab.train"], "thinwire run")
    ['-m', 'lab.train']
    """
    words = list(words)
    if is_this_python(words[0]):
        while words[1:2] == ["-u"]:  # the ranks' output is unbuffered anyway
            del words[1]
        if len(words) == 1:
            raise InputError(f"{words[0]} needs a script, as in {run} {words[0]} train.py")
        if words[1].startswith("-") and words[1] != "-m":
            raise InputError(
                f"thinwire starts Python itself, so {words[0]} can't take {words[1]}. Leave it "
                "out, or set its variable, such as PYTHONWARNINGS for -W or PYTHONOPTIMIZE for -O"
            )
        words = without_python(words)
    if not _is_foreign(words[0]):
        return words
    if PYTHON.fullmatch(Path(words[0]).name):
        raise InputError(
            f"{words[0]} is another Python than thinwire's, {sys.executable}. Install thinwire in "
            f"that one, and type: {words[0]} -m {run} {command_line(words[1:])}"
        )
    raise InputError(printable(refusal(words, run)))


def _is_foreign(word: str) -> bool:
    """Whether a word starts something that is no `Program`, such as a shell or a shell script."""
    if word == "-m" or word.lower().endswith((".py", ".ipynb")) or Program(target=word).tool:
        return False
    file = word if os.path.isfile(word) else shutil.which(word)
    return file is not None and starter_of(file) is not None


def _begin_path_with(folder: str) -> None:
    if not sys.flags.safe_path:
        sys.path[0] = folder


def _new_main(**names: object) -> dict[str, Any]:
    """Replace `__main__` by an empty module. Returns its names."""
    main = sys.modules["__main__"] = ModuleType("__main__")
    vars(main).update(names, __builtins__=builtins)
    if sys.version_info < (3, 14):
        vars(main)["__annotations__"] = {}
    if sys.version_info < (3, 15) and "__file__" in names:
        vars(main)["__cached__"] = None
    return vars(main)


def _run_file(path: str) -> None:
    file = os.path.join(os.getcwd(), path)
    code = compile(Path(file).read_bytes(), file, "exec", dont_inherit=True)
    loader = SourceFileLoader("__main__", file)
    exec(code, _new_main(__file__=file, __loader__=loader))


def _run_notebook(path: str) -> None:
    import asyncio

    notebook = read_notebook(path)
    if notebook.skipped:
        lines = "".join(f"\n  {line}" for line in notebook.skipped)
        tell(printable(f"these shell lines and magics of {path} are skipped:{lines}"))
    names = _new_main(display=lambda *values, **_: print(*values, sep="\n"))
    for number, cell in enumerate(notebook.cells, start=1):
        label = f"{path}, cell {number}"
        linecache.cache[label] = (len(cell), None, cell.splitlines(keepends=True), label)
        code = compile(cell, label, "exec", ast.PyCF_ALLOW_TOP_LEVEL_AWAIT, dont_inherit=True)
        if coroutine := eval(code, names):
            asyncio.run(coroutine)
