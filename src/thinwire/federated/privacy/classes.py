"""A site's classes: what its staff should know of them, and which of them a budget allows."""

from __future__ import annotations

from collections.abc import Collection, Iterable, Sequence
from dataclasses import replace

from thinwire.errors import InputError, nearest
from thinwire.federated.privacy.refusals import Kind, RefusalError
from thinwire.vision.images import ImageSet, Record

FEW = 5
"""A class with fewer patients is too small to hide in a sum, or to be named under a budget."""

_SHOWN = 12


def class_names(classes: Collection[str]) -> str:
    """The text of a field of class names. It shows all, since they travel in the clear."""
    return f"the names of its classes ({', '.join(classes)})".removesuffix(" ()")


def rare_classes(records: Iterable[Record], fewest: int = FEW) -> dict[str, int]:
    """The classes with fewer than `fewest` patients, or images where none are named."""
    patients: dict[str, set[str]] = {}
    for record in records:
        if record.label:
            patients.setdefault(record.label, set()).add(record.group or record.path)
    return {name: len(own) for name, own in sorted(patients.items()) if len(own) < fewest}


def small_classes(training: Iterable[Record], fewest: int) -> list[str]:
    """A warning, if there are `rare_classes`."""
    if not (small := rare_classes(training, fewest)):
        return []
    return [
        f"Warning: classes with fewer than {fewest} patients here are too small to hide in a sum: "
        f"{_listed(small)}. The server can recover what their images look like to the model. "
        "--secure helps only if other sites have the class too; --epsilon protects it."
    ]


def check_named_classes(classes: Collection[str]) -> None:
    """Under a budget, sites name only their classes of enough patients. A model needs two."""
    if len(classes) < 2:
        raise InputError(
            f"with --epsilon, a site names only its classes of at least {FEW} patients, and the "
            f"sites have named {', '.join(classes) or 'none'}. Give the model's classes with "
            "--classes NAME,NAME"
        )


def refuse_rare_classes(records: Iterable[Record], named: Collection[str] = ()) -> None:
    """No noise covers a model's list of classes, so one patient must not be able to lengthen it.

    The classes that other sites have `named` are in the list anyway.
    """
    if rare := {name: count for name, count in rare_classes(records).items() if name not in named}:
        raise RefusalError(
            Kind.RARE,
            f"with --epsilon, a class needs at least {FEW} patients, because the model shows its "
            f"name without noise. These have fewer: {_listed(rare)}. Leave their images out, or "
            "name the model's classes beforehand with --classes NAME,NAME",
        )


def checked_classes(classes: Sequence[str], epsilon: float | None) -> tuple[str, ...]:
    """The classes that a user has given, if any. Raises `InputError` if they can't be used."""
    if classes and epsilon is None:
        raise InputError("classes has no effect without epsilon")
    if isinstance(classes, str):
        raise InputError(f"classes = {classes!r}: give a list of names")
    distinct = {name.casefold() for name in classes if name}
    if classes and len(distinct) < max(2, len(classes)):
        raise InputError(f"classes = {', '.join(classes)}: give at least 2 names, all different")
    return tuple(classes)


def with_given_classes(images: ImageSet, classes: Sequence[str]) -> tuple[ImageSet, list[str]]:
    """The images of these classes, in whatever case they are spelled, and notes on the others.

    Without classes, that is all images.
    """
    if not classes:
        return images, []
    spelled = {name.casefold(): name for name in classes}
    kept, others = [], dict[str, int]()
    for record in images.for_task("classification"):
        if name := spelled.get(str(record.label).casefold()):
            kept.append(replace(record, label=name))
        else:
            others[str(record.label)] = others.get(str(record.label), 0) + 1
    present = {record.label for record in kept}
    absent = [name for name in classes if name not in present]
    if not kept:
        raise RefusalError(
            Kind.CLASSES,
            f"no image has the class {absent[0]!r} of --classes; {nearest(absent[0], others)}",
        )
    notes = [f"Warning: images left out for a class that --classes lacks: {_listed(others)}."]
    notes = notes * bool(others) + [f"No image has the class {name}." for name in absent[:_SHOWN]]
    return replace(images, records=tuple(kept), classes=tuple(classes)), notes


def _listed(counts: dict[str, int]) -> str:
    shown = ", ".join(f"{name} ({count:,})" for name, count in list(counts.items())[:_SHOWN])
    return shown + f" and {len(counts) - _SHOWN:,} more" * (len(counts) > _SHOWN)
