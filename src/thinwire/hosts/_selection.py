"""Which of the first host's files may be sent, and what the joiner calls them."""

from __future__ import annotations

import os
import re
import stat
from pathlib import Path

from thinwire.errors import InputError
from thinwire.units import format_size

MAX_FILES = 200_000
MAX_BYTES = 50 * 10**9

_ELSEWHERE = "elsewhere"
"""The joiner's folder for what lies outside the first host's working folder."""

_OUTPUT = "the run's output"
_GENERATED = ("__pycache__", "node_modules")


class Selection:
    """The files that are to be sent. Every file passes `why_not` on its way in.

    Args:
        root: the working folder.

    Attributes:
        files: each file, by the joiner's name for it.
        left_out: what was asked for or met in a folder and is not sent, each with the reason.
        size: the bytes of all files.
        outputs: the folders and files that the run writes.
    """

    def __init__(self, root: Path):
        self.root = root
        self.files: dict[str, Path] = {}
        self.left_out: dict[Path, str] = {}
        self.outputs: list[Path] = []
        self._real_root, self._home = root.resolve(), Path.home().resolve()
        self.size = 0

    def absolute(self, text: str | Path, folder: Path | None = None) -> Path:
        """A path as a user has written it, with links left as they are."""
        path = Path(os.path.abspath((folder or self.root) / os.path.expanduser(text)))
        if not path.is_relative_to(self.root):  # the same folder may have another name
            for parent in reversed([path, *path.parents]):
                if os.path.realpath(parent) == str(self._real_root):
                    return self.root / path.relative_to(parent)
        return path

    def add_output(self, path: Path) -> None:
        """Never send this. A run that writes into its working folder has no output folder."""
        real = Path(os.path.realpath(path))
        if not self._real_root.is_relative_to(real):
            self.outputs.append(real)

    def name_of(self, path: Path) -> str:
        """The joiner's name for a path. What lies in one folder here lies in one folder there."""
        if path.is_relative_to(self.root):
            return path.relative_to(self.root).as_posix()
        # Counted from the nearest folder that holds both, to keep names short.
        shared = next((folder for folder in self.root.parents if path.is_relative_to(folder)), None)
        if shared is None:  # another drive
            return Path(_ELSEWHERE, re.sub(r"\W", "", path.drive), *path.parts[1:]).as_posix()
        levels = len(self.root.parts) - len(shared.parts)
        return Path(_ELSEWHERE, f"up{levels}", path.relative_to(shared)).as_posix()

    def path_of(self, name: str) -> Path:
        """The path here that has this name on the joiner."""
        if outside := re.fullmatch(rf"{_ELSEWHERE}/(?:up(\d\d?)|([A-Za-z]))/(.*)", name):
            levels, drive, name = outside.groups()
            return Path(f"{drive}:/", name) if drive else self.absolute("../" * int(levels) + name)
        return self.root / name

    def add(self, path: Path) -> str:
        """Take a file, or a folder with all in it. Returns why not, or nothing.

        Raises:
            InputError: that makes too many files or bytes.
        """
        if reason := self.why_not(path):
            self.left_out[path] = reason
            return reason
        if path.is_dir():
            self._add_folder(path, self._bounds(path), ())
        else:
            self._add_file(self.name_of(path), path)
        return ""

    def is_private(self, path: Path) -> bool:
        """Whether a path is never sent, and is not the run's own output."""
        return self.why_not(path) not in ("", _OUTPUT)

    def why_not(self, path: Path, bounds: list[Path] | None = None) -> str:
        """Why a path is never sent; empty if it may be.

        Args:
            path: absolute, and existing.
            bounds: the folders that a link may lead into; by default those of `_bounds`.
        """
        real = Path(os.path.realpath(path))
        if self._home.is_relative_to(real):
            return "the home folder" if real == self._home else "it holds the home folder"
        if real in self._real_root.parents:
            return "a parent of the working folder"
        if _is_hidden(path, self.root) or _is_hidden(real, self._real_root):
            return "hidden"
        if not any(map(real.is_relative_to, bounds or self._bounds(path))):
            return "a link that leads outside"
        if any(map(real.is_relative_to, self.outputs)):
            return _OUTPUT
        if not is_text(str(path)):
            return "its name is not valid text"
        if real.is_dir():
            installed = (real / "pyvenv.cfg").exists() or (real / "conda-meta").exists()
            return "a Python environment" if installed else ""
        return "" if real.is_file() else "not a regular file"

    def _bounds(self, named: Path) -> list[Path]:
        """The working folder, and the place that the user has named outside it."""
        if named.is_relative_to(self.root):
            return [self._real_root]
        return [self._real_root, named.parent.resolve() / named.name]

    def _add_folder(self, folder: Path, bounds: list[Path], above: tuple[Path, ...]) -> None:
        if (real := folder.resolve()) in above:
            self.left_out[folder] = "a link to a folder above it"
            return
        prefix = f"{self.name_of(folder)}/".removeprefix("./")
        outputs = {output.name for output in self.outputs if output.parent == real}
        for entry in sorted(os.scandir(folder), key=lambda entry: entry.name):
            name, path = entry.name, folder / entry.name
            if name in _GENERATED:
                continue
            # `why_not` would take a minute for the files of a large data set.
            is_plain = (
                entry.is_file(follow_symlinks=False) and name not in outputs and is_text(name)
            )
            if is_plain and not _hides(name, entry.stat()):
                self._add_file(prefix + name, path)
            elif reason := self.why_not(path, bounds):
                self.left_out[path] = reason
            elif re.fullmatch(r"checkpoint-\d+", name) or (path / "record.jsonl").is_file():
                self.left_out[path] = "an earlier run's output"  # which may hold a server's keys
            elif entry.is_dir():
                self._add_folder(path, bounds, (*above, real))
            else:
                self._add_file(prefix + name, path)

    def _add_file(self, name: str, path: Path) -> None:
        if name not in self.files:
            self.files[name] = path
            self.size += path.stat().st_size
        if len(self.files) > MAX_FILES or self.size > MAX_BYTES:
            raise InputError(
                f"with {path}, there is too much to send: the limits are {MAX_FILES:,} files and "
                f"{format_size(MAX_BYTES)}. Copy the files to each machine by other means, give "
                "--no-send here, and name the script there: thinwire join INVITATION SCRIPT ARGS"
            )


def is_text(name: str) -> bool:
    """False for a name with bytes that the system's encoding doesn't know."""
    return not re.search("[\ud800-\udfff]", name)


def is_written_by_training(folder: Path) -> bool:
    """Whether a folder looks like the output of a Trainer, of Lightning or of thinwire."""
    marks = ("training_args.bin", "checkpoint-*", "*.ckpt", "lightning_logs", "record.jsonl")
    return folder.is_dir() and any(any(folder.glob(mark)) for mark in marks)


def _is_hidden(path: Path, root: Path) -> bool:
    """Whether a part of a path is hidden, apart from those that lead to the working folder."""
    for part in (path, *path.parents):
        if root.is_relative_to(part) or part == part.parent:
            break
        if _hides(part.name, os.lstat(part) if part.exists() else None):
            return True
    return False


def _hides(name: str, status: os.stat_result | None) -> bool:
    attributes = getattr(status, "st_file_attributes", 0)
    return name.startswith(".") or bool(attributes & stat.FILE_ATTRIBUTE_HIDDEN)
