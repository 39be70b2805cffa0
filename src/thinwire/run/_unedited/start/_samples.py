"""Proves that two ranks number their labels differently, or have shared samples in other places.

A fingerprint only shows that data differ, and that may be meant: by random augmentation, or because
each host brings its own samples. A proof needs the same sample, bit for bit, on both ranks.
"""

from __future__ import annotations

import copy
import hashlib
import random
import re
import sys
import time
from collections import Counter
from collections.abc import Iterator, Mapping, Sequence, Sized
from typing import Any, NamedTuple

import numpy as np
import torch
from torch.utils.data import ConcatDataset, Subset

from thinwire._base import log
from thinwire.loop.interface import Generators

_LABEL = re.compile(r"(.*_)?(labels?|targets?|tags?|class|category|y)(_ids?|_idx)?")
_NUMBERINGS = ("classes", "class_names", "class_to_idx", "label2id", "stoi", "vocab")

_VARIABLE = re.compile(
    r"stoi|(label|class|tag|char|word|token)s?(2|_to_)(id|idx|ix|index|int)", re.I
)
"""A script's names for such tables. A stream, or a loop without a loader, shows nothing else."""

_MAX_LABELS = 16
"""Labels that are kept of a sample that has one for each token."""

_MAX_NAMES = 2000

_SECONDS = 5.0
"""The time after which no further sample is read."""

_SHARED = 0.25
"""The share of common samples from which two ranks are taken to have one data set."""


class Row(NamedTuple):
    """A sample's place in its data set, the digest of its input, and its class numbers.

    Attributes:
        collated: The whole numbers that a script's `collate_fn` gives for this sample alone.
    """

    place: int
    digest: str
    labels: list[int]
    collated: tuple[int, ...] = ()


def read_rows(dataset: Any, length: int, count: int, collate: Any = None) -> list[Row]:
    """Up to `count` of the first `length` samples, at the same places on every rank."""
    rows: list[Row] = []
    until = time.monotonic() + _SECONDS
    generators = Generators()
    # What fails here either fails in the training too, or needs a loader's worker.
    with generators.at(generators.states()), log.tolerating("reading a sample"):
        twin = _twin(dataset)
        collate = _twin(collate)
        for place in random.Random(0).sample(range(length), min(count, length)):
            for seed in (random.seed, np.random.seed, torch.default_generator.manual_seed):
                seed(0)  # so a sample gets one augmentation, wherever it lies
            sample = twin[place]
            row = _row(place, sample)
            collated = _collated(collate, sample) if callable(collate) else ()
            collate = collate if collated else None
            rows.append(row._replace(collated=collated))
            if time.monotonic() > until:
                break
    return rows


def _twin(dataset: Any) -> Any:
    """A shallow copy, so that a loader's workers inherit no file that reading has opened."""
    if hasattr(dataset, "with_format"):  # Hugging Face's can be read by all
        return dataset
    if hasattr(dataset, "__del__"):  # a copy would close the files of the original
        return ()
    twin = copy.copy(dataset)
    if isinstance(twin, Subset):
        twin.dataset = _twin(twin.dataset)
    elif isinstance(twin, ConcatDataset):
        twin.datasets = list(map(_twin, twin.datasets))
    elif twin is not dataset and isinstance(twin, Sized):
        attributes = getattr(twin, "__dict__", {})
        for name, rows in attributes.items():
            is_column = type(rows) is list and 0 < len(rows) == len(twin)
            if is_column and type(rows[0]) in (list, dict):
                attributes[name] = _CopiedRows(rows)
    return twin


class _CopiedRows(list[Any]):
    """Reading a sample may edit its row. Slow ranks read fewer, so their data would then differ."""

    def __getitem__(self, index: Any) -> Any:
        return _copied(super().__getitem__(index))


def _copied(value: Any) -> Any:
    """Not by `deepcopy`, which would copy the whole storage of a tensor's view."""
    if type(value) is list:
        return list(map(_copied, value))
    if type(value) is dict:
        return {key: _copied(part) for key, part in value.items()}
    return value


def _collated(collate: Any, sample: Any) -> tuple[int, ...]:
    with log.tolerating("reading a sample"):  # it may need several samples
        batch = collate([copy.deepcopy(sample)])  # it may take the label out
        if isinstance(batch, Mapping):
            batch = {key: batch[key] for key in batch if _LABEL.fullmatch(str(key))}
        numbers = [x.item() for x in _arrays(batch) if x.size == 1 and x.dtype.kind == "f"]
        return tuple(int(number) for number in numbers if number.is_integer())
    return ()


