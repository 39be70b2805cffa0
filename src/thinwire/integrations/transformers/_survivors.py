"""The Trainer's evaluations after a rank is lost: the survivors divide all samples among them."""

from __future__ import annotations

import contextlib
import weakref
from collections.abc import Callable, Collection
from typing import Any

import torch

from thinwire._base.patching import patch, substitute
from thinwire._base.torch_internals import tree_map_only
from thinwire.collectives._backend.estimates import refuse, repeating_for_lost
from thinwire.integrations._partial_metrics import in_trainer
from thinwire.integrations.transformers._internals import divides_whole_batches
from thinwire.wire._lost import lost_hosts_are_allowed

_SHARD = "accelerate.data_loader.BatchSamplerShard"

_absent: weakref.WeakKeyDictionary[Any, set[int]] = weakref.WeakKeyDictionary()
"""By Trainer, the ranks that its gathers have missed. All survivors miss one in the same gather."""


class _NewlyLostError(Exception):
    """A gather lacks a rank that has a part of the samples."""


def evaluate_among_survivors(trainer: Any, loader: Any, evaluate: Callable[[], Any]) -> Any:
    """Run an evaluation loop, and again from its start if a rank is lost meanwhile. Blocks."""
    if not lost_hosts_are_allowed():
        return evaluate()
    shard = getattr(loader, "batch_sampler", None)
    absent = _absent.setdefault(trainer, set())
    while True:
        if absent and not divides_whole_batches(loader):
            refuse("evaluation, whose loader can't be divided anew,", min(absent))
        size, rank = trainer.args.world_size, trainer.args.process_index
        living = [other for other in range(size) if other not in absent]
        with contextlib.ExitStack() as undo:
            undo.enter_context(in_trainer())
            undo.callback(_leave_out(trainer, absent))
            if absent:
                undo.callback(substitute(f"{_SHARD}.num_processes", len(living), on=shard))
                undo.callback(substitute(f"{_SHARD}.process_index", living.index(rank), on=shard))
            with contextlib.suppress(_NewlyLostError):
                return evaluate()
        if hasattr(loader, "end"):  # Accelerate would still take it for the active loader
            loader.end()


def _leave_out(trainer: Any, absent: set[int]) -> Callable[[], None]:
    """Have the Trainer's gathers return only the survivors' rows. Returns how to undo that."""
    size = trainer.args.world_size
    num_gathers = 0

    def gather(plain: Any, tensors: Any) -> Any:
        nonlocal num_gathers
        with repeating_for_lost() as repeats:
            gathered = plain(tensors)
        if new := repeats.ranks - absent:
            if num_gathers and trainer.args.batch_eval_metrics:  # it has counted some batches
                refuse("evaluation with batch_eval_metrics", min(new))
            absent.update(new)
            raise _NewlyLostError
        num_gathers += 1
        return tree_map_only(torch.Tensor, lambda x: _without(x, absent, size), gathered)

    def pad(plain: Any, *args: Any, **kwargs: Any) -> Any:
        with repeating_for_lost():  # it gathers shapes, of which only the largest counts
            return plain(*args, **kwargs)

    undo = contextlib.ExitStack()
    for name, around in ("gather", gather), ("pad_across_processes", pad):
        undo.callback(patch(f"accelerate.Accelerator.{name}", around, on=trainer.accelerator))
    return undo.close


def _without(gathered: torch.Tensor, absent: Collection[int], size: int) -> torch.Tensor:
    if not absent:
        return gathered
    return torch.cat(
        [x for rank, x in enumerate(gathered.tensor_split(size)) if rank not in absent]
    )
