"""Compares what the ranks are about to train on: samples, labels, batch and length."""

from __future__ import annotations

import contextlib
import os
import sys
import warnings
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Any, TypeAlias

import msgspec
from torch.utils.data import BatchSampler, DistributedSampler, IterableDataset

from thinwire._base.printing import printable
from thinwire.errors import InputError
from thinwire.loop.interface import (
    OWN_DATA,
    Schedule,
    ShardedLoader,
    UnequalDataWarning,
    warn_of_unequal,
)
from thinwire.run._unedited.start._resuming import Load
from thinwire.run._unedited.start._samples import (
    Row,
    common_rows,
    moved_sample,
    numberings,
    read_rows,
    renumbered_label,
    share_samples,
)
from thinwire.tasks.fingerprint import data_fingerprint

_GLANCE = 16
_SEARCH = 8192
"""Samples that every rank reads, and those that it reads once the data are known to differ. Two
orders of ten million samples still have several of the latter in common."""

_LABELS = "so the model would learn contradicting labels"
_PARTITION = "so some samples would be trained twice and others never"

Share: TypeAlias = Callable[[str, bytes], list[bytes]]
"""Takes a name and this rank's value. Returns all ranks' values, or none if a rank doesn't come."""


class Division(msgspec.Struct, kw_only=True, frozen=True):
    """How a loader takes its rank's part of a data set.

    Attributes:
        divided: Whether it is known to leave a part to each other rank.
        by_batches: Whether it cuts the whole order into batches, and takes every n-th of those.
        splits_batches: Whether the ranks divide the script's batch, and don't take one each.
        seed: The seed of the order, where each rank draws that order by itself.
        batch: The script's batch size, or 0 if it is unknown.
        may_drop: Whether an epoch may leave samples out, by `drop_last` or a sampler of its own.
        drawn: All ranks' samples of an epoch under such a sampler, or 0. It may repeat the data.
    """

    divided: bool = False
    by_batches: bool = False
    splits_batches: bool = False
    seed: str = ""
    batch: int = 0
    may_drop: bool = False
    drawn: int = 0


@dataclass(frozen=True)
class Source:
    """A loader's data set, division and own `collate_fn`. It keeps no worker alive."""

    dataset: Any = None
    division: Division = Division()  # noqa: RUF009 - it is frozen
    collate: Any = None


def source_of(loader: Any, size: int) -> Source:
    """Read a loader of torch, Accelerate, Lightning or `tw.shard` in a run of `size` ranks."""
    dataset = getattr(loader, "dataset", None)
    batches: Any = getattr(loader, "batch_sampler", None)
    if isinstance(loader, ShardedLoader):
        batch = loader.whole.batch_size or 0
        splits = loader._division.step == batch and not loader._division.whole
        seed = loader.report()["seed of tw.shard()"]
        return Source(
            dataset,
            Division(divided=True, splits_batches=splits, seed=seed, batch=batch),
            _own_collate(loader.whole),
        )
    # Not by its name, which ms-swift gives to another class. Accelerate is optional.
    shard = getattr(sys.modules.get("accelerate.data_loader"), "BatchSamplerShard", ())
    by_batches = isinstance(batches, shard)
    splits = bool(getattr(batches if by_batches else loader, "split_batches", False))
    batches = batches.batch_sampler if by_batches else batches
    if isinstance(getattr(batches, "sampler", None), BatchSampler):  # repeated without end
        batches = batches.sampler
    sampler: Any = getattr(batches, "sampler", None) if batches is not None else None
    sampler = getattr(loader, "sampler", None) if sampler is None else sampler
    by_samples = any(getattr(part, "num_replicas", 1) == size for part in (sampler, batches))
    seed = getattr(sampler, "initial_seed", "") if by_batches else ""
    if isinstance(sampler, DistributedSampler) and sampler.shuffle:
        seed = sampler.seed
    batch = getattr(batches, "batch_size", None)
    drawn = 0
    if getattr(sampler, "num_replicas", 1) == size and type(sampler) is not DistributedSampler:
        with contextlib.suppress(Exception):  # an endless one has no length
            drawn = size * len(sampler)
    division = Division(
        divided=by_batches or by_samples,
        by_batches=by_batches,
        splits_batches=splits,
        seed=str(seed),
        batch=batch if isinstance(batch, int) else 0,
        may_drop=any(getattr(part, "drop_last", False) is True for part in (sampler, batches))
        or (batches is not None and type(batches) is not BatchSampler)
        or (by_samples and not isinstance(sampler, DistributedSampler)),
        drawn=drawn,
    )
    return Source(dataset, division, _own_collate(loader))


def _own_collate(loader: Any) -> Any:
    """None for those of torch and Transformers, which number no labels."""
    collate = getattr(loader, "collate_fn", None)
    inner = getattr(collate, "data_collator", collate)  # a Trainer may have wrapped it
    library = str(getattr(inner, "__module__", "")).partition(".")[0]
    return None if library in ("torch", "transformers", "trl") else collate


class Facts(msgspec.Struct, kw_only=True):
    """What a rank tells the others of its training. A number that is unknown is 0.

    Attributes:
        passes: The batches of one step.
        length: The number of samples in the data set.
        numbers: The number of each named class or token.
        own_data: Whether the user has said that the data differ on purpose.
        loads: The files of tensors that the script has loaded.
    """

    division: Division
    passes: int = 0
    steps: int = 0
    length: int = 0
    fingerprint: dict[str, str] = {}
    numbers: dict[str, int] = {}
    rows: list[Row] = []
    own_data: bool = False
    loads: list[Load] = []


