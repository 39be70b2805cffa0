"""A Jupyter notebook as a Python program: its cells of code, without what only IPython runs."""

from __future__ import annotations

import ast
import codeop
import contextlib
import json
import re
import textwrap
import warnings
from dataclasses import dataclass
from pathlib import Path

from thinwire._base.files import read_text
from thinwire.errors import InputError

SUFFIX = ".ipynb"

_MAX_SIZE = 1 << 30
"""Bytes of a notebook, with the pictures among its outputs."""

_AROUND_PYTHON = ("%%time", "%%capture", "%%prun")
"""Cell magics whose cell is Python that runs once."""

_OF_IPYTHON = re.compile(
    r"[!%?].*"
    r"|[\w.,\s]+=\s*[!%].*"  # names = !ls
    r"|[\w.*]+\?\??"
    r"|(pip|conda) (un)?install\b.*"
)


@dataclass(frozen=True, kw_only=True)
class Notebook:
    """The code of a notebook.

    Args:
        cells: The Python text of each cell of code, with the lines numbered as in the cell.
        skipped: The shell lines and magics that were left out.
    """

    cells: tuple[str, ...]
    skipped: tuple[str, ...]

    @property
    def source(self) -> str:
        """All cells as one text."""
        return "\n".join(self.cells)


def read_notebook(path: str | Path) -> Notebook:
    """Read a notebook of format 4. Raises an InputError for any other file."""
    text = read_text(path, limit=_MAX_SIZE)
    try:
        document = json.loads(text)
        language = document.get("metadata", {}).get("kernelspec", {}).get("language") or "python"
        is_python = language.lower().startswith("python")
        cells = ["".join(c["source"]) for c in document["cells"] if c["cell_type"] == "code"]
    except (ValueError, KeyError, TypeError, AttributeError, RecursionError):
        raise InputError(
            f"{path} is not a notebook of format 4; open it in Jupyter, and save it again"
        ) from None
    if not is_python:
        raise InputError(f"{path} is a notebook in {language}, and thinwire runs only Python")
    skipped: list[str] = []
    with warnings.catch_warnings(action="ignore"):  # they come when the cell runs
        translated = tuple(_as_python(cell, skipped) for cell in cells)
    return Notebook(cells=translated, skipped=tuple(skipped))


def _as_python(cell: str, skipped: list[str]) -> str:
    """The cell with `pass` for each line of IPython's, which is added to `skipped`."""
    cell = cell.replace("\r\n", "\n") + "\n"
    if cell.lstrip("\n").startswith((" ", "\t")):
        cell = textwrap.dedent(cell)
    with contextlib.suppress(SyntaxError, ValueError):
        ast.parse(cell)
        return cell
    kept: list[str] = []
    lines = iter(cell.split("\n"))
    for line in lines:
        words = line.strip()
        indent = line[: len(line) - len(line.lstrip())]
        if not (_OF_IPYTHON.fullmatch(words) and _begins_statement(kept, indent)):
            kept.append(line)
        elif words.startswith("%%") and words.split()[0] not in _AROUND_PYTHON:
            skipped.append(f"{words} (the whole cell)")
            return "\n"
        elif words.startswith("%%"):
            kept.append(f"{indent}pass")  # and the cell's code runs
        elif timed := re.fullmatch(r"([\w.,\s]+=\s*)?%time\s+([^!%\s].*)", words):
            kept.append(f"{indent}{timed[1] or ''}{timed[2]}")  # often the training itself
        else:
            kept.append(f"{indent}pass")
            while words.endswith("\\"):
                words = words[:-1] + next(lines, "").strip()
                kept.append("")
            skipped.append(words)
    return "\n".join(kept)


def _begins_statement(before: list[str], indent: str) -> bool:
    """False inside a string or brackets, where a line of Python may begin with % or !=."""

    def allows(line: str) -> bool:
        try:
            codeop.compile_command("\n".join([*before, indent + line]), symbol="exec")
        except (SyntaxError, ValueError) as error:
            return "outside" in str(error)  # it has parsed, and a cell may use await
        return True

    return allows("pass") and not allows("pass pass")
