"""Tensors that stand in for the weights, gradient and momentum of a layer that workers update.

They have the right shape and no memory. An operation on one fetches the value, and writes it back
if it changed. A gradient stays in factors, so it can be read, scaled and zeroed, and nothing else.
"""

from __future__ import annotations

import math
import warnings
from collections.abc import Callable
from functools import partial
from typing import Any, NoReturn, Self

import torch
from torch import nn

from thinwire._base.torch_internals import storage_id, tree_leaves, tree_map_only, version
from thinwire.coded._share import Factors
from thinwire.coded._weights import CodedWeights
from thinwire.errors import InputError

_SHAPE = ("size", "dim", "ndimension", "numel", "nelement", "element_size", "__len__")
_METADATA = (*_SHAPE, "is_floating_point", "is_complex", "requires_grad_", "__get__", "__set__")
_VIEWS = ("T", "mT", "H", "mH", "real")
_POWERS = {"mul_": 1, "__imul__": 1, "div_": -1, "__idiv__": -1, "__itruediv__": -1}
_NONLINEAR = "changing a gradient other than by scaling it in place (clipping by value, noise)"


def refuse(what: str, *_: object) -> NoReturn:
    """Raise the error for something that needs the whole weights at the master."""
    raise InputError(
        f"coded layers with update='workers' don't support {what}. "
        "Make the layers with update='master'"
    )


