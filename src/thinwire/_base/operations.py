"""Operations of a model's passes: counted while they run, or on a copy that has no data."""

from __future__ import annotations

import contextlib
import copy
import functools
import math
import re
from collections import Counter
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import Any, NamedTuple

import torch
from torch import nn

from thinwire._base.flat import Layer
from thinwire._base.passes import PRODUCTS
from thinwire._base.torch_internals import (
    HOOK_TABLES,
    TorchDispatchMode,
    operator_packet,
    tree_leaves,
    tree_map_only,
)

_KINDS = {
    "convolution": "conv",
    "attention": "attention",
    "recurrent": "rnn|lstm",
}
"""Kinds of products by patterns of their names; the others are "matmul"."""

_MEMORY_KINDS = {
    "": "empty|_unsafe_view|_local_scalar|record_function",
    "random": "bernoulli|dropout|^rand|^normal|^uniform",
    "function": "softmax|gelu|silu|mish|softplus|^(tanh|sigmoid|exp|log|erf|sin|cos|elu)_?$",
    "norm": "(batch|layer|group|rms)_norm",
    "pool": "pool|upsample",
}
"""The same of other operations, which are "elementwise" by default. "" moves no data."""

_LOOKUPS = ("embedding", "gather", "index", "index_select", "nll_loss_forward")
"""They read only as much as they return."""

_HEAVY = re.compile(r"mm$|matmul|linear$|conv(?!ert)|attention|attn|rnn|fft|cdist|svd|solve|scan")
"""Operations that are worth a warning if they have no formula."""

_LARGE_WEIGHT = 1 << 16


class FlopCount(TorchDispatchMode):
    """Counts the operations that run while it is active.

    Attributes:
        amounts: by a key of `passes.OPERATIONS`.
        uncounted: names of operations and layers whose arithmetic has no formula.
    """

    supports_higher_order_operators = True

    def __init__(self) -> None:
        super().__init__()
        self.amounts: Counter[str] = Counter()
        self.uncounted: dict[str, None] = {}

    @property
    def total(self) -> int:
        """Two for each multiply-add of matrix products, convolutions, attention and RNNs."""
        return sum(self.amounts[kind] for kind in PRODUCTS)

    def weighted(self, weights: Mapping[str, float]) -> float:
        """FLOP at the rate of a node with these `operation_weights`; without any, `total`."""
        return float(
            sum(n * weights.get(kind, kind in PRODUCTS) for kind, n in self.amounts.items())
        )

    def __torch_dispatch__(
        self, func: Any, types: Any, args: Any = (), kwargs: dict[str, Any] | None = None
    ) -> Any:
        """Run an operation and add what it costs."""
        given = kwargs or {}
        out = func(*args, **given)
        name, kind, formula = _classify(func)
        self.amounts["call"] += 1
        if formula is not None:
            self.amounts[kind] += formula(*args, **given, out_val=out)
            if kind in ("matmul", "convolution"):
                self.amounts[f"{kind}_bytes"] += _nbytes((args, out))
        elif kind:
            self.amounts[kind] += _nbytes((out if name in _LOOKUPS else args, out))
            if _HEAVY.search(name) and "flatten" not in name:
                self.uncounted[name.removesuffix("_backward")] = None
        return out

    @contextlib.contextmanager
    def checking_layers(self, model: nn.Module) -> Iterator[None]:
        """Within, a layer with a large matrix that runs no counted product is `uncounted`.

        This finds kernels that bypass torch's dispatcher.
        """
        totals: list[int] = []

        def after(layer: nn.Module, *_: Any) -> None:
            if totals.pop() == self.total:
                self.uncounted[type(layer).__name__] = None

        with contextlib.ExitStack() as hooks:
            for layer in filter(_should_multiply, model.modules()):
                if layer is not model:
                    before = layer.register_forward_pre_hook(lambda *_: totals.append(self.total))
                    hooks.enter_context(before)
                    hooks.enter_context(layer.register_forward_hook(after))
            yield


