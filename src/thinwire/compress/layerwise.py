"""Error feedback and selection for many layers in one call.

Each layer costs little of its own then: a model has hundreds of them, most are small, and a call in
the middle of a backward pass finds the processor's caches full of other things.
"""

from __future__ import annotations

from collections.abc import Sequence

import numpy as np
import torch

from thinwire.collectives.sparse import Sparse, index_dtype
from thinwire.compress._native import kernels
from thinwire.compress.fused import (
    accumulate_and_select,
    can_compile,
    num_sampled,
    select_on_accelerator,
    threads_for,
)
from thinwire.wire.staging import on_accelerator


class LayerwiseTop:
    """The k largest of each of some layers of a flat vector, each layer with its own k.

    Args:
        layers: first element and the one after the last of each, apart from each other.
        kept: k of each, 1..its elements.
        numel: P, of the whole vector.

    Example:
        >>> top = LayerwiseTop([(0, 2), (3, 6)], [1, 2], numel=6)
        >>> memory, after = torch.zeros(6), torch.zeros(6)
        >>> top.take(memory, torch.arange(6.0), 1.0, out=after).index.tolist()
        [1, 4, 5]
        >>> after.tolist()
        [0.0, 0.0, 0.0, 3.0, 0.0, 0.0]
    """

    def __init__(self, layers: Sequence[tuple[int, int]], kept: Sequence[int], numel: int):
        self._layers = sorted(zip(layers, kept, strict=True))
        self._numel = numel
        self._places = np.array([place for place, _ in self._layers], np.int64).reshape(-1, 2)
        self._kept = np.array([k for _, k in self._layers], np.int64)
        sizes = [stop - start for (start, stop), _ in self._layers]
        self._sampled = np.array([num_sampled(size) for size in sizes], np.int64)
        self._largest = max(sizes)

    def __len__(self) -> int:
        """Entries that are taken."""
        return int(self._kept.sum())

    @property
    def span(self) -> tuple[int, int]:
        """First element of the first layer, and the one after the last of the last."""
        return int(self._places[0, 0]), int(self._places[-1, 1])

    def take(
        self,
        memory: torch.Tensor,
        grad: torch.Tensor,
        scale: float,
        *,
        out: torch.Tensor | None = None,
    ) -> Sparse:
        """`accumulate_and_select` of each of the layers; what lies between them is left alone.

        Args:
            memory: (P,), left alone where there is an `out`.
            grad: (P,), as there.
            scale: finite in float32.
            out: (P,), apart from both; what the memory becomes is written there. Without it the
                memory itself is changed, layer after layer: not all of it where one is refused.

        Returns:
            The entries of all layers, as entries of the whole vector.

        Raises:
            NonFiniteError: as there.
        """
        if on_accelerator(memory):
            return self._on_accelerator(memory, grad, scale, memory if out is None else out)
        # Where a layer is large enough to be shared by threads, that counts for more.
        together = threads_for(self._largest) == 1 and can_compile(memory)
        if out is None or grad.dtype != memory.dtype or not together:
            found = [self._one(layer, memory, grad, scale, out) for layer in range(len(self._kept))]
            return self._joined(found)
        native = kernels()
        assert native is not None
        index, value = np.empty(len(self), np.int32), np.empty(len(self), np.float32)
        vectors = memory.numpy(), grad.numpy(), np.float32(scale), out.numpy()
        layer = 0
        while True:
            layer = native.accumulate_top(
                *vectors, self._places, self._kept, self._sampled, layer, index, value
            )
            if layer == len(self._kept):
                return Sparse(torch.from_numpy(index), torch.from_numpy(value), self._numel)
            at = int(self._kept[:layer].sum())  # one whose sample misled, or which isn't finite
            own = self._one(layer, memory, grad, scale, out)
            index[at : at + len(own)] = own.index.numpy() + self._places[layer, 0]
            value[at : at + len(own)] = own.value.numpy()
            layer += 1

    def _on_accelerator(
        self, memory: torch.Tensor, grad: torch.Tensor, scale: float, out: torch.Tensor
    ) -> Sparse:
        parts = [slice(*place) for place, _ in self._layers]
        memories = [memory[part] for part in parts]
        outs = memories if out is memory else [out[part] for part in parts]
        kept = [k for _, k in self._layers]
        grads = [grad[part] for part in parts]
        return self._joined(select_on_accelerator(memories, grads, scale, kept, outs))

    def _one(
        self,
        layer: int,
        memory: torch.Tensor,
        grad: torch.Tensor,
        scale: float,
        out: torch.Tensor | None,
    ) -> Sparse:
        (start, stop), k = self._layers[layer]
        part = slice(start, stop)
        into = None if out is None else out[part]
        return accumulate_and_select(memory[part], grad[part], scale, k, out=into)

    def _joined(self, found: Sequence[Sparse]) -> Sparse:
        """Entries of layers as entries of the whole vector."""
        dtype = index_dtype(self._numel)
        if found[0].is_meta:
            value = torch.empty(len(self), dtype=found[0].value.dtype, device="meta")
            return Sparse(torch.empty_like(value, dtype=dtype), value, self._numel)
        index = [
            own.index.to(dtype) + start
            for own, ((start, _), _) in zip(found, self._layers, strict=True)
        ]
        return Sparse(torch.cat(index), torch.cat([own.value for own in found]), self._numel)
