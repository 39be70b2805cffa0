"""What a site's staff should know about its classes before anything leaves."""

from __future__ import annotations

from collections.abc import Collection, Iterable

from thinwire.vision.images import Record

_SHOWN = 12


def class_names(classes: Collection[str]) -> str:
    """The text of a field of class names. It shows them, since they travel in the clear."""
    return f"the names of its classes ({_listed(list(classes))})".removesuffix(" ()")


def small_classes(training: Iterable[Record], fewest: int) -> list[str]:
    """A warning, if classes have fewer than `fewest` patients, or images where none are named."""
    patients: dict[str, set[str]] = {}
    for record in training:
        patients.setdefault(str(record.label), set()).add(record.group or record.path)
    small = [f"{name} ({len(own)})" for name, own in sorted(patients.items()) if len(own) < fewest]
    if not small:
        return []
    return [
        f"Warning: classes with fewer than {fewest} patients here are too small to hide in a sum: "
        f"{_listed(small)}. The server can recover what their images look like to the model. "
        "--secure helps only if other sites have the class too; --epsilon protects it."
    ]


def _listed(names: list[str]) -> str:
    return ", ".join(names[:_SHOWN]) + f" and {len(names) - _SHOWN:,} more" * (len(names) > _SHOWN)
