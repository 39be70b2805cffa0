"""The files of the working folder that a program's code names, where its reading can't be seen."""

from __future__ import annotations

import os
import re
from collections.abc import Sequence
from pathlib import Path

from thinwire.hosts._imports import Imports
from thinwire.hosts._mentions import named_in_code
from thinwire.hosts._selection import Selection
from thinwire.run.program import Program

_STATE = re.compile(r".*\.(pt|pth|pth\.tar|ckpt|pkl|pickle|joblib|np[yz]|bin|safetensors|cache)")

_SAVED_DATA_SET = ("dataset_dict.json", "state.json")


def named_by(command: Sequence[str]) -> list[Path]:
    """The files and folders that strings and patterns in the code name, alone or joined."""
    return _inside(_texts(command))


def state_named_by(command: Sequence[str]) -> list[Path]:
    """The files that a script may look for before it trains: its caches and own checkpoints.

    If one host had such a file and another not, each would take its own way without an error. A
    pattern may match anything, so it counts only for the formats in which state is saved.
    """
    texts = _texts(command)
    files = [path for path in _inside(texts) if _STATE.fullmatch(path.name)]
    for path in _inside([(text, file) for text, file in texts if "*" not in text]):
        is_cache = "cache" in path.name or any(os.path.exists(path / x) for x in _SAVED_DATA_SET)
        files += sorted(path.rglob("*")) if is_cache and path.is_dir() else [path]
    return [path for path in files if path.is_file()]


def _texts(command: Sequence[str]) -> list[tuple[str, Path]]:
    root = Path.cwd()
    imports = Imports()
    program = Program.of(command)
    if program.is_module:
        imports.read_module(program.target, [root])
    for word in command:
        if word.endswith((".py", ".ipynb")) and os.path.isfile(script := root / word):
            imports.read(script, [script.parent, root])
    # An argument may give the folder, and the code the file's name.
    values = [word.rpartition("=")[2] for word in program.arguments]
    folders = [(value, root / "arguments") for value in values if os.path.isdir(value)]
    return [*imports.texts, *folders]


def _inside(texts: Sequence[tuple[str, Path]]) -> list[Path]:
    selection = Selection(Path.cwd())
    return [path for path in named_in_code(texts, selection) if path.is_relative_to(selection.root)]
