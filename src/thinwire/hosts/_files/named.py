"""The files of the working folder that a program's code names, where its reading can't be seen."""

from __future__ import annotations

import os
import re
from collections.abc import Iterator, Sequence, Set
from pathlib import Path

from thinwire.hosts._files.imports import Imports
from thinwire.hosts._files.mentions import named_in_code
from thinwire.hosts._files.selection import Selection
from thinwire.run._notebook import SUFFIX, read_notebook
from thinwire.run.program import Program

_Text = tuple[str, Path]

_STATE = re.compile(r".*\.(pt|pth|pth\.tar|ckpt|pkl|pickle|joblib|np[yz]|bin|safetensors|cache)")

_FIELD = r"\{[^{}\n]{0,80}\}|%\d*[sd]"
_TEMPLATE = re.compile(rf"""["']((?:[\w./-]|{_FIELD}){{0,200}}\.[A-Za-z]\w*)["']""")
_MAX_STEMS = 1000

_SAVED_DATA_SET = ("dataset_dict.json", "state.json")


def named_by(command: Sequence[str], files: Set[Path]) -> list[Path]:
    """Those of some files that strings and patterns in the code name, alone or joined."""
    names = {"", ".", "..", *(part.lower() for file in files for part in file.parts)}

    def may_lead_there(text: str) -> bool:
        last = re.split(r"[/\\]", text)[-1].lower()
        return last in names or "*" in last or "?" in last

    texts = [(text, file) for own in _texts(command) for text, file in own if may_lead_there(text)]
    return [path for path in _inside(texts) if path in files]


def state_named_by(command: Sequence[str]) -> list[Path]:
    """The files that a script may look for before it trains: its caches and own checkpoints.

    If one host had such a file and another not, each would take its own way without an error. A
    pattern may match anything, so it counts only for the formats in which state is saved.
    """
    texts, guessed = _texts(command)
    files = [path for path in _inside([*texts, *guessed]) if _STATE.fullmatch(path.name)]
    for path in _inside([(text, file) for text, file in texts if "*" not in text]):
        is_cache = "cache" in path.name or any(os.path.exists(path / x) for x in _SAVED_DATA_SET)
        files += sorted(path.rglob("*")) if is_cache and path.is_dir() else [path]
    return [path for path in files if path.is_file()]


def _texts(command: Sequence[str]) -> tuple[list[_Text], list[_Text]]:
    """The strings as they are written, and the names that the code may make of them."""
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
    texts = [*imports.texts, *folders]
    stems = [x for x in (*values, *(text for text, _ in texts)) if re.fullmatch(r"[\w-]{1,60}", x)]
    patterns = {pattern: file for file in imports.files for pattern in _patterns(file)}
    guessed: list[_Text] = []
    for pattern, file in patterns.items():
        if pattern.startswith("*."):  # it would match every file of its type
            guessed += [(stem + pattern[1:], file) for stem in stems[:_MAX_STEMS]]
        else:
            guessed.append((pattern, file))
    return texts, guessed


def _patterns(file: Path) -> Iterator[str]:
    """The names that a file's code fills in, such as epoch*.pt for f"{out}/epoch{number}.pt"."""
    if file.suffix in (".py", SUFFIX):
        code = (
            read_notebook(file).source
            if file.suffix == SUFFIX
            else file.read_text("utf-8", "replace")
        )
        for template in _TEMPLATE.findall(code):
            pattern = re.sub(rf"(?:{_FIELD})+|^(?=\.\w+$)", "*", template).removeprefix("*/")
            if "*" in pattern:
                yield pattern


def _inside(texts: Sequence[_Text]) -> list[Path]:
    selection = Selection(Path.cwd())
    return [path for path in named_in_code(texts, selection) if path.is_relative_to(selection.root)]
