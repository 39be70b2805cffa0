"""Checks on a model's first batch that its coded layers give the gradients of plain ones.

Two copies of the model run, so the model's own buffers, gradients and random numbers stay as they
are. The first copy sends its products to the workers. The second computes them itself, compares,
and goes on with the first one's values. Otherwise a rounding error could switch a ReLU, and the
gradients would differ for a harmless reason.
"""

from __future__ import annotations

import copy
import functools
import math
import random
import warnings
from collections import deque
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import contextmanager
from functools import partial
from typing import Any, NoReturn

import numpy as np
import torch
from torch import nn

from thinwire._base.devices import current_accelerator
from thinwire._base.torch_internals import tree_leaves, tree_map_only
from thinwire.coded.layer import AbstractCodedLayer
from thinwire.coded.master import Master
from thinwire.errors import InputError
from thinwire.seeds import generator_for

_TOLERANCE = 1e-3
"""Of a tensor's relative error, where the number format and the code don't need more."""
_NEGLIGIBLE = 0.01
"""A gradient is judged as if it had at least this share of the largest one's norm. Some are zero
but for rounding, such as that of a bias before a batch norm."""

_Forward = Callable[[torch.Tensor], torch.Tensor]
_Backward = Callable[[torch.Tensor], object]


def do_nothing(*_: object) -> None:
    """A hook that, unlike a lambda, can be pickled."""


class FirstBatchCheck:
    """A hook of the model. It removes itself after the first call with gradients that passes."""

    def __init__(self, model: nn.Module, master: Master, layers: Iterable[AbstractCodedLayer]):
        self._master, self._layers = master, list(layers)
        self._handle = model.register_forward_pre_hook(self, prepend=True, with_kwargs=True)

    def __reduce__(self) -> tuple[Any, ...]:
        """A copy of the model has plain layers, and needs no check."""
        return partial, (do_nothing,)

    def __call__(self, model: nn.Module, args: Any, kwargs: Any) -> None:
        if not torch.is_grad_enabled():
            return
        layers = {name: x for name, x in model.named_modules() if x in self._layers}
        try:
            skipped = compare(model, self._master, layers, (args, kwargs), self._master.backward)
        except MismatchError as error:
            raise InputError(
                f"{error}. code_layers(..., check=False) trains all the same"
            ) from None
        if skipped:
            warnings.warn(f"{skipped}. code_layers(..., check=False) silences this", stacklevel=1)
        self._handle.remove()


class MismatchError(InputError):
    """The coded model doesn't compute what the plain one does."""


def compare(
    model: nn.Module,
    master: Master,
    layers: Mapping[str, Any],
    inputs: Any,
    backward: _Backward,
) -> str:
    """Check the coded layers on one batch. Blocks.

    Args:
        model: The model, whose copies have plain layers.
        master: Announces the result.
        layers: The coded layers, by their names in the model.
        inputs: The positional and the keyword arguments of the model's call.
        backward: Runs a loss's backward pass through the coded layers.

    Returns:
        Why nothing could be compared, or "" if the check has passed.

    Raises:
        MismatchError: an output or a gradient differs.
    """
    try:
        plain = copy.deepcopy((model, tree_map_only(torch.Tensor, _as_leaf, inputs)))
    except (RuntimeError, TypeError, InputError) as error:
        return _skipped(f"the model or its inputs can't be copied ({error})")
    return _Comparison(master, layers, backward).run(copy.deepcopy(plain), plain)


