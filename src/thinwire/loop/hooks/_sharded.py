"""Joins the loops on a rank's `LocalShards` to the script, which knows only its DTensors.

Weights need nothing, since both have one memory. FSDP gives the DTensors new gradients in each
step, so the plain parameters follow those. A gradient that the method has exchanged goes the other
way, for the optimizer's step.
"""

from __future__ import annotations

import contextlib
import functools
from collections.abc import Callable, Sequence
from typing import Any

import torch

from thinwire._base.fibers import inside_backward
from thinwire._base.torch_internals import local_shard
from thinwire.loop.base._shards import LocalShards
from thinwire.loop.core._loop import Loop
from thinwire.loop.hooks._checkpoints import KEY
from thinwire.loop.hooks._torch_checkpoints import fit_planners
from thinwire.loop.observer._calls import Forward
from thinwire.loop.observer._listeners import Listener
from thinwire.loop.observer._observer import observer
from thinwire.loop.shared._sharing import Sharing


def reshard(model: torch.nn.Module) -> None:
    """Have FSDP drop the whole weights that it has gathered. All ranks of a host call."""
    for module in model.modules():
        if any(kind.__name__ == "FSDPModule" for kind in type(module).__mro__):
            module.reshard()  # pyright: ignore[reportCallIssue]


class ShardedGradients:
    """Keeps the plain parameters' gradients those of the DTensors, for one stage of a training.

    Args:
        shards: the model of the loops.
        loops: they have just begun.
        undo: takes what is to be undone at the stage's end.
    """

    def __init__(self, shards: LocalShards, loops: Sequence[Loop], undo: contextlib.ExitStack):
        self._shards = shards
        self._loops = loops
        # By pair: the DTensor's gradient as it was last seen, and its shard.
        self._seen: list[tuple[Any, torch.Tensor | None]] = [(None, None)] * len(shards.pairs)
        self._lent: list[tuple[Any, Any]] = []
        self._is_in_step = False
        self._last_forward: Forward | None = None
        place = Listener.SHARDS
        for loop in loops:
            # This rank has a part of the host's gradient, and so sees that part of the gap.
            loop.body.backward.loss_scale = 1 / shards.divisor
            loop.events.before_step.listen(place, self._before_step)
            loop.events.before_zero_grad.listen(place, functools.partial(self._zero_grad, loop))
        undo.callback(observer.before_forward(shards, place, self._on_forward))
        undo.callback(observer.backward.listen(place, self._on_backward))
        undo.callback(observer.clipping.listen(place, self._on_clipping))
        undo.callback(observer.before_update.listen(place, self._lend))
        undo.callback(observer.after_update.listen(place, self._take_back))

    def _follow(self, is_news: bool = False) -> None:
        """Take the gradients that FSDP or the script has replaced, or with `is_news` all."""
        for index, (param, plain) in enumerate(self._shards.pairs):
            grad = param.grad
            if grad is not self._seen[index][0] or (is_news and grad is not None):
                plain.grad = None if grad is None else local_shard(grad)
                self._seen[index] = grad, plain.grad

    def _on_forward(self, forward: Forward) -> None:
        if forward.is_repeated:
            return
        last, self._last_forward = self._last_forward, forward._replace(args=(), kwargs={})
        # Without a backward pass FSDP keeps the outermost weights gathered. This pass may need
        # other ones: the ranks' mean in place of its own, or the reverse.
        if last is not None and not last.has_gradients and last.kind is not forward.kind:
            reshard(self._shards.original)
        self._shards.follow()
        self._follow()
        self._is_in_step |= forward.has_gradients

    def _on_backward(self, plain: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
        result = plain(*args, **kwargs)
        if inside_backward():
            return result
        # A loss in chunks has several backward passes for one forward pass.
        self._follow(is_news=self._is_in_step)
        if self._is_in_step:
            for loop in self._loops:
                _mark_gradients(loop)
        return result

    def _before_step(self) -> None:
        self._is_in_step = False
        self._shards.follow()
        self._follow()

    def _zero_grad(self, loop: Loop) -> None:
        """With gradients in its flat vector, a loop doesn't call the optimizer's `zero_grad`."""
        if not loop.flat.is_loose:
            for group in loop.optimizer.param_groups:
                for param in group["params"]:
                    param.grad = None
            self._follow()

    def _on_clipping(self, grads: list[torch.Tensor]) -> list[torch.Tensor]:
        """An exchange leaves its result in the shards, and so in the DTensors that are clipped."""
        self._follow()
        shards = [local_shard(grad) for grad in grads]
        for loop in self._loops:
            loop.before_clipping(shards)
        return grads

    def _lend(self, optimizer: torch.optim.Optimizer) -> None:
        if self._lent or not any(loop.optimizer is optimizer for loop in self._loops):
            return
        for (param, plain), (grad, shard) in zip(self._shards.pairs, self._seen, strict=True):
            if plain.grad is not shard:
                self._lent.append((param, grad))
                param.grad = None if plain.grad is None else _like(param, plain.grad)

    def _take_back(self, _: torch.optim.Optimizer) -> None:
        while self._lent:
            param, grad = self._lent.pop()
            param.grad = grad


def _mark_gradients(loop: Loop) -> None:
    """Show that a backward pass has come. A DTensor's sum leaves its shard's version alone, and
    FSDP keeps the gradients to itself while the script accumulates without sums."""
    params = [param for param in loop.flat.params if param.requires_grad]
    if params and all(param.grad is None for param in params):
        smallest = min(params, key=torch.Tensor.numel)
        smallest.grad = torch.zeros_like(smallest)
    torch.autograd.graph.increment_version([x.grad for x in params if x.grad is not None])


def _like(param: Any, shard: torch.Tensor) -> torch.Tensor:
    """The DTensor that has this shard, and is divided as the parameter is."""
    if local_shard(param) is param:
        return shard
    layout = {"shape": param.shape, "stride": param.stride()}
    return type(param).from_local(shard, param.device_mesh, param.placements, **layout)


def show_mean_to_files(shards: LocalShards, sharing: Sharing, undo: contextlib.ExitStack) -> None:
    """Show the mean also to a script that takes no new state dict for a save. A whole weight can't
    be recognised in a file by the values of one shard."""

    def gather(plain: Callable[..., Any], tensor: Any, /, *args: Any, **kwargs: Any) -> Any:
        address = local_shard(tensor).data_ptr()  # 0 for an empty shard
        if address and any(param.data_ptr() == address for _, param in shards.pairs):
            sharing.before_saving("model")
        return plain(tensor, *args, **kwargs)

    def save(plain: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
        if sharing.may_ask and (reason := sharing.show_for_file()):
            sharing.warn_of_own("saves its own model", reason)
        return plain(*args, **kwargs)

    fit_planners(KEY)
    undo.callback(observer.gathering.listen(Listener.SHARDS, gather))
    undo.callback(observer.write_shards.listen(Listener.SHARDS, save))