def compare_ranks(
    share: Share,
    source: Source,
    config: Any,
    schedule: Schedule | None,
    speaks: bool,
    loads: Sequence[Load] = (),
    advice: str = "",
) -> list[Facts]:
    """Compare all ranks with rank 0, and warn of what may be meant. All ranks call. Blocks.

    Args:
        share: Exchanges a value among the ranks.
        source: This rank's training data.
        config: The model's configuration, if it has one.
        schedule: What a framework's trainer has told.
        speaks: Whether this rank gives the warnings.
        loads: As in `Facts`.
        advice: What joiners lack, if anything. That is the likeliest cause of different data.

    Returns:
        The facts of all ranks, or none if a rank hasn't come.

    Raises:
        InputError: The labels or the partition are proven to differ.
    """
    facts = _facts_of(source, config, schedule)
    facts.loads = list(loads)
    own = msgspec.json.encode(facts)
    ranks = [msgspec.json.decode(value, type=Facts) for value in share("facts", own)]
    if not ranks or any(facts.own_data for facts in ranks):
        return ranks
    length = min(facts.length for facts in ranks)
    if any(_in_doubt(ranks[0], facts) for facts in ranks):
        own = msgspec.json.encode(read_rows(source.dataset, length, _SEARCH, source.collate))
        for facts, value in zip(ranks, share("rows", own), strict=False):
            facts.rows = msgspec.json.decode(value, type=list[Row])
    for rank, facts in enumerate(ranks):
        if mismatch := _other_labels(ranks[0], facts, rank) or _other_partition(
            ranks[0], facts, rank
        ):
            raise InputError(
                f"{mismatch}. Or start the script with `thinwire share`, where only the first host "
                f"draws batches. If the hosts' data differ on purpose, set {OWN_DATA}=1"
            )
    if speaks:
        _warn(ranks, advice)
    return ranks


def _facts_of(source: Source, config: Any, schedule: Schedule | None) -> Facts:
    facts = Facts(division=source.division, own_data=os.environ.get(OWN_DATA) == "1")
    if schedule is not None:
        facts.passes = schedule.passes
        facts.steps = schedule.steps
    with contextlib.suppress(Exception):  # a user's class may do anything when it is asked
        facts.numbers = numberings(source.dataset, config)
    with contextlib.suppress(Exception):
        facts.fingerprint = data_fingerprint(source.dataset)
        if not isinstance(source.dataset, IterableDataset):
            facts.length = len(source.dataset)
            facts.rows = read_rows(source.dataset, facts.length, _GLANCE, source.collate)
    return facts


def _in_doubt(first: Facts, other: Facts) -> bool:
    # A slow rank has read fewer samples in the time that it has, which is no difference.
    pairs = zip(first.rows, other.rows, strict=False)
    differ = first.fingerprint != other.fingerprint or any(a != b for a, b in pairs)
    collate_differs = any(a.collated != b.collated for a, b in common_rows(first.rows, other.rows))
    return (differ and first.division.divided) or collate_differs or _labels_differ(first, other)


def _labels_differ(first: Facts, other: Facts) -> bool:
    return any(a.labels != b.labels for a, b in common_rows(first.rows, other.rows))


def _other_labels(first: Facts, other: Facts, rank: int) -> str:
    name = next((k for k, v in first.numbers.items() if other.numbers.get(k, v) != v), None)
    if name is not None:
        what = f"{printable(name, lines=False)} has the number"
        numbers = first.numbers[name], other.numbers[name]
    elif numbers := renumbered_label(first.rows, other.rows):
        what = "the same samples have the label"
    else:
        return ""
    return (
        f"the ranks number their labels differently: {what} {numbers[0]} on rank 0 and "
        f"{numbers[1]} on rank {rank}, {_LABELS}. Give all hosts the same classes, and number "
        "them in the order of sorted()"
    )


def _other_partition(first: Facts, other: Facts, rank: int) -> str:
    ours, theirs = first.division, other.division
    if not (ours.divided and theirs.divided):
        return ""
    if places := moved_sample(first.rows, other.rows, min(first.length, other.length)):
        return (
            f"the ranks have their samples in different orders: sample {places[0]} of rank 0 is "
            f"sample {places[1]} of rank {rank}, {_PARTITION}, and held-out ones may be trained. "
            "Sort lists of files, and give every split and shuffle a seed that all ranks share"
        )
    settings = {
        "number of samples": (first.length, other.length),
        "seed of the order": (ours.seed, theirs.seed),
        "batch size": (ours.batch, theirs.batch) if ours.by_batches else (0, 0),
    }
    for name, (value, other_value) in settings.items():
        if value != other_value and share_samples(first.rows, other.rows):
            return (
                f"the ranks divide one data set in different ways: the {name} is {value} on rank 0 "
                f"and {other_value} on rank {rank}, {_PARTITION}. Give all hosts the same {name}"
            )
    return ""


def _warn(ranks: list[Facts], advice: str) -> None:
    warn_of_unequal([[facts.fingerprint] * facts.division.divided for facts in ranks])
    texts = []
    if any(_labels_differ(ranks[0], facts) for facts in ranks):
        texts.append(
            "the ranks have different labels for the same samples. Unless the labels are drawn at "
            "random, number them in the order of sorted()"
        )
    if len(set(steps := [facts.steps for facts in ranks])) > 1:
        texts.append(
            f"the ranks plan different numbers of steps, by rank: {steps}. Their schedules, "
            "evaluations and checkpoints will not match. Give all hosts the same max_steps"
        )
    if advice and len({facts.length for facts in ranks}) > 1:
        lengths = [facts.length for facts in ranks]
        texts.append(f"the ranks have different numbers of samples, by rank: {lengths}. {advice}")
    for text in texts:
        warnings.warn(f"thinwire: {text}", UnequalDataWarning, stacklevel=2)
