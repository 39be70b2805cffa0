"""Whether two PCs have the same thinwire. Between two releases, many commits share one number."""

from __future__ import annotations

import contextlib
import hashlib
import importlib.util
import os
import sys
import zlib
from collections.abc import Iterator, Mapping
from pathlib import Path

from thinwire._base.printing import printable
from thinwire._version import __version__

_PACKAGE = Path(__file__).parents[1]

_DIGEST_SIZE = 4


def code_version(package: Path = _PACKAGE) -> str:
    """The version, and after a plus a digest of the package's modules as they are stored now.

    A wheel and a clone of one commit agree, also where git has given the clone Windows' line ends.
    The digest is a part of the version so that older hosts, which compare only that, refuse too.
    """
    modules = dict(_modules_in(str(package), ""))
    # Reading a thousand files is slow, so their digest is kept like Python's bytecode, and with it.
    cache = Path(importlib.util.cache_from_source(str(package / "code-digest.py")))
    stamp = _stamp(modules)
    with contextlib.suppress(OSError):
        stored = cache.read_bytes()
        if stored[:-_DIGEST_SIZE] == stamp:
            return f"{__version__}+{stored[-_DIGEST_SIZE:].hex()}"
    digest = _digest(modules)
    if not sys.dont_write_bytecode:
        with contextlib.suppress(OSError):
            cache.write_bytes(stamp + digest)
    return f"{__version__}+{digest.hex()}"


def _stamp(modules: Mapping[str, os.DirEntry[str]]) -> bytes:
    """Changes with the files' names, sizes and times."""
    statuses = ((name, entry.stat()) for name, entry in modules.items())
    lines = (f"{name} {x.st_size} {x.st_mtime_ns} {x.st_ctime_ns}" for name, x in statuses)
    return hashlib.sha256("\n".join(lines).encode()).digest()


def _digest(modules: Mapping[str, os.DirEntry[str]]) -> bytes:
    digest = 0
    for name in sorted(modules):
        with open(modules[name], "rb", buffering=0) as file:
            code = file.read()
        if b"\r" in code:  # one byte is found many times faster than two
            code = code.replace(b"\r\n", b"\n")
        digest = zlib.crc32(b"%s\0%s\0" % (name.encode(), code), digest)
    return digest.to_bytes(_DIGEST_SIZE)


def _modules_in(folder: str, prefix: str) -> Iterator[tuple[str, os.DirEntry[str]]]:
    """Each module's name and file. pathlib would add a quarter of a second to each start."""
    with os.scandir(folder) as entries:
        for entry in entries:
            # An editor's or a notebook's spare copies have names that can't be imported.
            name = entry.name.removesuffix(".py")
            if not name.isidentifier() or name == "__pycache__":
                continue
            if entry.name != name and entry.is_file():
                yield prefix + name, entry
            elif entry.name == name and entry.is_dir(follow_symlinks=False):
                yield from _modules_in(entry.path, f"{prefix}{name}/")


def describe_mismatch(joiner: str, its_version: str, first: str, version: str) -> str:
    """Why two hosts with these `code_version`s don't work together, and what to do."""
    its_version = printable(its_version[:40], lines=False)
    its_number = its_version.partition("+")[0]
    number = version.partition("+")[0]
    if its_number != number:
        return (
            f"{joiner} has thinwire {its_number}, and {first} has {number}. Install the same "
            "version on both"
        )
    return (
        f"{joiner} and {first} both have thinwire {number}, but its code differs ({its_version} "
        f"and {version}). Install the same commit or wheel on both, and start again where you have "
        "changed it"
    )