def _should_multiply(layer: nn.Module) -> bool:
    if re.search("Embed|Position|Norm|Param|Script", type(layer).__name__):
        return False
    return any(p.dim() > 1 and p.numel() >= _LARGE_WEIGHT for p in layer.parameters(recurse=False))


def _nbytes(values: Any) -> int:
    tensors = (x for x in tree_leaves(values) if isinstance(x, torch.Tensor))
    return sum(x.numel() * x.itemsize for x in tensors if x.layout == torch.strided)


@functools.cache
def _classify(func: Any) -> tuple[str, str, Callable[..., int] | None]:
    """An operation's name, its kind, and the formula of its FLOP if it is a product."""
    from torch.utils.flop_counter import flop_registry  # a quarter second that few need

    packet = operator_packet(func)
    name = packet.__name__
    formula = _FORMULAS.get(name) or flop_registry.get(packet)
    if getattr(func, "is_view", False):
        return name, "", None
    kinds, other = (_KINDS, "matmul") if formula else (_MEMORY_KINDS, "elementwise")
    return name, next((k for k, words in kinds.items() if re.search(words, name)), other), formula


def _product(x: torch.Tensor, *_: Any, out_val: Any, **__: Any) -> int:
    """Of `x` and a matrix in any packing: each result sums over a row of `x`."""
    return 2 * x.shape[-1] * sum(out.numel() for out in tree_leaves(out_val)[:1] if out is not None)


def _attention(
    query: torch.Tensor, key: torch.Tensor, value: torch.Tensor, *_: Any, **__: Any
) -> int:
    return 2 * math.prod(query.shape[:-1]) * key.shape[-2] * (key.shape[-1] + value.shape[-1])


def _recurrent(x: torch.Tensor, weights: Sequence[torch.Tensor]) -> int:
    """Each position of each sequence meets each matrix once."""
    return 2 * math.prod(x.shape[:-1]) * sum(w.numel() for w in weights if w.dim() == 2)


def convolution_backward_flops(
    grad: Sequence[int], x: Sequence[int], weight: Sequence[int], *rest: Any, **_: Any
) -> int:
    """By shapes. Each of the two gradients takes what the forward pass took. torch's own formula
    forgets the groups for the weight's: 32 times too much for 32 depthwise channels."""
    transposed, mask = rest[4], rest[7]
    pixels = math.prod((x if transposed else grad)[2:])
    return 2 * x[0] * pixels * math.prod(weight) * (bool(mask[0]) + bool(mask[1]))


_FORMULAS: dict[str, Callable[..., int]] = {
    "convolution_backward": lambda grad, x, weight, *rest, **_: convolution_backward_flops(
        grad.shape, x.shape, weight.shape, *rest
    ),
    "_scaled_dot_product_flash_attention_for_cpu": _attention,
    # Five products for the forward pass's two: it computes the scores again.
    "_scaled_dot_product_flash_attention_for_cpu_backward": (
        lambda _, *args, **__: 5 * _attention(*args) // 2
    ),
    "mkldnn_rnn_layer": lambda x, *args, **_: _recurrent(x, args[:2]),
    "mkldnn_rnn_layer_backward": lambda x, *args, **_: 2 * _recurrent(x, args[:2]),
    **dict.fromkeys(("_cudnn_rnn", "miopen_rnn"), lambda x, w, *_, **__: _recurrent(x, w)),
    **dict.fromkeys(
        ("_cudnn_rnn_backward", "miopen_rnn_backward"), lambda x, w, *_, **__: 2 * _recurrent(x, w)
    ),
    **dict.fromkeys(
        (
            *("_int_mm", "_weight_int4pack_mm", "_weight_int4pack_mm_for_cpu"),
            *("_weight_int8pack_mm", "gemm_4bit", "gemv_4bit", "int8_linear_matmul"),
            *("int8_scaled_mm", "int8_mixed_scaled_mm"),
        ),
        _product,
    ),
}
"""What torch's own table lacks, by names in torch and bitsandbytes."""


