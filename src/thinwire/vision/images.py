"""The record that every reader produces for an image, and a set of such records."""

from __future__ import annotations

import re
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import cached_property
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np

from thinwire._base.printing import printable
from thinwire.errors import InputError, nearest
from thinwire.vision._rules import RULES as RULES

IGNORE = 255
"""Mask pixels that count in neither loss nor metric."""

Levels = tuple[float, float]
"""The values that are shown as black and as white."""

OWN_EXTREMES: Levels = (0, 0)
"""Each image is scaled by its own extremes, as for models and runs that stored no levels."""

COPIES = "copies of "
"""How a group begins that holds the copies of one photo, whose patient is not known."""

TO_MANIFEST = (
    "A manifest turns all guessing off: `thinwire fed data FOLDER --manifest FOLDER/manifest.csv` "
    "writes one for you to check and fill in"
)
"""The last line of every refusal of a layout."""

_FIELDS = {
    "classification": ("label", "classes"),
    "detection": ("boxes", "box_classes"),
    "segmentation": ("mask", "mask_classes"),
    "findings": ("findings", "finding_classes"),
}
TASKS = tuple(_FIELDS)


class LayoutError(InputError):
    """A folder's layout is refused. A manifest is the way on."""


class Box(NamedTuple):
    """Corners and COCO's `area`, as fractions of the upright image. Crowds are for scoring only."""

    x0: float
    y0: float
    x1: float
    y1: float
    label: str
    crowd: bool = False
    area: float | None = None


@dataclass(frozen=True, slots=True)
class Mask:
    """What `load_mask` needs.

    Args:
        path: an image file, or None for shapes.
        shapes: pairs of a value and COCO polygons or run lengths, in drawing order.
        size: width and height that the shapes refer to.
        orientation: the EXIF turn that a mask drawn on the unturned image needs.
        index: the class index of each value in this mask.
        layers: if the mask has several files, all of them in drawing order. Each comes with the
            value that it draws, or 0 if it draws its own values.
    """

    path: str | None = None
    shapes: tuple[tuple[int, Any], ...] = field(default=(), hash=False)
    size: tuple[int, int] = (0, 0)
    orientation: int = 1
    index: Mapping[int, int] = field(default_factory=dict, hash=False)
    layers: tuple[tuple[str, int], ...] = ()


@dataclass(frozen=True, slots=True)
class Record:
    """One image and its labels. Pixels stay on disk until `load_image`.

    Args:
        path: the image file.
        label: its class name.
        split: "train", "val" or "test".
        group: the patient or lesion, which drawn splits keep together.
        client: the site that has it.
        mask: see `load_mask`.
        boxes: None if not annotated, empty for a background image.
        columns: its row of a table, by lower-case column name.
        levels: for more than 8 bits a channel, the values that are black and white in its set.
        outside: a label file named it outside the data's folder, so no report shows it.
        findings: the classes that it shows, of which there may be any number; None if not known.
        uncertain: the findings that count for it in neither loss nor score.
        by_lesion: its group is a lesion, whose patient is not known.
    """

    path: str
    label: str | None = None
    split: str | None = None
    group: str | None = None
    client: str | None = None
    mask: Mask | None = None
    boxes: tuple[Box, ...] | None = None
    columns: Mapping[str, str] = field(default_factory=dict, hash=False)
    levels: Levels | None = None
    outside: bool = False
    findings: tuple[str, ...] | None = None
    uncertain: tuple[str, ...] = ()
    by_lesion: bool = False

    @property
    def patient(self) -> str | None:
        """Its group, unless that holds only the copies of one photo."""
        return None if (self.group or "").startswith(COPIES) else self.group

    @property
    def has_patient(self) -> bool:
        """Whether its group is a person. `patient` may also be a lesion."""
        return bool(self.patient) and not self.by_lesion

    def serves(self, task: str) -> bool:
        """Whether it is labelled for a task."""
        return getattr(self, _fields(task)[0]) is not None


class Flaw(NamedTuple):
    """A problem in a file, and whether the file or its image was skipped for it."""

    file: str
    problem: str
    skipped: bool


class Loss(NamedTuple):
    """The images that are labelled for a task, but could not be read for it.

    Attributes:
        lost: their number.
        usable: the number of those that were read.
        causes: the commonest, each with its count, an example, and what to do.
        pictures: those of the lost that are in the folder, and have no label left for the task.
    """

    lost: int
    usable: int
    causes: tuple[str, ...]
    pictures: int


