"""Makes a compared script use the comparison's method: its line of thinwire is changed or added."""

from __future__ import annotations

import contextlib
import dataclasses
import functools
import importlib
import inspect
import json
import os
import random
import shutil
import sys
import weakref
from collections.abc import Callable, Iterator, Mapping
from pathlib import Path
from typing import Any

import numpy as np
import torch
from torch import nn
from torch.nn.parallel import DistributedDataParallel

from thinwire._base.flat import digest
from thinwire._base.torch_internals import patch
from thinwire.loop import ddp_hook, distribute, log
from thinwire.loop._ddp_base import open_hooks
from thinwire.loop._ddp_buckets import by_buckets
from thinwire.loop.ddp import hook_method
from thinwire.methods import Method, load_method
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
        self._has_callback = False
        self._logs_loss = False

    def install(self) -> None:
        """Patch thinwire and torch now, and frameworks when the script imports them."""
        for line in (distribute, ddp_hook):
            for home in ("thinwire", "thinwire.loop", line.__module__):
                setattr(sys.modules[home], line.__name__, self._with_method(line))
        self._hook_at_first_step()
        self._log_losses()
        for name in ("transformers", "lightning"):
            when_imported(f"thinwire.integrations.{name}", self._change_callback)
        when_imported("transformers.trainer", functools.partial(_add_callback, "transformers"))
        for name in LIGHTNINGS:
            when_imported(f"{name}.trainer.trainer", functools.partial(_add_callback, "lightning"))

    def _arguments(self, line: Callable[..., Any], given: dict[str, Any]) -> dict[str, Any]:
        """The script's keywords for a line of thinwire, with the compared method."""
        named = inspect.signature(line).parameters
        options = {*named, *inspect.signature(distribute).parameters}
        own = given.pop("method", named["method"].default)
        settings = {key: given.pop(key) for key in list(given) if key not in options}
        name, settings = self._spec.name, settings_for(self._spec, own, settings)
        if line is not distribute and by_buckets(hook_method(name, settings)):
            given = {key: value for key, value in given.items() if key in named}  # it takes no more
        return {**given, **settings, "method": name}

    def _with_method(self, line: Callable[..., Any]) -> Callable[..., Any]:
        @functools.wraps(line)
        def instead(model: nn.Module, *args: Any, **given: Any) -> Any:
            result = line(model, *args, **self._arguments(line, given))
            self._hooked.update(model.modules())
            self._note_start(model)
            return result

        return instead

    def _change_callback(self, module: Any) -> None:
        init = module.ThinwireCallback.__init__

        @functools.wraps(init)
        def instead(callback: Any, **given: Any) -> None:
            self._has_callback = True
            init(callback, **self._arguments(init, given))

        module.ThinwireCallback.__init__ = instead

    def _hook_at_first_step(self) -> None:
        """By then the script has made its optimizer, and has hooked the model if it ever will."""

        @torch.compiler.disable
        def hook(ddp: DistributedDataParallel) -> None:
            if torch.is_grad_enabled() and ddp not in self._hooked:
                self._hooked.add(ddp)
                self._note_start(ddp)
                if not self._has_callback:
                    ddp_hook(ddp, **self._arguments(ddp_hook, {}))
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


def counts_passes(cls: type[Method]) -> bool:
    """Whether `accumulate` describes the loop, its backward passes a step, and not the method."""
    return cls.traits.kind == "overlapped" and "accumulate" not in cls.__dataclass_fields__


def settings_for(
    spec: MethodSpec, own: str | Method, settings: Mapping[str, Any]
) -> dict[str, Any]:
    """The compared method's settings. The script's hold for the script's own method only.

    >>> [settings_for(MethodSpec.parse(m), "gtopk", {"density": 0.1})
    ...  for m in ("gtopk", "gtopk:density=0.5", "topk")]
    [{'density': 0.1}, {'density': 0.5}, {}]
    >>> [settings_for(MethodSpec.parse(m), "wfbp", {"accumulate": 2}) for m in ("ddp", "ssgd")]
    [{'accumulate': 2}, {}]
    """
    new, old = load_method(spec.name), load_method(own) if isinstance(own, str) else type(own)
    if new is old:
        fields = () if isinstance(own, str) else dataclasses.fields(own)
        return {**{f.name: getattr(own, f.name) for f in fields}, **settings, **spec.settings}
    if counts_passes(new) and counts_passes(old) and "accumulate" in settings:
        return {"accumulate": settings["accumulate"], **spec.settings}
    return dict(spec.settings)
