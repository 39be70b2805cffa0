"""After a joiner is lost, Accelerate gathers a training step's metrics from the survivors.

They hold the step's samples, so the rows that remain give its true sum and its true mean. An
evaluation's gather would lack samples, and ends the run.
"""

from __future__ import annotations

import contextlib
import functools
import importlib
from collections.abc import Callable, Collection, Iterator
from types import ModuleType
from typing import Any, Protocol

import torch

from thinwire._base.importing import when_imported
from thinwire._base.patching import patch
from thinwire._base.torch_internals import tree_leaves
from thinwire.collectives._backend.estimates import current_stand_in, refuse, repeating_for_lost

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


class Line(Protocol):
    """The place in the script that calls a collective."""

    @property
    def module(self) -> str:
        """The name of its module."""
        ...

    @property
    def is_in_every_step(self) -> bool:
        """Whether it belongs to the training's steps."""
        ...


def leave_lost_ranks_out(reach_line: Callable[[], Line]) -> None:
    """Change Accelerate as soon as it is imported. All ranks call.

    Args:
        reach_line: Called before each gather, and returns its place.
    """

    def change(module: ModuleType) -> None:
        gather = functools.partial(_gather_for_metrics, reach_line)
        patch("accelerate.Accelerator.gather_for_metrics", gather, on=module.Accelerator)
        patch("accelerate.Accelerator.pad_across_processes", _pad, on=module.Accelerator)

    when_imported("accelerate.accelerator", change)


def _pad(plain: Any, /, *args: Any, **kwargs: Any) -> Any:
    """It gathers shapes, of which only the largest counts."""
    with contextlib.nullcontext() if current_stand_in() else repeating_for_lost():
        return plain(*args, **kwargs)


def _gather_for_metrics(
    reach_line: Callable[[], Line],
    plain: Any,
    accelerator: Any,
    /,
    input_data: Any,
    *args: Any,
    **kwargs: Any,
) -> Any:
    if is_in_trainer():
        return plain(accelerator, input_data, *args, **kwargs)
    line = reach_line()
    is_single = all(torch.is_tensor(x) and x.numel() == 1 for x in tree_leaves(input_data))
    # TRL's trainers gather only for their logs, but a script may divide its loss by a number.
    is_trls = line.module.startswith("trl.")
    if not is_trls and (is_single or not line.is_in_every_step):
        return plain(accelerator, input_data, *args, **kwargs)
    with repeating_for_lost() as repeats:
        gathered = plain(accelerator, input_data, *args, **kwargs)
    if not repeats.ranks:
        return gathered
    if not line.is_in_every_step:
        refuse("gather_for_metrics", min(repeats.ranks))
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
