"""Images divided among clients, and into training and test sets."""

from __future__ import annotations

import heapq
import os
from collections import Counter, defaultdict
from collections.abc import Collection
from dataclasses import replace

import numpy as np

from thinwire.errors import InputError, nearest
from thinwire.vision._rules import Rules
from thinwire.vision.decode import image_size
from thinwire.vision.images import IGNORE, ImageSet, Record, in_order
from thinwire.vision.readers.columns import column_name
from thinwire.vision.readers.folder import own_folders

LIKE_IID = "This split is like iid"

_RULES = ("auto", "iid", "dirichlet:ALPHA", "classes:COUNT", "column:NAME", "folder", "FILE.json")


def split_clients(
    images: ImageSet,
    rule: str,
    clients: int | None = None,
    *,
    seed: int = 0,
    task: str | None = None,
    min_size: int | None = None,
    legacy: bool = False,
) -> dict[str, np.ndarray]:
    """The positions of each client's images, by client name.

    Args:
        images: usually the training set.
        rule: "iid", "dirichlet:0.5" and "classes:2" are drawn, and keep groups together.
            "column:NAME", "client", "folder" and a JSON file say where each image is.
            "auto" is "client" if the data name clients, and otherwise "iid".
        clients: how many to draw; 4 by default.
        seed: of the run.
        task: whose classes the rule goes by.
        min_size: the fewest images of a client; for Dirichlet 10, or half the mean if that is less.
        legacy: Dirichlet treats an image with boxes or a mask as one of its rarest class, as it did
            before runs stored their rules of reading.

    Raises:
        InputError: an unknown rule, or one that these images can't meet.
    """
    from thinwire.worker.parts import divide, read_parts

    if rule == "auto":
        named = len(in_order(r.client for r in images))
        rule = "client" if named > 1 and clients in (None, named) else "iid"
    kind = rule.partition(":")[0]
    if kind not in ("iid", "dirichlet", "classes"):
        listed = rule.lower().endswith(".json")
        found = read_parts(rule, len(images)) if listed else _by_name(images, rule)
        if clients not in (None, len(found)):
            raise InputError(f"split {rule!r} gives {len(found)} clients, not {clients}")
        return found
    clients = 4 if clients is None else clients
    if clients < 1:
        raise InputError(f"clients = {clients}: at least 1 is needed")
    if min_size is None:
        min_size = max(1, min(10, len(images) // (2 * clients))) if kind == "dirichlet" else 1
    targets = _main_classes(images, task, seed)
    try:
        parts = divide(rule, targets, clients, seed, min_size=min_size, groups=_groups(images))
    except InputError as error:
        raise InputError(f"split {rule!r}: {error}") from None
    task = task or next(iter(images.tasks), "classification")
    if kind == "dirichlet" and task != "classification" and not legacy:
        # `divide` has checked the rule, and that the images suffice.
        even = _by_preference(images, task, float(rule.partition(":")[2]), clients, seed)
        parts = even if min(map(len, even)) >= min_size else parts
    if unused := len(images) - sum(map(len, parts)):
        raise InputError(
            f"split {rule!r}: {clients} clients don't cover {len(np.unique(targets))} classes, and "
            f"{unused:,} images would be unused. Use more clients or more classes each"
        )
    return {f"client {i + 1:0{len(str(clients))}}": part for i, part in enumerate(parts)}


def column_of(rule: str | None) -> str | None:
    """The column that a rule of `split_clients` takes the clients from."""
    return rule.removeprefix("column:") if rule and rule.startswith("column:") else None


def by_camera(images: ImageSet, clients: int) -> ImageSet:
    """The images with a client for each of the commonest widths, and the rest as client "other".

    A camera has its own width. Reduced copies may name it in a column `original_width`.
    """
    widths = [str(r.columns.get("original_width") or image_size(r)[0]) for r in images]
    counts = Counter(w for w, r in zip(widths, images, strict=True) if r.split != "test")
    names = {width: f"{width} px" for width, _ in counts.most_common(clients - 1)}
    pairs = zip(images, widths, strict=True)
    return replace(
        images, records=tuple(replace(r, client=names.get(w, "other")) for r, w in pairs)
    )


def train_test(
    images: ImageSet, *, fraction: float = 0.2, seed: int = 0, task: str | None = None
) -> tuple[ImageSet, ImageSet]:
    """Training and test images that share no patient or lesion.

    The test set is the data's own, or else their validation set, or else `fraction` of each class.
    """
    images = images.for_task(task) if task else images
    train, test = images.split("train", None), images.split("test") or images.split("val")
    if train and test:
        return without_patients_of(test, train), test
    _, first, group = np.unique(_groups(images), return_index=True, return_inverse=True)
    classes = _main_classes(images, task, seed)[first]
    order = np.lexsort((np.random.default_rng(seed).random(len(first)), classes))
    order = order[np.diff(classes[order], prepend=-1) == 0]  # one of each class stays in training
    # So does a group that would double the test set by itself.
    fitting = np.bincount(group)[order] <= 2 * fraction * len(images)
    if Rules(images.rules).trains_on_huge_groups and fitting.any():
        order = order[fitting]
    count = min(len(order), max(round(fraction * len(first)), int(fraction > 0)))
    held = np.isin(
        group, order[((np.arange(count) + 0.5) * len(order) / max(count, 1)).astype(int)]
    )
    return images.subset(np.flatnonzero(~held)), images.subset(np.flatnonzero(held))


def without_patients_of(test: ImageSet, train: ImageSet) -> ImageSet:
    """The training images whose patient or lesion has no test image, at whichever site."""
    across_sites = Rules(train.rules).joins_patients_across_sites

    def patient(record: Record) -> tuple[str | None, str | None]:
        return None if across_sites else record.client, record.group

    tested = {patient(record) for record in test if record.group}
    return train.subset(i for i, record in enumerate(train) if patient(record) not in tested)


def class_counts(images: ImageSet, task: str) -> np.ndarray:
    """Images by classes: the number of boxes, or 1 for a label, a finding or a class in a mask."""
    counts = np.zeros((len(images), len(images.classes_of(task))), np.int32)
    for row, classes in zip(counts, classes_shown(images, task), strict=True):
        for index in classes:
            row[index] += 1
    return counts


def classes_shown(images: ImageSet, task: str) -> list[list[int]]:
    """For each image the class index of its label, findings or boxes, or those in its mask."""
    index = {name: i for i, name in enumerate(images.classes_of(task))}
    if task == "findings":
        return [[index[name] for name in r.findings or ()] for r in images]
    if task == "detection":
        return [[index[box.label] for box in r.boxes or ()] for r in images]
    if task == "segmentation":
        return [sorted(set(r.mask.index.values()) - {IGNORE}) if r.mask else [] for r in images]
    return [[index[r.label]] if r.label else [] for r in images]


def skew(counts: np.ndarray) -> float:
    """How far the clients' classes are from those of all, in 0..1; `counts` is clients by classes.

    It is the total variation distance, averaged with each client's number of labels as its weight.

    >>> skew(np.array([[5, 5], [1, 1]])), skew(np.array([[5, 0], [0, 5]]))
    (0.0, 0.5)
    """
    total = max(1, counts.sum())
    return float(abs(counts - np.outer(counts.sum(1), counts.sum(0) / total)).sum() / (2 * total))


def skews(images: ImageSet, task: str, parts: Collection[np.ndarray]) -> tuple[float, float]:
    """The skew of a split, and the mean skew of five random splits into the same sizes."""
    counts = class_counts(images, task)[:, int(task == "segmentation") :]  # without the background
    rng, ends = np.random.default_rng(0), np.cumsum([len(part) for part in parts])
    splits = [parts, *(np.split(rng.permutation(len(images)), ends)[:-1] for _ in range(5))]
    own, *random = (skew(np.array([counts[part].sum(0) for part in split])) for split in splits)
    return own, float(np.mean(random))


def skew_note(rule: str, own: float, random: float) -> str:
    """The skew in words, with a warning if a rule that should skew the classes hasn't."""
    note = f"The skew of the clients' classes is {own:.2f}; a random split has {random:.2f}."
    if rule.startswith(("dirichlet", "classes")) and own < max(1.5 * random, random + 0.05):
        return f"{note} {LIKE_IID}, so it can't show what uneven classes cost."
    return note


def _by_preference(
    images: ImageSet, task: str, alpha: float, clients: int, seed: int
) -> list[np.ndarray]:
    """Equal parts, for which the clients take turns to pick an image that suits their preferences.

    Dealing out each class, as for labels, fails where most images show the same few classes: one
    client then gets nearly all images, with the mix of the whole set.
    """
    rng, counts = np.random.default_rng(seed), class_counts(images, task).astype(np.float32)
    counts = counts[:, int(task == "segmentation") :]
    if (counts.sum(0) > 0).sum() < 2 and "classification" in images.tasks:
        counts = class_counts(images, "classification").astype(np.float32)
    _, group = np.unique(_groups(images), return_inverse=True)
    mixes = np.zeros((group.max() + 1, counts.shape[1]), np.float32)
    np.add.at(mixes, group, counts)
    mixes /= mixes.sum(1, keepdims=True).clip(1)
    # Each class is shared out by a Dirichlet draw. An image goes by the shares of its classes.
    shares = rng.dirichlet([alpha] * clients, counts.shape[1]).clip(1e-30)
    liking = mixes @ np.log(shares)
    liking += rng.gumbel(size=liking.shape)
    liking -= liking.mean(1, keepdims=True)
    wishes = [iter(np.argsort(-liking[:, client], kind="stable")) for client in range(clients)]
    owner, sizes = np.full(len(mixes), -1), np.bincount(group)
    turns = [(0, client) for client in range(clients)]
    for _ in mixes:
        held, client = turns[0]
        pick = next(wish for wish in wishes[client] if owner[wish] < 0)
        owner[pick] = client
        heapq.heapreplace(turns, (held + int(sizes[pick]), client))
    return [np.flatnonzero(owner[group] == client) for client in range(clients)]


def _main_classes(images: ImageSet, task: str | None, seed: int) -> np.ndarray:
    """One class for each image: the rarest that it shows, or a random one if it shows none."""
    task = task or next(iter(images.tasks), "classification")
    shown = classes_shown(images, task)
    if task == "segmentation":
        shown = [[index for index in classes if index] for classes in shown]
    totals = Counter(index for classes in shown for index in classes)
    if len(totals) < 2 and task != "classification" and "classification" in images.tasks:
        return _main_classes(images, "classification", seed)
    main = np.array([min(each, key=totals.__getitem__, default=-1) for each in shown], np.int64)
    drawn = np.random.default_rng(seed).choice(main[main >= 0] if totals else [0], len(main))
    return np.where(main < 0, drawn, main)


def _groups(images: ImageSet) -> np.ndarray:
    first: dict[str, int] = {}
    return np.array([first.setdefault(r.group, i) if r.group else i for i, r in enumerate(images)])


def _by_name(images: ImageSet, rule: str) -> dict[str, np.ndarray]:
    if rule == "client":
        names = [r.client for r in images]
    elif rule == "folder":
        top = os.path.commonpath([os.path.dirname(r.path) for r in images])
        names = [next(iter(own_folders(r.path[len(top) + 1 :])), None) for r in images]
    elif (name := column_of(rule)) is not None:
        column = column_name(name)
        known = in_order(name for r in images for name in r.columns)
        if column not in known:
            hint = nearest(column, known) if known else "these images have no CSV table"
            raise InputError(f"split {rule!r}: no such column; {hint}")
        names = [r.columns.get(column) for r in images]
    else:
        raise InputError(f"unknown split {rule!r}; {nearest(rule, _RULES)}")
    if not any(names):
        raise InputError(f"split {rule!r} finds no clients in {images.root}: try iid")
    members = defaultdict(list)
    for i, name in enumerate(names):
        members[name or "unknown"].append(i)
    return {name: np.array(members[name]) for name in in_order(members)}
