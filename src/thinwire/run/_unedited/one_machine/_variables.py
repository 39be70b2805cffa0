"""Which of the variables that a program has set may go to its workers on other hosts.

A secret stays, as a file with one does. So does what the program has taken from a hidden file such
as `.env`, whatever its name, since that file stays too.
"""

from __future__ import annotations

import contextlib
import os
import re
from collections.abc import Iterable, Mapping
from pathlib import Path
from typing import Any

from thinwire._base.own_code import is_installed
from thinwire._base.secrets import KEY_FOLDERS, has_key_name, is_secret_argument, text_of

Changes = dict[str, str | None]
"""The new values of variables. None stands for one that is removed."""

_OF_ONE_RANK = ("RANK", "LOCAL_RANK", "CUDA_VISIBLE_DEVICES", "PYTHONPATH", "PATH")
"""Variables that the workers on other ranks don't get from the program."""

_MAX_SIZE = 1 << 20
"""Bytes. A larger hidden file is a cache."""

_MIN_LENGTH = 8
"""Characters. A shorter value is found in other texts by chance."""

_WORD = re.compile(rf"""[^\s"'=:,]{{{_MIN_LENGTH},}}""")

_SETTING = re.compile(r"-?\d{0,5}|-?\d{0,5}\.\d+|[\d.]{1,5}e-?\d{1,2}|true|false", re.I)
"""Small numbers and switches are no secrets, and a worker without them would train differently."""


class Variables:
    """Follows a program from before its first line.

    Attributes:
        original: The variables with which it has begun.
    """

    def __init__(self) -> None:
        self.original = dict(os.environ)
        self._top = os.path.join(os.getcwd(), "")
        self._private_files: set[Path] = set()

    def on_open(self, plain: Any, file: Any, mode: Any = "r", *args: Any, **kwargs: Any) -> Any:
        """For the observer's event `open`."""
        stream = plain(file, mode, *args, **kwargs)
        if "r" in mode and isinstance(file, str | bytes | os.PathLike):
            path = os.path.abspath(os.fsdecode(file))
            if self._is_private(path) and not is_installed(path):
                self._private_files.add(Path(path))
        return stream

    def _is_private(self, path: str) -> bool:
        *folders, name = Path(path.removeprefix(self._top)).parts
        if name.startswith(".") or has_key_name(Path(name)):
            return True
        if path.startswith(self._top):
            return any(folder.startswith(".") for folder in folders)
        # Elsewhere, most hidden folders are the caches of libraries.
        return not KEY_FOLDERS.isdisjoint(folders)

    def changes(self) -> Changes:
        """All that the program has changed."""
        removed = dict.fromkeys(self.original.keys() - os.environ.keys())
        return removed | dict(os.environ.items() - self.original.items())

    def for_other_ranks(self) -> tuple[Changes, dict[str, str]]:
        """The changes that may travel, and those that must stay on this host."""
        changes = {
            name: value
            for name, value in self.changes().items()
            if name not in _OF_ONE_RANK and not name.startswith("THINWIRE_")
        }
        values = {name: value for name, value in changes.items() if value}
        texts = [_text_in(file) for file in self._private_files] if values else []
        secrets = [*_secret_values(self.original), *_secret_values(values)]
        words = {*secrets, *(word for text in texts for word in _WORD.findall(text))}
        kept = {
            name: value
            for name, value in values.items()
            if is_secret_argument(name, value) or _comes_from(name, value, texts, words)
        }
        return {name: changes[name] for name in changes.keys() - kept.keys()}, kept


def _secret_values(variables: Mapping[str, str]) -> list[str]:
    """A program may copy one of these under another name, or make it a part of an address."""
    return [
        value
        for name, value in variables.items()
        if len(value) >= _MIN_LENGTH and is_secret_argument(name, value)
    ]


def _comes_from(name: str, value: str, texts: Iterable[str], words: Iterable[str]) -> bool:
    if _SETTING.fullmatch(value):
        return False
    # A loader may have decoded the value, or put other variables into it.
    assignment = re.compile(rf"""(?<!\w){re.escape(name)}["']?\s*[=:]""", re.I)
    is_long = len(value) >= _MIN_LENGTH
    for text in texts:
        if assignment.search(text) or value == text.strip() or (is_long and value in text):
            return True
    return any(word in value for word in words)


def _text_in(file: Path) -> str:
    with contextlib.suppress(OSError):
        if file.is_file() and file.stat().st_size <= _MAX_SIZE:
            return text_of(file.read_bytes())
    return ""
