"""Holds the Trainers of all ranks to one batch size.

Each rank cuts the common order into batches of its own size, and takes every n-th of them. Another
cut with the same samples a step would not do either: TRL's trainers gather in every batch.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from thinwire.errors import InputError


def batch_settings(trainer: Any, loader: Any) -> list[int]:
    """The training's batch, the evaluation's, the accumulation, and whether a batch is searched. A
    batch is 0 where the ranks needn't agree on it."""
    args = trainer.args
    parts = getattr(loader, "batch_sampler", None), getattr(loader, "dataset", None)
    by_accelerate = any(type(part).__module__.startswith("accelerate.") for part in parts)
    return [
        args.per_device_train_batch_size if by_accelerate else 0,
        0 if trainer.eval_dataset is None else args.per_device_eval_batch_size,
        args.gradient_accumulation_steps,
        int(args.auto_find_batch_size),
    ]


def check_batches(ranks: Sequence[Sequence[int]]) -> None:
    """Raise an InputError if these `batch_settings` would repeat some samples and drop others."""
    batches, eval_batches, passes, searches = map(list, zip(*ranks, strict=True))
    if len(ranks) > 1 and any(searches):
        raise InputError(
            "auto_find_batch_size would shrink the batch only on the host that runs out of memory, "
            "and the others would wait for it. Turn it off, and give all hosts a "
            "per_device_train_batch_size that fits the smallest GPU"
        )
    if all(batches) and len(set(batches)) > 1:
        accumulation = round(batches[0] * passes[0] / min(batches))
        raise InputError(
            f"per_device_train_batch_size differs, by rank: {batches}. Some samples would be "
            "trained twice and others never. Give all hosts "
            f"per_device_train_batch_size={min(batches)} and "
            f"gradient_accumulation_steps={accumulation}, which fits the smallest GPU. Or start "
            "the script with `thinwire share`, or with equal sizes and `thinwire run --parts 3:1`"
        )
    if all(eval_batches) and len(set(eval_batches)) > 1:
        raise InputError(
            f"per_device_eval_batch_size differs, by rank: {eval_batches}, so the evaluation would "
            f"miss samples. Give all hosts per_device_eval_batch_size={min(eval_batches)}"
        )
