"""Gives the method to a script that never calls its DDP wrapper, and sums each gradient by itself.

kohya's scripts do that, since their adapters are called from inside another model. The sums of the
first step show the habit, and are really made. The method begins after the last of them, while the
weights are still those of the start or of a checkpoint. From then on it looks like any DDP script:

    the first call of a part of the model ─► is told as a call of the wrapper
    all_reduce of a gradient              ─► sends nothing, and takes this rank's for all ranks'

A gradient is known by its values, so a copy counts too, and every other sum is really made.
"""

from __future__ import annotations

import weakref
from collections.abc import Callable
from typing import Any

import torch
import torch.distributed as dist
from torch import nn
from torch.nn.parallel import DistributedDataParallel

from thinwire._base.fibers import inside_backward
from thinwire._base.torch_internals import tree_map_only
from thinwire.errors import InputError
from thinwire.loop import size
from thinwire.loop.interface import (
    Collective,
    Forward,
    Listener,
    Unsuited,
    check_optimizers,
    check_wrapper,
    hook_of,
    observer,
    optimizers_of,
)
from thinwire.run.settings import MethodSpec


class BypassedWrapper:
    """Looks for such a script, until a method has begun.

    Args:
        spec: the method.
        leave_to_script: called with what the script does, if that is all that the method would do.

    Attributes:
        stops: end the search. A wrapper that it has found is followed until the process ends.
    """

    def __init__(self, spec: MethodSpec, leave_to_script: Callable[[str], None]):
        self._spec = spec
        self._leave_to_script = leave_to_script
        self._wrappers: weakref.WeakSet[DistributedDataParallel] = weakref.WeakSet()
        self._is_found = False  # the set then keeps its one wrapper, for as long as that lives
        self._unsummed: dict[int, nn.Parameter] = {}  # since the last backward pass, by `id`
        self._is_in_pass = False
        self.stops = [
            observer.wrapping.listen(Listener.BYPASSED, self._on_wrap),
            *self._watch_sums(),
        ]

    def _watch_sums(self) -> list[Callable[[], None]]:
        return [
            observer.backward.listen(Listener.BYPASSED, self._on_backward),
            observer.collective.listen(Listener.BYPASSED, self._on_collective),
        ]

    def _on_wrap(self, init: Any, ddp: DistributedDataParallel, *args: Any, **kwargs: Any) -> None:
        init(ddp, *args, **kwargs)
        self._wrappers.add(ddp)

    def _on_backward(self, plain: Any, *args: Any, **kwargs: Any) -> Any:
        result = plain(*args, **kwargs)
        if not inside_backward():
            self._is_in_pass = False
            params = (param for ddp in self._wrappers for param in ddp.parameters())
            self._unsummed = {id(param): param for param in params if param.grad is not None}
        return result

    def _on_collective(self, make_call: Callable[[Collective], Any], call: Collective) -> Any:
        if call.name != "all_reduce" or not (call.blocks and call.spans(size())):
            return make_call(call)
        arguments = dict(zip(("tensor", "op"), call.args, strict=False)) | dict(call.kwargs)
        tensor = arguments["tensor"]
        op = arguments.get("op", dist.ReduceOp.SUM)
        if op not in (dist.ReduceOp.SUM, dist.ReduceOp.AVG) or not self._take_gradient(tensor):
            return make_call(call)
        if not self._has_method():
            result = make_call(call)
            if not (self._is_found or self._unsummed) and len(self._wrappers) == 1:
                self._begin(*self._wrappers)
            return result
        if op == dist.ReduceOp.SUM:
            tensor.detach().mul_(size())
        return None

    def _take_gradient(self, tensor: torch.Tensor) -> bool:
        """Whether it holds a gradient that is yet to be summed, which then counts as summed."""
        for key, param in self._unsummed.items():  # nearly always the first
            if _are_equal(param.grad, tensor):
                del self._unsummed[key]
                return True
        return False

    def _has_method(self) -> bool:
        """Whether a method exchanges at the optimizer's step. One on DDP's buckets would get none,
        and one that sends during the backward pass would meet the script's own changes."""
        ddp = next(iter(self._wrappers), None)
        hook = hook_of(ddp.module) if self._is_found and ddp is not None else None
        if hook is None or not hook.loops:
            return False
        return not any(loop.body.overlap for loop in hook.loops)

    def _begin(self, ddp: DistributedDataParallel) -> None:
        """The script has summed all gradients of this wrapper. All ranks call. Blocks."""
        if self._spec.name in ("ssgd", "ddp") and not self._spec.settings:
            self._leave_to_script("sums its gradients by itself")
            return
        try:
            check_wrapper(ddp)
            check_optimizers(ddp.module, optimizers_of(ddp.module))
        except Unsuited:
            return  # its own sums train it well
        self._is_found = True
        for stop in self.stops:
            stop()
        self._watch_sums()
        for module in ddp.module.modules():
            if any(param.requires_grad for param in module.parameters(recurse=False)):
                observer.before_forward(module, Listener.BYPASSED, self._on_part)
        observer.before_forward(ddp.module, Listener.BYPASSED, self._on_part)
        # The pass that has just ended is told late, and its gradients outlast the method's start.
        grads = [(param, param.grad) for param in ddp.parameters()]
        self._is_in_pass = True
        with torch.enable_grad():
            observer.tell_of_call([ddp, ddp.module], (), {})
        self._is_in_pass = False
        for param, grad in grads:
            param.grad = grad

    def _on_part(self, forward: Forward) -> None:
        if self._is_in_pass or not forward.trains:
            return
        if (ddp := next(iter(self._wrappers), None)) is None:
            return
        self._is_in_pass = True
        if forward.module is ddp.module:
            observer.tell_of_call([ddp], forward.args, forward.kwargs)
        else:
            # A part's input has the batch's size, but its values may be the same on all ranks.
            args = tree_map_only(torch.Tensor, lambda x: x.detach().to("meta"), forward.args)
            observer.tell_of_call([ddp, ddp.module], args, {})
        if self._spec.name != "auto" and not self._has_method():
            raise InputError(
                f"{self._spec.label} can't train this script, which sums its gradients by itself "
                "and never calls its DDP wrapper. Leave out --method"
            )


def _are_equal(grad: torch.Tensor | None, tensor: torch.Tensor) -> bool:
    if grad is None or grad.layout is not torch.strided or tensor.layout is not torch.strided:
        return False
    if (grad.shape, grad.dtype, grad.device) != (tensor.shape, tensor.dtype, tensor.device):
        return False
    if grad.data_ptr() == tensor.data_ptr():
        return True
    # In float16 a gradient may have overflowed on one rank, and all ranks must answer alike.
    return torch.allclose(grad, tensor, rtol=0, atol=0, equal_nan=True)
