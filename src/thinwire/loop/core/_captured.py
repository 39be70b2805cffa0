"""What happens if a script captures a part of its training step in a CUDA graph.

A replay runs none of the script's Python. So no method would hear of its passes and steps, and each
rank would train by itself, or on gradients that nobody has zeroed. Graphs inside the model's passes
are no such part: `make_graphed_callables` and `torch.compile` replay them from Python.
"""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Sequence
from typing import NoReturn

import torch
from torch import nn
from torch.nn.parallel import DistributedDataParallel

from thinwire._base import captures
from thinwire.errors import InputError
from thinwire.loop.launch import current_launch
from thinwire.loop.observer._calls import Forward, Kind
from thinwire.loop.observer._listeners import Listener
from thinwire.loop.observer._model_hooks import members
from thinwire.loop.observer._observer import observer

CAPTURED_STEP = "captures a training step in a CUDA graph, whose replays no method can follow"


def refuse_captured_step() -> NoReturn:
    """Have the launcher start the script again without a method, or else raise an InputError."""
    advice = current_launch().on_captured_step()
    raise InputError(
        f"the script {CAPTURED_STEP}. Capture only the model, by torch.cuda.make_graphed_callables "
        f'or torch.compile(mode="reduce-overhead"). {advice}'.strip()
    )


def guard_passes(model: nn.Module) -> Callable[[], None]:
    """Refuse the capture of a training pass of this model. Returns how to stop."""

    def on_pass(forward: Forward) -> None:
        module = forward.module
        if isinstance(module, DistributedDataParallel):
            # In either mode, DDP would exchange the gradients of this pass.
            module, trains = module.module, forward.has_gradients
        else:
            trains = forward.kind is Kind.TRAINING
        if trains and module in members(model):
            refuse_captured_step()

    return observer.captured_pass.listen(Listener.METHOD, on_pass)


def guard_updates(params: Callable[[], Sequence[torch.Tensor]]) -> Callable[[], None]:
    """Refuse a graph that adds to these parameters' gradients or steps them, also one that has been
    captured before. Returns how to stop."""

    def check() -> None:
        if captures.are_trained_by_graph(params()):
            refuse_captured_step()

    check()
    undo = contextlib.ExitStack()
    captures.on_training.append(check)
    undo.callback(captures.on_training.remove, check)
    return undo.close
