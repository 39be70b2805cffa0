"""Data of its own for each worker: which training samples lie where.

Shape suffixes: N training samples.
"""

from __future__ import annotations

import copy
import json
from collections.abc import Sequence
from pathlib import Path
from typing import Protocol

import numpy as np
import torch

from thinwire._base.files import read_text
from thinwire.errors import InputError
from thinwire.seeds import seed_for
from thinwire.worker.batches import SampleStream

_RULES = (
    "valid: dirichlet:ALPHA (a mixture of classes each; the smaller ALPHA, the less even), "
    "classes:COUNT (that many classes each), iid, or a JSON file with a list of sample numbers "
    "for each"
)


class Samples(Protocol):
    """Who learns from what: a `SampleStream` that all workers share, or `OwnSamples`."""

    def batch(self, step: int, rank: int, shares: Sequence[int]) -> torch.Tensor:
        """The sample numbers of a worker's batch, of `shares[rank]` samples."""
        ...


class OwnSamples:
    """For each worker a stream of its own samples, shuffled epoch by epoch.

    Args:
        parts: sample numbers, by worker.
        seed: of the run.
    """

    def __init__(self, parts: Sequence[torch.Tensor], seed: int):
        self._parts = parts
        self._streams = [
            SampleStream(len(part), seed_for(seed, "part", i)) for i, part in enumerate(parts)
        ]

    @property
    def sizes(self) -> list[int]:
        """The number of samples of each worker."""
        return [len(part) for part in self._parts]

    def among(self, ranks: Sequence[int]) -> OwnSamples:
        """The streams of these workers, ranked anew from 0."""
        some = copy.copy(self)
        some._parts = [self._parts[rank] for rank in ranks]
        some._streams = [self._streams[rank] for rank in ranks]
        return some

    def batch(self, step: int, rank: int, shares: Sequence[int]) -> torch.Tensor:
        """See `SampleStream`."""
        share = shares[rank]
        return self._parts[rank][self._streams[rank].take(step * share, share)]


def parts_of(
    text: str,
    targets_N: torch.Tensor,
    size: int,
    seed: int,
    *,
    min_size: int = 1,
    groups: np.ndarray | None = None,
) -> list[torch.Tensor]:
    """The training samples of each of `size` workers, by a rule of `divide` or from a JSON file.

    Raises:
        InputError: another rule, a file that doesn't fit, or a worker without samples.

    >>> y = torch.tensor([0, 1, 0, 1, 2, 2])
    >>> [sorted(set(y[part].tolist())) for part in parts_of("classes:1", y, 3, seed=0)]
    [[0], [1], [2]]
    """
    rule = text.partition(":")[0]
    if rule not in ("iid", "dirichlet", "classes") and Path(text).is_file():
        found = list(read_parts(text, len(targets_N)).values())
        if len(found) != size:
            raise InputError(f"{text} has {len(found)} lists for {size} workers")
        return [torch.from_numpy(part) for part in found]
    if rule not in ("dirichlet", "classes"):
        targets_N = torch.zeros(len(targets_N), dtype=torch.int64, device="cpu")
    elif targets_N.dim() != 1 or targets_N.is_floating_point():
        raise InputError(f"train.parts = {text!r}: this task has no classes to divide by")
    try:
        found = divide(text, targets_N.numpy(), size, seed, min_size=min_size, groups=groups)
    except InputError as error:
        raise InputError(f"train.parts = {text!r}: {error}") from None
    return [torch.from_numpy(part) for part in found]


def coverage(text: str, parts: Sequence[torch.Tensor], num_samples: int) -> str:
    """A sentence if the parts leave samples out or repeat some; else empty."""
    used, told = len(torch.cat(list(parts)).unique()), []
    if used < num_samples:
        share = f"{100 * used / num_samples:.0f} %"
        told.append(f"uses only {used:,} of {num_samples:,} training samples ({share})")
    if repeats := sum(map(len, parts)) - used:
        told.append(f"lists {repeats:,} samples again")
    hint = ". Use more workers or more classes each" if text.startswith("classes:") else ""
    return f"train.parts = {text!r} {' and '.join(told)}{hint}." if told else ""


