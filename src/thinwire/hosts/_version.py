"""Whether two PCs have the same thinwire. Between two releases, many commits share one number."""

from __future__ import annotations

import os
import zlib
from collections.abc import Iterator
from pathlib import Path

from thinwire._base.printing import printable
from thinwire._version import __version__

_PACKAGE = Path(__file__).parents[1]


def code_version(package: Path = _PACKAGE) -> str:
    """The version, and after a plus a digest of the package's modules as they are stored now.

    A wheel and a clone of one commit agree, also where git has given the clone Windows' line ends.
    The digest is a part of the version so that older hosts, which compare only that, refuse too.
    """
    digest = 0
    for name, path in sorted(_modules_in(str(package), "")):
        with open(path, "rb", buffering=0) as file:
            code = file.read()
        if b"\r" in code:  # one byte is found many times faster than two
            code = code.replace(b"\r\n", b"\n")
        digest = zlib.crc32(b"%s\0%s\0" % (name.encode(), code), digest)
    return f"{__version__}+{digest:08x}"


def _modules_in(folder: str, prefix: str) -> Iterator[tuple[str, str]]:
    """Each module's name and file. pathlib would add a quarter of a second to each start."""
    with os.scandir(folder) as entries:
        for entry in entries:
            # An editor's or a notebook's spare copies have names that can't be imported.
            name = entry.name.removesuffix(".py")
            if not name.isidentifier() or name == "__pycache__":
                continue
            if entry.name != name and entry.is_file():
                yield prefix + name, entry.path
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
