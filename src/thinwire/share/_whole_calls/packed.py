"""Copies of the trained weights in a few vectors, so that hundreds of them take few kernels."""

from __future__ import annotations

import itertools
import weakref
from collections import defaultdict
from collections.abc import Callable, Hashable, Iterable, Iterator, Sequence

import torch

from thinwire._base.torch_internals import copy_each, storage_id, storage_users
from thinwire.share._script.trees import plain_data
from thinwire.share._transport.buckets import GROUP, Span, note_packed, spans_of

_MOST_KEPT = 1 << 26
"""The bytes up to which a copy's memory is kept. More could make the optimizer run out of it."""


class Packing:
    """Where each weight lies. Its copy has its strides, since a gradient gets those.

    It keeps views of the parameters' memory, which serve again until a parameter has moved.

    Args:
        keys: Only weights with equal keys share a vector.

    Attributes:
        firsts: The position of each vector's first weight.
    """

    def __init__(self, params: Sequence[torch.Tensor], keys: Sequence[Hashable] | None = None):
        self._params = params
        self._orders = list(map(_memory_order, params))
        alike: dict[tuple[Hashable, ...], list[int]] = defaultdict(list)
        for index, param in enumerate(params):
            alike[keys[index] if keys else None, param.device, param.dtype].append(index)
        self._spans: list[tuple[list[int], Span]] = []
        for indices in alike.values():
            weights = [self._in_memory_order(index) for index in indices]
            full = None if weights[0].is_cpu else GROUP
            spans = spans_of([x.shape for x in weights], [x.dtype for x in weights], full)
            self._spans += [([indices[x] for x in span.members], span) for span in spans]
        self.firsts = [indices[0] for indices, _ in self._spans]
        self._blocks = _blocks_of(params)
        self._addresses: list[int] = []
        self._pieces: list[list[torch.Tensor]] = []

    def read(self, into: Sequence[torch.Tensor] = ()) -> Iterator[torch.Tensor]:
        """The present weights in new vectors or in those, each written when it is asked for."""
        addresses = list(map(torch.Tensor.data_ptr, self._params))
        if addresses != self._addresses:
            self._pieces = [self._pieces_of(*pair) for pair in self._spans]
            self._addresses = addresses
        for (indices, span), pieces, out in itertools.zip_longest(self._spans, self._pieces, into):
            if pieces:
                yield torch.cat(pieces, out=out)
            else:
                weights = list(map(self._in_memory_order, indices))
                yield span.flatten(weights, weights[0].device, out)

    def split(self, vectors: Iterable[torch.Tensor]) -> list[torch.Tensor]:
        """Each weight, in the memory of such vectors."""
        weights = {}
        for (indices, span), vector in zip(self._spans, vectors, strict=True):
            for index, weight in zip(indices, span.split(vector), strict=True):
                order = self._orders[index]
                back = order and sorted(range(len(order)), key=order.__getitem__)
                weights[index] = weight.permute(back) if back else weight
        return [weights[index] for index in range(len(weights))]

    def in_blocks(self, weights: Sequence[torch.Tensor]) -> list[torch.Tensor]:
        """These weights, with copies for those that must lie in one block as the parameters do.

        cuDNN needs that of an RNN. It would warn, and keep a copy for each use of the layer.
        """
        weights = list(weights)
        for size, offsets in self._blocks:
            values = [weights[index] for index in offsets]
            block = values[0].new_zeros(size)
            for value, (index, offset) in zip(values, offsets.items(), strict=True):
                weights[index] = block.as_strided(value.shape, value.stride(), offset)
            copy_each([weights[index] for index in offsets], values)
        return weights

    def _pieces_of(self, indices: list[int], span: Span) -> list[torch.Tensor]:
        """Flat views of a vector's weights, and its padding. Empty if a weight has no such view."""
        weights = [plain_data(self._in_memory_order(index)) for index in indices]
        if len({x.device for x in weights}) > 1 or not all(x.is_contiguous() for x in weights):
            return []
        gaps = [size - x.numel() for x, size in zip(weights, span.sizes, strict=True)]
        zeros = weights[0].new_zeros(max(gaps)) if any(gaps) else None
        paddings = {gap: zeros[:gap] for gap in set(gaps) if gap and zeros is not None}
        pieces = []
        for weight, gap in zip(weights, gaps, strict=True):
            pieces.append(weight.as_strided_((weight.numel(),), (1,)))
            if gap:
                pieces.append(paddings[gap])
        return pieces

    def _in_memory_order(self, index: int) -> torch.Tensor:
        order = self._orders[index]
        return plain_data(self._params[index]).permute(order) if order else self._params[index]


