"""How the trained parameters are laid out in buckets, and which buckets are coded together.

A bucket is what travels, and all hosts have the same ones. It is small enough for a CPU's cache. On
a card, launches and waits cost more than the arithmetic, so neighbouring buckets form a *group*
that is coded as one vector. Each host chooses its own groups, and they don't change the packets.
"""

from __future__ import annotations

import ctypes
import functools
import itertools
import weakref
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any

import torch
import xxhash

from thinwire._base.checksums import checksum_of
from thinwire._base.torch_internals import storage_id
from thinwire.share._errors import UndividableError
from thinwire.share._script.bulk import all_equal, are_usual, dtype_of, shape_of
from thinwire.share._script.full_gpu import on_device_or_cpu
from thinwire.share._script.trees import as_bytes, plain_data
from thinwire.share._transport import codec

_BUCKET = 1 << 18
"""Values from which a bucket is full."""

_SMALL_TENSOR = 4096
"""Values below which copying a tensor costs a CPU less than a call of torch does."""

_LARGE_BUCKETS = 6
"""In shared memory, each costs the hosts about a millisecond of Python in a step."""

GROUP = 1 << 23
"""The most values in a group of several buckets. Coding needs about three copies of them."""


@dataclass(frozen=True)
class Span:
    """The parameters of one vector. Each begins a block, so no two share a unit."""

    members: list[int]
    shapes: list[torch.Size]
    sizes: list[int]
    dtype: torch.dtype

    def flatten(
        self,
        tensors: Sequence[torch.Tensor | None],
        device: torch.device,
        out: torch.Tensor | None = None,
    ) -> torch.Tensor:
        """The members' tensors as a new vector, or in `out`. None gives zeros."""
        return torch.cat(self._pieces(tensors, device), out=out)

    def _pieces(
        self, tensors: Sequence[torch.Tensor | None], device: torch.device
    ) -> list[torch.Tensor]:
        """The vectors that `flatten` joins."""
        if stretches := _packed_stretches(self, tensors):
            return [moved(stretch, device) for stretch in stretches]
        pairs = zip(tensors, self.sizes, strict=True)
        gaps = [size if x is None else size - x.numel() for x, size in pairs]
        dtype = next((x.dtype for x in tensors if x is not None), self.dtype)
        zeros = torch.zeros(max(gaps), dtype=dtype, device=device) if any(gaps) else None
        paddings = {gap: zeros[:gap] for gap in set(gaps) if gap and zeros is not None}
        pieces = []
        for tensor, gap in zip(tensors, gaps, strict=True):
            if tensor is not None:
                pieces.append(moved(flat_data(tensor), device))
            if gap:
                pieces.append(paddings[gap])
        return pieces

    def split(self, vector: torch.Tensor, start: int = 0) -> list[torch.Tensor]:
        """The reverse of `flatten`, in the vector's memory from `start` on."""
        offset = vector.storage_offset() + start
        return [
            vector.data.as_strided_(shape, strides, offset + at)
            for shape, strides, at in zip(self.shapes, self.strides, self.starts, strict=False)
        ]

    @functools.cached_property
    def strides(self) -> list[tuple[int, ...]]:
        """Those of the tensors that `split` gives."""
        return [tuple(x[dim + 1 :].numel() for dim in range(len(x))) for x in self.shapes]

    @functools.cached_property
    def starts(self) -> list[int]:
        """Where each member begins in the vector, and then where that ends."""
        return list(itertools.accumulate(self.sizes, initial=0))

    @functools.cached_property
    def has_gaps(self) -> bool:
        """Whether its vector has padding, which rounding needn't leave at zero."""
        return [shape.numel() for shape in self.shapes] != self.sizes

    def bits(self, wanted: int) -> int:
        """Types that float32 can't hold stay exact, and so do those that are small enough."""
        if wanted == 2 and any(shape.numel() < codec.BLOCK for shape in self.shapes):
            wanted = 4  # two bits would take a block's padding for small values
        return wanted if wanted < 8 * self.dtype.itemsize <= 32 else 32

    def checksums(
        self,
        tensors: Sequence[torch.Tensor | None],
        device: torch.device,
        vector: torch.Tensor | None = None,
    ) -> list[torch.Tensor]:
        """Scalars that change with the tensors' values, also by a write that autograd doesn't see.

        Nothing waits for the device until `read_checksums` gets them. `vector` is what `flatten`
        gives, if the caller has it.
        """
        # On a CPU, a copy of large tensors would cost more than a call for each.
        if device.type == "cpu" and sum(self.sizes) > _SMALL_TENSOR * len(self.sizes):
            hashed = xxhash.xxh3_64()
            is_joined = vector is not None and not self.has_gaps
            parts = [vector] if is_joined else tensors
            # All views first, since each reading drives torch's own code out of the cache.
            for memory in [_memory_of(x) for x in parts if x is not None]:
                hashed.update(memory)
            return [torch.tensor(hashed.intdigest() >> 1, device="cpu")]

        def checksum_on(place: torch.device) -> torch.Tensor:
            values = self.flatten(tensors, place) if vector is None else moved(vector, place)
            return checksum_of(values.view(torch.int32))

        return [on_device_or_cpu(checksum_on, device if vector is None else vector.device)]


