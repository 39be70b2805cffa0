"""What makes an ordinary loop right on a split model: backward, clipping, overflows and the step.

A stage's backward passes are put off, so its gradients are incomplete for a while. Whoever reads
one in that time first completes them all. That holds for any code, such as clipping of one's own.
"""

from __future__ import annotations

import contextlib
import functools
import weakref
from collections.abc import Callable
from typing import Any

import torch
from torch import nn
from torch.optim.optimizer import register_optimizer_step_pre_hook

from thinwire._base.fibers import inside_backward
from thinwire._base.patching import patch
from thinwire._base.torch_internals import NORMS, UNSCALE, require
from thinwire.errors import InputError
from thinwire.run.split._split import Split
from thinwire.run.split._stage import in_stage_backward

_splits: weakref.WeakValueDictionary[int, Split] = weakref.WeakValueDictionary()
_awaited: list[nn.Parameter] = []
_GRAD: Any = torch.Tensor.grad


def live_splits() -> list[Split]:
    """The split models of this process, in the order in which they were loaded."""
    return list(_splits.values())


def watch(split: Split) -> None:
    """Have torch treat this model's gradients as those of one model."""
    _splits[split.number] = split
    _patch_torch()


def catch_up() -> None:
    """Run all backward passes that have been put off. Blocks."""
    while _awaited:
        _awaited.pop().__class__ = nn.Parameter
    for split in live_splits():
        split.stage.drain()


class _Awaited(nn.Parameter):
    """The class of a trained parameter while backward passes are put off. It is a plain one again
    before an optimizer sees it, since torch's fastest kernels take no subclass."""

    @property
    def grad(self) -> torch.Tensor | None:  # pyright: ignore[reportIncompatibleVariableOverride]
        if not (in_stage_backward() or inside_backward()):
            catch_up()
        return _GRAD.__get__(self)

    @grad.setter
    def grad(self, value: torch.Tensor | None) -> None:  # pyright: ignore[reportIncompatibleVariableOverride]
        if not (in_stage_backward() or inside_backward()):
            catch_up()
        _GRAD.__set__(self, value)


@functools.cache
def _patch_torch() -> None:
    require(UNSCALE, "split a model")
    patch("torch.autograd.backward", _backward)
    patch(UNSCALE, _unscale)
    for path in NORMS:
        patch(path, _total_norm)
    register_optimizer_step_pre_hook(_before_step)


def _backward(plain: Callable[..., None], *args: Any, **kwargs: Any) -> None:
    if in_stage_backward() or inside_backward():
        return plain(*args, **kwargs)
    # The wire may not be waited for inside a backward pass, so the stages go on after it.
    splits = live_splits()
    with splits[-1].stage.time.counting() if splits else contextlib.nullcontext():
        plain(*args, **kwargs)
    for split in splits:
        split.stage.after_backward()
    if not _awaited and any(split.stage.has_pending_backward for split in splits):
        for param in (p for split in splits for p in split.model.parameters()):
            if param.requires_grad and type(param) is nn.Parameter:
                param.__class__ = _Awaited
                _awaited.append(param)


def _total_norm(
    plain: Callable[..., torch.Tensor],
    tensors: Any,
    norm_type: float = 2.0,
    error_if_nonfinite: bool = False,
    foreach: bool | None = None,
) -> torch.Tensor:
    tensors = [tensors] if isinstance(tensors, torch.Tensor) else list(tensors)
    given = set(map(id, tensors))
    for split in reversed(live_splits()):
        # No gradient at all is what a rank has of another rank's layers.
        own = any(id(p.grad) in given for p in split.model.parameters())
        if own or (not tensors and split.stage.num_batches):
            norm = split.total_norm(tensors, float(norm_type))
            if error_if_nonfinite and not norm.isfinite():
                raise RuntimeError(f"The total norm of order {norm_type} is non-finite")
            return norm
    return plain(tensors, norm_type, error_if_nonfinite, foreach)


def _splits_of(optimizer: torch.optim.Optimizer) -> list[Split]:
    params = [param for group in optimizer.param_groups for param in group["params"]]
    return [split for split in live_splits() if split.owns(params)]


def _unscale(plain: Callable[..., Any], scaler: Any, optimizer: Any, *args: Any) -> Any:
    """An overflow on one rank makes all skip the step and lower their scale."""
    splits = _splits_of(optimizer)
    if not splits:
        return plain(scaler, optimizer, *args)
    catch_up()
    for split in splits:
        split.settle()
    found = any(x.item() for x in plain(scaler, optimizer, *args).values())
    anywhere = any(each.facts for each in splits[0].channel.share("overflow", found))
    device = splits[0].stage.device
    return {device: torch.full((), float(anywhere), dtype=torch.float32, device=device)}


def _before_step(optimizer: torch.optim.Optimizer, args: Any, kwargs: Any) -> None:
    for split in _splits_of(optimizer):
        catch_up()
        _check_state(optimizer, split)
        split.before_step()


def _check_state(optimizer: torch.optim.Optimizer, split: Split) -> None:
    """A state that another rank has saved would load, and leave this rank's to start from zero."""
    known = [param for param, state in optimizer.state.items() if state]
    if known and all(param.is_meta for param in known):
        params = (param for group in optimizer.param_groups for param in group["params"])
        if any(param.grad is not None for param in params):
            raise InputError(
                f"rank {split.channel.rank}'s optimizer has the state of another rank's layers. "
                "On a split model, each rank saves and loads its own optimizer.state_dict(), and "
                "resumes with the same cuts"
            )