class _Comparison:
    def __init__(self, master: Master, layers: Mapping[str, Any], backward: _Backward):
        self._master, self._layers = master, layers
        self._backward = backward
        self._outputs: dict[str, deque[torch.Tensor]] = {name: deque() for name in layers}
        self._tolerance = max(_tolerance(layer) for layer in layers.values()) if layers else 0.0

    def run(self, coded: tuple[nn.Module, Any], plain: tuple[nn.Module, Any]) -> str:
        """Each argument is a copy of the model with plain layers, and of its inputs."""
        for name, layer in self._layers.items():
            sending, computing = coded[0].get_submodule(name), plain[0].get_submodule(name)
            sending.forward = partial(self._record, name, layer.for_copy(sending).forward)
            computing.forward = partial(self._replay, name, computing.forward, layer.coded.dtype)
        pending = list(self._master.calls)
        try:
            ours = _gradients(*coded, self._backward)
        finally:
            self._master.calls[:] = [call for call in self._master.calls if call in pending]
        theirs = _gradients(*plain, torch.Tensor.backward)
        if not theirs:
            return _skipped("the model returns no tensor that has a gradient")
        floor = _NEGLIGIBLE * max(_norm(grad) for grad in theirs.values())
        errors = {name: _error(ours.get(name), grad, floor) for name, grad in theirs.items()}
        worst = max(errors, key=errors.__getitem__)
        if errors[worst] > self._tolerance:
            _refuse(
                f"the gradient of {worst} is off by {errors[worst]:.1%}. master.backward runs in "
                "parts, so a hook or an autograd.Function that clips or normalizes gradients on "
                "their way can cause this"
            )
        self._master.announce(
            f"first batch: all gradients are within {errors[worst]:.0e} of the plain model's"
        )
        return ""

    def _record(self, name: str, forward: _Forward, x: torch.Tensor) -> torch.Tensor:
        output = forward(x)
        self._outputs[name].append(output.detach().clone())
        return output

    def _replay(
        self, name: str, forward: _Forward, dtype: torch.dtype, x: torch.Tensor
    ) -> torch.Tensor:
        with torch.autocast(x.device.type, enabled=False):
            output = forward(x.to(dtype))
        recorded = self._outputs[name].popleft() if self._outputs[name] else None
        if recorded is None or _error(recorded, output.detach(), 0.0) > self._tolerance:
            _refuse(
                f"the output of {name} differs. A worker may be faulty (see Master.audit), or the "
                "model may not compute the same twice from the same random seeds"
            )
        return recorded + (output - output.detach())


def _tolerance(layer: AbstractCodedLayer) -> float:
    weights, device = layer.coded, current_accelerator()
    kinds = ["cpu"] if device is None else ["cpu", device.type]
    dtypes = [torch.get_autocast_dtype(kind) for kind in kinds if torch.is_autocast_enabled(kind)]
    codes = [code for code in (weights.by_row, weights.by_column) if code is not None]
    return max(
        _TOLERANCE,
        *(16 * torch.finfo(dtype).eps for dtype in [weights.dtype, *dtypes]),
        *(100 * code.predicted_error(weights.dtype) for code in codes),
    )


def _gradients(model: nn.Module, inputs: Any, backward: _Backward) -> dict[str, torch.Tensor]:
    """By name, those of a random linear function of all that the model returns."""
    model.zero_grad()
    generator = generator_for(0, "first batch")
    with _random_states_kept(model):
        outputs = [x for x in tree_leaves(model(*inputs[0], **inputs[1])) if _has_gradient(x)]
        terms = [
            (x.real * torch.randn(x.shape, generator=generator, device="cpu").to(x.device)).sum()
            for x in outputs
        ]
        if terms:
            backward(functools.reduce(torch.add, terms))
    leaves = {f"input {i}": x for i, x in enumerate(tree_leaves(inputs)) if _has_gradient(x)}
    leaves |= dict(model.named_parameters())
    return {name: x.grad.to_dense() for name, x in leaves.items() if x.grad is not None}


@contextmanager
def _random_states_kept(model: nn.Module) -> Iterator[None]:
    cards = list(dict.fromkeys(param.device for param in model.parameters() if not param.is_cpu))
    python, numpy = random.getstate(), np.random.get_state()
    try:
        with torch.random.fork_rng(cards, device_type=cards[0].type if cards else "cuda"):
            yield
    finally:
        random.setstate(python)
        np.random.set_state(numpy)


def _as_leaf(x: torch.Tensor) -> torch.Tensor:
    return x.detach().requires_grad_(x.requires_grad)


def _has_gradient(value: object) -> bool:
    return isinstance(value, torch.Tensor) and value.requires_grad


def _norm(x: torch.Tensor) -> float:
    return float(x.abs().float().norm())


def _error(ours: torch.Tensor | None, theirs: torch.Tensor, floor: float) -> float:
    """Relative to the norm of `theirs` or to `floor`; 0 where even the plain model overflows."""
    scale = max(_norm(theirs), floor)
    if not 0 < scale < math.inf:
        return 0.0
    if ours is None or ours.shape != theirs.shape or not ours.isfinite().all():
        return 1.0
    return _norm(ours - theirs) / scale


def _refuse(reason: str) -> NoReturn:
    raise MismatchError(
        f"the coded model doesn't compute what the plain model does on the first batch: {reason}"
    )


def _skipped(reason: str) -> str:
    return f"the coded layers' gradients were not compared with the plain model's, because {reason}"
