"""Notices what a script does only because it takes all ranks' batches for equally large."""

from __future__ import annotations

import contextlib
import dis
import linecache
import os
import re
import sys
from collections.abc import Callable, Iterator, Mapping, Sequence
from itertools import islice
from types import FrameType
from typing import Any, NoReturn

import torch
import torch.distributed as dist
from torch import nn
from torch.utils.data import BatchSampler, DistributedSampler

from thinwire._base.own_code import is_scripts_own
from thinwire._base.torch_internals import SCRIPTED, is_called_by_compiled, tree_leaves
from thinwire.collectives._backend.estimates import repeating_for_lost
from thinwire.loop.base._frames import variables_of
from thinwire.loop.observer._listeners import Listener
from thinwire.loop.observer._model_hooks import add_forward_pre_hook
from thinwire.loop.observer._observer import observer

_KNOWS_SIZES = (
    "torch.nn.modules._functions",  # SyncBatchNorm, which weighs by each rank's count
    "torch.distributed.algorithms",  # communication hooks
    "torch.distributed.optim",
    "accelerate.utils.random",  # a loader's new pass sends a generator's state, maybe inside a step
)
"""Modules whose collectives don't depend on the ranks' batches being equal."""

_PASSING_ON = ("torch.", "accelerate.", "thinwire.", "lightning", "pytorch_lightning", "tqdm")
"""Packages that act only because their caller asks for it."""

_LONGEST_STACK = 256
"""Single numbers in one vector. Detectors log up to a hundred losses."""

_CALLERS = 3
"""Functions around a collective whose variables are searched for those numbers."""

_COUNTS_BATCHES = re.compile(r"[^/]*\blen\([\w.]+\)[\w. +)-]*[/%]")
"""A line that divides a sampler's length, for the number of batches or the size of the last."""

_own_collectives: list[None] = []


@contextlib.contextmanager
def single_numbers() -> Iterator[None]:
    """Within, a collective carries single numbers that thinwire has put into one tensor."""
    _own_collectives.append(None)
    try:
        with repeating_for_lost():
            yield
    finally:
        _own_collectives.pop()


def assumes_equal_sizes(name: str, args: Sequence[Any], kwargs: Mapping[str, Any]) -> bool:
    """Whether a script's collective combines more than single numbers of the ranks."""
    if name.endswith(("barrier", "_object_list")) or _own_collectives:
        return False
    if name.endswith("_object"):
        value = kwargs["obj"] if "obj" in kwargs else args[name == "all_gather_object"]
        values = value.values() if isinstance(value, Mapping) else [value]
        if all(map(_is_single, values)):
            return False
    elif (tensor := _sent_tensor(args, kwargs)) is not None and tensor.numel() == 1:
        return False
    return not _module_of(_caller(("thinwire.",))).startswith(_KNOWS_SIZES)


class StackedNumbers:
    """Tells a sum of stacked single numbers, as for a log, from one of a batch's statistics.

    Both are short vectors without a gradient. But the script also holds the former's entries one by
    one, so they are looked for among its variables.
    """

    def __init__(self) -> None:
        self._known: set[tuple[str, int]] = set()  # the line and the length

    def are_summed(self, name: str, args: Sequence[Any], kwargs: Mapping[str, Any]) -> bool:
        """Whether a collective sums such a vector. The first one of a line waits for a GPU."""
        vector = _sent_tensor(args, kwargs)
        if name not in ("all_reduce", "reduce") or vector is None:
            return False
        if not vector.is_floating_point() or vector.numel() > _LONGEST_STACK or vector.is_sparse:
            return False
        key = place_in_script(), vector.numel()
        if key not in self._known and _is_held_singly(vector.detach().flatten().cpu()):
            self._known.add(key)
        return key in self._known


def _is_held_singly(vector: torch.Tensor) -> bool:
    telling = vector[vector.isfinite() & (vector != vector.round())]  # counts agree by chance
    held = torch.tensor(list(_numbers_of_callers()), dtype=torch.float64).to(vector.dtype)
    num_found = int(torch.isin(telling.double(), held.double()).sum())
    # Half is enough, since some may be computed in the line that stacks them.
    return num_found > 0 and 2 * num_found >= len(telling)


def _numbers_of_callers() -> Iterator[float]:
    """The single numbers in their variables, also inside short lists and dicts."""
    frame = _caller(_PASSING_ON)
    for _ in range(_CALLERS):
        if frame is None:
            return
        for _, variable in variables_of(frame):
            # By `type`, since `isinstance` would wake a lazy module or a proxy.
            values = dict.values(variable) if issubclass(type(variable), dict) else [variable]
            values = variable if issubclass(type(variable), list | tuple) else values
            for value in islice(values, _LONGEST_STACK):
                if issubclass(type(value), float):
                    yield value
                elif type(value) is torch.Tensor and value.numel() == 1 and _is_readable(value):
                    yield value.item()
        frame = frame.f_back


def _is_readable(number: torch.Tensor) -> bool:
    return number.is_floating_point() and not number.is_meta


def _is_single(value: Any) -> bool:
    if isinstance(value, torch.Tensor):
        return value.numel() == 1
    return value is None or isinstance(value, int | float | str)


def _sent_tensor(args: Sequence[Any], kwargs: Mapping[str, Any]) -> torch.Tensor | None:
    """A gather's input is smaller than its output."""
    tensors = [x for x in (*args, *kwargs.values()) if isinstance(x, torch.Tensor)]
    return min(tensors, key=torch.Tensor.numel, default=None)


