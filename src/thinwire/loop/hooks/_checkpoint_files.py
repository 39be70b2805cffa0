"""Looks at a framework's checkpoint before a run resumes, and completes it on hosts that lack it.

Hosts on a slow link seldom share a folder, most frameworks write on rank 0 only, and a host that is
killed leaves half a file. So no list of expected files is trusted: the ranks compare what they can
read with what the best-stocked rank can.
"""

from __future__ import annotations

import hashlib
import itertools
import json
import re
import zipfile
from collections.abc import Callable, Mapping
from pathlib import Path

from thinwire.errors import InputError
from thinwire.loop.hooks._group import group_rank, send_files, share

_OF_ONE_RANK = re.compile(r"(thinwire|rng_state|random_states)_\d+(\.\d+)?\.\w+")
"""Files that each rank writes for itself."""

_COPIES = ".thinwire-copies"


def part_name(rank: int, index: int = 0) -> str:
    """The file of a rank's state in a checkpoint's folder. Further hooks have an index."""
    return f"thinwire_{rank}.{index}.pt" if index else f"thinwire_{rank}.pt"


def readable_files(folder: Path) -> dict[str, int]:
    """The size of each file below a folder that was written to its end, by its path there."""
    paths = {path.relative_to(folder).as_posix(): path for path in sorted(folder.rglob("[!.]*"))}
    return {name: path.stat().st_size for name, path in paths.items() if is_complete(path)}


def is_complete(path: Path) -> bool:
    """Whether a file exists and was written to its end, as far as its format tells."""
    try:
        size = path.stat().st_size
        with open(path, "rb") as file:
            head = file.read(8)
            if path.suffix == ".safetensors":
                length = int.from_bytes(head, "little")
                table = json.loads(file.read(min(length, size)))
                ends = (x["data_offsets"][1] for x in table.values() if "data_offsets" in x)
                return size == 8 + length + max(ends, default=0)
        if path.suffix == ".json":
            shards = json.loads(path.read_bytes())
            shards = shards.get("weight_map", {}) if isinstance(shards, dict) else {}
            return all(is_complete(path.with_name(name)) for name in set(shards.values()))
        return zipfile.is_zipfile(path) if head.startswith(b"PK") else size > 0
    except (OSError, ValueError):
        return False


def complete_folder(folder: Path, usable: Callable[[Mapping[str, int]], bool] = bool) -> bool:
    """Give each rank the files of a checkpoint that it lacks. All ranks call. Blocks.

    Args:
        folder: the checkpoint's folder on this host; it need not exist.
        usable: whether a rank with these readable files could resume.

    Returns:
        Whether any rank could.
    """
    own = readable_files(folder)
    listings = share(own)
    common = [[name for name in files if not _OF_ONE_RANK.fullmatch(name)] for files in listings]
    able = [rank for rank, files in enumerate(listings) if usable(files)]
    if not able:
        return False
    root = max(able, key=lambda rank: len(common[rank]))
    lacking = [name for name in common[root] if name not in own]
    # Without a state of its own, a rank takes what is equal on all ranks from rank 0's.
    for index in itertools.count():
        if (first := part_name(0, index)) not in listings[root]:
            break
        if first not in own and part_name(group_rank(), index) not in own:
            lacking.append(first)
    send_files(folder, root, listings[root], lacking)
    return True


def check_same_folder(folder: Path) -> None:
    """Raise an InputError if the ranks have found different checkpoints. All ranks call. Blocks."""
    names = share(folder.name)
    first = re.findall(r"\d+", names[0])
    for rank, name in enumerate(names):
        pairs = zip(first, re.findall(r"\d+", name), strict=False)
        # Each rank may have a folder with its own number.
        if any(a != b and (int(a), int(b)) != (0, rank) for a, b in pairs):
            raise InputError(
                f"the ranks begin at different steps: rank 0 resumes from {names[0]}, and rank "
                f"{rank} from {name}. Name the checkpoint in the script's arguments, or copy the "
                "newest one to every host"
            )


def complete_file(path: str | None) -> str | None:
    """Give all ranks the lowest rank's checkpoint, which is one file. All ranks call. Blocks.

    Args:
        path: the file that this rank was told to resume from; None if it has found none.

    Returns:
        The path to resume from.
    """
    size = Path(path).stat().st_size if path and is_complete(Path(path)) else 0
    files = share((path, size))
    root = next((rank for rank, (_, size) in enumerate(files) if size), None)
    if root is None:  # such as an address on the web
        return path
    theirs = Path(files[root][0])
    # A host may still have the copy of an earlier resume, or have found an older checkpoint.
    is_alike = size == files[root][1]
    if sum(other == files[root][1] for _, other in files) > 1:
        digests = share(_digest(Path(path)) if path and is_alike else b"")
        is_alike = digests[group_rank()] == digests[root]
    if is_alike and path:
        own, lacking = Path(path), []
    else:
        own, lacking = Path(path or theirs).with_name(theirs.name), [theirs.name]
        if size and own.exists():  # it isn't thinwire's to replace
            own = own.parent / _COPIES / own.name
    send_files(own.parent, root, {theirs.name: files[root][1]}, lacking)
    return str(own)


def _digest(path: Path) -> bytes:
    with path.open("rb") as stream:
        return hashlib.file_digest(stream, "sha256").digest()