_packed: weakref.WeakValueDictionary[int, torch.Tensor] = weakref.WeakValueDictionary()
"""By their `storage_id`, the vectors of `note_packed`."""


def note_packed(vector: torch.Tensor) -> None:
    """Let `Span.flatten` copy whole stretches of a vector, in place of each weight that lies in it.

    The vector must fill its storage, have the layout of some span, and keep zeros as its padding.
    """
    _packed[storage_id(vector)] = vector


def _packed_stretches(span: Span, tensors: Sequence[Any]) -> list[torch.Tensor]:
    """The span's vector as parts of packed ones. Empty unless all of its tensors lie in those."""
    if not (_packed and are_usual(tensors) and all(map(torch.Tensor.is_contiguous, tensors))):
        return []
    if storage_id(tensors[0]) not in _packed or set(map(dtype_of, tensors)) != {span.dtype}:
        return []
    if not all_equal(tensors, shape_of, span.shapes):
        return []
    starts = span.starts
    itemsize = span.dtype.itemsize
    # Neighbours that lie as they do in the span agree on the address at which it would begin.
    origins = [x.data_ptr() - start * itemsize for x, start in zip(tensors, starts, strict=False)]
    stretches = []
    first = 0
    for _, neighbours in itertools.groupby(origins):
        end = first + len(list(neighbours))
        storage = storage_id(tensors[first])
        vector = _packed.get(storage)
        if vector is None or storage_id(tensors[end - 1]) != storage:
            return []
        offset = tensors[first].storage_offset()
        stretches.append(vector.narrow(0, offset, starts[end] - starts[first]))
        first = end
    return stretches


def flat_data(tensor: torch.Tensor, most: int | None = None) -> torch.Tensor:
    """A tensor's values as a vector without history, or so many of the first ones."""
    data = plain_data(tensor)
    if not data.is_contiguous():
        return data.reshape(-1)[:most]
    # `data` is a new object already, so reshaping it in place spares torch a second one.
    return data.as_strided_((data.numel() if most is None else min(most, data.numel()),), (1,))


def moved(tensor: torch.Tensor, device: torch.device) -> torch.Tensor:
    """As `tensor.to(device)`, which takes several times as long to find nothing to do."""
    return tensor if tensor.device == device else tensor.to(device)


def read_checksums(sums: Sequence[torch.Tensor]) -> list[int]:
    """The scalars' values, for one wait. Blocks."""
    if all(x.is_cpu for x in sums):
        return list(map(int, sums))
    return torch.stack([moved(x, sums[0].device) for x in sums]).tolist()


def do_differ(before: Sequence[torch.Tensor], after: Sequence[torch.Tensor]) -> bool:
    """Whether two lists of checksums have other values, for one wait. Blocks."""
    numbers = read_checksums([*before, *after])
    return numbers[: len(before)] != numbers[len(before) :]


def _memory_of(tensor: torch.Tensor) -> Any:
    """Its bytes in the usual order. `numpy()` would keep the script from resizing this memory."""
    data = plain_data(tensor)
    if data.nbytes and not data.untyped_storage().data_ptr():
        raise UndividableError("the script frees the memory of a trained weight")
    if not (data.is_cpu and data.is_contiguous()) or data.is_conj() or data.is_neg():
        data = as_bytes(data.cpu())
    memory: Any = (ctypes.c_char * data.nbytes).from_address(data.data_ptr())
    memory.owner = data
    return memory