@dataclass(frozen=True, repr=False)
class ImageSet:
    """Records in a fixed order. Subsets keep the class lists, so indices never shift.

    `category_ids` maps box classes to their numbers in COCO or YOLO files. `notes` say how the
    files were understood. The fields after them describe the reading as a whole.

    Attributes:
        findings_by_column: the table has a column for each finding, and says nothing of others.
        findings_table: the table that gives many images several classes, if there is one.
        losses: by task.
        loss_accepted: training may go on, however large they are.
        num_unlabelled: the folder's images that have no record.
        num_excluded: further images, which the data's own split leaves out.
        rules: see `RULES`.
        label_chosen: the user has named the column with the labels.
        unlabelled: the files that `num_unlabelled` counts.
        column_roles: what each of the records' `columns` was read as, if it was used.
    """

    root: Path
    layout: str
    records: tuple[Record, ...]
    classes: tuple[str, ...] = ()
    box_classes: tuple[str, ...] = ()
    mask_classes: tuple[str, ...] = ()
    category_ids: Mapping[str, int] = field(default_factory=dict)
    flaws: tuple[Flaw, ...] = ()
    notes: tuple[str, ...] = ()
    finding_classes: tuple[str, ...] = ()
    findings_by_column: bool = False
    findings_table: str = ""
    losses: Mapping[str, Loss] = field(default_factory=dict)
    loss_accepted: bool = False
    num_unlabelled: int = 0
    num_excluded: int = 0
    rules: int = RULES
    label_chosen: bool = False
    unlabelled: tuple[str, ...] = ()
    column_roles: Mapping[str, str] = field(default_factory=dict)

    def __len__(self) -> int:
        return len(self.records)

    def __iter__(self) -> Iterator[Record]:
        return iter(self.records)

    def __getitem__(self, index: int) -> Record:
        return self.records[index]

    def __repr__(self) -> str:
        return f"<{len(self)} images in {self.root} ({self.layout}): {', '.join(self.tasks)}>"

    @cached_property
    def tasks(self) -> tuple[str, ...]:
        """The tasks that some record has labels for. The first is the default.

        Findings are listed only where single classes don't say the same.
        """
        order = list(TASKS if len(self.classes) > 1 else (*TASKS[1:], TASKS[0]))
        if self.layout == "masks":
            order.sort(key=lambda task: task != "segmentation")
        if self.findings_table:
            order.sort(key=lambda task: task != "findings")
        elif all(record.label or record.findings is None for record in self):
            order.remove("findings")
        return tuple(task for task in order if any(record.serves(task) for record in self))

    @property
    def advice(self) -> str:
        """A line to append to a refusal of these images, if their layout was guessed."""
        return "" if self.layout == "manifest" else f"\n{TO_MANIFEST}"

    def for_task(self, task: str) -> ImageSet:
        """The records that are labelled for a task. Raises `InputError` if there are none."""
        _fields(task)
        if not (records := tuple(record for record in self if record.serves(task))):
            others = f", only for {' and '.join(self.tasks)}" if self.tasks else ""
            causes = self.losses[task].causes if task in self.losses else ()
            lines = [f"{self.root} has no labels for {task}{others}", *causes]
            raise InputError("\n  ".join(lines) + self.advice)
        return replace(self, records=records)

    def classes_of(self, task: str) -> tuple[str, ...]:
        """A task's class names. Those of segmentation begin with the background."""
        return getattr(self, _fields(task)[1])

    def split(self, *names: str | None) -> ImageSet:
        """The records of these splits."""
        return replace(self, records=tuple(r for r in self if r.split in names))

    def subset(self, indices: Iterable[Any]) -> ImageSet:
        """The records at these positions."""
        return replace(self, records=tuple(self.records[i] for i in indices))

    def with_classes(self, task: str, names: Sequence[str]) -> ImageSet:
        """The same images under a federation's class list, which must contain their classes."""
        own = self.classes_of(task)
        for name in own:
            if name not in names:
                raise InputError(f"unknown class {name!r}; {nearest(name, names)}")
        records = list(self.records)
        if task == "segmentation":
            moved = {i: names.index(name) for i, name in enumerate(own)} | {IGNORE: IGNORE}
            for i, record in enumerate(records):
                if record.mask:
                    index = {value: moved[old] for value, old in record.mask.index.items()}
                    records[i] = replace(record, mask=replace(record.mask, index=index))
        if task == "findings" and self.findings_by_column:
            unasked = tuple(name for name in names if name not in own)
            records = [replace(r, uncertain=r.uncertain + unasked) for r in records]
        return replace(self, records=tuple(records), **{_fields(task)[1]: tuple(names)})

    def labels(self) -> np.ndarray:
        """Each record's index into `classes`, or -1."""
        index = {name: i for i, name in enumerate(self.classes)}
        return np.array([index[r.label] if r.label else -1 for r in self], dtype=np.int64)

    def warnings(self, most: int = 5, notes: Sequence[str] | None = None) -> list[str]:
        """The notes, by default the set's own, and the first flaws, as lines to print."""
        lines = [f"{f.file}: {f.problem}{'; skipped' * f.skipped}" for f in self.flaws[:most]]
        if len(self.flaws) > most:
            lines.append(f"{len(self.flaws) - most:,} more flaws: see `thinwire fed data --json`")
        notes = self.notes if notes is None else notes
        return [printable(line, lines=False) for line in (*notes, *lines)]


def in_order(names: Iterable[str | None]) -> tuple[str, ...]:
    """The distinct names, sorted with their numbers by value.

    >>> in_order(["c10", "c2", None, "c2"])
    ('c2', 'c10')
    """
    distinct = {name for name in names if name}
    return tuple(sorted(distinct, key=lambda n: (re.sub(r"\d+", lambda m: m[0].zfill(20), n), n)))


def _fields(task: str) -> tuple[str, str]:
    if task not in _FIELDS:
        raise InputError(f"unknown task {task!r}; {nearest(task, TASKS)}")
    return _FIELDS[task]
