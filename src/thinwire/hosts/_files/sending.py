"""The first host's side of handing out the files."""

from __future__ import annotations

import contextlib
import hashlib
import os
import re
import socket
import sys
from collections.abc import Callable
from pathlib import Path

from thinwire._base import log
from thinwire._base.observing import is_verbose
from thinwire._base.printing import printable
from thinwire._base.secrets import is_searched
from thinwire._base.system.names import unstorable
from thinwire.hosts._channel import PIECE, Channel, EndedError, transferring
from thinwire.hosts._files.bundle import Bundle
from thinwire.hosts._files.contents import digest_of
from thinwire.hosts._files.listing import headed, total
from thinwire.hosts._messages import Alive, File, Hello, Offer, Wanted
from thinwire.hosts._version import describe_mismatch
from thinwire.run._unedited.one_folder._requests import signature

ANSWER = 3600.0
"""Seconds that a joiner has to read the list, to answer, and to look at what it already has."""

SMALL = 1 << 15
"""Bytes up to which a file is sent and stored in one piece."""

_WORTH_A_LINE = 5 * 10**6
"""Bytes that take a few seconds on a slow link."""


def host_name(given: str | None = None) -> str:
    """A host's name for messages: one short printable line. By default this machine's."""
    name = socket.gethostname().partition(".")[0] if given is None else given
    return printable(name, lines=False).strip()[:40] or "host"


def announcement(bundle: Bundle, who: str) -> list[str]:
    """The lines that tell the first host's user what leaves this machine."""
    lines = headed(f"{who} gets", bundle.files, bundle.for_ranks) if bundle.files else []
    return [*lines, *bundle.remarks]


def tell_of_transfer(
    text: str, size: int, say: Callable[[str], None], is_terse: bool = True
) -> None:
    """Log it. With `is_terse`, only a transfer that the user may have to wait for is printed."""
    log.note(text)  # `log.said` would hide a name that looks random
    if not is_terse or size >= _WORTH_A_LINE or is_verbose():
        say(text)


def greet(channel: Channel, own: str, version: str) -> Hello:
    """Learn who has come. Raises an `EndedError` for another `code_version` than this one."""
    hello = channel.receive(Hello)
    channel.peer = host_name(hello.name)
    if hello.version != version:
        raise EndedError(describe_mismatch(channel.peer, hello.version, own, version))
    return hello


def hand_out(
    channel: Channel,
    hello: Hello,
    bundle: Bundle,
    own: str,
    say: Callable[[str], None],
    root: Path | None = None,
    training: int = 0,
) -> None:
    """Offer the files, and send those that the joiner lacks. Blocks.

    `root` is the folder in which the run has started, by default the working folder. `training` is
    as in `Offer`.

    Raises:
        EndedError: the joiner can't store them, declines, or is gone.
    """
    files = [] if hello.has_script else bundle.files
    if not (hello.has_script or bundle.command):
        raise EndedError(
            f"{own} sends no files. Name your own copy of the script: thinwire join INVITATION "
            "SCRIPT ARGS"
        )
    if hello.system == "Windows" and (problems := unstorable(file.name for file in files)):
        name, problem = next(iter(problems.items()))
        more = f", nor {len(problems) - 1} more" if len(problems) > 1 else ""
        raise EndedError(
            f"{channel.peer} runs Windows, which can't store {name!r} ({problem}){more}. Rename "
            f"that on {own}, and start the run again"
        )
    command = [] if hello.has_script else bundle.command
    offer = Offer(
        host=own,
        project=_project(root or Path.cwd()),
        command=command,
        options=bundle.options,
        files=files,
        packages=bundle.packages,
        python=sys.version_info[:2],
        withheld=[] if hello.has_script else bundle.withheld,
        folders=[] if hello.has_script else bundle.folders,
        import_folders=[] if hello.has_script else bundle.import_folders,
        working_folder="" if hello.has_script else bundle.working_folder,
        for_ranks=bundle.for_ranks,
        is_early=bundle.is_early,
        training=training,
    )
    with transferring():
        channel.send(Alive())  # so the joiner knows that a large message is on its way
        channel.send(offer)
    wanted = channel.receive(Wanted, ANSWER)
    if wanted.warning:
        say(wanted.warning)
    if any(index >= len(files) for index in wanted.files):
        raise EndedError(f"{channel.peer} asks for a file that was not offered")
    if wanted.files:
        lacking = [files[index] for index in wanted.files]
        size = sum(file.size for file in lacking)
        tell_of_transfer(f"sending {total(lacking)} to {channel.peer}", size, say, bundle.for_ranks)
        log.note_list(f"the files that {channel.peer} gets", [file.name for file in lacking])
    with transferring():
        _send_files(channel, bundle, wanted)


def _send_files(channel: Channel, bundle: Bundle, wanted: Wanted) -> None:
    """Small files share a write, since each write costs a record of TLS and a packet."""
    batch = bytearray()
    for index in wanted.files:
        file = bundle.files[index]
        source = bundle.sources[index]
        offset = wanted.begun.get(index, 0)
        if file.size <= SMALL:
            batch += (source if isinstance(source, bytes) else _as_listed(file, source))[offset:]
        if file.size > SMALL or len(batch) >= PIECE:
            channel.write(bytes(batch))
            batch.clear()
        if file.size > SMALL:
            _send_file(channel, file, source, offset)
    channel.write(bytes(batch))


def _send_file(channel: Channel, file: File, source: Path | bytes, offset: int) -> None:
    """Exactly the announced number of bytes go. If the file has changed, its digest shows it."""
    if isinstance(source, bytes):
        channel.write(source[offset:])
        return
    left = max(0, file.size - offset)
    checked = signature(source)
    # Such a file's changes stay here, since nobody has searched them for a secret.
    is_guarded = is_searched(source, file.size)
    with contextlib.suppress(OSError), source.open("rb") as stream:
        is_as_listed = not is_guarded or digest_of(source, file.size) == file.digest
        stream.seek(file.size - left)
        while is_as_listed and (piece := stream.read(min(left, PIECE))):
            if is_guarded and signature(source) != checked:
                break
            channel.write(piece)
            left -= len(piece)
    while left:
        channel.write(bytes(size := min(left, PIECE)))
        left -= size


def _as_listed(file: File, source: Path) -> bytes:
    """The file's bytes, or zeros if they have changed. Nobody has searched those for a secret."""
    with contextlib.suppress(OSError), open(source, "rb", buffering=0) as stream:
        content = stream.read(file.size)
        if hashlib.sha256(content).hexdigest() == file.digest:
            return content
    return bytes(file.size)


def _project(folder: Path) -> str:
    """The working folder's name, and a mark that tells it from others of that name."""
    mark = hashlib.sha256(os.fsencode(f"{socket.gethostname()} {folder}")).hexdigest()[:6]
    return f"{re.sub(r'[^A-Za-z0-9_]+', '-', folder.name).strip('-')[:30] or 'run'}-{mark}"