class Inputs(NamedTuple):
    """What a forward pass was called with, without data."""

    args: tuple[Any, ...]
    kwargs: dict[str, Any]

    @staticmethod
    def of(args: Sequence[Any], kwargs: Mapping[str, Any]) -> Inputs:
        """The same on the meta device."""
        given = tuple(args), dict(kwargs)
        return Inputs(
            *tree_map_only(torch.Tensor, lambda x: torch.empty_like(x, device="meta"), given)
        )


def backward_shares(
    model: nn.Module, names: Sequence[str], inputs: Inputs
) -> tuple[float, ...] | None:
    """Part of the backward pass's operations between the gradient completed before each parameter's
    own and that, counted by one forward and one backward pass of a copy without data.

    Follows from the model's shape alone: the same on every machine.

    Args:
        model: in the mode that it is trained in; left alone.
        names: of its parameters, as in `named_parameters()`.
        inputs: of its forward pass.

    Returns:
        By parameter, 0 for one that gets no gradient; their sum is 1. None where the model can't be
        run without data, or does nothing that is counted.
    """
    done: dict[str, int] = {}
    try:
        count = FlopCount()
        with _unhooked(model):  # whose owners a copy would take along
            twin = without_data(model)
        params = dict(twin.named_parameters())
        for name in names:
            params[name].register_post_accumulate_grad_hook(
                lambda _, name=name: done.__setitem__(name, count.total)
            )
        with torch.random.fork_rng(devices=[]), torch.enable_grad(), count:
            outputs = twin(*inputs.args, **inputs.kwargs)
            leaves = [x for x in tree_leaves(outputs) if _has_gradient(x)]
            loss = torch.stack([x.float().sum() for x in leaves]).sum()
            before = count.total
            loss.backward()
    except Exception:  # a user's model without data may raise anything: it goes by parameters then
        return None
    total = count.total - before
    if not total or not done:
        return None
    work, upto = dict.fromkeys(names, 0), before
    for name, ready in done.items():
        work[name] = ready - upto
        upto = ready
    work[next(reversed(done))] += count.total - upto
    return tuple(work[name] / total for name in names)


def layer_shares(
    model: nn.Module, layers: Sequence[Layer], inputs: Inputs | None
) -> tuple[float, ...]:
    """`backward_shares` of the layers of a flat vector; where they can't be had, or it isn't known
    how the model is called, in proportion to the parameters."""
    shares = None
    if inputs is not None:
        shares = backward_shares(model, [layer.name for layer in layers], inputs)
    if shares is None:
        total = sum(layer.numel for layer in layers)
        shares = tuple(layer.numel / total for layer in layers)
    return shares


def _has_gradient(leaf: Any) -> bool:
    return isinstance(leaf, torch.Tensor) and leaf.requires_grad


def without_data(model: nn.Module) -> nn.Module:
    """A copy on the meta device; the model itself is left alone, and its data are not copied.

    Raises:
        Exception: the model's, where it can't be copied.
    """
    memo: dict[int, Any] = {}
    for param in model.parameters():
        empty = torch.empty_like(param, device="meta")
        memo[id(param)] = nn.Parameter(empty, requires_grad=param.requires_grad)
    for buffer in model.buffers():
        memo[id(buffer)] = torch.empty_like(buffer, device="meta")
    return copy.deepcopy(model, memo)


@contextlib.contextmanager
def _unhooked(model: nn.Module) -> Iterator[None]:
    """Within: no module has hooks."""
    kept = [(module.__dict__, name) for module in model.modules() for name in HOOK_TABLES]
    kept = [(own, name, own[name]) for own, name in kept if own.get(name)]
    try:
        for own, name, hooks in kept:
            own[name] = type(hooks)()
        yield
    finally:
        for own, name, hooks in kept:
            own[name] = hooks
