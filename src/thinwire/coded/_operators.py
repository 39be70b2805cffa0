"""What a layer does with its weights. It is linear in them, so it works on coded blocks, too.

Inputs and errors are (samples, channels, ...). Products are (channels, samples, ...), since a code
is over the first dimension. `rows` is a block of the weights, (outputs, inputs, ...), and `columns`
one of their transpose, (inputs, outputs, ...).
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import ClassVar, TypeAlias

import torch
from torch.nn import functional, grad

_EXACT = 1024
"""So many products of two int8 sum to 2^24 at most, which float32 holds exactly."""

_TILE_ROWS = 256


@dataclass(frozen=True)
class Matmul:
    """The operator of a linear layer."""

    @property
    def numbers(self) -> tuple[int, ...]:
        """For `operator_from`."""
        return ()

    @property
    def probe_sizes(self) -> tuple[tuple[int, ...], tuple[int, ...]]:
        """See `Convolution`."""
        return (), ()

    def forward(self, rows: torch.Tensor, x: torch.Tensor) -> torch.Tensor:
        """The outputs of these rows; rows of int8 are as `int8_digits` gives them."""
        if rows.dtype != torch.int8:
            return rows @ x.T
        low, *high = (_int8_product(digit, x) for digit in rows)
        return low + 256 * high[0].long() if high else low

    def backward(
        self, columns: torch.Tensor, error: torch.Tensor, size: Sequence[int]
    ) -> torch.Tensor:
        """The gradient of the inputs of these columns."""
        return columns @ error.T

    def gradient(self, x: torch.Tensor, error: torch.Tensor) -> torch.Tensor:
        """Of the weights, (channels of the error, channels of the input)."""
        return error.T @ x

    def add_gradient(
        self, into: torch.Tensor, x: torch.Tensor, error: torch.Tensor, factor: float
    ) -> None:
        """Add a multiple of `gradient` in place."""
        into.addmm_(error.T, x, alpha=factor)


@dataclass(frozen=True)
class TransposedMatmul:
    """The master's operator of a linear layer that stores its weights as (inputs, outputs).

    The workers get the transpose and use `Matmul`.
    """

    numbers: ClassVar[tuple[int, ...]] = ()
    probe_sizes: ClassVar[tuple[tuple[int, ...], tuple[int, ...]]] = (), ()

    def gradient(self, x: torch.Tensor, error: torch.Tensor) -> torch.Tensor:
        """Of the weights, (channels of the input, channels of the error)."""
        return x.T @ error

    def add_gradient(
        self, into: torch.Tensor, x: torch.Tensor, error: torch.Tensor, factor: float
    ) -> None:
        """See `Matmul`."""
        into.addmm_(x.T, error, alpha=factor)


@dataclass(frozen=True)
class Convolution:
    """The operator of a 2-D convolution; each argument is (height, width), as of `nn.Conv2d`."""

    kernel: tuple[int, ...]
    stride: tuple[int, ...]
    padding: tuple[int, ...]
    dilation: tuple[int, ...]

    @property
    def numbers(self) -> tuple[int, ...]:
        """For `operator_from`."""
        return (*self.kernel, *self.stride, *self.padding, *self.dilation)

    @property
    def extent(self) -> tuple[int, ...]:
        """Height and width that the dilated kernel covers."""
        return tuple(d * (k - 1) + 1 for k, d in zip(self.kernel, self.dilation, strict=True))

    @property
    def probe_sizes(self) -> tuple[tuple[int, ...], tuple[int, ...]]:
        """Height and width of a small input that meets every weight, and of its output."""
        size = tuple(e + s for e, s in zip(self.extent, self.stride, strict=True))
        return size, tuple(2 * p // s + 2 for p, s in zip(self.padding, self.stride, strict=True))

    @property
    def _geometry(self) -> tuple:
        return self.stride, self.padding, self.dilation

    def forward(self, rows: torch.Tensor, x: torch.Tensor) -> torch.Tensor:
        """The output channels of these rows."""
        return functional.conv2d(x, rows, None, *self._geometry).transpose(0, 1)

    def backward(
        self, columns: torch.Tensor, error: torch.Tensor, size: Sequence[int]
    ) -> torch.Tensor:
        """The gradient of the input channels of these columns, for inputs of this size."""
        shape, weight = (len(error), len(columns), *size), columns.transpose(0, 1)
        return grad.conv2d_input(shape, weight, error, *self._geometry).transpose(0, 1)

    def gradient(self, x: torch.Tensor, error: torch.Tensor) -> torch.Tensor:
        """See `Matmul`."""
        shape = error.shape[1], x.shape[1], *self.kernel
        return grad.conv2d_weight(x, shape, error, *self._geometry)

    def add_gradient(
        self, into: torch.Tensor, x: torch.Tensor, error: torch.Tensor, factor: float
    ) -> None:
        """See `Matmul`."""
        into.add_(self.gradient(x, error), alpha=factor)


Operator: TypeAlias = Matmul | Convolution
LayerOperator: TypeAlias = Operator | TransposedMatmul
"""What the master may have for a layer."""


def operator_from(numbers: Sequence[int]) -> Operator:
    """The operator that has these `numbers`."""
    if not numbers:
        return Matmul()
    return Convolution(*(tuple(numbers[i : i + 2]) for i in range(0, 8, 2)))


def _int8_product(rows: torch.Tensor, x: torch.Tensor) -> torch.Tensor:
    """`rows @ x.T` in int32, by tiles in float32: torch's integer product is a plain loop on most
    processors, and many times slower."""
    total = torch.zeros(len(rows), len(x), dtype=torch.int32, device="cpu")
    for left, right in zip(rows.split(_EXACT, 1), x.float().split(_EXACT, 1), strict=True):
        total += torch.cat([tile.float() @ right.T for tile in left.split(_TILE_ROWS)]).int()
    return total


def int8_digits(block: torch.Tensor) -> torch.Tensor:
    """A block of integers in base 256, (1 or 2, rows, inputs): sums of int8 need a second digit.

    >>> int8_digits(torch.tensor([[300, -5]])).tolist()
    [[[44, -5]], [[1, 0]]]
    """
    low = block.to(torch.int8)
    high = ((block - low) // 256).to(torch.int8)
    return torch.stack([low, high]) if high.any() else low[None]
