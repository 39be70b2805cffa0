"""The test set and the folds. Patients, lesions and near-duplicates stay on one side."""

from __future__ import annotations

import zlib
from collections import defaultdict
from collections.abc import Sequence
from functools import partial
from typing import NamedTuple

import numpy as np
from scipy.cluster.hierarchy import DisjointSet

from thinwire._base.progress import Progress, silent
from thinwire.errors import InputError
from thinwire.vision._diagnoses import with_classes_of_boxes
from thinwire.vision.holdout import (
    NO_PATIENTS,
    Fingerprints,
    compare_classes,
    fingerprints,
    held_out,
)
from thinwire.vision.images import ImageSet, Record
from thinwire.vision.usage import check_loss

NUM_FOLDS = 5
TEST = -1


class Case(NamedTuple):
    """A labelled image with its group, its fold (or `TEST`) and a seed made from its pixels."""

    record: Record
    group: int
    fold: int
    seed: int


def check_images(images: ImageSet) -> None:
    """Raise `InputError` for several findings an image, or if much could not be read."""
    if images.findings_table and not (images.label_chosen and images.classes):
        raise InputError(
            f"{images.root}: {images.findings_table} gives several findings an image, and skin "
            "answers with one diagnosis. Train them with `thinwire fed train`, or name a column "
            f"with one class an image with --label{images.advice}"
        )
    check_loss(with_classes_of_boxes(images), "classification")


def split_cases(
    images: ImageSet, seed: int = 0, progress: Progress = silent
) -> tuple[list[Case], list[str]]:
    """The usable images, and notes on how they were split.

    The test set is the data's own, else their validation set, else a fifth of the groups.
    """
    labelled = images.for_task("classification")
    records = labelled.records
    prints = fingerprints(records, partial(progress, "Looking for duplicates"))
    groups, repeats = _groups(records, prints)
    labels = np.unique([str(record.label) for record in records], return_inverse=True)[1]
    splits = [record.split for record in records]
    if own := next((name for name in ("test", "val") if name in splits), None):
        test = np.array([split == own for split in splits])
        notes = [f"The test set is the data's own {own} split."]
    else:
        test = assign_folds(labels, groups, seed) == NUM_FOLDS - 1
        test &= ~np.isin(groups, groups[~np.isin(labels, labels[~test])])  # no class only in test
        notes = [held_out("no test set", int(test.sum()), len(records))]
    train = ~np.isin(groups, groups[test])
    if not train.any():
        raise InputError(
            f"{images.root}: no image is left to train on. All are in the {own} split, or share a "
            "patient, lesion or picture with it. Correct the split, or remove it to have one drawn"
        )
    sides = (labelled.subset(np.flatnonzero(side)) for side in (train, test))
    notes += compare_classes(next(sides), next(sides), "classification")
    if unlabelled := len(images) - len(records):
        notes.append(f"Images left out for lack of a label: {unlabelled:,}.")
    if repeats:
        notes.append(f"Near-duplicates kept together with their originals: {repeats:,}.")
    if leaked := int((~train & ~test).sum()):
        notes.append(
            "Training images left out for sharing a patient, lesion or picture with the test set: "
            f"{leaked:,}."
        )
    if not any(record.patient for record in records):
        notes.append(NO_PATIENTS)
    hashes = prints.hashes.astype(np.float32)
    folds = np.full(len(records), TEST)
    folds[train] = assign_folds(labels[train], groups[train], seed)
    return [
        Case(records[i], int(groups[i]), int(folds[i]), zlib.crc32(hashes[i].tobytes()))
        for i in np.flatnonzero(train | test)
    ], notes


def assign_folds(labels: np.ndarray, groups: np.ndarray, seed: int) -> np.ndarray:
    """A fold for each image: a group goes to the fold that has least of its classes.

    scikit-learn's StratifiedGroupKFold refuses a clinic whose classes all have under five images.
    """
    rows = defaultdict(list)
    for i in np.random.default_rng(seed).permutation(len(groups)):
        rows[groups[i]].append(i)
    totals = np.bincount(labels)
    counts, folds = np.zeros((NUM_FOLDS, len(totals))), np.empty(len(labels), int)
    for group in sorted(rows.values(), key=len, reverse=True):
        own = labels[group]
        fold = np.lexsort((counts.sum(1), (counts[:, own] / totals[own]).sum(1)))[0]
        np.add.at(counts[fold], own, 1)
        folds[group] = fold
    return folds


def _groups(records: Sequence[Record], prints: Fingerprints) -> tuple[np.ndarray, int]:
    """A group number for each image, and how many images repeat an earlier one."""
    sets = DisjointSet(range(len(records)))
    for i, earlier in prints.near(slice(None), slice(None)):
        for j in earlier[:16]:  # bounded, for thousands of copies of one image
            sets.merge(i, int(j))
    repeats = len(records) - sets.n_subsets
    first: dict[str, int] = {}
    for i, record in enumerate(records):
        if record.group:
            sets.merge(i, first.setdefault(record.group, i))
    return np.array([sets[i] for i in range(len(records))]), repeats
