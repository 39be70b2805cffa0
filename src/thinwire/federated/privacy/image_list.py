"""The images that a site uses in a run. With secure sums or a budget, they are fixed at its start.

A sum that is repeated on other images reveals their difference, and is charged to the budget again.
"""

from __future__ import annotations

import os
from collections import defaultdict, deque
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import replace
from typing import Any

from thinwire.federated.privacy.gate import Gate
from thinwire.federated.privacy.inventory import entry_of, inventory_of, old_entry_of
from thinwire.federated.privacy.refusals import Kind, RefusalError
from thinwire.federated.privacy.terms import Terms
from thinwire.vision.images import ImageSet, Record


class ImageList:
    """Chooses a run's images from all that a site has, and tells the ledger of them.

    Attributes:
        images: those of the run that `select` was last called for, in the order of its start.
    """

    def __init__(self, images: ImageSet, gate: Gate, say: Callable[[str], object]):
        self.images, self._missing = images, 0
        self._all, self._gate, self._say = images, gate, say
        self._run: str | None = None
        self._waiting: set[str] = set()
        self._seen: list[tuple[Record, str, Any]] = []

    def select(self, request: Mapping[str, Any]) -> bool:
        """Take the images of the request's run. Returns whether the run is another than before."""
        terms = Terms.of(request)
        named = request.get("run") or request.get("plan", {}).get("run")
        run = terms.budget.run if terms.budget else str(named or self._run or "") * terms.secure
        if run == self._run:
            return False
        ledger = self._gate.ledger
        listed = ledger.list_of(run) if run else None
        self.images = self._all if listed is None else listed_part(self._all, listed)
        records = list(self.images)
        self._waiting = {r.path for r in self._all} - {r.path for r in records}
        self._missing = len(listed or records) - len(records)
        statuses = [_status(record.path) for record in records]
        ledger.use(self._gate.name, inventory := inventory_of(records, self._gate.name))
        if run and listed is None:
            ledger.begin(run, self.images.rules)
        self._seen = list(zip(records, inventory.entries, statuses, strict=True)) if run else []
        self._run = run
        for line in ledger.notes_on_unclaimed() if terms.budget else ():
            self._say(line)
        if self._waiting:
            self._say(sentence_on_waiting(len(self._waiting)))
        return True

    def without_waiting(self, images: ImageSet) -> ImageSet:
        """Another reading of the site's folder, less the images that wait for the next run."""
        if not self._waiting:
            return images
        return _narrowed(images, [record for record in images if record.path not in self._waiting])

    def is_incomplete(self) -> bool:
        """Whether an image was withdrawn. A test set that is drawn now is then not the run's."""
        return self._num_withdrawn() > 0

    def check(self) -> None:
        """Refuse to go on if an image was withdrawn, also while this process was running."""
        if gone := self._num_withdrawn():
            text = f"{sentence_on_withdrawn(gone)} and start server and site again"
            raise RefusalError(Kind.WITHDRAWN, text)

    def _num_withdrawn(self) -> int:
        touched = ((r, entry) for r, entry, status in self._seen if _status(r.path) != status)
        return self._missing + sum(entry_of(record) != entry for record, entry in touched)


def sentence_on_waiting(count: int) -> str:
    """For a run that is resumed after images were added."""
    return (
        "This run keeps the images that it began with. New or changed images, which wait for the "
        f"next run: {count:,}."
    )


def sentence_on_withdrawn(count: int) -> str:
    """For a run that has lost images. The caller adds how to start it again."""
    return (
        f"images that this run began with are gone, or have other contents or labels: {count:,}. "
        "The run ends with the last model that it had, which may have learnt from them. To go on "
        "instead, put them back"
    )


def places_of(entries: Sequence[str], records: Sequence[Record]) -> list[int | None]:
    """For each entry, the position of a record of its own, or None if there is none."""
    places = _places(entries, map(entry_of, records))
    if None not in places:
        return places
    old_places = _places(entries, map(old_entry_of, records))  # 0.5.0 may have made the list
    return min(places, old_places, key=lambda some: some.count(None))


def _places(entries: Sequence[str], among: Iterable[str]) -> list[int | None]:
    present: dict[str, deque[int]] = defaultdict(deque)
    for place, entry in enumerate(among):
        present[entry].append(place)
    return [present[entry].popleft() if present[entry] else None for entry in entries]


def listed_part(images: ImageSet, entries: Sequence[str]) -> ImageSet:
    """The images with these entries, in their order."""
    places = places_of(entries, images.records)
    return _narrowed(images, [images.records[i] for i in places if i is not None])


def _narrowed(images: ImageSet, records: Sequence[Record]) -> ImageSet:
    """The set with these records, and without the classes that only its other records have."""

    def names(some: Sequence[Record]) -> set[str | None]:
        boxes = {box.label for r in some for box in r.boxes or ()}
        return boxes | {name for r in some for name in (r.label, *(r.findings or ()))}

    lost = names(images.records) - names(records)
    boxes = lost - images.category_ids.keys()
    return replace(
        images,
        records=tuple(records),
        classes=tuple(name for name in images.classes if name not in lost),
        box_classes=tuple(name for name in images.box_classes if name not in boxes),
        finding_classes=tuple(
            name for name in images.finding_classes if images.findings_by_column or name not in lost
        ),
    )


def _status(path: str) -> tuple[int, int] | None:
    try:
        status = os.stat(path)
    except OSError:
        return None
    return status.st_size, status.st_mtime_ns
