"""Which files and folders look like a training's saved state."""

from __future__ import annotations

import contextlib
import os
import re
from collections import deque
from collections.abc import Callable, Iterable
from pathlib import Path

from thinwire.run._unedited.one_folder._requests import CHECKPOINT_NAME, WEIGHTS

_MAX_ENTRIES = 2000
"""Entries that are looked at below one folder. A data set may have millions."""

_NUMBERED = re.compile(r"(.*(checkpoint|ckpt|epoch|step|iter|version).*)?\d.*", re.I)

_MAX_OPENED = 20
_PROBES = 5
"""Of more than so many files of weights in a folder, about so many are opened."""

MAX_CHECKPOINTS = 500
"""More files in one folder are samples, whatever their names are."""

_KEYS_OF_STATE = (
    b"param_groups",
    b"state_dict",
    *(start + key for start in (b".", b"\0", b'"') for key in (b"weight", b"bias")),
)
_HEAD = 4096
"""The formats of torch and safetensors begin with their keys."""


def is_weights(file: Path) -> bool:
    """Whether a file's name is that of saved weights. Three of the endings mostly mean data."""
    if file.name.endswith((".bin", ".pkl", ".tar")) and not file.name.endswith(".pth.tar"):
        return CHECKPOINT_NAME.search(file.name) is not None
    return WEIGHTS.search(file.name) is not None


def is_checkpoint(path: Path) -> bool:
    """Whether a file or folder seems to be one checkpoint, and no sample or pretrained model."""
    if os.path.isdir(path):
        names = _names_in(path)
        if any(re.match(r"(optimizer|trainer_state|random_states)\b", name) for name in names):
            return any(map(WEIGHTS.search, names))
        is_numbered = _NUMBERED.fullmatch(path.name) is not None
        return is_numbered and any(_is_state(path / name) for name in _probes(names))
    if not _is_state(path):
        return False
    # The shards of a pretrained model belong together, and libraries open them in native code.
    return not (path.suffix in (".safetensors", ".bin") and (path.parent / "config.json").exists())


def checkpoints_among(folder: Path, names: Iterable[str]) -> set[str]:
    """Those of a folder's files that seem to be checkpoints. Of many samples, few are opened."""
    weights = list(filter(WEIGHTS.search, names))
    if not any(_is_state(folder / name) for name in _probes(weights)):
        weights = list(filter(CHECKPOINT_NAME.search, weights))
    return {name for name in weights if is_checkpoint(folder / name)}


def _probes(names: list[str]) -> list[str]:
    """All files of weights, or a few of many. A data set may have a thousand such folders."""
    weights = list(filter(WEIGHTS.search, names))
    return weights if len(weights) <= _MAX_OPENED else weights[:: len(weights) // _PROBES]


def _is_state(file: Path) -> bool:
    if not WEIGHTS.search(file.name):
        return False
    if CHECKPOINT_NAME.search(file.name) or file.suffix == ".ckpt":
        return True
    with contextlib.suppress(OSError), file.open("rb") as stream:
        head = stream.read(_HEAD)
        return any(key in head for key in _KEYS_OF_STATE)
    return False


def holds(folder: Path, is_wanted: Callable[[Path], bool]) -> bool | None:
    """Whether a wanted file of weights lies below a folder. None if the folder is too large."""
    pending = deque([folder])
    count = 0
    while pending:
        try:
            with os.scandir(pending.popleft()) as entries:
                for entry in entries:
                    if (count := count + 1) > _MAX_ENTRIES:
                        return None
                    if WEIGHTS.search(entry.name) and is_wanted(Path(entry)):
                        return True
                    if not entry.name.startswith(".") and entry.is_dir(follow_symlinks=False):
                        pending.append(Path(entry))
        except OSError:
            continue
    return False


def holds_checkpoint(folder: Path) -> bool:
    """Whether all its files belong to checkpoints, as does one that names the newest."""
    return bool(holds(folder, lambda file: folder in file.parents[:2] and is_weights(file)))


def _names_in(folder: Path) -> list[str]:
    return next(os.walk(folder), ("", [], []))[2]
