"""Finds the parameters that a tensor was made from, by its values alone.

A copy or a cast has the checksum of its parameter in that dtype. A slice or a transpose begins at
some row or column of it. So the tensor's first values (a *probe*) are correlated with the beginning
of every row and column of every parameter. The best match counts if it has the probe's values, and
chance can't explain that.

Shape suffixes: K probes, W windows of a parameter, N values of a probe or window.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Mapping, Sequence
from typing import NamedTuple

import torch
from torch.nn.functional import normalize

from thinwire.checkpoints.fingerprints import checksums

_LONG, _SHORT = 64, 8
"""The most values of a probe, and the fewest for which it stays within one row."""

_CHANCE = 1e-6
"""The probability that an unrelated probe matches some window, at which a match counts."""

_MAX_TENSORS = 512
"""Tensors of one file that are probed."""

_MAX_WINDOWS = 1 << 14
"""Windows that are compared at a time."""


class Match(NamedTuple):
    """A window of a parameter that a probe is, after a cast to the probe's dtype.

    Args:
        name: the parameter's name.
        transposed: whether the window lies in a column.
        row: the row or column at which the window begins.
    """

    name: str
    transposed: bool
    row: int

    def cut(self, param: torch.Tensor, like: torch.Tensor) -> torch.Tensor | None:
        """The parameter's values from the window on, in the shape, dtype and device of `like`.
        None if there are too few."""
        rows = _rows(param.T if self.transposed else param)[self.row :]
        values = rows[: -(-like.numel() // rows.shape[1])].reshape(-1)[: like.numel()]
        return values.view(like.shape).to(like, copy=True) if len(values) == like.numel() else None


def copied_from(tensors: Sequence[torch.Tensor], params: Mapping[str, torch.Tensor]) -> list[str]:
    """For each tensor the name of the parameter that it is, or is a copy or a cast of; else "".

    >>> x = torch.tensor([0.1, 0.2])
    >>> copied_from([x.half(), x + 1], {"bias": x})
    ['bias', '']
    """
    kinds = {(x.shape, x.dtype) for x in tensors if x.is_floating_point()}
    names: dict[tuple[torch.dtype, int], str] = {}
    for dtype in dict.fromkeys(x.dtype for x in tensors):
        fitting = [name for name, param in params.items() if (param.shape, dtype) in kinds]
        sums = checksums(params[name].to(dtype) for name in fitting)
        names |= {(dtype, checksum): name for name, checksum in zip(fitting, sums, strict=True)}
    places = {(x.data_ptr(), x.shape, x.stride(), x.dtype): name for name, x in params.items()}
    origins = []
    for x, checksum in zip(tensors, checksums(tensors), strict=True):
        name = names.get((x.dtype, checksum), "")
        name = name if name and torch.equal(params[name].to(x), x) else ""
        origins.append(places.get((x.data_ptr(), x.shape, x.stride(), x.dtype), name))
    return origins


def beginnings(
    tensors: Sequence[torch.Tensor], params: Mapping[str, torch.Tensor]
) -> list[list[Match]]:
    """For each tensor, the places in the parameters that have its first values.

    >>> weight = torch.randn(50, 16, generator=torch.Generator().manual_seed(0))
    >>> beginnings([weight[7:9].half(), weight[7:9] + 0.001], {"w": weight})
    [[Match(name='w', transposed=False, row=7)], []]
    """
    results: list[list[Match]] = [[] for _ in tensors]
    by_length: dict[int, list[tuple[torch.Tensor, list[Match]]]] = defaultdict(list)
    for x, matches in zip(tensors[:_MAX_TENSORS], results, strict=False):
        if (probe := _probe(x)) is not None:
            by_length[len(probe)].append((probe, matches))
    views = [(name, False, p) for name, p in params.items() if p.numel() > 1]
    views += [(name, True, p.T) for name, _, p in views if p.dim() == 2 and min(p.shape) > 1]
    for length, probes in by_length.items():
        fitting = [view for view in views if view[2].numel() >= length]
        num_windows = sum(param.numel() // _width(param) for _, _, param in fitting)
        probes_KN = _slopes(torch.stack([probe.double() for probe, _ in probes]))
        # Equal values say little, and neighbouring slopes aren't independent: hence the third.
        freedom_K = (
            torch.tensor([len(Counter(x.tolist())) - 2 for x, _ in probes], device="cpu") / 3
        )
        for name, transposed, param in fitting:
            rows_K, best_KN = _best_windows(probes_KN, _windows(param, length))
            cosine_K = (_slopes(best_KN.double()) * probes_KN).sum(1)
            chance_K = num_windows * (1 - cosine_K.square()).clamp(min=0) ** freedom_K
            for k in (chance_K < _CHANCE).nonzero()[:, 0].tolist():
                probe, matches = probes[k]
                if torch.equal(best_KN[k].to(probe.dtype), probe):
                    matches.append(Match(name, transposed, rows_K[k]))
    return results


def _width(x: torch.Tensor) -> int:
    """Values in a row. A vector has rows of one value, and a convolution one row per filter."""
    return x.shape[-1] if x.dim() > 2 and x.shape[-1] >= _SHORT else x.numel() // len(x)


def _rows(x: torch.Tensor) -> torch.Tensor:
    return x.detach().reshape(-1, _width(x))


def _windows(x: torch.Tensor, length: int) -> torch.Tensor:
    """The runs of `length` values that begin at each row."""
    rows, width = _rows(x), _width(x)
    return rows[:, :length] if width >= length else rows.reshape(-1).unfold(0, length, width)


def _probe(x: torch.Tensor) -> torch.Tensor | None:
    """The first window of a tensor, on the host."""
    if x.numel() < 4 or x.is_complex() or x.dtype is torch.bool:
        return None
    is_narrow = _width(x) < _SHORT
    return _windows(x, min(x.numel() if is_narrow else _width(x), _LONG))[0].cpu()


def _slopes(windows_WN: torch.Tensor) -> torch.Tensor:
    """Differences of neighbours, scaled to length 1. They ignore an offset and a factor, and two
    smooth curves, such as a loss and a position embedding, don't resemble each other in them."""
    return normalize(windows_WN.diff(dim=1), dim=1, eps=1e-30).nan_to_num()


def _best_windows(
    probes_KN: torch.Tensor, windows_WN: torch.Tensor
) -> tuple[list[int], torch.Tensor]:
    """For each probe the index and, on the host, the values of the window most like it."""
    probes_KN = probes_KN.float().to(windows_WN.device)
    chunks = windows_WN.split(_MAX_WINDOWS)
    with torch.autocast(windows_WN.device.type, enabled=False):
        best = [(probes_KN @ _slopes(chunk.float()).T).abs().max(1) for chunk in chunks]
    chunk_K = torch.stack([x.values for x in best]).argmax(0, keepdim=True)
    rows_K = (torch.stack([x.indices for x in best]).gather(0, chunk_K) + chunk_K * _MAX_WINDOWS)[0]
    return rows_K.tolist(), windows_WN[rows_K].cpu()
