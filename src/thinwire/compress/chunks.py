"""The largest entries of every 64 × 64 chunk of a model's tensors.

A tensor counts as a matrix with its first dimension as rows, and a vector as rows of 64. Chunks at
the edges are smaller. In *chunk order* the elements of each chunk follow each other; a layer keeps
its place in the flat vector.

Shape suffixes: P all parameters, N workers, K kept entries, U those that any worker has kept.
"""

from __future__ import annotations

import functools
import math
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from types import ModuleType

import numpy as np
import torch

from thinwire._base.flat import Layer
from thinwire.compress._native import round_kernels
from thinwire.compress.topk import check_density
from thinwire.errors import InputError
from thinwire.wire.staging import to_host

SIDE = 64

_COMPILED_FROM = 1 << 21
"""Elements from which compiled loops select. They may break ties otherwise than `torch.topk`."""

_FEWEST = 8
"""Entries of a chunk of a small tensor, such as a bias: about the bytes of its table of values."""


@dataclass(frozen=True)
class _Region:
    """Equal chunks that make a rectangle of a matrix.

    Args:
        start: of its first element in the flat vector.
        stride: from one row of the matrix to the next.
        shape: chunks down, chunks across, and a chunk's rows and columns.
        k: entries that each chunk keeps.
    """

    start: int
    stride: int
    shape: tuple[int, int, int, int]
    k: int

    def of(self, x_P: torch.Tensor) -> torch.Tensor:
        """A view of it, in its shape."""
        height, width = self.shape[2:]
        return x_P[self.start :].as_strided(
            self.shape, (height * self.stride, width, self.stride, 1)
        )


class Chunks:
    """How a model is cut, and how many entries each chunk keeps: at least one, of a small tensor 8.

    Args:
        layers: of the flat vector.
        density: share of a chunk's entries that is kept, above 0 and at most 1.
        cosine: whether entries are the coefficients of each chunk's orthonormal DCT-II.

    Attributes:
        kept: entries by layer.
        numel: of the vector.

    >>> Chunks([Layer("w", 0, 8192, (64, 128)), Layer("b", 8192, 8256, (64,))], 1 / 64).kept
    [128, 8]
    """

    def __init__(self, layers: Sequence[Layer], density: float, *, cosine: bool = False):
        check_density(density)
        self._cosine = cosine
        by_layer = [list(_regions(layer, density)) for layer in layers]
        self._regions = [region for regions in by_layer for region in regions]
        self.kept = [sum(r.shape[0] * r.shape[1] * r.k for r in own) for own in by_layer]
        self.numel = layers[-1].stop
        self._table = np.array([(r.start, r.stride, *r.shape, r.k) for r in self._regions])

    def _kernels(self, x_P: torch.Tensor) -> ModuleType | None:
        return None if self._cosine else round_kernels(x_P, max(self.numel, _COMPILED_FROM))

    def largest(self, x_P: torch.Tensor) -> tuple[torch.Tensor, torch.Tensor]:
        """Rising indices in chunk order, and their values: selected on the vector's device, and
        returned in main memory."""
        native = self._kernels(x_P)
        if native or x_P.is_meta:
            value_K = x_P.new_empty(sum(self.kept))
            index_K = torch.empty_like(value_K, dtype=torch.int64)
            if native:
                native.largest(x_P.numpy(), self._table, index_K.numpy(), value_K.numpy())
            return index_K, value_K
        indices, values, at = [], [], 0
        for region in self._regions:
            chunks = region.of(x_P)
            if self._cosine:
                down, across = _bases(region, x_P)
                chunks = down @ chunks @ across.T
            rows = chunks.flatten(2).flatten(0, 1)
            index = rows.abs().topk(region.k, sorted=False).indices.sort().values
            values.append(rows.gather(1, index).flatten())
            starts = torch.arange(at, at + rows.numel(), rows.shape[1], device=x_P.device)
            indices.append((index + starts[:, None]).flatten())
            at += rows.numel()
        index_K, value_K = to_host(torch.cat(indices), torch.cat(values))
        return index_K, value_K

    def add_to(self, x_P: torch.Tensor, index_K: torch.Tensor, value_K: torch.Tensor) -> None:
        """Add to a vector what entries stand for; their indices rise, in chunk order."""
        if x_P.is_meta:
            return
        sizes = [math.prod(region.shape) for region in self._regions]
        starts = torch.tensor([0, *sizes], device="cpu").cumsum(0)
        cuts = torch.searchsorted(index_K, starts).tolist()
        index_K, value_K = index_K.to(x_P.device), value_K.to(x_P)
        for i, region in enumerate(self._regions):
            own = slice(cuts[i], cuts[i + 1])
            chunks = x_P.new_zeros(region.shape)
            chunks.view(-1)[index_K[own] - int(starts[i])] = value_K[own]
            if self._cosine:
                down, across = _bases(region, x_P)
                chunks = down.T @ chunks @ across
            region.of(x_P).add_(chunks)

    def add_sum(
        self, x_P: torch.Tensor, index_NK: torch.Tensor, value_NK: torch.Tensor, scale: float
    ) -> None:
        """Add `scale` times the sum of several workers' `largest`, whose values are float32.

        Raises:
            InputError: the entries were selected from other chunks.
        """
        assert index_NK.shape == value_NK.shape == (len(index_NK), sum(self.kept))
        native = self._kernels(x_P)
        if native is None:
            index_U, sum_U, _ = sum_entries(index_NK, value_NK)
            self.add_to(x_P, index_U, sum_U * scale)
        elif not native.add_sum(
            x_P.numpy(), self._table, index_NK.numpy(), value_NK.numpy(), scale
        ):
            raise InputError("an entry lies outside its chunk: all ranks need the same model")


