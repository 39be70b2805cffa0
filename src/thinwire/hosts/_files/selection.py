"""Which of the first host's files may be sent, and what the joiner calls them."""

from __future__ import annotations

import functools
import glob
import os
import posixpath
import re
import stat
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import NamedTuple

from thinwire._base.observing import tell
from thinwire._base.secrets import KEY_FOLDERS, is_key_file, is_searched
from thinwire.errors import InputError
from thinwire.hosts._files.checkpoints import MAX_CHECKPOINTS, checkpoints_among, is_checkpoint
from thinwire.hosts._files.contents import content_of
from thinwire.units import format_size

MAX_FILES = 500_000
MAX_BYTES = 50 * 10**9

_ELSEWHERE = "elsewhere"
"""The joiner's folder for what lies outside the first host's working folder."""

_DOT = "dot-"
"""Stands there for the dot of a hidden folder, since a joiner accepts no hidden name."""

LINK = "a link that leads outside"
OUTPUT = "the run's output"
_KEY = "a key or token"
_TRACKERS = ("wandb", "mlruns")
OUTPUT_FOLDER = re.compile(r"out|(output|result|log|checkpoint|ckpt|save|sample|plot|figure)s?")
_MARK_OF_TRAINING = re.compile(
    r"training_args\.bin|checkpoint-.*|.*\.ckpt|lightning_logs|record\.jsonl|events\.out\.tfevents\..*"
)
_GENERATED = ("__pycache__", "node_modules")

_SLOW_FILES = 20_000
_tell_once = functools.cache(tell)

_NO_TEXT = re.compile("[\ud800-\udfff]")

_Bounds = tuple[Path, ...]


class Candidate(NamedTuple):
    """A file whose place lets it go, with the joiner's name for it. Nobody has read it yet."""

    name: str
    path: Path
    status: os.stat_result
    may_be_link: bool = True


