"""`thinwire compare --parts`: which methods get unequal batches, and what is said about it."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import replace
from typing import Any

from thinwire._base.parts import Parts, parse_rank_parts
from thinwire.cluster import Cluster
from thinwire.errors import InputError
from thinwire.methods import load_method
from thinwire.report.words import join_words
from thinwire.run.experiment import Job

_WORTH_SAYING = 1.1
"""A smaller speed-up is within what two seeds differ by."""


def parts_for(name: str, parts: Parts | None) -> Parts | None:
    """What `--parts` means for the method of this name. None leaves the method as it is.

    >>> parts_for("ssgd", "auto"), parts_for("ddp", "auto"), parts_for("ddp", (3.0, 1.0))
    ('auto', None, (3.0, 1.0))
    """
    if load_method(name).traits.workers == "fastest":
        return None
    if parts == "auto" and name == "ddp":  # the verdict measures the others against plain DDP
        return None
    return parts


def with_parts(job: Job, parts: Parts | None) -> Job:
    """The job with each rank's samples in `train.split`, where its record then shows them."""
    parts = parts_for(job.name, parts)
    if parts is None:
        return job
    if parts == "equal":
        return _with_split(job, "equal")
    if parts != "auto":
        shares = _with_split(job, _joined(parts)).shares
    elif job.method.equal_steps:
        shares = _with_split(job, "by_speed").shares
    else:  # its faster ranks take more steps, which uses their speed already
        return job
    return _with_split(job, _joined(shares) if len(set(shares)) > 1 else "equal")


def split_key(given: Mapping[str, Any]) -> str:
    """The key by which these settings set `train.split` for any method, or ""."""
    return next((key for key in given if f".{key}".endswith(".train.split")), "")


def refuse_idle_parts(names: Sequence[str], text: str) -> None:
    """Raise an InputError if this value of `--parts` changes none of the methods of these names."""
    parts = parse_rank_parts(text)
    if names and all(parts_for(name, parts) is None for name in names):
        raise InputError(
            f"--parts {text} has no effect on {join_words(names)}: add another method, "
            "such as ssgd, which takes DDP's steps"
        )


def with_note_on_batches(jobs: Sequence[Job]) -> list[Job]:
    """The jobs, of which the first with unequal batches names all methods that have them."""
    unequal = [job for job in jobs if len(set(job.shares)) > 1]
    labels: dict[tuple[int, ...], list[str]] = {}
    for label, shares in {job.label: job.shares for job in unequal}.items():
        labels.setdefault(shares, []).append(label)
    groups = [f"{_joined(shares)} samples in {join_words(own)}" for shares, own in labels.items()]
    note = f"the batches are unequal, with {'; '.join(groups)}"
    return [replace(job, note=note) if unequal and job is unequal[0] else job for job in jobs]


def speed_up_line(cluster: Cluster) -> str:
    """A sentence on the most that `--parts auto` could bring, or "" if that is little."""
    speeds = cluster.relative_speeds()
    # With equal batches, each machine works at the pace of the slowest.
    speed_up = sum(speeds) / (len(speeds) * min(speeds))
    if speed_up < _WORTH_SAYING:
        return ""
    return (
        "--parts auto gives faster machines larger batches, which could make a step at most "
        f"{speed_up:.1f}× as fast."
    )


def _with_split(job: Job, split: str) -> Job:
    return replace(job, train=replace(job.train, split=split))


def _joined(numbers: Sequence[float]) -> str:
    return ":".join(map(str, numbers))
