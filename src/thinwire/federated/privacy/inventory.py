"""A site's images as hashes, by which its ledger knows them again under any name."""

from __future__ import annotations

import hashlib
import os
from collections.abc import Callable, Sequence
from typing import NamedTuple

from thinwire.vision.decode import ImageError, in_threads, load_image
from thinwire.vision.images import Record

HASH_LENGTH = 16
_ENDS = 16 << 10
_THUMBNAIL = 32


class Inventory(NamedTuple):
    """The hashes of a set of images.

    Attributes:
        marks: of each image's bytes, pixels and path, and of each patient. Two sets that have one
            mark in common count as the same images.
        entries: of each image with its labels, in order. Equal entries give equal values.
        old_marks: each image's `ends_digest`, to look it up in lines of 0.4.0 and 0.5.0.
        old_entries: the entries as 0.5.0 made them.
    """

    marks: frozenset[str] = frozenset()
    entries: tuple[str, ...] = ()
    old_marks: frozenset[str] = frozenset()
    old_entries: tuple[str, ...] = ()


def inventory_of(records: Sequence[Record], site: str) -> Inventory:
    """Decode each image once. A patient's id is known again only under the same site's name."""
    paths = [record.path for record in records]
    marks = {mark for own in in_threads(lambda i: _marks(paths[i]), paths) for mark in own}
    marks |= {short_hash("patient", site, record.patient) for record in records if record.patient}
    return Inventory(
        frozenset(marks),
        tuple(in_threads(lambda i: entry_of(records[i]), paths)),
        frozenset(_digest(path, ends_digest) for path in paths) - {""},
        tuple(map(old_entry_of, records)),
    )


def entry_of(record: Record) -> str:
    """A hash of all that a site computes from, for one image. The file's name is not part of it."""
    return _entry(record, content_digest)


def old_entry_of(record: Record) -> str:
    """The entry under which 0.5.0 has listed an image."""
    return _entry(record, ends_digest)


def _entry(record: Record, digest: Callable[[str], str]) -> str:
    labels: list[object] = [record.label, record.findings, record.uncertain]
    labels.append(record.boxes and [tuple(box) for box in record.boxes])
    if mask := record.mask:
        files = [mask.path or "", *(path for path, _ in mask.layers)]
        labels += [mask.shapes, [_digest(file, digest) for file in files]]
    return short_hash(_digest(record.path, digest), record.split, record.patient, labels)


def content_digest(path: str) -> str:
    """A hash of a whole file, which a copy under another name shares."""
    if os.path.getsize(path) <= 2 * _ENDS:  # its ends are all of it, so it keeps its old digest
        return ends_digest(path)
    with open(path, "rb") as file:
        return hashlib.file_digest(file, "sha256").hexdigest()[:HASH_LENGTH]


def ends_digest(path: str) -> str:
    """The digest of 0.4.0 and 0.5.0: of size and both ends. Scans with black margins share it."""
    with open(path, "rb") as file:
        head, size = file.read(_ENDS), file.seek(0, os.SEEK_END)
        file.seek(max(0, size - _ENDS))
        return hashlib.sha256(b"%d %b%b" % (size, head, file.read())).hexdigest()[:HASH_LENGTH]


def short_hash(*values: object) -> str:
    """A hash of plain values, as long as a `content_digest`."""
    return hashlib.sha256(ascii(values).encode()).hexdigest()[:HASH_LENGTH]


def _digest(path: str, digest: Callable[[str], str] = content_digest) -> str:
    try:
        return digest(path)
    except OSError:
        return ""  # the decoder reports it


def _marks(path: str) -> list[str]:
    """The pixels outlast a change of metadata, and the path outlasts a conversion in place."""
    if not (digest := _digest(path)):
        return []
    marks = [digest, short_hash("path", os.path.abspath(path))]
    try:
        return [*marks, short_hash(load_image(path, _THUMBNAIL).tobytes())]
    except ImageError:
        return marks
