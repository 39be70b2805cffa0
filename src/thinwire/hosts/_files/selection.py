"""Which of the first host's files may be sent, and what the joiner calls them."""

from __future__ import annotations

import functools
import glob
import os
import posixpath
import re
import stat
from pathlib import Path

from thinwire._base.secrets import KEY_FOLDERS, is_key_file
from thinwire.errors import InputError
from thinwire.hosts._files.checkpoints import is_checkpoint
from thinwire.run._unedited._requests import WEIGHTS
from thinwire.units import format_size

MAX_FILES = 200_000
MAX_BYTES = 50 * 10**9

_MAX_CHECKPOINTS = 500
"""More files in one folder are samples, whatever their names are."""

_ELSEWHERE = "elsewhere"
"""The joiner's folder for what lies outside the first host's working folder."""

_DOT = "dot-"
"""Stands there for the dot of a hidden folder, since a joiner accepts no hidden name."""

LINK = "a link that leads outside"
_OUTPUT = "the run's output"
_KEY = "a key or token"
_TRACKERS = ("wandb", "mlruns")
OUTPUT_FOLDER = re.compile(r"out|(output|result|log|checkpoint|ckpt|save|sample|plot|figure)s?")
_GENERATED = ("__pycache__", "node_modules")


class Selection:
    """The files that are to be sent. Every file passes `why_not` on its way in.

    Args:
        root: the working folder.
        working_folder: Its path below `top`.

    Attributes:
        top: The folder that a joiner's folder stands for. It lies above `root` only if the ranks of
            `run` import from there.
        leaves_checkpoints: Whether a folder with several checkpoints goes without them.
        saved_to: The folders that the program writes into, which go without a single one too.
        deferred: The checkpoints that were left out of such folders.
        files: each file, by the joiner's name for it.
        left_out: what was asked for or met in a folder and is not sent, each with the reason.
        size: the bytes of all files.
        outputs: the folders and files that the run writes.
        asked: what `--send` gives. It may lie behind a link, in a cache or inside the output.
        read: the files that the script has read, which may lie inside the output.
        released: the files that are sent even if they are keys.
        program: the run's code and settings. A token in them doesn't leave them out, since a joiner
            can't do without them. `make_bundle` refuses the whole list instead.
    """

    def __init__(self, root: Path, working_folder: str = ""):
        self.root = root
        self.top = [root, *root.parents][len(Path(working_folder).parts)]
        self.leaves_checkpoints = False
        self.saved_to: set[Path] = set()
        self.deferred: set[Path] = set()
        self.files: dict[str, Path] = {}
        self.left_out: dict[Path, str] = {}
        self.outputs: list[Path] = []
        self._real_root, self._home = root.resolve(), Path.home().resolve()
        self.size = 0
        self.asked: set[Path] = set()
        self.read: set[Path] = set()
        self.released: set[Path] = set()
        self.program: set[Path] = set()
        self._resolved = functools.cache(os.path.realpath)
        self._is_environment = functools.cache(self._lies_in_environment)

    def absolute(self, text: str | Path, folder: Path | None = None) -> Path:
        """A path as a user has written it, with links left as they are."""
        path = Path(os.path.abspath((folder or self.root) / os.path.expanduser(text)))
        if not path.is_relative_to(self.root):  # the same folder may have another name
            for parent in reversed([path, *path.parents]):
                if self._resolved(parent) == str(self._real_root):
                    return self.root / path.relative_to(parent)
        return path

    def matches(self, pattern: Path) -> list[Path]:
        """The files of a pattern such as data/*.json."""
        fixed = next(
            path for path in (pattern, *pattern.parents) if not re.search("[*?]", str(path))
        )
        rest = pattern.relative_to(fixed)
        if fixed == pattern or not os.path.isdir(fixed):
            return []
        if fixed == self.root and not re.search(r"\w", str(rest)):  # a setting's "all"
            return []
        if len(rest.parts) > 1 and not self.send_adds(fixed):  # as long as a disk is large
            return []
        names = glob.glob(str(rest), root_dir=fixed, recursive=True)
        return [fixed / name for name in sorted(names) if is_data(fixed / name)]

    def add_output(self, path: Path) -> None:
        """Never send this. A run that writes into its working folder has no output folder."""
        real = Path(os.path.realpath(path))
        if not self._real_root.is_relative_to(real):
            self.outputs.append(real)

    def name_of(self, path: Path) -> str:
        """The joiner's name for a path. What lies in one folder here lies in one folder there."""
        if path.is_relative_to(self.top):
            return path.relative_to(self.top).as_posix()
        # Counted from the nearest folder that holds both, to keep names short.
        shared = next((folder for folder in self.top.parents if path.is_relative_to(folder)), None)
        if shared is None:  # another drive
            name = Path(_ELSEWHERE, re.sub(r"\W", "", path.drive), *path.parts[1:])
        else:
            levels = len(self.top.parts) - len(shared.parts)
            name = Path(_ELSEWHERE, f"up{levels}", path.relative_to(shared))
        return name.as_posix().replace(f"/{_DOT}", f"/{_DOT}{_DOT}").replace("/.", f"/{_DOT}")

    def relative_name(self, path: Path) -> str:
        """The path by which a joiner's script finds a path from its working folder."""
        if self.top == self.root:
            return self.name_of(path)
        return posixpath.relpath(f"/{self.name_of(path)}", f"/{self.name_of(self.root)}")

    def shown(self, path: Path) -> str:
        """A path as the user would give it to `--send`."""
        return os.path.relpath(path, self.root) if path.is_relative_to(self.top) else str(path)

    def path_of(self, name: str) -> Path:
        """The path here that has this name on the joiner."""
        if outside := re.fullmatch(rf"{_ELSEWHERE}/(?:up(\d\d?)|([A-Za-z]))/(.*)", name):
            levels, drive, name = outside.groups()
            name = re.sub(rf"(?<![^/]){_DOT}({_DOT})?", lambda match: match[1] or ".", name)
            if drive:
                return Path(f"{drive}:/", name)
            return self.absolute("../" * int(levels) + name, self.top)
        return self.top / name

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

    def add_files(self, files: list[Path]) -> None:
        """Take many files, at the cost of one full check for each of their folders."""
        open_folders: set[Path] = set()
        for file in files:
            if file.parent in open_folders and self._is_plain(file, file.lstat()):
                self._add_file(self.name_of(file), file)
            elif not self.add(file) and file not in self.asked:
                open_folders.add(file.parent)

    def send_adds(self, path: Path) -> bool:
        """Whether `--send` with this very path would send it."""
        return not self._why_not_there(path, path, None)

    def is_installed(self, path: Path) -> bool:
        """Whether a path lies in a Python environment."""
        return self._is_environment(path.parent)

    def is_private(self, path: Path) -> bool:
        """Whether a path is never sent, and is not the run's own output."""
        return self.why_not(path) not in ("", _OUTPUT)

    def is_secret(self, path: Path) -> bool:
        """Whether a path is a file that stays here for what it holds, wherever it lies."""
        return os.path.isfile(path) and self._is_key(path, path.stat().st_size)

    def why_not(self, path: Path, bounds: list[Path] | None = None) -> str:
        """Why a path is never sent; empty if it may be.

        Args:
            path: absolute, and existing.
            bounds: the folders that a link may lead into; by default those of `_bounds`.
        """
        asked = next((place for place in (path, *path.parents) if place in self.asked), None)
        if reason := self._why_not_there(path, asked, bounds):
            return reason
        return _KEY if self.is_secret(path) else ""

    def _why_not_there(self, path: Path, asked: Path | None, bounds: list[Path] | None) -> str:
        """What speaks against a path's place, if `--send` gives `asked` at or above it."""
        real = Path(os.path.realpath(path))
        granted = [Path(self._resolved(asked))] if asked else []
        if self._home.is_relative_to(real):
            return "the home folder" if real == self._home else "it holds the home folder"
        if real in self._real_root.parents:
            return "a parent of the working folder"
        if _is_hidden(path, self.root, [asked] if asked else []):
            return "hidden"
        if _is_hidden(real, self._real_root, granted):
            return "hidden"
        if not any(map(real.is_relative_to, [*(bounds or self._bounds(path)), *granted])):
            return LINK
        for output in filter(real.is_relative_to, self.outputs):
            if path not in self.read and not any(output in place.parents for place in granted):
                return _OUTPUT
        if not is_text(str(path)):
            return "its name is not valid text"
        if self._is_environment(real if os.path.isdir(real) else real.parent):
            return "a Python environment"
        return "" if is_data(real) else "not a regular file"

    def _lies_in_environment(self, folder: Path) -> bool:
        """A project may itself lie in an environment's folder, as after `python -m venv .`."""
        if self._real_root.is_relative_to(folder) or folder == folder.parent:
            return False
        is_marked = any(os.path.exists(folder / mark) for mark in ("pyvenv.cfg", "conda-meta"))
        return is_marked or folder.name == "site-packages" or self._is_environment(folder.parent)

    def _is_key(self, file: Path, size: int) -> bool:
        if file in self.released:
            return False
        target = file.resolve() if file.is_symlink() else file
        return is_key_file(target, size, is_program=file in self.program)

    def _is_plain(self, file: Path, status: os.stat_result) -> bool:
        """Whether a file may go wherever its folder may. `why_not` would take a minute for the
        files of a large data set."""
        return (
            stat.S_ISREG(status.st_mode)
            and is_text(file.name)
            and not _hides(file.name, status)
            and not self._is_key(file, status.st_size)
        )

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
        entries = sorted(os.scandir(folder), key=lambda entry: entry.name)
        checkpoints = self._checkpoints_among(entries, folder)
        self.deferred.update(folder / name for name in checkpoints)
        for entry in entries:
            name, path = entry.name, folder / entry.name
            if name in _GENERATED or name in checkpoints:
                continue
            if name not in outputs and self._is_plain(path, entry.stat(follow_symlinks=False)):
                self._add_file(prefix + name, path)
            elif reason := self.why_not(path, bounds):
                self.left_out[path] = reason
            elif _is_earlier_output(path):
                self.left_out[path] = "an earlier run's output"  # which may hold a server's keys
            elif entry.is_dir():
                self._add_folder(path, bounds, (*above, real))
            else:
                self._add_file(prefix + name, path)

    def _checkpoints_among(self, entries: list[os.DirEntry[str]], folder: Path) -> set[str]:
        """A joiner's script gets the one that it opens; see `on_demand.py`."""
        if not self.leaves_checkpoints or not self.asked.isdisjoint([folder, *folder.parents]):
            return set()
        is_saved_to = not self.saved_to.isdisjoint([folder, *folder.parents])
        if not is_saved_to and is_checkpoint(folder):  # the command names this very one
            return set()
        candidates = (x for x in entries if x.is_dir() or WEIGHTS.search(x.name))
        names = {entry.name for entry in candidates if is_checkpoint(Path(entry))}
        return names if is_saved_to or 1 < len(names) <= _MAX_CHECKPOINTS else set()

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


