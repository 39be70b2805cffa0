"""What several ranks measure, on its way to all of them: exact sums, and tensors as bytes."""

from __future__ import annotations

from collections.abc import Sequence
from fractions import Fraction
from itertools import zip_longest
from typing import Any

import torch

from thinwire._base.torch_internals import tree_leaves
from thinwire.errors import InputError

__all__ = ["Values", "joined", "mean", "packed", "sum_of", "unpacked"]


class Values:
    """What was measured batch after batch: its sum and number, or all of it.

    Args:
        keep: all of it.
    """

    def __init__(self, keep: bool):
        self._keep = keep
        self._kept: list[Any] = []
        self._sum: Fraction | float = Fraction(0)
        self._count = 0

    def add(self, value: Any, batch: Any) -> None:
        """Add a batch's.

        Args:
            value: a tensor of a value for each sample, or one number for all.
            batch: whose samples the number counts for.

        Raises:
            InputError: one number where that is not enough.
        """
        value = torch.as_tensor(value).detach().cpu()
        count = value.numel() if value.dim() else _num_samples(batch)
        if not value.dim() and (self._keep or not count):
            raise InputError(
                "measure gave one number for a batch, where a value for each sample is needed: "
                + ("`metric` is to see all" if self._keep else "the batch holds no tensor")
            )
        if self._keep:
            self._kept.append(packed(value))
            return
        found = value.double() if value.is_floating_point() else value
        self._sum += _exact(found.sum().item()) * (1 if value.dim() else count)
        self._count += count

    def packed(self) -> list[Any]:
        """For `mean` or `joined`, as numbers, texts and lists."""
        return self._kept if self._keep else [str(self._sum), self._count]


def _num_samples(batch: Any) -> int:
    """The length of the first tensor in it; 0 without one."""
    leaves = (leaf for leaf in tree_leaves(batch) if isinstance(leaf, torch.Tensor) and leaf.dim())
    return len(next(leaves, ()))


def _exact(number: Any) -> Fraction | float:
    """As a fraction, so that sums don't depend on their order; NaN and infinities as they are."""
    try:
        return Fraction(number)
    except (ValueError, OverflowError):
        return float(number)


def mean(parts: Sequence[list[Any]]) -> float:
    """Of what all ranks have measured."""
    count = sum(part[1] for part in parts)
    return float(sum(_exact(part[0]) for part in parts) / count)


def joined(parts: Sequence[list[Any]]) -> torch.Tensor:
    """All that the ranks have kept, in the order of the data, which they had batch by batch."""
    rounds = zip_longest(*parts)
    return torch.cat([unpacked(each) for batches in rounds for each in batches if each is not None])


def packed(value: Any) -> Any:
    """A number as it is, a tensor as its type, shape and bytes."""
    if not isinstance(value, torch.Tensor):
        return value
    flat = value.detach().cpu().contiguous().view(-1)
    data = flat.view(torch.uint8).numpy().tobytes()
    return [str(value.dtype).removeprefix("torch."), list(value.shape), data]


def unpacked(value: Any) -> Any:
    """What `packed` was given."""
    if not isinstance(value, list):
        return value
    name, shape, data = value
    flat = torch.tensor(bytearray(data), dtype=torch.uint8, device="cpu")
    return flat.view(getattr(torch, name)).view(shape)


def sum_of(values: Sequence[Any]) -> Any:
    """Of numbers, rounded once, or of tensors."""
    if isinstance(values[0], torch.Tensor):
        return torch.stack(list(values)).sum(dim=0)
    if all(isinstance(value, int) for value in values):
        return sum(values)
    return float(sum(map(_exact, values)))