class Remote(torch.Tensor):
    """A tensor whose value `read` returns and `write` replaces.

    If it has a `recall`, any use of its value calls that instead, which makes it a plain tensor.
    """

    recall: Callable[[Remote], None] | None = None
    read: Callable[[], torch.Tensor]
    write: Callable[[torch.Tensor], None]

    @classmethod
    def of(
        cls, like: Any, read: Callable[[], torch.Tensor], write: Callable[[torch.Tensor], None]
    ) -> Self:
        """With the shape and dtype of `like`, and its device if it is a tensor."""
        device = like.device if isinstance(like, torch.Tensor) else "cpu"
        nan = torch.tensor(math.nan, device=device).to(like.dtype)
        self = nan.expand(like.shape).as_subclass(cls)
        self.read, self.write = read, write
        return self

    def value(self) -> torch.Tensor:
        """A plain copy."""
        found = self.read()
        with torch.inference_mode(False):  # inference tensors don't count their changes
            copy = found.to("cpu", self.dtype, copy=True)
        if self.requires_grad:
            what = "a loss that uses the weights outside their layer (weight_decay= works)"
            copy.requires_grad_().register_hook(partial(refuse, what))
        return copy

    def detach(self) -> torch.Tensor:
        if _recalled(self):
            return self.detach()
        return Remote.of(self, lambda: self.read().detach(), self.write)

    def _assign(self, value: torch.Tensor) -> None:
        if isinstance(value, Remote) and value.write is self.write:  # as after `x.data *= 2`
            return
        if _recalled(self):
            self.data = value
        else:
            self.write(value.detach().clone())

    data: Any = property(lambda self: self.detach(), _assign)

    def __repr__(self, *, tensor_contents: Any = None) -> str:
        if _recalled(self):
            return repr(self)
        return f"<coded tensor of shape {tuple(self.shape)}: .clone() fetches it>"

    def __deepcopy__(self, memo: Any) -> torch.Tensor:
        if _recalled(self):
            return self.__deepcopy__(memo)
        value = self.value().detach()
        return nn.Parameter(value, self.requires_grad) if isinstance(self, nn.Parameter) else value

    def __reduce_ex__(self, proto: Any) -> Any:
        plain = self if _recalled(self) else self.__deepcopy__({})
        return plain.__reduce_ex__(proto)

    @classmethod
    def __torch_function__(cls, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        name = func.__name__
        if name in _METADATA and not (name == "__get__" and func.__self__.__name__ in _VIEWS):
            return super().__torch_function__(func, types, args, kwargs or {})
        if _recalled(*tree_leaves((args, kwargs))):
            return func(*args, **(kwargs or {}))
        if name.startswith("register_"):
            refuse("hooks on the weights")
        fetched: list[tuple[Remote, torch.Tensor, int]] = []

        def fetch(remote: Remote) -> torch.Tensor:
            fetched.append((remote, copy := remote.value(), version(copy)))
            return copy

        def guard(result: torch.Tensor) -> torch.Tensor:
            for remote, copy, before in fetched:
                if result is copy and version(copy) != before:
                    return remote
                if not result.is_sparse and storage_id(result) == storage_id(copy):
                    return Remote.of(result, lambda: result, partial(refuse, "writing to a view"))
            return result

        args, kwargs = tree_map_only(Remote, fetch, (args, kwargs or {}))
        results = func(*args, **kwargs)
        for remote, copy, before in fetched:
            if version(copy) != before:
                remote.write(copy.detach())
        return tree_map_only(torch.Tensor, guard, results)


def _recalled(*values: object) -> bool:
    """Make those stand-ins plain that have a `recall`, and say whether there were any."""
    any_recalled = False
    for value in values:
        if isinstance(value, Remote) and value.recall is not None:
            value.recall(value)
            any_recalled = True
    return any_recalled


class Gradient(Remote):
    """`scale` times the summed products of `factors`; `applied` once a step has used it."""

    coded: CodedWeights
    factors: Factors
    scale: float = 1.0
    applied: bool = False

    def value(self) -> torch.Tensor:
        with torch.inference_mode(False):
            return (super().value() * self.scale).detach()

    def detach(self) -> torch.Tensor:
        return self

    def length(self) -> float:
        """The 2-norm."""
        return abs(self.scale) * math.sqrt(abs(self.coded.squared_norm(self.factors)))

    @classmethod
    def __torch_function__(cls, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        given: list[Any] = list(args) or [None]
        name, (first, *rest) = func.__name__, given
        options = {k: v for k, v in (kwargs or {}).items() if v is not None and v is not False}
        scalar = len(rest) == 1 and not options and _is_scalar(rest[0])
        if name == "_amp_foreach_non_finite_check_and_unscale_":  # GradScaler
            found_inf, inverse = rest
            for grad in first:
                if not isinstance(grad, Gradient):
                    func([grad], *rest)
                elif math.isfinite(grad.length()):
                    grad.mul_(inverse)
                else:
                    found_inf.fill_(1.0)
            return None
        if name == "_foreach_mul_" and scalar:
            return [grad.mul_(*rest) for grad in first]
        if isinstance(first, Gradient):
            if name == "zero_":
                first.factors[:], first.scale, first.applied = [], 1.0, False
                return first
            if name in _POWERS and scalar:
                first.scale *= float(rest[0]) ** _POWERS[name]
                return first
            two = rest in ([], [2]) if name in ("norm", "linalg_vector_norm") else False
            if two and options in ({}, {"p": 2}, {"p": "fro"}):
                return torch.tensor(first.length(), dtype=first.dtype, device=first.device)
        return super().__torch_function__(func, types, args, kwargs)


def _is_scalar(value: object) -> bool:
    return value.numel() == 1 if isinstance(value, torch.Tensor) else isinstance(value, int | float)


class RemoteWeight(Remote, nn.Parameter):  # pyright: ignore[reportIncompatibleMethodOverride]
    """A layer's parameter. `momentum` is the optimizer's buffer that the workers hold now."""

    coded: CodedWeights
    gradient: Gradient | None = None
    momentum: Remote | None = None

    def _set_grad(self, grad: torch.Tensor | None) -> None:
        if grad is None:
            self.gradient = None
        elif grad is not self.gradient:
            refuse(_NONLINEAR)

    grad: Any = property(lambda self: self.gradient, _set_grad)

    def accumulate(self, pair: tuple[torch.Tensor, torch.Tensor]) -> None:
        """Add the input and error of a backward pass to the gradient."""
        if (grad := self.gradient) is None:
            factors: Factors = []
            read = partial(self.coded.gradient, factors)
            grad = self.gradient = Gradient.of(self, read, partial(refuse, _NONLINEAR))
            grad.coded, grad.factors = self.coded, factors
            grad.recall = self.recall
        if grad.applied:
            warnings.warn(
                "no zero_grad() since the last step(): the gradients add up, and each step sends "
                "the coded layers' earlier inputs again",
                stacklevel=4,
            )
        if grad.scale != 1:
            grad.factors[:], grad.scale = [(x, e * grad.scale) for x, e in grad.factors], 1.0
        grad.factors.append(pair)
