"""After a joiner is lost, Accelerate and torchmetrics compute their metrics without its samples.

Both gather more than single numbers, for which the backend has no stand-in. Here it is known that
they are only for a metric, so the lost ranks' parts are left out, and the run goes on.

The loaders aren't divided anew, as the Trainer's are. A script's own loop may divide by a length
that it has read before, or add up estimates, and either would then be wrong by a large factor.
"""

from __future__ import annotations

import contextlib
import functools
import importlib
from collections.abc import Callable, Collection, Iterator
from types import ModuleType
from typing import Any

import torch

from thinwire._backend.estimates import current_repeats, refuse, repeating_for_lost
from thinwire._base.importing import when_imported
from thinwire._base.patching import patch
from thinwire._base.torch_internals import tree_leaves

_num_trainers = 0


@contextlib.contextmanager
def in_trainer() -> Iterator[None]:
    """Within, Transformers' Trainer evaluates, which sees to the lost ranks' samples itself."""
    global _num_trainers
    _num_trainers += 1
    try:
        yield
    finally:
        _num_trainers -= 1


def is_in_trainer() -> bool:
    """Whether this is inside `in_trainer`."""
    return _num_trainers > 0


def leave_lost_ranks_out(on_partial: Callable[[], None]) -> None:
    """Change those libraries as soon as they are imported. All ranks call.

    Args:
        on_partial: Called whenever a gather lacks a part.
    """

    def change_accelerate(module: ModuleType) -> None:
        gather = functools.partial(_gather_for_metrics, on_partial)
        patch("accelerate.Accelerator.gather_for_metrics", gather, on=module.Accelerator)
        patch("accelerate.Accelerator.pad_across_processes", _pad, on=module.Accelerator)

    def change_torchmetrics(module: ModuleType) -> None:
        gather = functools.partial(_gather_state, on_partial)
        patch("torchmetrics.metric.gather_all_tensors", gather, on=module)

    when_imported("accelerate.accelerator", change_accelerate)
    when_imported("torchmetrics.metric", change_torchmetrics)


def _gather_state(
    on_partial: Callable[[], None], plain: Any, /, *args: Any, **kwargs: Any
) -> list[torch.Tensor]:
    """Single numbers are left out too, since a metric's states must count the same samples."""
    with repeating_for_lost() as repeats:
        parts = plain(*args, **kwargs)
    if repeats.ranks:
        on_partial()
    return [part for rank, part in enumerate(parts) if rank not in repeats.ranks]


def _pad(plain: Any, /, *args: Any, **kwargs: Any) -> Any:
    """It gathers shapes, of which only the largest counts."""
    with contextlib.nullcontext() if current_repeats() else repeating_for_lost():
        return plain(*args, **kwargs)


def _gather_for_metrics(
    on_partial: Callable[[], None],
    plain: Any,
    accelerator: Any,
    /,
    input_data: Any,
    *args: Any,
    **kwargs: Any,
) -> Any:
    is_single = (torch.is_tensor(x) and x.numel() == 1 for x in tree_leaves(input_data))
    if is_in_trainer() or all(is_single):  # those are estimates, as in any other gather
        return plain(accelerator, input_data, *args, **kwargs)
    with repeating_for_lost() as repeats:
        gathered = plain(accelerator, input_data, *args, **kwargs)
    if not repeats.ranks:
        return gathered
    on_partial()
    apply = importlib.import_module("accelerate.utils").recursively_apply
    own: list[torch.Tensor] = []
    as_objects = any(args) or kwargs.get("use_gather_object")
    try:
        apply(own.append, input_data, error_on_other_type=True)
    except TypeError:  # as Accelerate itself finds out
        as_objects = True
    if as_objects:
        return _kept_objects(accelerator, gathered, len(input_data), repeats.ranks)
    lengths = (len(tensor) if tensor.dim() else 1 for tensor in own)
    return apply(lambda rows: rows[_kept(len(rows), next(lengths), repeats.ranks)], gathered)


def _kept(length: int, per_rank: int, lost: Collection[int]) -> list[int]:
    """The survivors' positions in a gather, whose end Accelerate cuts off in a last batch.

    >>> _kept(5, 2, {1})
    [0, 1, 4]
    """
    return [index for index in range(length) if index // per_rank not in lost]


def _kept_objects(accelerator: Any, gathered: Any, per_rank: int, lost: set[int]) -> list[Any]:
    """The ranks' lists have been joined, and can be told apart only if they were equally long."""
    state = accelerator.gradient_state
    length = per_rank * accelerator.num_processes
    if state.end_of_dataloader and state.remainder > 0:
        length = min(length, state.remainder)
    if len(gathered) != length:
        refuse("gather_for_metrics of lists with different lengths", min(lost))
    return [gathered[index] for index in _kept(length, per_rank, lost)]
