"""Where thinwire meets an unedited script: its outermost calls of modules, and its backward."""

from __future__ import annotations

import contextlib
import functools
import inspect
import sys
import traceback
from collections.abc import Callable, Iterator
from typing import Any, Protocol

import torch
from torch import nn
from torch.compiler import is_dynamo_compiling

from thinwire._base.importing import when_imported
from thinwire._base.patching import patch, substitute, this_thread
from thinwire._base.torch_internals import is_transformed, never_compile_frame
from thinwire.share._script.adapters import weights_of
from thinwire.share._script.devices import is_capturing
from thinwire.share._script.globals import is_of_script
from thinwire.share._script.trees import tensors_of

OnCall = Callable[[nn.Module, Callable[..., Any], tuple[Any, ...], dict[str, Any]], Any]
"""Gets the module, a function that calls it plainly, and the arguments. Returns the output."""

OnBackward = Callable[[Callable[[], Any], dict[str, Any]], Any]
"""Gets a function that runs the pass, and the pass's arguments by name. Returns its result."""

Pause = Callable[[], contextlib.AbstractContextManager[None]]
"""Gives `Watcher.paused`."""

_MAX_SELF_TESTS = 4
_OURS = ("torch", "thinwire")


class Shortcut(Protocol):
    """While it is on, it is asked first. What it takes reaches none of a watcher's functions."""

    is_on: bool

    def takes_call(self, module: nn.Module) -> bool:
        """Whether an outermost call is to be a plain one."""
        ...

    def takes_pass(self) -> bool:
        """Whether `run_pass` is to make a backward pass."""
        ...

    def run_pass(self, loss: torch.Tensor, run: Callable[[], Any]) -> Any:
        """Run a backward pass from one tensor, and return its result."""
        ...


class Watcher:
    """Routes a script's training passes to two functions, until `close`.

    A training call is an outermost call, with gradients on, of a module that has trained
    parameters. Only the first thread that trains is watched, and nothing inside the two functions.
    `on_other_call` gets the other outermost calls, except those of a lone module without weights.

    A library may test a kernel by a backward pass while it loads, as Unsloth does. So the first few
    passes before any optimizer exists don't count, unless the script runs one through a module.
    Neither does anything that is captured into a card's graph.
    """

    def __init__(
        self,
        on_call: OnCall,
        on_backward: OnBackward,
        on_other_call: OnCall | None = None,
        shortcut: Shortcut | None = None,
    ):
        self._shortcut = shortcut
        self._on_other_call = on_other_call
        self._on_call = on_call
        self._on_backward = on_backward
        self._process = this_thread()[0]
        self._thread: tuple[int, int] | None = None
        self.is_paused = False
        self._has_called = False
        self._self_tests_left = _MAX_SELF_TESTS
        self._patches = [
            patch("torch.optim.Optimizer.__init__", self._note_optimizer),
            self._route("torch.autograd.backward", torch.autograd.backward, self._backward),
            self._route("torch.autograd.grad", torch.autograd.grad, self._backward),
            self._route("torch.nn.Module.__call__", nn.Module.__call__, self._call),
        ]

    def close(self) -> None:
        """Leave torch as it was."""
        self.is_paused = True
        while self._patches:
            self._patches.pop()()

    @contextlib.contextmanager
    def paused(self) -> Iterator[None]:
        """Route nothing for a while."""
        before = self.is_paused
        self.is_paused = True
        try:
            yield
        finally:
            self.is_paused = before

    def _route(
        self, target: str, plain: Callable[..., Any], around: Callable[..., Any]
    ) -> Callable[[], None]:
        @functools.wraps(plain)
        def routed(*args: Any, **kwargs: Any) -> Any:
            if is_dynamo_compiling() or self.is_paused or self._is_foreign():
                return plain(*args, **kwargs)
            self.is_paused = True  # as `paused` does, which would take longer
            try:
                return around(plain, args, kwargs)
            finally:
                self.is_paused = False

        # Otherwise all compiled modules would share this frame's limit of recompilations.
        frames = (routed, Watcher._is_foreign, is_transformed)
        when_imported("torch._dynamo", lambda _: [never_compile_frame(f) for f in frames])
        return substitute(target, routed)

    def _is_foreign(self) -> bool:
        if is_transformed():
            return True
        caller = this_thread()
        return caller != self._thread if self._thread else caller[0] != self._process

    def _call(self, plain: Callable[..., Any], args: Any, kwargs: dict[str, Any]) -> Any:
        module = args[0]
        own = vars(module)
        # A loss or a transform has no weights and no adapter, and may be called for each sample.
        # A traced module keeps its tables elsewhere.
        if not (own.get("_parameters", True) or own.get("_modules", True) or "forward" in own):
            return plain(*args, **kwargs)
        shortcut = self._shortcut
        if shortcut and shortcut.is_on and shortcut.takes_call(module):
            return plain(*args, **kwargs)
        weight = _trained_parameter(module) if torch.is_grad_enabled() else None
        on_call = self._on_other_call if weight is None else self._on_call
        self._has_called |= weight is not None
        if on_call is None or (weight is not None and is_capturing(weight.device)):
            return plain(*args, **kwargs)
        return on_call(module, functools.partial(plain, module), args[1:], kwargs)

    def _backward(self, plain: Callable[..., Any], args: Any, kwargs: dict[str, Any]) -> Any:
        shortcut = self._shortcut
        if shortcut and shortcut.is_on and args and type(loss := args[0]) is torch.Tensor:
            if not loss.is_cpu and is_capturing(loss.device):
                return plain(*args, **kwargs)
            if shortcut.takes_pass():
                return shortcut.run_pass(loss, lambda: plain(*args, **kwargs))
        named = dict(zip(_parameters_of(plain), args, strict=False)) | kwargs
        roots = tensors_of([named.get("tensors"), named.get("outputs")])
        if self._is_self_test() or (roots and is_capturing(roots[0].device)):
            return plain(*args, **kwargs)
        self._thread = this_thread()
        return self._on_backward(lambda: plain(*args, **kwargs), named)

    def _note_optimizer(self, plain: Callable[..., None], /, *args: Any, **kwargs: Any) -> None:
        plain(*args, **kwargs)
        # A waiting joiner makes one that trains nothing, only for its imports.
        if any(x.requires_grad for group in args[0].param_groups for x in group["params"]):
            self._self_tests_left = 0

    def _is_self_test(self) -> bool:
        if self._self_tests_left and self._has_called:
            names = (
                frame.f_globals.get("__name__", "")
                for frame, _ in traceback.walk_stack(sys._getframe())
            )
            caller = next((x for x in names if x.partition(".")[0] not in _OURS), None)
            if is_of_script(caller):
                self._self_tests_left = 0
        self._has_called = False
        if not self._self_tests_left:
            return False
        self._self_tests_left -= 1
        return True


def _trained_parameter(module: nn.Module) -> nn.Parameter | None:
    return next((param for param in weights_of(module) if param.requires_grad), None)


@functools.cache
def _parameters_of(function: Callable[..., Any]) -> list[str]:
    return list(inspect.signature(function).parameters)