def divide(
    text: str,
    targets_N: np.ndarray,
    size: int,
    seed: int,
    *,
    min_size: int = 1,
    groups: np.ndarray | None = None,
) -> list[np.ndarray]:
    """Sorted sample numbers for each of `size` parts.

    Args:
        text: "iid", "dirichlet:0.5" or "classes:2".
        targets_N: the class of each sample.
        size: the number of parts.
        seed: of the run.
        min_size: the fewest samples in a part.
        groups: samples with the same value stay together, under the class of the first.

    Raises:
        InputError: another rule, or too few samples.
    """
    if len(targets_N) < size * min_size:
        raise InputError(
            f"{len(targets_N)} samples are too few for {size} parts of at least {min_size}"
        )
    _, first, group_N, sizes = np.unique(
        np.arange(len(targets_N)) if groups is None else groups,
        return_index=True,
        return_inverse=True,
        return_counts=True,
    )
    rule, _, value = text.partition(":")
    rng = np.random.default_rng(seed_for(seed, "parts"))
    targets = targets_N[first]
    classes = [rng.permutation(np.flatnonzero(targets == c)) for c in np.unique(targets)]
    try:
        if text == "iid":
            found = _filled(np.array_split(rng.permutation(len(sizes)), size), sizes, min_size)
        elif rule == "dirichlet":
            found = _filled(_mixed(classes, float(value), size, rng), sizes, min_size)
        elif rule == "classes":
            found = _by_class(classes, int(value), size)
        else:
            raise ValueError
    except ValueError:
        known = f"there are {len(classes)} classes; " if rule == "classes" else ""
        raise InputError(known + _RULES) from None
    owner = np.full(len(sizes), -1)
    for i, part in enumerate(found):
        owner[part] = i
        if (held := sizes[part].sum()) < min_size:
            raise InputError(
                f"part {i} would have {held} samples and needs {min_size}: use fewer parts"
            )
    owner_N = owner[group_N]
    order = np.argsort(owner_N, kind="stable")
    return np.split(order, np.searchsorted(owner_N[order], np.arange(size)))[1:]


def _filled(parts: list[np.ndarray], sizes: np.ndarray, min_size: int) -> list[np.ndarray]:
    """Move groups from the largest parts to those below `min_size`.

    Drawing again until all are large enough, as FedML does, never ends with many clients.
    """
    held = np.array([sizes[part].sum() for part in parts])
    spare = np.maximum(held - min_size, 0)
    for i in np.flatnonzero(held < min_size):
        while held[i] < min_size and spare.any():
            donor = spare.argmax()
            fitting = np.flatnonzero(sizes[parts[donor]] <= spare[donor])
            if not len(fitting):
                spare[donor] = 0
                continue
            group = parts[donor][fitting[-1]]
            parts[donor] = np.delete(parts[donor], fitting[-1])
            parts[i] = np.append(parts[i], group)
            held[i] += sizes[group]
            spare[donor] -= sizes[group]
    return parts


def _mixed(
    classes: Sequence[np.ndarray], alpha: float, size: int, rng: np.random.Generator
) -> list[np.ndarray]:
    """Each class is cut in proportions drawn from a Dirichlet distribution."""
    if not 0 < alpha < float("inf"):
        raise ValueError
    own: list[list[np.ndarray]] = [[] for _ in range(size)]
    for members in classes:
        ends = np.cumsum(rng.dirichlet([alpha] * size))[:-1] * len(members)
        for part, cut in zip(own, np.split(members, ends.round().astype(int)), strict=True):
            part.append(cut)
    return [np.concatenate(parts) for parts in own]


def _by_class(classes: Sequence[np.ndarray], count: int, size: int) -> list[np.ndarray]:
    """Worker i has the classes i·count, i·count + 1, ... (round and round), and shares them with
    whoever has them, too."""
    if not 1 <= count <= len(classes):
        raise ValueError
    has = [[(i * count + j) % len(classes) for j in range(count)] for i in range(size)]
    owners = [[i for i in range(size) if c in has[i]] for c in range(len(classes))]
    own: list[list[np.ndarray]] = [[] for _ in range(size)]
    for members, who in zip(classes, owners, strict=True):
        for i, cut in zip(who, np.array_split(members, len(who) or 1), strict=False):
            own[i].append(cut)
    return [np.concatenate(parts) for parts in own]


def read_parts(path: str, num_samples: int) -> dict[str, np.ndarray]:
    """Sample numbers by name, from a JSON list of lists or an object of lists.

    Names that are all numbers are taken in numeric order, others in the file's order.

    Raises:
        InputError: another form, or numbers out of range.
    """
    form = 'write [[0, 1], [2, 3]] or {"a": [0, 1], "b": [2, 3]}'
    try:
        lists = json.loads(read_text(path))
    except json.JSONDecodeError as error:
        raise InputError(f"{path}: {error}; {form}") from None
    if isinstance(lists, list):
        lists = {str(i): part for i, part in enumerate(lists)}
    if not isinstance(lists, dict) or not lists:
        raise InputError(f"{path}: no lists of sample numbers; {form}")
    for name, part in lists.items():
        numbers = isinstance(part, list) and all(type(i) in (int, float) for i in part)
        if not numbers or not part or not all(0 <= i < num_samples and i % 1 == 0 for i in part):
            raise InputError(
                f"{path}, list {name}: one or more numbers from 0 to {num_samples - 1} are "
                f"needed; {form}"
            )
    names = sorted(lists, key=int) if all(map(str.isdecimal, lists)) else lists
    return {name: np.array(lists[name], dtype=np.int64) for name in names}
