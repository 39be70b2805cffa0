"""A site's images as hashes, by which its ledger knows them again under any name."""

from __future__ import annotations

import hashlib
import os
from collections.abc import Sequence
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
    """

    marks: frozenset[str] = frozenset()
    entries: tuple[str, ...] = ()


def inventory_of(records: Sequence[Record], site: str) -> Inventory:
    """Decode each image once. A patient's id is known again only under the same site's name."""
    paths = [record.path for record in records]
    marks = {mark for own in in_threads(lambda i: _marks(paths[i]), paths) for mark in own}
    marks |= {short_hash("patient", site, record.group) for record in records if record.group}
    return Inventory(frozenset(marks), tuple(map(entry_of, records)))


def entry_of(record: Record) -> str:
    """A hash of all that a site computes from, for one image. The file's name is not part of it."""
    labels: list[object] = [record.label, record.findings, record.uncertain]
    labels.append(record.boxes and [tuple(box) for box in record.boxes])
    if mask := record.mask:
        files = [mask.path or "", *(path for path, _ in mask.layers)]
        labels += [mask.shapes, list(map(_digest, files))]
    return short_hash(_digest(record.path), record.split, record.group, labels)


def content_digest(path: str) -> str:
    """A hash of a file's size and both ends, which a copy under another name shares."""
    with open(path, "rb") as file:
        head, size = file.read(_ENDS), file.seek(0, os.SEEK_END)
        file.seek(max(0, size - _ENDS))
        return hashlib.sha256(b"%d %b%b" % (size, head, file.read())).hexdigest()[:HASH_LENGTH]


def short_hash(*values: object) -> str:
    """A hash of plain values, as long as a `content_digest`."""
    return hashlib.sha256(ascii(values).encode()).hexdigest()[:HASH_LENGTH]


def _digest(path: str) -> str:
    try:
        return content_digest(path)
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