class Weights(list[torch.Tensor]):
    """Views of vectors. Unlike a plain list, it can have a weak reference."""


class Buffer:
    """Vectors for one set of weights, with each weight's view. Those take long to make."""

    def __init__(self, packing: Packing, vectors: list[torch.Tensor]):
        self.vectors = vectors
        self._packing = packing
        for vector in vectors:
            note_packed(vector)
        self._views = packing.split(vectors)
        self._num_users = list(map(storage_users, vectors))
        self._lent: Callable[[], Weights | None] = lambda: None

    @property
    def is_free(self) -> bool:
        """Whether nobody holds the weights, nor a tensor in their memory, as a graph may."""
        return self._lent() is None and list(map(storage_users, self.vectors)) == self._num_users

    def lend(self) -> Weights:
        """The weights. They keep their values for as long as this list is held."""
        weights = Weights(self._packing.in_blocks(self._views))
        self._lent = weakref.ref(weights)
        return weights


class WeightCopies:
    """Copies the weights for a call whose backward pass waits. The GPU idles until it has them."""

    def __init__(self) -> None:
        self.forget()

    def of(self, params: Sequence[torch.Tensor]) -> list[torch.Tensor]:
        """Their present values, which stay for as long as the list or a graph holds them."""
        places = [(id(param), param.data_ptr()) for param in params]
        if self._packing is None or self._places != places:
            self._places = places
            self._packing = Packing(params)  # which takes 25 ms for 1,400 tensors
            self._kept = None
        if self._kept and self._kept.is_free:
            list(self._packing.read(into=self._kept.vectors))
            return self._kept.lend()
        buffer = Buffer(self._packing, list(self._packing.read()))
        self._kept = buffer if sum(x.nbytes for x in buffer.vectors) <= _MOST_KEPT else None
        return buffer.lend()

    def forget(self) -> None:
        """Let go of the parameters' memory, which the script may be about to free."""
        self._places: list[tuple[int, int]] = []
        self._packing: Packing | None = None
        self._kept: Buffer | None = None


def _blocks_of(params: Sequence[torch.Tensor]) -> list[tuple[int, dict[int, int]]]:
    """Each block of a GPU that several weights fill: its size, and their offsets by position."""
    sharing: dict[tuple[int, torch.dtype], dict[int, int]] = defaultdict(dict)
    for index, data in enumerate(map(plain_data, params)):
        if data.is_cuda and data.is_contiguous():
            sharing[storage_id(data), data.dtype][index] = int(data.storage_offset())
    blocks = []
    for (_, dtype), offsets in sharing.items():
        size = params[next(iter(offsets))].untyped_storage().nbytes() // dtype.itemsize
        # An RNN without biases has zeros in their place.
        if len(offsets) > 1 and 2 * sum(params[index].numel() for index in offsets) >= size:
            blocks.append((size, offsets))
    return blocks


def _memory_order(tensor: torch.Tensor) -> list[int] | None:
    """The dimensions from the outermost on. None if they are in their usual order."""
    strides = tensor.stride()
    if all(a >= b for a, b in itertools.pairwise(strides)):
        return None
    # An axis of size 1 goes inside one with its stride, or a depthwise kernel loses channels_last.
    return sorted(range(len(strides)), key=lambda x: (strides[x], tensor.shape[x]), reverse=True)