def is_data(path: Path) -> bool:
    """Whether it is a file or a folder, and no device. Any text may be asked about."""
    return os.path.isfile(path) or os.path.isdir(path)


def is_text(name: str) -> bool:
    """False for a name with bytes that the system's encoding doesn't know."""
    return not re.search("[\ud800-\udfff]", name)


def is_written_by_training(folder: Path) -> bool:
    """Whether a folder looks like the output of a Trainer, of Lightning or of thinwire."""
    marks = ("training_args.bin", "checkpoint-*", "*.ckpt", "lightning_logs", "record.jsonl")
    marks += ("events.out.tfevents.*",)
    if folder.name in _TRACKERS:
        return True
    return folder.is_dir() and any(any(folder.glob(mark)) for mark in marks)


def is_output_folder(folder: Path) -> bool:
    """Whether a folder has the name or the content of a training's output."""
    if folder.name in ("runs", "lightning_logs") or is_written_by_training(folder):
        return True
    return folder.name != "samples" and OUTPUT_FOLDER.fullmatch(folder.name) is not None


def _is_earlier_output(path: Path) -> bool:
    is_checkpoint = re.fullmatch(r"checkpoint-\d+", path.name) is not None
    return is_checkpoint or path.name in _TRACKERS or (path / "record.jsonl").is_file()


def _is_hidden(path: Path, root: Path, asked: list[Path]) -> bool:
    """Whether a part of a path is hidden, apart from those that lead to the working folder.

    Outside that folder, the way to what the user has asked for may be hidden, as ~/.cache is.
    """
    for part in (path, *path.parents):
        if root.is_relative_to(part) or part == part.parent:
            break
        leads_there = any(part in place.parents for place in asked)
        if leads_there and not part.is_relative_to(root) and part.name not in KEY_FOLDERS:
            continue
        if _hides(part.name, os.lstat(part) if part.exists() else None):
            return True
    return False


def _hides(name: str, status: os.stat_result | None) -> bool:
    attributes = getattr(status, "st_file_attributes", 0)
    return name.startswith(".") or bool(attributes & stat.FILE_ATTRIBUTE_HIDDEN)
