"""Sees that a script uses a model's weights, by whatever method, submodule or function.

`module.weight` looks the parameter up in a dict of the module. Between two training passes that
dict is replaced by one which tells of each look-up, so the passes themselves run on plain modules.
Hooks on all submodules would slow each pass, break a compiler's graphs, and miss a functional use.

`parameters()` and `state_dict()` go through the dict without a look-up. So a moving average, a
logged norm or a load is no use of the weights.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Callable
from typing import Any

import torch
from torch import nn

from thinwire._base.captures import is_capturing
from thinwire._base.patching import this_thread
from thinwire._base.torch_internals import PARAMETERS, never_compile
from thinwire.loop.observer._calls import Kind, kind_of_pass, may_train
from thinwire.loop.observer._compiler import uncompiled


class _Parameters(dict[str, Any]):
    """Stands in for a module's dict of parameters."""

    __slots__ = ("on_read",)
    on_read: Callable[[torch.Tensor], None]

    def __getitem__(self, name: str) -> Any:
        param = dict.__getitem__(self, name)
        if param is not None and not torch.compiler.is_compiling():
            self.on_read(param)
        return param

    def __reduce_ex__(self, _: Any) -> Any:
        """A copy or a file of the model gets a class that `torch.load` accepts."""
        return OrderedDict, (), None, None, iter(self.items())


never_compile(_Parameters.__getitem__)  # a graph may still inline it


def _copy(source: dict[str, Any], target: dict[str, Any]) -> None:
    # A loop of the script over `parameters()` may be inside the target, which must keep its size.
    target.update(source)
    if len(target) != len(source):  # a parameter has been removed
        target.clear()
        target.update(source)


class Reads:
    """Tells of the uses of one model's weights, from `start` until `stop`.

    Args:
        model: The model. Its mode gives the kind of a use, whatever the mode of a submodule is.
        listener: Gets that kind before the weight is used. It hears only of the first of several
            uses of one kind, and only of those in the thread that has made this object.
    """

    def __init__(self, model: nn.Module, listener: Callable[[Kind], None]):
        self._model = model
        self._listener = listener
        self._thread = this_thread()
        self._is_started = False
        self._last_modes: tuple[bool, bool] | None = None
        self._dicts: list[tuple[dict[str, Any], dict[str, Any], _Parameters]] = []
        for module in model.modules():
            plain = vars(module).get(PARAMETERS)
            # TorchScript has no dict, and another model's watch may have a shared module.
            if plain and type(plain) in (dict, OrderedDict):
                watched = _Parameters()
                watched.on_read = self._on_read
                self._dicts.append((vars(module), plain, watched))

    @property
    def is_watching(self) -> bool:
        """Whether the caller's use of a weight would be told."""
        return self._is_started and this_thread() == self._thread and not is_capturing()

    def start(self) -> None:
        """Tell of the next use, whatever its kind is."""
        self._last_modes = None
        if self._is_started:
            return
        self._is_started = True
        for attributes, plain, watched in self._dicts:
            if attributes[PARAMETERS] is plain:
                _copy(plain, watched)
                attributes[PARAMETERS] = watched

    def stop(self) -> None:
        """Give the modules their own dicts back, with what the script has changed meanwhile."""
        if not self._is_started:
            return
        self._is_started = False
        for attributes, plain, watched in self._dicts:
            if attributes[PARAMETERS] is watched:
                _copy(watched, plain)
                attributes[PARAMETERS] = plain

    def before_compiled(self) -> None:
        """Compiled code is called, which takes its weights without a look-up. While the model is
        in eval mode, that code most likely evaluates it."""
        if self._is_started and not self._model.training:
            self._tell()
            self.stop()  # or the code would be compiled once for each class of dict

    @uncompiled
    def _on_read(self, param: torch.Tensor) -> None:
        modes = self._model.training, may_train()
        if modes == self._last_modes:
            return
        is_training, has_gradients = modes
        # Scripts clamp or log a temperature, and train through a frozen critic.
        if (is_training and param.numel() == 1) or (has_gradients and not param.requires_grad):
            return
        self._tell()

    def _tell(self) -> None:
        if self.is_watching:
            self._last_modes = self._model.training, may_train()
            self._listener(kind_of_pass(self._model))
