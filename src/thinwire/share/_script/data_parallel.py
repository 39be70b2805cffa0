"""`nn.DataParallel`, which cuts each batch into one *chunk* for each GPU of a PC.

That changes what a model computes: it returns one loss for each chunk, and batch norm sees one
chunk. So a joiner cuts a batch into the first host's chunks, although it has only one device.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from typing import Any

import torch
from torch import nn

from thinwire._base.patching import Patch, patch
from thinwire._base.torch_internals import SCRIPTED
from thinwire.share._script.modules import unwrapped
from thinwire.share._script.state import State
from thinwire.share._script.trees import tensors_of, with_tensors

ONE_GPU_EACH = "Leaving DataParallel out, and starting with --devices all, would help"


def chunking_of(model: nn.Module) -> tuple[int, int]:
    """Into how many chunks a wrapper around this model cuts a batch, and along which dimension."""
    wrapper = _wrapper_of(model)
    return (
        (1, 0)
        if wrapper is None
        else (max(1, len(wrapper.device_ids)), vars(wrapper).get("dim", 0))
    )


def has_chunks(modules: Iterable[nn.Module]) -> bool:
    """Whether one of these is a wrapper that makes several chunks."""
    return any(isinstance(x, nn.DataParallel) and len(x.device_ids) > 1 for x in modules)


def is_chunked(state: State) -> bool:
    """Whether a plain loop's model, or a part of it, is computed in several chunks."""
    return chunking_of(state.roots[""])[0] > 1 or has_chunks(state.modules.values())


def with_chunking(model: nn.Module, count: int, dim: int) -> nn.Module:
    """On a joiner, the model with the first host's `chunking_of`."""
    if count == chunking_of(model)[0] == 1:
        return model
    wrapper = _wrapper_of(model)
    return _OnOneDevice(model if wrapper is None else wrapper.module, count, dim)


def without_threads() -> Patch:
    """A context in which the GPUs take turns, since torch's modes reach no other thread."""

    def in_turn(
        plain: Callable[..., list[Any]], wrapper: Any, replicas: Any, inputs: Any, kwargs: Any
    ) -> list[Any]:
        chunks = zip(replicas, inputs, kwargs, wrapper.device_ids, strict=False)
        return [
            nn.parallel.parallel_apply([replica], [args], [named], [gpu])[0]
            for replica, args, named, gpu in chunks
        ]

    return patch("torch.nn.DataParallel.parallel_apply", in_turn)


def _wrapper_of(model: nn.Module) -> nn.DataParallel[Any] | None:
    while not isinstance(model, nn.DataParallel):
        if model is unwrapped(model):
            return None
        model = next(model.children())
    return model


class _OnOneDevice(nn.DataParallel):
    """Computes the chunks one after the other. torch's class needs a GPU and a copy for each."""

    def __init__(self, module: nn.Module, count: int, dim: int):
        nn.Module.__init__(self)
        self.module = module
        self.device_ids = [0] * count
        self.dim = dim

    def forward(self, *args: Any, **kwargs: Any) -> Any:
        count = len(self.device_ids)
        device = next(self.module.parameters()).device
        tensors = [tensor.to(device) for tensor in tensors_of((args, kwargs))]
        if count == 1 or not tensors:
            args, kwargs = with_tensors((args, kwargs), tensors)
            return self.module(*args, **kwargs)
        # As in torch, the input that gives the fewest chunks decides.
        chunks = list(zip(*(tensor.chunk(count, self.dim) for tensor in tensors), strict=False))
        replicas = [_replica(self.module, index > 0) for index in range(len(chunks))]
        outputs = []
        for replica, chunk in zip(replicas, chunks, strict=True):
            own_args, own_kwargs = with_tensors((args, kwargs), chunk)
            outputs.append(replica(*own_args, **own_kwargs))
        columns = zip(*map(tensors_of, outputs), strict=True)
        return with_tensors(outputs[0], [self._gathered(column) for column in columns])

    def _gathered(self, tensors: Sequence[torch.Tensor]) -> torch.Tensor:
        return torch.cat(list(tensors), self.dim) if tensors[0].ndim else torch.stack(list(tensors))


def _replica(module: Any, has_own_buffers: bool) -> Any:
    """Shares the weights. As in torch, only the first chunk's writes into buffers last."""
    if module is None or isinstance(module, SCRIPTED):
        return module
    replica = object.__new__(type(module))
    attributes = vars(replica)
    attributes.update(vars(module))
    attributes["_modules"] = {
        name: _replica(child, has_own_buffers) for name, child in attributes["_modules"].items()
    }
    attributes["_buffers"] = {
        name: buffer.clone() if has_own_buffers and buffer is not None else buffer
        for name, buffer in attributes["_buffers"].items()
    }
    return replica
