"""From what a script has read on the first host to what it will read on a joiner.

The two differ. Python doesn't see the files that compiled libraries open, and a joiner's loader may
draw other samples for its first batch.
"""

from __future__ import annotations

import os
import re
from collections.abc import Iterable, Sequence
from pathlib import Path

from thinwire.hosts._files.selection import Selection, lies_in
from thinwire.hosts._files.tables import Tables

_SAVED_TOGETHER = re.compile(
    r".*(\.(safetensors|arrow|model|spm|mdb)|-ubyte)|(tokenizer|vocab)\.json|(vocab|merges)\.txt"
)
"""Parts of a saved model, tokenizer or data set, of which Python opens only some."""

OPENED_UNSEEN = re.compile(
    rf"{_SAVED_TOGETHER.pattern}|.*\.(parquet|feather|h5|hdf5|nc|sqlite3?|gguf)|.*tokenizer.*\.json"
)
SAMPLE = re.compile(
    r".*\.(jpe?g|png|bmp|gif|tiff?|webp|p[pg]m|dcm|nii(\.gz)?|wav|flac|mp[34]|ogg|avi|np[yz])", re.I
)


def with_companions(
    read: Iterable[Path], named: Sequence[Path], selection: Selection, tables: Tables
) -> list[Path]:
    """The files of the working folder that a joiner needs to get as far as the first host has.

    Args:
        read: the files that the script has opened, and the folders that it has listed.
        named: the paths that strings in its code name.
        selection: gives the working folder.
        tables: Reads the tables among the files.
    """
    root = selection.root

    def own(paths: Iterable[Path]) -> list[Path]:
        inside = (path for path in paths if path != root and lies_in(path, root))
        return [path for path in dict.fromkeys(inside) if not selection.is_installed(path)]

    def top(path: Path) -> str:
        return path.parts[len(root.parts)]

    paths = own(map(selection.absolute, read))
    files = [path for path in map(_source_of, paths) if os.path.isfile(path)]
    data = [file for file in files if file.suffix != ".py"]
    named = own(named)
    # Imports and trackers list folders too, in which the script itself has no interest.
    wanted = set(map(top, [*data, *named]))
    listed = {path: None for path in paths if top(path) in wanted and os.path.isdir(path)}
    opened = {(file.parent, file.suffix): None for file in data}
    kinds = {(top(folder), suffix) for folder, suffix in opened if folder in listed}
    for folder in own([*listed, *(folder for folder, _ in opened)]):
        _, _, names = next(os.walk(folder), ("", [], []))
        for file in (folder / name for name in sorted(names) if not name.startswith(".")):
            is_sample = SAMPLE.fullmatch(file.name)
            if folder in listed:
                is_needed = is_sample or OPENED_UNSEEN.fullmatch(file.name)
                is_needed = is_needed or (top(file), file.suffix) in kinds
            else:
                is_needed = is_sample and (folder, file.suffix) in opened
            if is_needed or _SAVED_TOGETHER.fullmatch(file.name):
                files.append(file)
    files += (path for path in named if OPENED_UNSEEN.fullmatch(path.name) and path.is_file())
    rows = own(tables.named_by(data))
    # If the script has opened one of a table's files, a joiner may draw any other of that type.
    types = {file.suffix for file in set(rows).intersection(data) if file.parent != root}
    files += (file for file in rows if SAMPLE.fullmatch(file.name) or file.suffix in types)
    return list(dict.fromkeys(files))


def _source_of(path: Path) -> Path:
    """From its second import on, Python opens a module's cache and not its source."""
    if path.parts[-2] != "__pycache__":
        return path
    return path.parent.with_name(f"{path.name.partition('.')[0]}.py")
