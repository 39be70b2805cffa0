"""What a model's parts cost in time and memory, from their shapes and from how a run uses them."""

from __future__ import annotations

import math
from collections.abc import Iterable
from dataclasses import dataclass
from typing import Any

from torch import nn

from thinwire.planner.pipeline import Costs, Part, checkpointed
from thinwire.run.split._layout import Layout

_BESIDE_PRODUCTS = 1.25
"""A layer's time over that of its matrices: attention, norms and adapters come on top."""
_SCORE_BYTES = 12
"""For each score, a cross-entropy holds its log-softmax and two gradients, all in float32."""
_ADAPTER_BYTES = 16
"""An adapter's weight, its gradient and Adam's two moments, in float32."""


@dataclass(frozen=True, kw_only=True)
class Usage:
    """How a run uses its model.

    Args:
        tokens: how many tokens a batch has.
        value_bytes: the size of a value in the hidden states and in unquantized weights.
        checkpointing: whether the layers' activations are recomputed in the backward pass.
        full: whether all weights are trained, by Adam.
        adapted: otherwise, how many weights are trained before the layers, in each, and after them.
    """

    tokens: int
    value_bytes: int
    checkpointing: bool = False
    full: bool = False
    adapted: tuple[int, int, int] = (0, 0, 0)


@dataclass(frozen=True)
class _Sizes:
    """Of a part's weights: all, those in matrices that a quantizer packs, and the largest matrix.
    For each token: the products with them, and the values that enter and leave those products."""

    weights: int
    packable: int
    largest: int
    products: int
    values: int


class Shapes:
    """The sizes of a model's parts, taken before a quantizer or PEFT changes them.

    Args:
        skeleton: the model without data.
        layout: where its modules run.
        bits: how many bits a quantized weight of the layers takes; None if they aren't quantized.
    """

    def __init__(self, skeleton: Any, layout: Layout, bits: float | None):
        outer = {k: v for k, v in layout.places.items() if k not in layout.layers}
        self._layout, self._bits = layout, bits
        self._before = [name for name, places in outer.items() if 0 in places]
        self._after = [name for name, places in outer.items() if max(places) > 0]
        parts = [self._before, *([name] for name in layout.layers), self._after]
        self._sizes = [_sizes_of(skeleton, names) for names in parts]
        self._vocabulary, self.width = skeleton.get_input_embeddings().weight.shape

    def costs(self, usage: Usage) -> Costs:
        """The costs in a run that uses the model so."""
        size, bits = usage.value_bytes, self._bits

        def part(sizes: _Sizes, adapted: int, is_layer: bool = False) -> Part:
            packed = sizes.packable if is_layer and bits else 0
            held = (sizes.weights - packed) * size * (4 if usage.full else 1)
            held += packed * (bits or 0) / 8 + adapted * _ADAPTER_BYTES
            flops = 2 * sizes.products * (_BESIDE_PRODUCTS if is_layer else 1)
            kept = sizes.values * (size if is_layer else _SCORE_BYTES)
            return Part(forward=flops, backward=flops * (1 + usage.full), held=held, kept=kept)

        before, *layers, after = self._sizes
        tied = usage.full and self._layout.ties
        costs = Costs(
            embedding=part(before, usage.adapted[0]),
            layers=tuple(part(sizes, usage.adapted[1], is_layer=True) for sizes in layers),
            head=part(after, usage.adapted[2]),
            width=self.width,
            value_bytes=size,
            tied_bytes=self._vocabulary * self.width * size if tied else 0,
            # A quantized matrix is unpacked for each product, and then cast to the product's type.
            scratch=max(sizes.largest for sizes in layers) * (size + 2) if bits else 0,
        )
        return checkpointed(costs) if usage.checkpointing else costs

    def usage_of(self, model: Any, tokens: int) -> Usage:
        """How a model that is about to train is used."""

        def trained(names: Iterable[str]) -> int:
            params = (param for name in names for param in model.get_submodule(name).parameters())
            return sum(param.numel() for param in params if param.requires_grad)

        layers = self._layout.layers
        in_layers = trained(layers)
        full = in_layers > sum(sizes.weights for sizes in self._sizes[1:-1]) / 2
        adapted = trained(self._before), in_layers // len(layers), trained(self._after)
        flags = ("gradient_checkpointing", "activation_checkpointing")
        return Usage(
            tokens=tokens,
            value_bytes=model.get_input_embeddings().weight.itemsize,
            checkpointing=any(vars(m).get(flag) is True for m in model.modules() for flag in flags),
            full=full,
            adapted=(0, 0, 0) if full else adapted,
        )


def _sizes_of(skeleton: Any, names: Iterable[str]) -> _Sizes:
    chosen = vars(skeleton.config.get_text_config()).get("num_experts_per_tok")
    chosen = chosen if isinstance(chosen, int) else math.inf
    weights = packable = largest = products = values = 0
    for module in (inner for name in names for inner in skeleton.get_submodule(name).modules()):
        for param in module.parameters(recurse=False):
            weights += param.numel()
            if param.dim() == 2:
                packable, largest = packable + param.numel(), max(largest, param.numel())
            if param.dim() > 1 and not isinstance(module, nn.Embedding):
                used = int(min(param.shape[:-2].numel(), chosen))
                products += used * param.shape[-2:].numel()
                values += used * sum(param.shape[-2:])
    return _Sizes(weights, packable, largest, products, values)
