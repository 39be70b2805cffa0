"""The ways in which a batch may be cut by rows, and in which the parts' losses may add up.

These are only candidates. A check finds those that give the gradient of the whole batch.
"""

from __future__ import annotations

import dataclasses
import math
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any

import torch

from thinwire.share._script.state import State
from thinwire.share._script.trees import leaves_of, map_leaves, tensors_of

NORM_ROWS = 8
"""The fewest rows over which a host computes batch norm."""

RAGGED = "inputs differ in length, as boxes in one table, graphs and lists of images do"

_PADDING_NAMES = ("ignore_index", "padding_idx", "pad_token_id", "pad_id", "pad_idx")


@dataclass(frozen=True)
class Cut:
    """Where the rows of a batch lie.

    Attributes:
        dims: For each of the `sized_leaves`, the dimension of its rows. One with None goes whole to
            every host.
        stacked: For each of them, how many batches lie one after the other in it. DPO has the
            chosen answers first, and then the rejected ones.
    """

    dims: tuple[int | None, ...]
    stacked: tuple[int, ...]

    def count(self, batch: Any) -> int:
        """The number of rows, or 0 if the batch doesn't fit this cut."""
        leaves = sized_leaves(batch)
        if len(leaves) != len(self.dims):
            return 0
        counts = {
            _shape(leaf)[dim] / stacked if dim < len(_shape(leaf)) else 0
            for leaf, dim, stacked in zip(leaves, self.dims, self.stacked, strict=True)
            if dim is not None
        }
        return int(min(counts)) if len(counts) == 1 and min(counts) % 1 == 0 else 0

    def tensor_dims(self, batch: Any) -> list[int | None]:
        """The `dims` of the batch's tensors."""
        pairs = zip(sized_leaves(batch), self.dims, strict=True)
        return [dim for leaf, dim in pairs if isinstance(leaf, torch.Tensor)]

    def leaves_whole(self, batch: Any) -> bool:
        """Whether one of the batch's tensors has a length, but no entry for each row."""
        pairs = zip(sized_leaves(batch), self.dims, strict=True)
        return any(dim is None for leaf, dim in pairs if torch.is_tensor(leaf) and leaf.ndim)

    def take(self, batch: Any, rows: range) -> Any:
        """The batch with only these rows."""
        places = zip(self.dims, self.stacked, strict=True)

        def part(leaf: Any) -> Any:
            dim, stacked = next(places) if _is_sized(leaf) else (None, 1)
            if dim is None:
                return leaf
            if isinstance(leaf, torch.Tensor):
                return take_rows(leaf, dim, stacked, rows, leaf.shape[dim] // stacked)
            return leaf[rows.start : rows.stop]

        return map_leaves(part, batch)


def take_rows(x: torch.Tensor, dim: int, stacked: int, rows: range, total: int) -> torch.Tensor:
    """Some of a tensor's rows, each of which may take several positions along `dim`."""
    if stacked == 1 and dim == 0:
        width = len(x) // total
        return x[rows.start * width : rows.stop * width]
    grouped = x.unflatten(dim, (stacked, total, -1))
    return grouped.narrow(dim + 1, rows.start, len(rows)).flatten(dim, dim + 2).contiguous()


def join_rows(parts: Sequence[torch.Tensor], dim: int, stacked: int) -> torch.Tensor:
    """The reverse of `take_rows`."""
    if stacked == 1:
        return torch.cat(list(parts), dim)
    grouped = [part.unflatten(dim, (stacked, -1)) for part in parts]
    return torch.cat(grouped, dim + 1).flatten(dim, dim + 1)


def cuts_of(batch: Any, in_trainer: bool) -> list[Cut]:
    """The cuts that the shapes allow, the likeliest first."""
    leaves = sized_leaves(batch)
    shapes = list(map(_shape, leaves))
    first = next((x for x in tensors_of(batch) if x.ndim), None)
    if first is None:
        return []
    single = (1,) * len(shapes)
    cuts = []
    for dim, rows in enumerate(first.shape[: 1 if in_trainer else 2]):
        dims = [next((d for d in (dim, 1 - dim) if x[d : d + 1] == (rows,)), None) for x in shapes]
        # A mask or a length may have as many positions as the batch has rows.
        without_squares = [
            None if x == (rows, rows) else d for x, d in zip(shapes, dims, strict=True)
        ]
        first_only = [dim if leaf is first else None for leaf in leaves]
        cuts += [Cut(tuple(option), single) for option in (dims, without_squares)]
        cuts += [] if in_trainer else [Cut(tuple(first_only), single)]
    if in_trainer:
        factors = {(len(first),): 2, (len(first) / 2,): 1}
        dims = tuple(0 if shape[:1] in factors else None for shape in shapes)
        cuts.append(Cut(dims, tuple(factors.get(shape[:1], 1) for shape in shapes)))
    return [cut for cut in dict.fromkeys(cuts) if cut.count(batch) > 1]


def trial_parts(rows: int) -> tuple[range, range]:
    """Two parts for a check. Their sizes differ and have no common factor, so that a wrong weight
    shows, and so does a model that takes its rows in groups.

    >>> trial_parts(16)
    (range(0, 11), range(11, 16))
    """
    size = next(n for n in range(max(1, (rows - 1) // 3), rows) if math.gcd(n, rows) == 1)
    return range(rows - size), range(rows - size, rows)


def single_rows(rows: int) -> list[range]:
    """A few rows one by one, and then the rest.

    Two large parts often have the same longest row, or the same maximum. Single rows rarely do.

    >>> single_rows(3), single_rows(64)[-2:]
    ([range(0, 1), range(1, 2), range(2, 3)], [range(5, 6), range(6, 64)])
    """
    edges = [*range(min(rows, 7)), rows]
    return list(map(range, edges, edges[1:]))


def cost_of(batch: Any) -> int:
    """A measure of the work: the size of the largest input, such as the number of tokens."""
    return max([1, *(tensor.numel() for tensor in tensors_of(batch))])


def sized_leaves(batch: Any) -> list[Any]:
    """The leaves that may have rows. An object can lose its others on the way to a joiner."""
    return list(filter(_is_sized, leaves_of(batch)))


def _is_sized(leaf: Any) -> bool:
    return isinstance(leaf, torch.Tensor) or bool(_shape(leaf))


def _shape(leaf: Any) -> tuple[int, ...]:
    if isinstance(leaf, list | tuple):
        return (len(leaf),)
    return tuple(getattr(leaf, "shape", ())) if hasattr(leaf, "__array__") else ()


@dataclass(frozen=True)
class Weighting:
    """What a loss is the mean of.

    Attributes:
        over: "rows", or "labels" for the entries of one input that aren't padding, or "values"
            for that input's sum. With "nothing" the loss is a sum, or was divided by a count of the
            whole step.
        tensor: The position of that input among the batch's tensors.
        padding: The value that doesn't count. None stands for all negative ones and NaN.
        shifted: Whether each row's first entry doesn't count, as in a causal language model.
    """

    over: str
    tensor: int = 0
    padding: int | None = None
    shifted: bool = False

    def weights(self, parts: Sequence[Any], rows: Sequence[range]) -> list[float]:
        """The factor of each part's loss."""
        if self.over == "nothing":
            return [1.0] * len(parts)
        counts = list(map(len, rows)) if self.over == "rows" else list(map(self._count, parts))
        return [count / (sum(counts) or 1) for count in counts]

    def _count(self, part: Any) -> float:
        labels = tensors_of(part)[self.tensor]
        labels = labels[:, 1:] if self.shifted else labels
        if self.over == "values":
            return float(labels.sum(dtype=torch.float32))
        return int((labels >= 0 if self.padding is None else labels != self.padding).sum())


def weightings_of(batch: Any, state: State, counted: Sequence[Weighting]) -> list[Weighting]:
    """The weightings that a batch allows, the likeliest first.

    `counted` is what the pass's operations are seen to divide by.
    """
    named = [mark for path, mark in state.marks.items() if path[-1] in _PADDING_NAMES]
    paddings = dict.fromkeys([None, 0, 255, *(x for x in named if type(x) is int and x > 0)])
    tensors = tensors_of(batch)
    weightings = [Weighting("nothing"), Weighting("rows")]
    for index, tensor in reversed(list(enumerate(tensors))):
        if tensor.is_floating_point() and 0 < tensor.ndim <= 2:
            weightings.append(Weighting("labels", index, 0))
        elif tensor.ndim and not (tensor.is_floating_point() or tensor.is_complex()):
            shifts = (False, True) if tensor.ndim == 2 else (False,)
            weightings += [Weighting("labels", index, x, y) for x in paddings for y in shifts]
    for weighting in counted:
        is_sequence = tensors[weighting.tensor].ndim == 2
        weightings += [weighting, dataclasses.replace(weighting, shifted=is_sequence)]
    unique = dict.fromkeys(weightings)
    likely = sorted(unique, key=lambda x: x.over != "labels" or x.padding is not None)
    return sorted(likely, key=lambda x: dataclasses.replace(x, shifted=False) not in counted)


def agree(a: Sequence[float], b: Sequence[float], epsilon: float) -> bool:
    """Whether two lists of weights are as good as equal at this precision."""
    return all(abs(x - y) <= max(4 * epsilon, 1e-6) for x, y in zip(a, b, strict=True))


def common_weights(
    weightings: Sequence[Weighting], parts: Sequence[Any], rows: Sequence[range], epsilon: float
) -> list[float] | None:
    """The parts' weights, or None if this batch tells apart what earlier checks couldn't.

    A batch without padding doesn't show whether a loss is the mean of rows or of tokens.
    """
    weights, *others = (weighting.weights(parts, rows) for weighting in weightings)
    return weights if all(agree(weights, other, epsilon) for other in others) else None
