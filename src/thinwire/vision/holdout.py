"""Training and test images compared for classes and copies, for `fed` and `skin` alike."""

from __future__ import annotations

import os
from collections import Counter
from collections.abc import Iterator
from dataclasses import replace

from thinwire.errors import InputError
from thinwire.vision._fingerprints import Fingerprints as Fingerprints
from thinwire.vision._fingerprints import Progress, fingerprints
from thinwire.vision._rules import Rules
from thinwire.vision.images import ImageSet
from thinwire.vision.readers._path_ids import HOW_TO_MATCH
from thinwire.vision.readers.account import some
from thinwire.vision.splits import classes_shown, train_test, without_patients_of

_MIN_ALIKE = 5
"""Fewer test images have one class by chance."""


def compare_classes(train: ImageSet, test: ImageSet, task: str) -> list[str]:
    """Notes on classes that only one of the sets has.

    Raises:
        InputError: they have no class in common, so any score would be zero.
    """
    names = train.classes_of(task)
    first = int(task == "segmentation")  # the background is in both

    def counted(images: ImageSet) -> Counter[str]:
        shown = classes_shown(images, task)
        return Counter(names[i] for each in shown for i in sorted(set(each)) if i >= first)

    taught, tested = counted(train), counted(test)
    if taught and tested and not taught.keys() & tested.keys():
        raise InputError(
            f"{train.root}: the training images have the classes {some(list(taught), 6)}, and the "
            f"test images {some(list(tested), 6)}. Give both sets the same names{train.advice}"
        )
    if tested and train and not taught and Rules(train.rules).refuses_lost_labels:
        raise InputError(
            f"{train.root}: no training image shows {some(list(tested), 6)}, so there is nothing "
            "to learn. Move some of the test images that do to the training set"
        )
    notes = []
    if unknown := [f"{name} ({n:,})" for name, n in tested.items() if name not in taught]:
        notes.append(
            f"Classes that only test images have, so no model learns them: {some(unknown, 8)}."
        )
    if tested and (untested := [name for name in taught if name not in tested]):
        notes.append(
            f"Classes that no test image has, so no score covers them: {some(untested, 8)}."
        )
        if task == "classification" and len(tested) == 1 and len(test) >= _MIN_ALIKE:
            notes.append(
                "All test images have one class. If it is a placeholder, the scores mean nothing: "
                "remove those labels to have a test set drawn."
            )
    return notes


def compare_copies(
    train: ImageSet, test: ImageSet, task: str, *, leave_out: bool, progress: Progress = None
) -> tuple[ImageSet, list[str]]:
    """The training images, by choice without those that copy a test image, and a note on them.

    They stay if a class would be lost with them, or most of the set.
    """
    prints = fingerprints([*test, *train], progress)
    copies: dict[int, int] = {}
    for row, candidates in prints.near(slice(len(test), None), slice(len(test))):
        if len(same := prints.alike(row, candidates)):
            copies[row - len(test)] = int(same[0])
    if not copies:
        return train, []
    one, other = next(iter(copies.items()))
    pair = " and ".join(os.path.relpath(r.path, train.root) for r in (train[one], test[other]))
    rest = train.subset(i for i in range(len(train)) if i not in copies)

    def suffices(part: ImageSet) -> bool:
        before, after = ({c for own in classes_shown(x, task) for c in own} for x in (train, part))
        return before == after and 2 * len(part) >= len(train)

    if leave_out and suffices(rest):
        notes = [
            f"Training images left out for being copies of test images: {len(copies):,} (such as "
            f"{pair})."
        ]
        # The test image shows the patient of its copy, whatever its own row says.
        others = rest
        if Rules(train.rules).joins_all_ids:
            others = without_patients_of(train.subset(copies), rest)
        if not (related := len(rest) - len(others)):
            return rest, notes
        if suffices(others):
            return others, [*notes, f"Further images of their patients, left out too: {related:,}."]
        return rest, [
            *notes,
            f"{SCORES_TOO_HIGH}: {related:,} training images have the patient of such a copy.",
        ]
    return train, [
        f"{SCORES_TOO_HIGH}: {len(copies):,} of {len(train):,} training images are copies of test "
        f"images (such as {pair})."
    ]


SCORES_TOO_HIGH = "The scores are too high"
"""How a note begins that belongs beside the result."""

NO_PATIENTS = (
    f"The data name no patients. Scores are too high if one is on both sides. {HOW_TO_MATCH}."
)


def held_out(why: str, num_test: int, num_images: int) -> str:
    """The note on a drawn test set. Patients differ in size, so it may be far from a fifth."""
    return (
        f"The data name {why}, so {num_test:,} of {num_images:,} images are held out for testing."
    )


def hold_out(
    images: ImageSet, *, task: str, seed: int = 0, progress: Progress = None
) -> tuple[ImageSet, ImageSet]:
    """`train_test`, without the training images that copy a test image.

    The training set's `notes` also say where the test set came from, and what was left out.
    """
    labelled = images.for_task(task)
    train, test = train_test(labelled, seed=seed, task=task)
    notes = list(_origin(labelled, train, test))
    if unlabelled := len(images) - len(labelled):
        notes.append(f"Images left out for lack of labels for {task}: {unlabelled:,}.")
    if not any(record.patient for record in labelled):
        notes.append(NO_PATIENTS)
    if train and test:
        train, copies = compare_copies(train, test, task, leave_out=True, progress=progress)
        notes += copies
    return replace(train, notes=(*train.notes, *notes)), test


def _origin(images: ImageSet, train: ImageSet, test: ImageSet) -> Iterator[str]:
    sizes = Counter(record.split for record in images)
    offered = sizes["train"] + sizes[None]
    if not (offered and (sizes["test"] or sizes["val"])):
        why = "no training set" if sizes["test"] or sizes["val"] else "no test set"
        yield held_out(why, len(test), len(images))
        return
    yield f"The test set is the data's own {'test' if sizes['test'] else 'val'} split."
    if sizes["test"] and sizes["val"]:
        yield f"Images of the val split, which are not used: {sizes['val']:,}."
    if sizes["train"] and sizes[None]:
        yield f"Images in no split, which are trained on: {sizes[None]:,}."
    if shared := offered - len(train):
        yield f"Training images left out for sharing a patient with the test set: {shared:,}."
