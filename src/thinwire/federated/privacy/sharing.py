"""Checks that an output folder can be shared."""

from __future__ import annotations

import json
import os
import pickletools
import re
import zipfile
from collections.abc import Collection, Iterator
from pathlib import Path

from thinwire.errors import InputError
from thinwire.federated.privacy.names import images_and_patients
from thinwire.vision.images import ImageSet

_WEIGHTS = (".safetensors", ".pt", ".pth", ".ckpt", ".bin", ".client", ".npz", ".onnx", ".pkl")
_TEXTS = ("*.json", "*.jsonl", "*/config.json", "personalized/*.json", "checkpoints/**/*.json")
_PICKLES = ("checkpoints/**/server.pt", "model/*.pt")
"""A run's files with texts in them. The others hold numbers, or are drawn from these."""

_STRING = re.compile(r'"(?:[^"\\]|\\.)*"')


def weights_in(folder: Path, own: Collection[str] = ()) -> list[str]:
    """The folder's files of weights, but for the files and subfolders `own`."""
    return [name for name in _files(folder, own) if name.lower().endswith(_WEIGHTS)]


def refuse_other_weights(folder: Path, own: Collection[str] = ()) -> None:
    """A budget doesn't cover what an earlier run has left. `own` is what this run has written."""
    if weights := weights_in(folder, own):
        raise InputError(
            f"--out {folder} holds weights of another run, such as {weights[0]}, which the budget "
            "of --epsilon would not cover. Give another --out; nothing was deleted"
        )


def warnings_on_names(folder: Path, images: ImageSet) -> list[str]:
    """Read what was written. A warning for each file that names a patient."""
    names, warnings = images_and_patients(images), []
    paths = {path for pattern in (*_TEXTS, *_PICKLES) for path in folder.glob(pattern)}
    for path in sorted(path for path in paths if path.is_file()):
        if name := names.first_in("\n".join(sorted(_strings_in(path)))):
            warnings.append(
                f"Warning: leave out {path.relative_to(folder).as_posix()} if you share the "
                f"folder, because it names an image or a patient (such as {name[0]})."
            )
    return warnings


def _strings_in(path: Path) -> set[str]:
    if path.suffix != ".pt":
        return set(map(_decoded, _STRING.findall(path.read_text("utf-8", errors="replace"))))
    try:
        with zipfile.ZipFile(path) as archive:
            pickles = [archive.read(name) for name in archive.namelist() if name.endswith(".pkl")]
        return {x for data in pickles for _, x, _ in pickletools.genops(data) if isinstance(x, str)}
    except (zipfile.BadZipFile, ValueError):  # not a file that a run has written
        return set()


def _decoded(string: str) -> str:
    try:
        return json.loads(string)
    except ValueError:
        return string


def _files(folder: Path, skipped: Collection[str]) -> Iterator[str]:
    for parent, _, files in sorted(os.walk(folder)):
        for name in (Path(parent, file).relative_to(folder).as_posix() for file in sorted(files)):
            if not f"{name}/".startswith(tuple(f"{part}/" for part in skipped)):
                yield name
