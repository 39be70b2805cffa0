"""Sends the products of a script's wide layers to the workers, and leaves its model as it is.

`code_layers` replaces layers, which an unedited script would notice: its optimizer exists already,
and it may pickle, export or inspect the model. Here each of the same layers gets a coded twin
outside the model, and the `forward` of the layer's class calls that twin in training.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import ExitStack
from typing import Any

import torch
from torch import nn
from torch.optim.optimizer import (
    Optimizer,
    register_optimizer_step_post_hook,
    register_optimizer_step_pre_hook,
)

from thinwire._base.patching import patch
from thinwire.coded._check import compare
from thinwire.coded._twin import Twin
from thinwire.coded._weights import CodeOptions
from thinwire.coded.convert import LARGE, wide_layers
from thinwire.coded.master import Master
from thinwire.coded.optimizer import stepping_workers
from thinwire.errors import InputError
from thinwire.wire.base import Comm

_BACKUP_STEPS = 100
_BACKUP_BYTES = 2**28
"""The inputs and errors that are kept to replay the steps since the last backup, at most."""
_TIMEOUT = 600.0
"""A product may have to wait for all weights to cross a slow link."""


class Router:
    """The coded twins of a script's layers, and the hooks that use them until `close`.

    Args:
        comm: The master's communicator. It must be able to wait inside a backward pass.
        k: The number of answers that suffice.
        options: The code, as for `code_layers`.
        say: Gets lines for the user.

    Attributes:
        twins: By plain layer.
        paused: Whether the plain layers compute for now. Change it only between steps.
        lends: Whether the workers may take over the updates.
        num_steps: The script's steps. Optimizers that take turns, as a GAN's do, count once.
        num_coded: The steps for which the workers have multiplied.
        num_lent: The steps in which the workers have updated weights.
    """

    def __init__(self, comm: Comm, k: int, options: CodeOptions, say: Callable[[str], object]):
        self.master = Master(comm, timeout=_TIMEOUT, backup_every=_BACKUP_STEPS, announce=_ignore)
        self.twins: dict[nn.Module, Twin] = {}
        self.paused = False
        self.lends = True
        self.num_steps = 0
        self.num_coded = 0
        self.num_lent = 0
        self._stepped: set[int] = set()
        self._k = k
        self._options = options
        self._say = say
        self._step = ExitStack()
        self._hooks = ExitStack()
        self._patches = self._hooks.enter_context(ExitStack())
        self._hooks.enter_context(register_optimizer_step_pre_hook(self._before_step))
        self._hooks.enter_context(register_optimizer_step_post_hook(self._after_step))

    def close(self) -> None:
        """Remove the hooks. Weights that are still lent come from the backup if they are used."""
        self._hooks.close()

    def add(self, model: nn.Module, args: Any, kwargs: Any) -> list[Twin]:
        """Code a model's wide layers, and check them on the arguments of its call. Blocks.

        Raises:
            MismatchError: the check has failed, and the layers stay plain.
        """
        twins = dict(self._new_twins(model))
        if not twins:
            return []
        self.master.announce = self._say
        try:
            if skipped := compare(model, self.master, twins, (args, kwargs), torch.Tensor.backward):
                self._say(skipped)
        except torch.OutOfMemoryError:
            self._say("the first batch was not checked: two copies of the model don't fit the GPU")
        finally:
            self.master.announce = _ignore
        self.twins |= {model.get_submodule(name): twin for name, twin in twins.items()}
        self._patch_torch()
        return list(twins.values())

    def _patch_torch(self) -> None:
        self._patches.close()
        for kind in dict.fromkeys(map(type, self.twins)):
            home = "torch.nn" if kind in (nn.Linear, nn.Conv2d) else "transformers.pytorch_utils"
            target = f"{home}.{kind.__name__}.forward"
            self._patches.enter_context(patch(target, self._forward, on=kind))
        self._patches.enter_context(patch("torch.export.export", self._export))
        if hasattr(torch.jit, "script"):  # torch 2.16 has no TorchScript
            target = "torch.jit._recursive.create_script_module"
            self._patches.enter_context(patch(target, self._export))

    def _export(self, plain: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
        """Exporters read a layer's source, and its weights' memory past the stand-ins."""
        for twin in self.twins.values():
            twin.loan.end()
        self._patches.close()
        try:
            return plain(*args, **kwargs)
        finally:
            self._patch_torch()

    def _new_twins(self, model: nn.Module) -> Iterator[tuple[str, Twin]]:
        try:  # in a list, because the model itself may be a wide layer
            wide = set(wide_layers(nn.ModuleList([model]), LARGE, _ignore).values())
        except InputError:
            return
        taken = {twin.weight for twin in self.twins.values()}
        for name, layer in model.named_modules():
            weight: Any = layer.weight if layer in wide else None
            if type(weight) is nn.Parameter and weight.is_floating_point() and weight not in taken:
                try:
                    yield name, Twin(self.master, layer, self._k, self._options)
                except InputError as error:
                    self._say(f"the layer {name} stays uncoded: {error}")

    def prepare(self) -> None:
        """Before a pass of a model: renew the backup, and replace lost workers. Blocks."""
        kept = sum(
            x.nbytes + error.nbytes
            for twin in self.twins.values()
            for factors, _ in twin.coded.updates
            for x, error in factors
        )
        self.master.backup_every = 1 if kept > _BACKUP_BYTES else _BACKUP_STEPS
        self.master.prepare()

    def _forward(
        self, plain: Callable[..., Any], layer: nn.Module, *args: Any, **kwargs: Any
    ) -> Any:
        # A recorded graph would have the workers' product as a constant.
        recording = torch.compiler.is_compiling() or getattr(torch.jit, "is_tracing", bool)()
        twin = None if recording or self.paused else self.twins.get(layer)
        if twin is None or kwargs or len(args) != 1 or not twin.fits(layer, args[0]):
            return plain(layer, *args, **kwargs)
        # For an evaluation, fetching the weights once costs less than sending every batch.
        if not (torch.is_grad_enabled() or (layer.training and twin.loan.optimizer)):
            return plain(layer, *args)
        output = twin.forward(args[0])
        kind = output.device.type
        if torch.is_autocast_enabled(kind) and output.dtype != torch.float64:
            return output.to(torch.get_autocast_dtype(kind))
        return output

    def _stepped_by(self, optimizer: Optimizer) -> list[tuple[Twin, dict[str, Any]]]:
        groups = {param: group for group in optimizer.param_groups for param in group["params"]}
        return [
            (twin, groups[twin.weight]) for twin in self.twins.values() if twin.weight in groups
        ]

    def _before_step(self, optimizer: Optimizer, args: Any, kwargs: Any) -> Any:
        stepped = self._stepped_by(optimizer)
        lends = any(twin.loan.optimizer is optimizer for twin, _ in stepped)
        closure = args[1] if len(args) > 1 else kwargs.get("closure")
        if lends and closure is not None:  # the gradients must be there before they are hidden
            with torch.enable_grad():
                loss = closure()
            args, kwargs = (optimizer, lambda: loss), {}
        for twin, group in stepped:
            twin.loan.before_step(optimizer, group)
        if any(twin.loan.optimizer for twin, _ in stepped):
            self._step.enter_context(stepping_workers(optimizer, self.master))
        return args, kwargs

    def _after_step(self, optimizer: Optimizer, *_: Any) -> None:
        self._step.close()
        has_enough = self.master.pool.has_enough()
        if not self._stepped or id(optimizer) in self._stepped:
            self._stepped.clear()
            self.num_steps += 1
            self.num_coded += has_enough and any(twin.used for twin in self.twins.values())
            self.num_lent += any(twin.loan.optimizer for twin in self.twins.values())
        self._stepped.add(id(optimizer))
        for twin, group in self._stepped_by(optimizer):
            if twin.used and has_enough and self.lends:
                twin.loan.after_step(optimizer, group)
            twin.used = False
        for twin in self.twins.values():
            twin.used &= twin.weight.requires_grad  # no optimizer has the frozen ones


def _ignore(_: str) -> None:
    """The master's lines name ranks and codes, which a script's user hasn't chosen."""
