"""How much of a folder's data a run uses, and the refusal of one that would lose much of it."""

from __future__ import annotations

from collections.abc import Collection

from thinwire._base.printing import printable
from thinwire.errors import InputError
from thinwire.vision._rules import Rules
from thinwire.vision.images import ImageSet, Loss, Record

MAX_LOSS = 0.2
"""The share of a task's images that may be unreadable, unless the user accepts more."""

ALL_USED = "All images are used:"
"""How an account begins that need not stand beside a score."""

_NO_LOSS = Loss(0, 0, (), 0)


def refusal(images: ImageSet, task: str) -> str:
    """Why training on these images is refused, and the ways on; "" if it isn't."""
    lost, usable, causes, _ = images.losses.get(task, _NO_LOSS)
    accepted = images.loss_accepted or not Rules(images.rules).refuses_lost_labels
    if accepted or lost <= MAX_LOSS * (lost + usable):
        return ""
    lines = [
        f"{lost:,} of the {lost + usable:,} images that are labelled for {task} could not be read, "
        "which is more than a fifth:",
        *(f"  {cause}" for cause in causes),
        f"To train on the other {usable:,} all the same, give --accept-loss",
    ]
    return "\n".join(printable(line, lines=False) for line in lines) + images.advice


def check_loss(images: ImageSet, task: str) -> None:
    """Raise `InputError` if too many of the task's images could not be read."""
    images.for_task(task)
    if why := refusal(images, task):
        raise InputError(f"{images.root}: {why}")


def check_some_task(images: ImageSet) -> None:
    """`check_loss` for a site that doesn't know the task yet: it raises if every task would."""
    if images.tasks and all(refusal(images, task) for task in images.tasks):
        check_loss(images, images.tasks[0])


def left_out(images: ImageSet, task: str, used: Collection[Record]) -> dict[str, int]:
    """The images that are neither trained nor tested on, counted by the reason."""
    paths, loss = {record.path for record in used}, images.losses.get(task, _NO_LOSS)
    rest = [record for record in images if record.path not in paths]
    labelled = [record for record in rest if record.serves(task)]
    unlabelled = images.num_unlabelled + len(rest) - len(labelled) - loss.pictures
    tested = {record.split for record in used}
    val = sum(record.split == "val" and "val" not in tested for record in labelled)
    return {
        "that could not be read": loss.lost,
        f"without a label for {task}": max(0, unlabelled),
        "in no split of the YAML file": images.num_excluded,
        "of the val split": val,
        "with the patient or the picture of a test image": len(labelled) - val,
    }


def causes(images: ImageSet, task: str) -> list[str]:
    """Lines on why images could not be read for a task. They name files."""
    lines = images.losses.get(task, _NO_LOSS).causes
    return [printable(f"Not read: {line}", lines=False) for line in lines]


def account(images: ImageSet, task: str, used: Collection[Record]) -> str:
    """A sentence on how many images are used, and why the others aren't. It names no file."""
    counts = left_out(images, task, used)
    if not (reasons := [f"{count:,} {why}" for why, count in counts.items() if count]):
        return f"{ALL_USED} {len(used):,}."
    return f"Images used: {len(used):,}. Left out: {', '.join(reasons)}."
