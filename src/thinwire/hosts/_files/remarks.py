"""The lines that say what a joiner doesn't get, and whether `--send` would add it."""

from __future__ import annotations

import glob
import itertools
import os
from collections.abc import Iterable, Iterator, Sequence
from pathlib import Path
from typing import NamedTuple

from thinwire.hosts._files.checkpoints import is_checkpoint
from thinwire.hosts._files.listing import some
from thinwire.hosts._files.selection import (
    LINK,
    OUTPUT,
    Selection,
    is_output_folder,
    is_written_by_training,
)
from thinwire.hosts._files.tables import Tables, subfolders

_MAX_NAMES = 12

_MAX_SINGLE = 3
"""More files in one place are named by their folder."""

_LARGE_BYTES = 5 * 10**6
_LARGE_FILES = 200
"""From either on, a folder may be a data set that a library finds by itself."""

_LARGE = "a large folder that nothing names"
_IN_SETTING = "a setting may mean it"
_BESIDE_CODE = "apart from its code"
_FIXED_PATH = "outside the working folder; a joiner that reads it needs its own copy"
"""`--send` would put it in another place, and paths in code and tables are not rewritten."""


class Remarks(NamedTuple):
    """A line for each reason, and the paths that a script may fail without, as in `Bundle`."""

    lines: list[str]
    unsent: list[str]
    outside: list[str]


def remarks_on(
    selection: Selection, tables: Tables, named: Sequence[Path], doubtful: Iterable[Path]
) -> Remarks:
    """What stays here, and why.

    Args:
        selection: complete.
        tables: Reads the tables among its files.
        named: the paths that strings in the code name.
        doubtful: the paths that a setting may name by chance.
    """
    # As strings, since making a path of each name in a data set takes seconds.
    known = set(map(str, [*selection.files.values(), *selection.deferred]))
    by_reason: dict[str, list[Path]] = {}
    for path, reason in selection.left_out.items():
        if str(path) not in known:
            by_reason.setdefault(reason, []).append(path)
            known.add(str(path))
    # Of a folder and a path in it, the second says more.
    outer = {path.parent for path in named if str(path) not in known}
    rows = list(tables.named_by(selection.files.values()))
    hints = {
        "named only inside the code": [path for path in named if path not in outer],
        "named in a table or list": [*rows, *tables.doubtful()],
        _IN_SETTING: doubtful,
    }
    homes = {selection.top, *(Path(file).parent for file in known if file.endswith(".py"))}
    for reason, paths in hints.items():
        for path in _summed_up([path for path in paths if str(path) not in known], selection.root):
            if str(path) not in known and selection.send_adds(path) and _may_be_missed(path, known):
                would_be_found = reason == _IN_SETTING or not homes.isdisjoint(path.parents)
                is_package = path in homes and not selection.root.is_relative_to(path)
                why = selection.why_not(path) or (_BESIDE_CODE if is_package else reason)
                why = why if would_be_found else _FIXED_PATH
                by_reason.setdefault(why, []).append(path)
                known.add(str(path))
    if selection.leaves_checkpoints:  # under `share`, the script has shown what it reads
        by_reason[_LARGE] = list(_large_folders(selection.root, selection, known))
    if OUTPUT in by_reason:
        by_reason[OUTPUT] = _summed_up(by_reason[OUTPUT], selection.root)
    if LINK in by_reason:
        links = [path for path in by_reason[LINK] if path.is_symlink()]
        behind = [path for path in by_reason[LINK] if not path.is_symlink()]
        by_reason[LINK] = links + _summed_up(behind, selection.root)
    lines: dict[str, list[str]] = {}
    unsent = []
    for reason, paths in by_reason.items():
        for path in paths:
            helps = reason != _FIXED_PATH and selection.send_adds(path)
            remedy = "; --send adds it" if helps else ""
            lines.setdefault(reason + remedy, []).append(selection.shown(path))
            if helps and "output" not in reason and reason != _LARGE:
                unsent.append(selection.shown(path))
    texts = [f"not sent ({reason}): {some(names, _MAX_NAMES)}" for reason, names in lines.items()]
    return Remarks(texts, unsent, list(map(selection.shown, by_reason.get(_FIXED_PATH, []))))


def may_read_more(selection: Selection, tables: Tables, named: Iterable[Path]) -> bool:
    """Whether these paths or a table lead to further files of the working folder. Opens none."""
    known = set(map(str, selection.files.values()))
    paths = itertools.chain(named, tables.named_by(selection.files.values()))
    return any(
        str(path) not in known and selection.root in path.parents and _may_be_missed(path, known)
        for path in paths
    )


def place_to_send(path: Path, selection: Selection) -> Path:
    """What `--send` should get if a joiner misses this path: for one sample, its data set."""
    if not os.path.isfile(path) or selection.is_secret(path) or is_checkpoint(path):
        return path
    place = path
    pattern = f"*{glob.escape(path.suffix)}"
    # Upwards, for as long as the folder adds further files of this type at the same depth.
    for folder in path.parents:
        if selection.root.is_relative_to(folder) or not selection.send_adds(folder):
            break
        if is_output_folder(folder):  # `--send` may refuse it as a whole
            break
        others = (file for file in folder.glob(pattern) if not file.is_relative_to(place))
        if len(list(itertools.islice(others, _MAX_SINGLE))) == _MAX_SINGLE:
            place = folder
        if not selection.holds(folder):
            break
        pattern = f"*/{pattern}"
    return place


def _summed_up(paths: Sequence[Path], root: Path) -> list[Path]:
    """The paths, with their common folder in place of more than three in one place."""
    groups: dict[tuple[str, ...], list[Path]] = {}
    for path in dict.fromkeys(paths):
        groups.setdefault(path.parts[:-1][: len(root.parts) + 1], []).append(path)
    summed = []
    for group in groups.values():
        common = Path(os.path.commonpath(group))
        summed += (
            [common] if len(group) > _MAX_SINGLE and not root.is_relative_to(common) else group
        )
    return summed


def _large_folders(folder: Path, selection: Selection, known: set[str]) -> Iterator[Path]:
    """Its subfolders with much that no line has named, or theirs if a part has been."""
    for path in map(Path, subfolders(folder)):
        if str(path) in known or is_output_folder(path) or is_checkpoint(path):
            continue
        if selection.why_not(path) not in ("", LINK) or not _is_large(path, known):
            continue
        is_begun = any(name.startswith(f"{path}{os.sep}") for name in known)
        yield from (is_begun and list(_large_folders(path, selection, known))) or [path]


def _is_large(folder: Path, known: set[str]) -> bool:
    data = (file for file in _unnamed_files(folder, known) if not file.endswith(".py"))
    files = list(itertools.islice(filter(os.path.isfile, data), _LARGE_FILES))
    return len(files) == _LARGE_FILES or sum(map(os.path.getsize, files)) >= _LARGE_BYTES


def _may_be_missed(path: Path, known: set[str]) -> bool:
    """Whether it is or holds a file that no line has named, and is no training's output."""
    return path.is_file() or (not is_written_by_training(path) and any(_unnamed_files(path, known)))


def _unnamed_files(folder: Path, known: set[str]) -> Iterator[str]:
    for parent, folders, names in os.walk(folder):
        visible = (name for name in folders if not name.startswith((".", "__")))
        folders[:] = [name for name in visible if f"{parent}{os.sep}{name}" not in known]
        files = (f"{parent}{os.sep}{name}" for name in names if name[0] != ".")
        yield from (file for file in files if file not in known)
