"""The files of the ledgers: one for each site's name, with a JSON line for each event."""

from __future__ import annotations

import json
import os
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from typing import Any, BinaryIO, TypeAlias
from urllib.parse import quote

from thinwire._base.files import write_whole
from thinwire._base.system.files import lock, open_descriptor, state_folder
from thinwire.errors import InputError, ThinwireError

Line: TypeAlias = dict[str, Any]

_SUFFIX = ".jsonl"


def ledger_file(name: str) -> Path:
    """A site's file. It is not in --out, so that a run in another folder finds it too."""
    return state_folder() / "sites" / f"{quote(name, safe='')}{_SUFFIX}"


@contextmanager
def opened(own: Path, *, write: bool) -> Iterator[dict[Path, list[Line]]]:
    """The lines of a file, and of the ledgers of other names beside it. Blocks.

    With `write`, the folder is locked, and lines that are appended for `own` are on the disk when
    the block ends.
    """
    path = own
    try:
        with ExitStack() as stack:
            if write:
                own.parent.mkdir(parents=True, exist_ok=True)
                lock(stack.enter_context(_open(own.parent / ".lock")).fileno(), wait=True)
            files: dict[Path, list[Line]] = {}
            others = own.parent.glob(f"*{_SUFFIX}") if own.suffix == _SUFFIX else ()
            # Paths compare as their system does, but macOS ignores case too.
            for path in sorted(x for x in others if not (own.exists() and x.samefile(own))):
                files[path] = _parsed(_whole_lines(path))
            data = _whole_lines(path := own)
            count = len(files.setdefault(own, _parsed(data)))
            yield files
            if added := files[own][count:]:
                assert write
                with _open(own) as file:
                    file.truncate(file.seek(len(data)))
                    file.writelines(json.dumps(line).encode() + b"\n" for line in added)
                    file.flush()
                    os.fsync(file.fileno())
    except ThinwireError:
        raise
    except (OSError, ValueError, TypeError, KeyError) as error:
        raise InputError(
            f"{path} can't be used ({error}). It records what a site has sent and its spent "
            "budget: restore it, or set XDG_STATE_HOME to a folder that can be written"
        ) from None


def keep_last(own: Path, question: str, release: str, values: bytes) -> None:
    """Store a site's latest noised sum beside its file. Without it, a repeat is computed again."""
    with suppress(OSError):
        data = f"{question} {release} ".encode() + values
        write_whole(own.with_name(f"{own.name}.last"), data, 0o600)


def read_last(own: Path, question: str) -> tuple[str, bytes] | None:
    """The release and the values of `keep_last`, if they answer this question."""
    with suppress(OSError, ValueError):
        asked, release, values = own.with_name(f"{own.name}.last").read_bytes().split(b" ", 2)
        return (release.decode(), values) if asked.decode() == question else None
    return None


def _open(path: Path) -> BinaryIO:
    return open(open_descriptor(path, os.O_RDWR | os.O_CREAT, 0o600), "r+b")


def _whole_lines(path: Path) -> bytes:
    data = path.read_bytes() if path.exists() else b""
    return data[: data.rfind(b"\n") + 1]  # a kill may have cut the last line short


def _parsed(data: bytes) -> list[Line]:
    return [dict(json.loads(line)) for line in data.splitlines() if line.strip()]
