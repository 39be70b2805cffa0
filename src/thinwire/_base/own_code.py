"""The one rule for what is the script's own code, and what is a library's.

| a module                                                       | the script's own |
|----------------------------------------------------------------|------------------|
| the one that was started, also a notebook or an installed one  | yes              |
| torch, thinwire, transformers or peft, also from a clone       | no               |
| one that a compiler has generated, or that has no file         | no               |
| one that is installed, also by `pip install --target`          | no               |
| any other, so also that of an editable install                 | yes              |

An installed program's further modules are libraries, and so is all of a command such as `trl`. A
feature that must see those too asks `is_programs`.
"""

from __future__ import annotations

import contextlib
import csv
import functools
import sys
import sysconfig
from collections.abc import Mapping
from pathlib import Path, PurePath
from types import FrameType
from typing import Any

_MAIN = ("__main__", "__mp_main__")
"""The started module has the second name in a process that it has spawned."""

_BELOW_PROGRAMS = frozenset({"torch", "thinwire"})
"""They are no part of any program. Inductor's modules lie in a cache, but have names in torch."""

_LIBRARIES = _BELOW_PROGRAMS | {"transformers", "peft"}
"""They are often run from a clone, and thinwire knows what their code does."""


def is_own_code(name: str, file: object) -> bool:
    """The rule, for a module's `__name__` and `__file__`."""
    if name in _MAIN:
        return True
    # The code of a graph of torch.fx, `<eval_with_key>`, has no file.
    if name.partition(".")[0] in _LIBRARIES or not isinstance(file, str):
        return False
    return not (is_installed(file) or _is_recorded(file, name.count(".")))


def is_own_module(variables: Mapping[str, Any]) -> bool:
    """The rule, for a module's global variables."""
    return is_own_code(str(variables.get("__name__")), variables.get("__file__"))


def is_scripts_own(frame: FrameType) -> bool:
    """The rule, for a frame. Code from `exec` belongs to the module in whose variables it runs."""
    return is_own_module(frame.f_globals)


def is_programs(frame: FrameType) -> bool:
    """Whether a frame is the script's own, or a library's other than torch, such as a trainer's."""
    package = package_of(frame)
    is_library = package not in _BELOW_PROGRAMS and package not in sys.stdlib_module_names
    return is_library or is_scripts_own(frame)


def package_of(frame: FrameType) -> str:
    """The outermost name of the frame's module."""
    return str(frame.f_globals.get("__name__")).partition(".")[0]


@functools.cache
def is_installed(file: str) -> bool:
    """Whether any file lies among the installed packages or Python's own. Those of Debian and of
    conda may have no record."""
    path = PurePath(file)
    is_in_site = not {"site-packages", "dist-packages"}.isdisjoint(path.parts)
    return is_in_site or path.is_relative_to(sysconfig.get_path("stdlib"))


@functools.cache
def _is_recorded(file: str, depth: int) -> bool:
    """Whether a distribution lists the file of a module that lies inside so many packages."""
    path = Path(file)
    folders = path.parents[: depth + 2]  # a package's `__init__.py` lies one folder deeper
    return any(path.relative_to(x).as_posix() in _recorded_files(x) for x in folders)


@functools.cache
def _recorded_files(folder: Path) -> frozenset[str]:
    """What the records of a folder's distributions list. An editable install lists no source."""
    files: list[str] = []
    with contextlib.suppress(OSError, csv.Error):
        for record in folder.glob("*.dist-info/RECORD"):
            lines = record.read_text("utf-8", "replace").splitlines()
            files += (row[0] for row in csv.reader(lines) if row)
    return frozenset(files)
