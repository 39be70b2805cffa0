"""Copies the values of hundreds of marks, in one kernel for each device and type."""

from __future__ import annotations

import itertools
import operator
from collections import defaultdict
from collections.abc import Collection, Iterator, Mapping

import torch

from thinwire._base.torch_internals import version, without_subclasses
from thinwire.share._script.bulk import dtype_of, shape_of
from thinwire.share._script.marks import Copies, Kept, Path

_dispatch_of = operator.attrgetter("__torch_dispatch__")

_STAMPS = (torch.Tensor.data_ptr, shape_of, torch.Tensor.is_contiguous, dtype_of, version)


class _Group:
    """Marks whose values one kernel copies."""

    def __init__(self, marks: Mapping[Path, Kept]):
        values = (mark.values for mark in marks.values())
        self._views = [x if x.ndim == 1 else x.reshape(-1) for x in values]
        edges = itertools.accumulate((view.nbytes for view in self._views), initial=0)
        places = itertools.starmap(range, itertools.pairwise(edges))
        self.blanks = {
            path: mark.copied_to(None, place)
            for (path, mark), place in zip(marks.items(), places, strict=True)
        }

    def copy(self) -> Copies:
        views = self._views
        try:
            return Copies(self.blanks, torch.cat(views))
        except RuntimeError:  # a packed type that torch can't join
            content = torch.cat([view.contiguous().view(torch.uint8) for view in views])
            return Copies(self.blanks, content.view(views[0].dtype))


class Views:
    """Marks whose values still lie in their tensors' memory, which this keeps alive.

    Args:
        tensors: Those of the marks, if the views are to serve again. See `has_lasting_view`.
    """

    def __init__(self, marks: Mapping[Path, Kept], tensors: Mapping[Path, torch.Tensor] = {}):
        self.tensors = tensors
        with without_subclasses():
            self._stamps = list(_stamps(tensors.values()))
        alike: dict[object, dict[Path, Kept]] = defaultdict(dict)
        for path, mark in marks.items():
            if mark.has_values:
                values = mark.values
                # On a CPU, one large tensor's sample would slow down the copying of all others.
                alike[values.device, values.dtype, values.is_cpu and mark.is_whole][path] = mark
        self._groups = list(map(_Group, alike.values()))

    def stale(self) -> list[Path]:
        """The tensors that have got other memory, or have been written to."""
        with without_subclasses():
            have_changed = map(operator.ne, _stamps(self.tensors.values()), self._stamps)
            return list(itertools.compress(self.tensors, have_changed))

    def copies(self) -> list[Copies]:
        """Copies of the present values. Nothing waits for a GPU."""
        return [group.copy() for group in self._groups]


def has_lasting_view(tensor: torch.Tensor) -> bool:
    """Whether its mark's view shows later values too, unless `Views.stale` names it."""
    is_ordinary = _dispatch_of(type(tensor)) is _dispatch_of(torch.Tensor)
    is_dense = is_ordinary and tensor.layout == torch.strided
    return is_dense and tensor.is_contiguous() and not tensor.is_inference()


def _stamps(tensors: Collection[torch.Tensor]) -> Iterator[tuple[object, ...]]:
    """Tensor by tensor, so that each is fetched into the processor's cache only once."""
    return zip(*(map(stamp, tensors) for stamp in _STAMPS), strict=True)