@dataclass(frozen=True)
class Group:
    """Neighbouring buckets of one type, which take the same number of bits.

    Attributes:
        buckets: Their indices.
        sizes: The number of values in each bucket.
        span: The parameters of all these buckets.
    """

    buckets: range
    sizes: list[int]
    span: Span

    def device(self, params: Sequence[torch.Tensor]) -> torch.device:
        """Where the group is coded."""
        return params[self.span.members[0]].device

    def flatten(
        self, params: Sequence[torch.Tensor], device: torch.device, out: torch.Tensor | None = None
    ) -> torch.Tensor:
        """Its parameters' values as a new vector on a device, or in `out`."""
        return self.span.flatten([params[x] for x in self.span.members], device, out)

    def checksums(
        self, params: Sequence[torch.Tensor], vector: torch.Tensor | None = None
    ) -> list[torch.Tensor]:
        """`Span.checksums` of its parameters."""
        members = [params[member] for member in self.span.members]
        return self.span.checksums(members, self.device(params), vector)


def checksums(groups: Sequence[Group], params: Sequence[torch.Tensor]) -> list[torch.Tensor]:
    """Those of all groups."""
    return [checksum for group in groups for checksum in group.checksums(params)]


def spans_of(
    shapes: Sequence[torch.Size], dtypes: Sequence[torch.dtype], full: int | None = None
) -> list[Span]:
    """The buckets, in the order of the parameters, which is mostly that of the forward pass.

    `full` gives the values from which a span is full, in place of those of a bucket.
    """
    full = full or min(_BUCKET, max(_BUCKET // 4, sum(shape.numel() for shape in shapes) // 16))
    spans: list[Span] = []
    filled = 0
    for index, (shape, dtype) in enumerate(zip(shapes, dtypes, strict=True)):
        if not spans or spans[-1].dtype != dtype or filled >= full:
            spans.append(Span([], [], [], dtype))
            filled = 0
        spans[-1].members.append(index)
        spans[-1].shapes.append(shape)
        spans[-1].sizes.append(shape.numel() + -shape.numel() % codec.BLOCK)
        filled += spans[-1].sizes[-1]
    return spans


def large_bucket(params: Sequence[torch.Tensor]) -> int:
    """`full` for these trained weights in shared memory, where only a packet's Python costs."""
    count = sum(param.numel() for param in params)
    return max(_BUCKET // 4, min(count // _LARGE_BUCKETS, GROUP // 4))


def groups_of(spans: Sequence[Span], params: Sequence[torch.Tensor], parts: int = 1) -> list[Group]:
    """The groups for the devices of these parameters. On a CPU, each bucket is a group.

    Args:
        spans: The buckets.
        params: The trained parameters. Without any, all count as being on a CPU.
        parts: A group of several buckets has at most one in so many values.
    """
    sizes = [sum(span.sizes) for span in spans]
    limit = min(GROUP, sum(sizes) // parts)
    runs: list[list[int]] = []
    last_kind = None
    filled = 0
    for index, span in enumerate(spans):
        device = params[span.members[0]].device if params else torch.device("cpu")
        kind = None if device.type == "cpu" else (device, span.dtype, span.bits(2))
        # No host computes while the first weights and the last gradients are on their way.
        room = limit if len(runs) > 1 else limit // 4
        if kind is None or kind != last_kind or filled + sizes[index] > room:
            runs.append([])
            filled = 0
        runs[-1].append(index)
        filled += sizes[index]
        last_kind = kind
    return [
        Group(range(run[0], run[-1] + 1), [sizes[i] for i in run], _joined([spans[i] for i in run]))
        for run in runs
    ]


def _joined(spans: Sequence[Span]) -> Span:
    if len(spans) == 1:
        return spans[0]
    return Span(
        [member for span in spans for member in span.members],
        [shape for span in spans for shape in span.shapes],
        [size for span in spans for size in span.sizes],
        spans[0].dtype,
    )