class Selection:
    """The files that are to be sent. None gets in that `why_not` speaks against.

    Args:
        root: the working folder.
        working_folder: Its path below `top`.
        is_brief: Whether it serves for one listing, during which no folder is taken to change. Then
            a pattern is matched once, and one verdict serves all files of a folder.

    Attributes:
        top: The folder that a joiner's folder stands for. It lies above `root` only if the ranks of
            `run` import from there.
        leaves_checkpoints: Whether a folder with several checkpoints goes without them.
        saved_to: The folders that the program writes into, which go without a single one too.
        deferred: The checkpoints that were left out of such folders.
        files: each file, by the joiner's name for it.
        statuses: By the same names, each file's status when it was taken.
        left_out: what was asked for or met in a folder and is not sent, each with the reason.
        size: the bytes of all files.
        outputs: the folders and files that the run writes.
        asked: what `--send` gives. It may lie behind a link, in a cache or inside the output.
        read: the files that the script has read, which may lie inside the output.
        named: The files that an argument or a setting names, which may lie there too.
        released: the files that are sent even if they are keys.
        program: the run's code and settings. A token in them doesn't leave them out, since a joiner
            can't do without them. `make_bundle` refuses the whole list instead.
    """

    def __init__(self, root: Path, working_folder: str = "", is_brief: bool = False):
        self.root = root
        self.top = [root, *root.parents][len(Path(working_folder).parts)]
        self.leaves_checkpoints = False
        self.saved_to: set[Path] = set()
        self.deferred: set[Path] = set()
        self.files: dict[str, Path] = {}
        self.statuses: dict[str, os.stat_result] = {}
        self.left_out: dict[Path, str] = {}
        self.outputs: list[Path] = []
        self._real_root, self._home = root.resolve(), Path.home().resolve()
        self.size = 0
        self.asked: set[Path] = set()
        self.read: set[Path] = set()
        self.named: set[Path] = set()
        self.released: set[Path] = set()
        self.program: set[Path] = set()
        self._resolved = functools.cache(os.path.realpath)
        self._is_environment = functools.cache(self._lies_in_environment)
        self._is_brief = is_brief
        self._verdicts: dict[tuple[object, ...], str] = {}
        self._matches: dict[Path, list[Path]] = {}
        self._are_folders: dict[Path, bool] = {}
        self._guessed_outputs: set[Path] = set()
        self._output_names: set[str] = set()
        self._named_folders: set[Path] = set()

    def absolute(self, text: str | Path, folder: Path | None = None) -> Path:
        """A path as a user has written it, with links left as they are."""
        path = Path(os.path.abspath((folder or self.root) / os.path.expanduser(text)))
        if not lies_in(path, self.root):  # the same folder may have another name
            for parent in reversed([path, *path.parents]):
                if self._resolved(parent) == str(self._real_root):
                    return self.root / path.relative_to(parent)
        return path

    def without_outputs(self) -> Selection:
        """An empty selection in the same place, which knows what this one has seen on the disk."""
        other = Selection(self.root, is_brief=self._is_brief)
        other.top = self.top
        other._matches = self._matches
        other._are_folders = self._are_folders
        return other

    def holds(self, path: Path) -> bool:
        """Whether a path is `top`, or lies below it."""
        return lies_in(path, self.top)

    def is_folder(self, path: Path) -> bool:
        """As `is_dir`, but the disk isn't asked again about what a pattern has matched."""
        known = self._are_folders.get(path)
        return os.path.isdir(path) if known is None else known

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
        if pattern in self._matches:
            return self._matches[pattern]
        are_folders: dict[Path, bool] = {}
        for name in sorted(glob.glob(str(rest), root_dir=fixed, recursive=True)):
            path = fixed / name
            if os.path.isfile(path):
                are_folders[path] = False
            elif os.path.isdir(path):
                are_folders[path] = True
        if self._is_brief:
            self._matches[pattern] = list(are_folders)
            self._are_folders |= are_folders
        return list(are_folders)

    def add_output(self, path: Path, is_guess: bool = False) -> None:
        """Never send this. A run that writes into its working folder has no output folder.

        With `is_guess`, some scripts read from a place of that name.
        """
        real = Path(os.path.realpath(path))
        if self._real_root.is_relative_to(real):
            return
        if not is_guess:
            self._guessed_outputs.discard(real)
        elif real not in self.outputs:
            self._guessed_outputs.add(real)
        self.outputs.append(real)
        self._output_names.add(real.name)
        self._verdicts.clear()

    def note_named(self, path: Path) -> None:
        """An argument or a setting names this path, which beats a guess about its folder."""
        if not self.is_folder(path):
            self.named.add(path)
        elif not is_checkpoint(path) and not is_output_folder(path):
            self._named_folders.add(path)
            self._verdicts.clear()

    def name_of(self, path: Path) -> str:
        """The joiner's name for a path. What lies in one folder here lies in one folder there."""
        if self.holds(path):
            return "/".join(path.parts[len(self.top.parts) :]) or "."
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

    def add_files(self, paths: Iterable[Path]) -> None:
        """Take these files, and these folders with all in them. Raises as `take` does."""
        self.take(self.candidates(paths))

    def candidates(self, paths: Iterable[Path]) -> Iterator[Candidate]:
        """The files at and below these paths whose places let them go. The rest is `left_out`."""
        for path in paths:
            reason, status = self._examine(path, None)
            if reason:
                self.left_out[path] = reason
            elif status is None and path.is_dir():
                yield from self._walk(path, self._bounds(path), ())
            else:
                yield Candidate(self.name_of(path), path, status or path.stat(), not status)

    def take(self, candidates: Iterable[Candidate]) -> None:
        """Take those that hold no secret, or after an error none. All are counted first.

        Raises:
            InputError: That makes too many files or bytes.
        """
        new: dict[str, Candidate] = {}
        size = self.size
        for candidate in candidates:
            if candidate.name in self.files or candidate.name in new:
                continue
            new[candidate.name] = candidate
            size += candidate.status.st_size
            if len(self.files) + len(new) > MAX_FILES or size > MAX_BYTES:
                raise _too_much(candidate.path)
        if len(new) > _SLOW_FILES:
            _tell_once(f"reading {len(new):,} files, {format_size(size - self.size)}")
        keys = {x.name for x in new.values() if self._is_key(x.path, x.status, x.may_be_link)}
        for name, path, status, _ in new.values():
            if name in keys:
                self.left_out[path] = _KEY
            else:
                self.files[name] = path
                self.statuses[name] = status
                self.size += status.st_size

    def send_adds(self, path: Path) -> bool:
        """Whether `--send` with this very path would send it."""
        return not self._why_not_there(path, path, None)

    def is_installed(self, path: Path) -> bool:
        """Whether a path lies in a Python environment."""
        return self._is_environment(path.parent)

    def is_private(self, path: Path) -> bool:
        """Whether a path is never sent, and is not the run's own output."""
        return self.why_not(path) not in ("", OUTPUT)

    def is_secret(self, path: Path) -> bool:
        """Whether a path is a file that stays here for what it holds, wherever it lies."""
        return os.path.isfile(path) and self._is_key(path, path.stat())

    def why_not(self, path: Path) -> str:
        """Why a path, which is absolute and exists, is never sent; empty if it may be."""
        if reason := self._examine(path, None)[0]:
            return reason
        return _KEY if self.is_secret(path) else ""

    def _examine(self, path: Path, bounds: _Bounds | None) -> tuple[str, os.stat_result | None]:
        """What speaks against a path's place, and the status of an ordinary file that is no link.

        A full check of each file would take a minute for a large data set. So one verdict serves
        all ordinary files that agree in what it depends on.

        Args:
            path: An absolute path.
            bounds: The folders that a link may lead into; by default those of `_bounds`.
        """
        status, target = self._ordinary(path) if self._is_brief else (None, "")
        if status is None:
            return self._why_not_here(path, bounds), None
        folder = str(path).rpartition(os.sep)[0]
        is_wanted = path in self.read or path in self.named
        case = (folder, target, bounds, path in self.asked, is_wanted)
        if (verdict := self._verdicts.get(case)) is None:
            verdict = self._verdicts[case] = self._why_not_here(path, bounds)
        return verdict, None if target else status

    def _ordinary(self, path: Path) -> tuple[os.stat_result | None, str]:
        """The status of a file whose name speaks for nothing, and the folder that it links into."""
        folder = ""
        name = path.name
        try:
            status = os.lstat(path)
            if stat.S_ISLNK(status.st_mode) and self._is_plain(name, status):
                folder, name = os.path.split(os.path.realpath(path))
                status = os.stat(path)
        except (OSError, ValueError):
            return None, ""
        is_ordinary = stat.S_ISREG(status.st_mode) and self._is_plain(name, status)
        return (status, folder) if is_ordinary else (None, "")

    def _is_plain(self, name: str, status: os.stat_result) -> bool:
        return is_text(name) and not _hides(name, status) and name not in self._output_names

    def _why_not_here(self, path: Path, bounds: _Bounds | None) -> str:
        asked = next((place for place in (path, *path.parents) if place in self.asked), None)
        return self._why_not_there(path, asked, bounds)

    def _why_not_there(self, path: Path, asked: Path | None, bounds: _Bounds | None) -> str:
        """What speaks against a path's place, if `--send` gives `asked` at or above it."""
        if path.name.startswith(".") and os.path.isfile(path):  # macOS adds one to each sample
            return "hidden"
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
            if not self._is_input(path, output, granted):
                return OUTPUT
        if not is_text(str(path)):
            return "its name is not valid text"
        if self._is_environment(real if os.path.isdir(real) else real.parent):
            return "a Python environment"
        return "" if is_data(real) else "not a regular file"

    def _is_input(self, path: Path, output: Path, granted: list[Path]) -> bool:
        """Whether a path goes although it lies in this output."""
        if path in self.read or path in self.named:
            return True
        if output in self._guessed_outputs:
            named = self._named_folders.intersection([path, *path.parents])
            granted = [*granted, *(Path(self._resolved(folder)) for folder in named)]
        return any(output in place.parents for place in granted)

    def _lies_in_environment(self, folder: Path) -> bool:
        """A project may itself lie in an environment's folder, as after `python -m venv .`."""
        if self._real_root.is_relative_to(folder) or folder == folder.parent:
            return False
        is_marked = any(os.path.exists(folder / mark) for mark in ("pyvenv.cfg", "conda-meta"))
        return is_marked or folder.name == "site-packages" or self._is_environment(folder.parent)

    def _is_key(self, file: Path, status: os.stat_result, may_be_link: bool = True) -> bool:
        if file in self.released:
            return False
        is_link = may_be_link and os.path.islink(file)
        is_program = file in self.program
        if self._is_brief and not (is_link or is_program) and is_searched(file, status.st_size):
            return content_of(file, status).is_key
        target = os.path.realpath(file) if is_link else file
        return is_key_file(target, status.st_size, is_program=is_program)

    def _bounds(self, named: Path) -> _Bounds:
        """The working folder, and the place that the user has named outside it."""
        if named.is_relative_to(self.root):
            return (self._real_root,)
        return self._real_root, named.parent.resolve() / named.name

    def _walk(self, folder: Path, bounds: _Bounds, above: _Bounds) -> Iterator[Candidate]:
        if (real := folder.resolve()) in above:
            self.left_out[folder] = "a link to a folder above it"
            return
        prefix = f"{self.name_of(folder)}/".removeprefix("./")
        entries = sorted(os.scandir(folder), key=lambda entry: entry.name)
        checkpoints = self._checkpoints_among(entries, folder)
        self.deferred.update(folder / name for name in checkpoints)
        for entry in entries:
            if entry.name in _GENERATED or entry.name in checkpoints:
                continue
            path = folder / entry.name
            status = os.lstat(entry)
            # What is plain may go wherever its folder may. Windows' junctions are links too.
            is_plain = self._is_plain(entry.name, status) and not getattr(
                status, "st_reparse_tag", 0
            )
            if is_plain and stat.S_ISREG(status.st_mode):
                yield Candidate(prefix + entry.name, path, status, may_be_link=False)
                continue
            is_open = (
                is_plain
                and stat.S_ISDIR(status.st_mode)
                and not self._is_environment(real / entry.name)
            )
            if not is_open and (reason := self._examine(path, bounds)[0]):
                self.left_out[path] = reason
            elif not entry.is_dir():
                yield Candidate(prefix + entry.name, path, path.stat())
            elif _is_earlier_output(path):
                self.left_out[path] = "an earlier run's output"  # which may hold a server's keys
            else:
                yield from self._walk(path, bounds, (*above, real))

    def _checkpoints_among(self, entries: list[os.DirEntry[str]], folder: Path) -> set[str]:
        """A joiner's script gets the one that it opens; see `on_demand.py`."""
        if not self.leaves_checkpoints or not self.asked.isdisjoint([folder, *folder.parents]):
            return set()
        is_saved_to = not self.saved_to.isdisjoint([folder, *folder.parents])
        if not is_saved_to and is_checkpoint(folder):  # the command names this very one
            return set()
        names = checkpoints_among(folder, (x.name for x in entries if not x.is_dir()))
        names.update(x.name for x in entries if x.is_dir() and is_checkpoint(Path(x)))
        return names if is_saved_to or 1 < len(names) <= MAX_CHECKPOINTS else set()


def _too_much(path: Path) -> InputError:
    return InputError(
        f"with {path}, there is too much to send: the limits are {MAX_FILES:,} files and "
        f"{format_size(MAX_BYTES)}. Copy the files to each machine by other means, give "
        "--no-send here, and name the script there: thinwire join INVITATION SCRIPT ARGS"
    )


def lies_in(path: Path, folder: Path) -> bool:
    """As `is_relative_to` for absolute paths, and many times faster where it holds."""
    return str(path).startswith(f"{folder}{os.sep}") or path.is_relative_to(folder)


def is_data(path: Path) -> bool:
    """Whether it is a file or a folder, and no device. Any text may be asked about."""
    return os.path.isfile(path) or os.path.isdir(path)


def is_text(name: str) -> bool:
    """False for a name with bytes that the system's encoding doesn't know."""
    return name.isascii() or not _NO_TEXT.search(name)


def is_written_by_training(folder: Path) -> bool:
    """Whether a folder looks like the output of a Trainer, of Lightning or of thinwire."""
    if folder.name in _TRACKERS:
        return True
    try:
        return any(map(_MARK_OF_TRAINING.fullmatch, os.listdir(folder)))
    except OSError:
        return False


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
