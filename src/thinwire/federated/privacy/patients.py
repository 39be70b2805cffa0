"""A split into training and test images under which one patient changes no other patient's side."""

from __future__ import annotations

import hashlib
from collections import Counter
from collections.abc import Iterable
from dataclasses import replace

from thinwire.federated.privacy.inventory import content_digest, ends_digest
from thinwire.vision._rules import Rules
from thinwire.vision.images import OWN_EXTREMES, ImageSet, Record
from thinwire.vision.readers.columns import Chosen, roles_of
from thinwire.vision.splits import without_patients_of


def split_by_patient(images: ImageSet, seed: int = 0) -> tuple[ImageSet, ImageSet]:
    """The data's own split, or else about a fifth of the patients as the test set.

    A budget bounds what one patient can change. Splits that balance classes or look for
    near-duplicates don't fit it: there, one more patient can move many others.
    """
    images = on_own_scales(images)
    train, test = images.split("train", None), images.split("test") or images.split("val")
    if train and test:
        return without_patients_of(test, train), test
    digest = content_digest if Rules(images.rules).digests_whole_files else ends_digest
    held = [_is_held_out(record.group or digest(record.path), seed) for record in images]
    return (
        images.subset(i for i, out in enumerate(held) if not out),
        images.subset(i for i, out in enumerate(held) if out),
    )


def on_own_scales(images: ImageSet) -> ImageSet:
    """Scale each image of more than 8 bits by the range that its own values need.

    The set's common scale comes from its extreme images, and would have to be stored in the model.
    """
    if not any(record.levels for record in images):
        return images
    records = (replace(r, levels=OWN_EXTREMES) if r.levels else r for r in images)
    notes = [note for note in images.notes if "more than 8 bits" not in note]
    notes.append("Each image of more than 8 bits is scaled by the range that its own values need.")
    return replace(images, records=tuple(records), notes=tuple(notes))


def note_on_shared(parts: Iterable[Iterable[str | None]]) -> list[str]:
    """A sentence, if simulated sites with these patients have some of them in common."""
    homes = Counter(patient for own in parts for patient in set(own) if patient)
    if not (shared := sum(count > 1 for count in homes.values())):
        return []
    return [
        f"Patients at several sites: {shared:,}. The budget holds for each site's images of them, "
        "not for all of their images together."
    ]


def whom_the_budget_protects(records: Iterable[Record]) -> str:
    """A sentence that names the column of the ids, and counts the images without one."""
    sources = Counter(_source_of_id(record) for record in records)
    total, unnamed = sources.total(), sources.pop(None, 0)
    if not sources:
        return (
            f"The budget protects each image, not each patient: none of the {total:,} images has "
            "a patient's id. --group names the column with the ids."
        )
    units = " and ".join(f"each {unit} in {n:,} of the images" for unit, n in sources.most_common())
    text = f"The budget protects {units}."
    if any(str(source).startswith("lesion") for source in sources):
        text += " A patient with several lesions is protected less."
    if unnamed:
        text += (
            f" {unnamed:,} of {total:,} images have no id, so each of them is protected only by "
            "itself."
        )
    return text


def _source_of_id(record: Record) -> str | None:
    if not (group := record.group):
        return None
    if not record.patient:
        return "photo with its copies"
    header = list(record.columns)
    roles = {header[i]: role for role, i in roles_of(header, Chosen()).items()}
    ids = group, group.removesuffix(f" at {record.client}")  # see --patients-per-site
    columns = [name for name, cell in record.columns.items() if cell.strip() in ids]
    for unit in ("patient", "lesion"):
        if column := next((name for name in columns if roles.get(name) == unit), None):
            return f"{unit} (column {column})"
    if columns:
        return f"value of the column {columns[0]}"
    if "patient" in roles.values():  # the id is that of another image of the lesion
        return f"patient (column {next(name for name in roles if roles[name] == 'patient')})"
    return "group (by folder or by name)"


def _is_held_out(name: str, seed: int) -> bool:
    return int.from_bytes(hashlib.sha256(ascii((seed, name)).encode()).digest()[:8]) % 5 == 0
