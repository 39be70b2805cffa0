"""Copies the values of hundreds of marks, in one kernel for each device and type."""

from __future__ import annotations

import itertools
import operator
from collections import defaultdict
from collections.abc import Iterable, Mapping
from dataclasses import dataclass

import torch

from thinwire._base.torch_internals import version, without_subclasses
from thinwire.share._script.marks import Kept, Path

_dispatch_of = operator.attrgetter("__torch_dispatch__")


@dataclass(frozen=True)
class _Group:
    marks: dict[Path, Kept]
    views: list[torch.Tensor]
    places: list[range]


class Views:
    """Marks whose values still lie in their tensors' memory, which this keeps alive.

    Args:
        tensors: Those of the marks, if the views are to serve again. See `has_lasting_view`.
    """

    def __init__(self, marks: Mapping[Path, Kept], tensors: Mapping[Path, torch.Tensor] = {}):
        self.tensors = tensors
        self._stamps = _stamps(tensors.values())
        alike: dict[object, dict[Path, Kept]] = defaultdict(dict)
        for path, mark in marks.items():
            if mark.has_values:
                alike[mark.values.device, mark.values.dtype][path] = mark
        self._groups = list(map(_group_of, alike.values()))

    def stale(self) -> list[Path]:
        """The tensors that have got other memory, or have been written to."""
        stamps = _stamps(self.tensors.values())
        triples = zip(self.tensors, self._stamps, stamps, strict=True)
        return [] if stamps == self._stamps else [path for path, a, b in triples if a != b]

    def copies(self) -> dict[Path, Kept]:
        """The marks with copies of the present values. Nothing waits for a card."""
        copies: dict[Path, Kept] = {}
        for group in self._groups:
            try:
                vectors: Iterable[torch.Tensor] = itertools.repeat(torch.cat(group.views))
                places = group.places
            except RuntimeError:  # a packed type that torch can't join
                vectors = map(torch.clone, group.views)
                places = [range(len(place)) for place in group.places]
            marks = map(Kept.copied_to, group.marks.values(), vectors, places)
            copies.update(zip(group.marks, marks, strict=True))
        return copies


def has_lasting_view(tensor: torch.Tensor) -> bool:
    """Whether its mark's view shows later values too, unless `Views.stale` names it."""
    is_ordinary = _dispatch_of(type(tensor)) is _dispatch_of(torch.Tensor)
    is_dense = is_ordinary and tensor.layout == torch.strided
    return is_dense and tensor.is_contiguous() and not tensor.is_inference()


def _group_of(marks: dict[Path, Kept]) -> _Group:
    views = [x if x.ndim == 1 else x.reshape(-1) for x in (mark.values for mark in marks.values())]
    edges = itertools.accumulate((view.nbytes for view in views), initial=0)
    return _Group(marks, views, list(itertools.starmap(range, itertools.pairwise(edges))))


def _stamps(tensors: Iterable[torch.Tensor]) -> list[tuple[object, ...]]:
    with without_subclasses():
        return [(x.data_ptr(), x.shape, x.stride(), x.dtype, version(x)) for x in tensors]
