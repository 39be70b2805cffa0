"""What a joiner's ranks ask the first host's launcher about its files. It imports no torch.

The ranks' side is `_fetching.py`, and the launcher's side is `hosts/_files/on_demand.py`. A name is
a path relative to the joiner's folder, with "/".

    ["list", folder]              the folder's checkpoints, as a dict of `Entry` by name
    ["stat", name]                the `Entry` of a file that may be fetched, or null
    ["file", name, digest]        a `Reply`; `digest` is that of the joiner's copy, or ""
    ["piece", name, offset]       up to `PIECE` bytes of a file that a `Reply` has offered
    ["missed", name]              the script lacks this path. The answer is the new advice
"""

from __future__ import annotations

import re
from typing import Literal

import msgspec

TOPIC = "thinwire/files"

LAYOUT = f"{TOPIC}/layout"
"""The key of the `Layout`."""

ADVICE = f"{TOPIC}/advice"
"""The key of a sentence on what joiners lack, which belongs into the error of a failed rank."""

RECEIVED = ".thinwire-received.json"
"""Marks a folder as a joiner's own, and lists the files that were sent into it."""

SET_ASIDE = ".set-aside"
"""Scripts don't look into a hidden folder, and no host sends or compares this one."""

PIECE = 4 << 20
"""torch's store takes values of up to 8 MB."""

WEIGHTS = re.compile(r"\.(pt|pth|ckpt|chkpt|checkpoint|state|safetensors|bin|pkl|tar)$")

CHECKPOINT_NAME = re.compile(
    r"best|last|latest|final|checkpoint|ckpt|snapshot|model|weights|state|optim|epoch|step|iter",
    re.I,
)


class Layout(msgspec.Struct):
    """Where the first host's files lie.

    Attributes:
        top: The first host's folder that a joiner's folder stands for.
        depth: The levels by which the working folder lies below it.
    """

    top: str
    depth: int


class Entry(msgspec.Struct, array_like=True):
    """A file that a joiner may fetch, or a folder that leads to a checkpoint.

    Attributes:
        kind: "large" is a folder with too many files to tell. "withheld" is a new file under
            --no-send.
        is_new: Whether it was written during this run. A folder is new if it holds nothing older.
    """

    kind: Literal["file", "folder", "large", "withheld"]
    size: int
    modified_ns: int
    changed_ns: int
    is_new: bool


class Reply(msgspec.Struct):
    """Whether a joiner gets a file.

    Attributes:
        entry: The file as it is now; None if it is missing or isn't sent.
        is_same: Whether the joiner's copy has its content.
    """

    entry: Entry | None = None
    is_same: bool = False
