"""Gives a script a launcher's method: sets the launch context, and adds the line if it has none."""

from __future__ import annotations

import contextlib
import functools
import importlib
import json
import os
import random
import shutil
import weakref
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import numpy as np
import torch
from torch import nn
from torch.nn.parallel import DistributedDataParallel

from thinwire._base.flat import digest
from thinwire._base.torch_internals import patch
from thinwire.loop import ddp_hook, log
from thinwire.loop._ddp_base import open_hooks
from thinwire.loop.launch import Launch, set_launch
from thinwire.methods import load_method
from thinwire.run._frameworks import LIGHTNINGS, redirect_outputs, when_imported
from thinwire.run.settings import MethodSpec

NEEDS_DISTRIBUTE = (
    "compare needs a script that calls tw.distribute(model, optimizer), or that trains with "
    "DistributedDataParallel, Transformers' Trainer, Lightning, Accelerate or Fabric. For a plain "
    "loop, see docs/guides/own_loop.md"
)

_VARIABLE = "THINWIRE_IMPOSED"
_OUTPUT = "output"


@contextlib.contextmanager
def imposing(method: str, start: Path) -> Iterator[None]:
    """Ranks that are started within use this method.

    Args:
        method: as `MethodSpec.parse` reads it.
        start: where rank 0 writes a digest of the weights that its training starts from.
            Trainers save beside it.
    """
    start.unlink(missing_ok=True)
    shutil.rmtree(start.with_name(_OUTPUT), ignore_errors=True)  # of a run that was stopped
    os.environ[_VARIABLE] = json.dumps([method, str(start.absolute())])
    try:
        yield
    finally:
        del os.environ[_VARIABLE]


def impose(rank: int) -> None:
    """Called in a rank's process before the script; does nothing outside a comparison."""
    if _VARIABLE not in os.environ:
        return
    text, file = json.loads(os.environ.pop(_VARIABLE))
    spec, start = MethodSpec.parse(text), Path(file)
    load_method(spec.name)  # while the working folder is on the path
    _Imposed(spec, start if rank == 0 else None).install()
    redirect_outputs(start.with_name(_OUTPUT))
    # A script without seeds of its own still gives every method the same model and data.
    for seed in (torch.manual_seed, np.random.seed, random.seed):
        seed(rank)


class _Imposed:
    """The patches of one rank's process.

    Args:
        spec: the method.
        start: see `imposing`; None on other ranks than 0.
    """

    def __init__(self, spec: MethodSpec, start: Path | None):
        self._spec = spec
        self._start = start
        self._hooked: weakref.WeakSet[nn.Module] = weakref.WeakSet()
        self._logs_loss = False

    def install(self) -> None:
        """Patch torch now, and frameworks when the script imports them."""
        spec = self._spec
        set_launch(Launch(method=spec.name, settings=spec.settings, on_start=self._note_start))
        self._hook_at_first_step()
        self._log_losses()
        when_imported("transformers.trainer", functools.partial(_add_callback, "transformers"))
        for name in LIGHTNINGS:
            when_imported(f"{name}.trainer.trainer", functools.partial(_add_callback, "lightning"))

    def _hook_at_first_step(self) -> None:
        """By then the script has made its optimizer, and has hooked the model if it ever will."""

        @torch.compiler.disable
        def hook(ddp: DistributedDataParallel) -> None:
            if torch.is_grad_enabled() and ddp not in self._hooked:
                ddp_hook(ddp)
                self._logs_loss = True

        def hooked_forward(forward: Any, ddp: Any, *args: Any, **kwargs: Any) -> Any:
            hook(ddp)
            return forward(ddp, *args, **kwargs)

        patch("nn.parallel.DistributedDataParallel.__call__", hooked_forward)

    def _log_losses(self) -> None:
        """A script that doesn't know thinwire logs nothing: take what it calls `backward` on."""

        def noting_scale(scale: Any, scaler: Any, outputs: Any) -> Any:
            scaled = scale(scaler, outputs)
            if isinstance(scaled, torch.Tensor):
                vars(scaled)["_unscaled"] = outputs.detach()
            return scaled

        def logging_backward(backward: Any, loss: torch.Tensor, *args: Any, **kwargs: Any) -> None:
            backward(loss, *args, **kwargs)
            if self._logs_loss and open_hooks and loss.numel() == 1 and not loss.is_meta:
                log(loss=vars(loss).get("_unscaled", loss))

        patch("GradScaler.scale", noting_scale)
        patch("Tensor.backward", logging_backward)

    def _note_start(self, model: nn.Module) -> None:
        self._hooked.update(model.modules())
        if self._start is not None and not self._start.exists():
            trained = (p.detach().flatten() for p in model.parameters() if p.requires_grad)
            self._start.write_text(" ".join(map(digest, trained)))


def _add_callback(integration: str, module: Any) -> None:
    """Give a Trainer the callback when it begins to train, unless it has one by then."""
    verb = "train" if integration == "transformers" else "fit"
    train = getattr(module.Trainer, verb)

    @functools.wraps(train)
    def with_callback(trainer: Any, *args: Any, **kwargs: Any) -> Any:
        ours = importlib.import_module(f"thinwire.integrations.{integration}").ThinwireCallback
        callbacks = getattr(trainer, "callback_handler", trainer).callbacks
        if not any(isinstance(callback, ours) for callback in callbacks):
            callbacks.append(ours())
        if integration == "transformers" and trainer.args.eval_strategy != "no":
            trainer.args.eval_on_start = True  # the target is a share of the fall from this loss
        return train(trainer, *args, **kwargs)

    setattr(module.Trainer, verb, with_callback)