def _row(place: int, sample: Any) -> Row:
    inputs, label = sample, None
    if isinstance(sample, Mapping):
        keys = sorted(sample, key=str)
        label = [sample[key] for key in keys if _LABEL.fullmatch(str(key))]
        inputs = [sample[key] for key in keys if not _LABEL.fullmatch(str(key))] or label
    elif isinstance(sample, tuple | list) and len(sample) > 1:
        inputs = list(sample)
        integers = [
            index for index, part in enumerate(inputs) if isinstance(part, int | np.integer)
        ]
        if integers or not isinstance(inputs[-1], str):  # a last text may be the input
            label = inputs.pop(integers[-1] if integers else -1)
    digest = hashlib.blake2b(digest_size=8)
    for array in _arrays(inputs):
        digest.update(array.tobytes())
    numbers = [
        number
        for array in _arrays(label)
        if array.dtype.kind == "f"
        for number in array.ravel()[:_MAX_LABELS].tolist()
    ]
    are_classes = all(number.is_integer() for number in numbers)
    return Row(
        place, digest.hexdigest(), list(map(int, numbers[:_MAX_LABELS])) if are_classes else []
    )


def _arrays(value: Any) -> Iterator[np.ndarray]:
    """The texts and numbers in a sample. Numbers become float64: their width varies by system."""
    if isinstance(value, Mapping):
        value = [value[key] for key in sorted(value, key=str)]
    if isinstance(value, torch.Tensor):
        yield value.detach().cpu().double().numpy()
    elif isinstance(value, str | bytes):
        yield np.asarray(value)
    elif isinstance(value, list | tuple) and not all(isinstance(x, int | float) for x in value):
        for part in value:
            yield from _arrays(part)
    elif isinstance(value, list | tuple | int | float) or hasattr(value, "__array_interface__"):
        array = np.asarray(value)
        if array.dtype.kind in "biuf":
            yield array.astype(np.float64)


def common_rows(first: Sequence[Row], second: Sequence[Row]) -> list[tuple[Row, Row]]:
    """The pairs of rows with one input. An input that a rank has twice proves nothing."""

    def by_digest(rows: Sequence[Row]) -> dict[str, Row]:
        counts = Counter(row.digest for row in rows)
        return {row.digest: row for row in rows if counts[row.digest] == 1}

    others = by_digest(second)
    return [(row, others[digest]) for digest, row in by_digest(first).items() if digest in others]


def renumbered_label(first: Sequence[Row], second: Sequence[Row]) -> tuple[int, int] | None:
    """A class's numbers on two ranks, if they differ by a rule. Random labels follow none."""
    common = common_rows(first, second)
    tables = [Counter(pair for a, b in common for pair in zip(a.labels, b.labels, strict=False))]
    # Each position by itself, since a batch may hold lengths and offsets beside its labels.
    collated = (zip(a.collated, b.collated, strict=False) for a, b in common)
    tables += [pairs for pairs in map(Counter, zip(*collated, strict=False)) if len(pairs) > 1]
    return next(filter(None, map(_renumbering, tables)), None)


def _renumbering(pairs: Counter[tuple[int, int]]) -> tuple[int, int] | None:
    is_rule = len({label for label, _ in pairs}) == len(pairs)
    changed = [pair for pair, count in pairs.most_common() if pair[0] != pair[1] and count > 1]
    return changed[0] if is_rule and changed else None


def moved_sample(
    first: Sequence[Row], second: Sequence[Row], length: int
) -> tuple[int, int] | None:
    """A sample's places on two ranks, if they have one data set of this length in two orders."""
    moved = [(a.place, b.place) for a, b in common_rows(first, second) if a.place != b.place]
    if_shuffled = len(first) * len(second) / max(length, 1)
    return min(moved) if len(moved) >= max(3, _SHARED * if_shuffled) else None


def share_samples(first: Sequence[Row], second: Sequence[Row]) -> bool:
    """Whether two ranks have many of these samples in common."""
    return len(common_rows(first, second)) > _SHARED * min(len(first), len(second))


def numberings(dataset: Any, config: Any) -> dict[str, int]:
    """The number of each class or token in a data set, a model's configuration or the script."""
    while isinstance(dataset, Subset):
        dataset = dataset.dataset
    tables = {name: getattr(dataset, name, None) for name in _NUMBERINGS}
    tables["config.label2id"] = getattr(config, "label2id", None)
    variables = vars(sys.modules["__main__"])
    tables |= {f"the script's {k}": v for k, v in variables.items() if _VARIABLE.fullmatch(k)}
    if isinstance(features := getattr(dataset, "features", None), Mapping):
        tables |= {name: getattr(feature, "names", None) for name, feature in features.items()}
    numbers: dict[str, int] = {}
    for title, table in tables.items():
        # A list with repetitions has an entry for each sample, and numbers nothing.
        if isinstance(table, list | tuple) and len(set(map(str, table))) == len(table):
            table = {name: number for number, name in enumerate(table) if isinstance(name, str)}
        if not isinstance(table, Mapping) or not all(type(x) is int for x in table.values()):
            continue
        if len(set(table.values())) == len(table):  # counts of words would repeat
            names = sorted(table, key=str)[:_MAX_NAMES]
            numbers |= {f"{str(name)!r} in {title}": table[name] for name in names}
    return numbers
