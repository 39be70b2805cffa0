"""What earlier runs have written into a joiner's folder, and the first host no longer has.

A user who deletes a cache or the output folder to start over doesn't think of the joiner's folder,
and the joiner would go on with the old data or the old training without a word.
"""

from __future__ import annotations

import contextlib
import os
import re
import shutil
from collections.abc import Callable, Iterable, Iterator, Sequence
from itertools import islice
from pathlib import Path

from thinwire._base.secrets import has_key_name
from thinwire.errors import InputError
from thinwire.hosts._files.contents import digest_of
from thinwire.hosts._files.listing import some
from thinwire.hosts._files.selection import MAX_FILES, Selection, is_text
from thinwire.hosts._messages import File
from thinwire.run._unedited.one_folder._requests import SET_ASIDE

_CHECKPOINT = re.compile(r"checkpoint[-_]\d+|\d+-step-\d+-[0-9a-f]+|.+\.ckpt")
"""The names of the Trainer's, Accelerate's, thinwire's and Lightning's. Each host has its own part
of such a checkpoint, and the ranks compare them when they resume."""

_MODEL = re.compile(r"(adapter_)?model(-.*)?\.safetensors|(pytorch|adapter)_model(-.*)?\.bin")

ESCAPES = re.compile(r"^/|^\w:|[\\\0]|(^|/)\.\.(/|$)")

_NOT_READ = re.compile(r"\.set-aside|\.thinwire-.*|\.partial-.*|__pycache__")


def _digest_of_model(checkpoint: Path) -> str:
    """Tells a framework's checkpoint from another run's of the same name. Empty without a model."""
    files = sorted(x for x in checkpoint.glob("*") if _MODEL.fullmatch(x.name) and x.stat().st_size)
    return digest_of(files[0]) if files else ""


def leftovers_in(folder: Path, sent: Sequence[File], spared: Iterable[str] = ()) -> list[File]:
    """What a folder holds beside these files and names. A checkpoint has its model's digest."""
    return list(islice(_unsent(folder, "", {*spared, *(file.name for file in sent)}), MAX_FILES))


def _unsent(folder: Path, prefix: str, sent: set[str]) -> Iterator[File]:
    for entry in sorted(entry for entry in os.listdir(folder) if prefix + entry not in sent):
        path = folder / entry
        name = prefix + entry
        # A link is the user's own way to provide data.
        if _NOT_READ.fullmatch(path.name) or path.is_symlink() or not is_text(name):
            continue
        if has_key_name(path) and path.is_file():  # never sent, so it is this PC's own
            continue
        with contextlib.suppress(OSError):
            if _CHECKPOINT.fullmatch(path.name) or (path.is_dir() and not any(path.iterdir())):
                yield File(name, 0, _digest_of_model(path))
            elif path.is_dir():
                yield from _unsent(path, f"{name}/", sent)
            elif path.is_file():
                yield File(name, path.stat().st_size, digest_of(path))


def needs_reading(leftovers: Sequence[File], root: Path) -> bool:
    """Whether `removed_here` may open a file of this host."""
    selection = Selection(root)
    names = (file.name for file in leftovers if file.digest and not ESCAPES.search(file.name))
    return any(os.path.isfile(selection.path_of(name)) for name in names)


def removed_here(
    leftovers: Sequence[File],
    root: Path,
    ranks: range = range(0),
    is_new: Callable[[Path], bool] = lambda _: False,
) -> list[int]:
    """The positions of those among a joiner's leftovers that this host lacks, or has otherwise.

    Args:
        leftovers: As the joiner has listed them.
        root: The folder in which the run has started.
        ranks: The joiner's. A file with such a number in its name stays as long as rank 0's does.
        is_new: Whether a path here was made after the start.
    """
    selection = Selection(root)

    def stays(file: File) -> bool:
        if ESCAPES.search(file.name):
            return False
        for number in re.finditer(r"\d{1,9}", file.name):
            if int(number[0]) in ranks:
                twin = (
                    file.name[: number.start()] + "0" * len(number[0]) + file.name[number.end() :]
                )
                has_own = os.path.lexists(selection.path_of(file.name))
                if not has_own and file.digest and os.path.isfile(selection.path_of(twin)):
                    return True
        path = selection.path_of(file.name)
        if not os.path.lexists(path) or is_new(path):
            return False
        with contextlib.suppress(OSError):
            if selection.is_secret(path):  # the joiner has its own version, such as one without it
                return True
            if file.digest and not file.size and path.is_dir():
                return _digest_of_model(path) == file.digest
            is_alike = path.is_file() and path.stat().st_size == file.size
            return not file.digest or (is_alike and digest_of(path) == file.digest)
        return False

    return [index for index, file in enumerate(leftovers) if not stays(file)]


def set_aside(folder: Path, names: Sequence[str], first: str) -> str:
    """Move them to where no script looks, in place of earlier ones of those names.

    Returns:
        The line that tells the user. `first` is the first host's name in it.
    """
    for name in names:
        target = folder / SET_ASIDE / name
        try:
            for old in (*reversed(target.parents), target):
                if old.is_file():
                    old.unlink()
            shutil.rmtree(target, ignore_errors=True)
            os.renames(folder / name, target)  # also removes the folders that this empties
        except OSError as error:
            raise InputError(f"{folder / name} can't be moved: {error.strerror}") from None
    return (
        f"{first} lacks {some(names)}, or has another version, so this machine's copy was "
        f"moved to {folder / SET_ASIDE}"
    )