def unequal_shapes(name: str, args: Sequence[Any], kwargs: Mapping[str, Any], least: int) -> str:
    """Compare the sizes of the ranks' tensors before a collective, which would otherwise hang,
    abort or give garbage. All ranks of its group call. Blocks.

    Args:
        name: the function of torch.distributed.
        args: its arguments.
        kwargs: its keyword arguments.
        least: the smallest batch that a rank has had. Single numbers of the script need no
            comparison, unless such a batch gives one.

    Returns:
        What is wrong; "" if nothing.
    """
    tensor = _sent_tensor(args, kwargs)
    if tensor is None or name.startswith(("all_to_all", "scatter", "send")) or _own_collectives:
        return ""
    if not tensor.dim() or (tensor.numel() == 1 and least > 1):
        return ""
    if _module_of(_caller(("thinwire.",))).startswith(_KNOWS_SIZES):
        return ""
    values = (*args, *kwargs.values())
    group = next((x for x in values if isinstance(x, dist.ProcessGroup)), None)
    if any(isinstance(x, int) and x == dist.GroupMember.NON_GROUP_MEMBER for x in values):
        return ""
    own = torch.tensor([tensor.numel()], device=tensor.device)
    gathered = [torch.empty_like(own) for _ in range(dist.get_world_size(group))]
    with repeating_for_lost():
        dist.all_gather(gathered, own, group=group)
    sizes = torch.cat(gathered).tolist()
    # NCCL gathers tensors of different sizes, if the script has made room for each.
    room = next((x for x in values if isinstance(x, list)), None) if name == "all_gather" else None
    if sizes == ([x.numel() for x in room] if room else [tensor.numel()] * len(sizes)):
        return ""
    return f"{name} at {place_in_script()} needs equally many values of each rank, and has {sizes}"


def place_in_script() -> str:
    """The file and line that have asked for what is under way."""
    frame = _caller(_PASSING_ON)
    return (
        "?" if frame is None else f"{os.path.basename(frame.f_code.co_filename)}:{frame.f_lineno}"
    )


def _caller(skipped: tuple[str, ...]) -> FrameType | None:
    frame = sys._getframe(1)
    while frame is not None and _module_of(frame).startswith(skipped):
        frame = frame.f_back
    return frame


def _module_of(frame: FrameType | None) -> str:
    return "" if frame is None else frame.f_globals.get("__name__", "")


class SamplerLength:
    """Notices that a script asks how many samples its rank has, which is no longer what it gets.

    Args:
        on_read: called with the sampler, the place in the script, and whether a library has asked.
        undo: takes what is to be undone.
    """

    def __init__(self, on_read: Callable[[Any, str, bool], None], undo: contextlib.ExitStack):
        self._on_read = on_read
        self._undo = undo
        self._watched: list[type] = []
        self.watch(DistributedSampler)

    def watch(self, kind: type) -> None:
        """Watch the samplers of one more class."""
        owner = next((x for x in kind.__mro__ if "__len__" in vars(x)), BatchSampler)
        if owner not in self._watched and owner is not BatchSampler:
            self._watched.append(owner)
            self._undo.callback(observer.length(owner).listen(Listener.UNEQUAL, self._length))

    def _length(self, plain: Callable[[Any], int], sampler: Any) -> int:
        frame = _caller(("thinwire._base.patching", "thinwire.loop.observer.", __name__))
        # Samplers and loaders ask for it, to count their batches.
        if frame is None or frame.f_code.co_name in ("__len__", "__iter__", "__init__"):
            return plain(sampler)
        if _module_of(frame).startswith(_PASSING_ON) or _tests_truth(frame):
            return plain(sampler)
        if not _COUNTS_BATCHES.match(linecache.getline(frame.f_code.co_filename, frame.f_lineno)):
            self._on_read(sampler, place_in_script(), not is_scripts_own(frame))
        return plain(sampler)


def _tests_truth(frame: FrameType) -> bool:
    """Whether Python asks for a length only to decide `if sampler` or `sampler and …`."""
    instruction = dis.opname[frame.f_code.co_code[frame.f_lasti]]
    return "JUMP" in instruction or instruction in ("TO_BOOL", "UNARY_NOT")


def tensors_in(inputs: Sequence[Any]) -> list[torch.Tensor]:
    """The tensors among a forward pass's arguments, also those in a tokenizer's output."""
    leaves = tree_leaves([dict(x) if isinstance(x, Mapping) else x for x in inputs])
    return [leaf for leaf in leaves if isinstance(leaf, torch.Tensor)]


def watch_reshaping(
    model: nn.Module, batch: int, own: int, fail: Callable[[str], NoReturn]
) -> contextlib.ExitStack:
    """Notice a layer that still gets `batch` samples, although the loader has given `own`, which
    are more. `view(batch, -1)` and `x[:batch]` do that without an error. Returns how to stop."""

    def check(module: nn.Module, args: Sequence[Any], kwargs: Mapping[str, Any]) -> None:
        for tensor in tensors_in([*args, kwargs])[:1]:
            # Positions have one dimension, and their number may be that of the samples by chance.
            is_batch = tensor.dim() > 1 or module is model
            if is_batch and tensor.shape[:1] == (batch,) and own not in tensor.shape:
                fail(
                    f"{type(module).__name__} gets a tensor of shape {tuple(tensor.shape)} for a "
                    f"batch of {own} samples, so the script reshapes or cuts it to {batch}"
                )

    undo = contextlib.ExitStack()
    # A compiler that met a layer's hook would cut the model's graph there, and for good.
    undo.callback(observer.compiled.listen(Listener.UNEQUAL, undo.close))
    for module in [model] if is_called_by_compiled() else model.modules():
        if not isinstance(module, SCRIPTED):
            undo.callback(add_forward_pre_hook(module, check, with_kwargs=True))
    return undo