def sum_entries(index_NK: torch.Tensor, value_NK: torch.Tensor) -> tuple[torch.Tensor, ...]:
    """The rising indices that any worker has kept, their sums, and how many have kept each."""
    if len(index_NK) == 1 or index_NK.is_meta:
        return index_NK[0], value_NK[0], torch.ones_like(index_NK[0])
    index_U, place, senders_U = index_NK.flatten().unique(return_inverse=True, return_counts=True)
    # bincount adds one after the other, here by rank: all round alike.
    return index_U, place.bincount(value_NK.flatten()), senders_U


def _regions(layer: Layer, density: float) -> Iterator[_Region]:
    def k(size: int) -> int:
        return min(size, max(_FEWEST if layer.numel < SIDE**2 else 1, round(density * size)))

    sides = [side for side in layer.shape if side > 1]
    columns = layer.numel // sides[0] if len(sides) > 1 and layer.numel else SIDE
    rows, rest = divmod(layer.numel, columns)
    for top, down, height in _cut(rows):
        for left, across, width in _cut(columns):
            start = layer.start + top * columns + left
            yield _Region(start, columns, (down, across, height, width), k(height * width))
    if rest:
        yield _Region(layer.stop - rest, rest, (1, 1, 1, rest), k(rest))


def _cut(length: int) -> Iterator[tuple[int, int, int]]:
    """Where equal pieces begin, how many there are, and how long."""
    whole, rest = divmod(length, SIDE)
    if whole:
        yield 0, whole, SIDE
    if rest:
        yield whole * SIDE, 1, rest


def _bases(region: _Region, like: torch.Tensor) -> list[torch.Tensor]:
    return [_dct(side, like.dtype, like.device) for side in region.shape[2:]]


@functools.cache
def _dct(side: int, dtype: torch.dtype, device: torch.device) -> torch.Tensor:
    n = torch.arange(side, dtype=torch.float64, device="cpu")
    basis = torch.cos(math.pi / side * n[:, None] * (n + 0.5))
    return (basis / basis.norm(dim=1, keepdim=True)).to(dtype).to(device)
