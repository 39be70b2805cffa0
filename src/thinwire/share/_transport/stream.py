"""Trained weights on their way to the joiners, and gradients on their way back, in buckets.

Both ends keep the joiners' weights as the *reference*. Below 32 bits, both predict the next change
from the last one, and only the rounded miss travels. What rounding leaves out is part of the next
miss. The first host's own weights are only read.

The arithmetic is queued on the parameters' device, a group of buckets at a time. Whether the values
were finite is seen only when their codes have reached main memory, so that costs no further wait.
Where the first host's GPU has no room for a group, its CPU does that arithmetic, with equal bits.
"""

from __future__ import annotations

import cmath
import contextlib
import functools
import itertools
from collections import defaultdict, deque
from collections.abc import Callable, Iterator, Mapping, Sequence

import torch

from thinwire._base.flat import is_finite, widened
from thinwire._base.torch_internals import version
from thinwire.share._errors import MalformedError, NotFiniteError
from thinwire.share._memory.copies import Download, is_shared, shared_empty, uploaded
from thinwire.share._script.full_gpu import on_device_or_cpu
from thinwire.share._script.trees import assign
from thinwire.share._transport import codec
from thinwire.share._transport.buckets import (
    GROUP,
    Group,
    Span,
    checksums,
    do_differ,
    flat_data,
    groups_of,
    moved,
    spans_of,
)
from thinwire.share._transport.messages import Bucket
from thinwire.share._transport.spikes import NormHistory
from thinwire.share._transport.store import Store
from thinwire.wire.staging import HostCopy, joined_for, to_device

Packet = tuple[Bucket, list[torch.Tensor]]

Hold = Callable[[Callable[[], object]], None]
"""Keeps the next packets from leaving until the given function has returned."""

_Parcels = Iterator[tuple[int, "Parcel"]]
"""Each with the number of its group."""

_MOMENTUM = 0.8
"""The part of the weights' last change that is expected again."""

_COMPILED_FROM = 1 << 22

_PIECE = 1 << 20
"""The values at a time in which a gradient in main memory is added on a GPU."""

_CPU = torch.device("cpu")

JOINER_PARTS = 8
"""A joiner's groups are small, since it computes while the others are on the link.

Small groups also need little of its GPU's memory. But each takes some 70 launches in a step, so
more of them would hold up a fast GPU.
"""

_SAMPLED = 32
"""So many parameters, or up to twice as many, show how far the weights have moved."""

_QUEUED = 8
"""The first host waits for its card once for so many groups."""


class Parcel:
    """A group's packets on their way to main memory.

    Args:
        heads: The head of each of the group's packets.
        group: Its buckets are packed one after the other in each buffer.
        buffers: The codes and units, or the exact values.
        total: The sum of the values, if they must be finite.

    Attributes:
        shared: The shared memory to which a GPU copies exact values, if there is any.
    """

    def __init__(
        self,
        heads: list[Bucket],
        group: Group,
        buffers: Sequence[torch.Tensor],
        total: torch.Tensor | None = None,
    ):
        self.bits = heads[0].bits
        self._heads = heads
        self._sizes = group.sizes
        self._num_buffers = len(buffers)
        tensors = [*buffers, *([] if total is None else [total])]
        is_direct = self.bits == 32 and not buffers[0].is_cpu
        self.shared = shared_empty(buffers[0].shape, buffers[0].dtype) if is_direct else None
        if self.shared is None:
            self._copy = HostCopy(*tensors)
        else:
            self._copy = Download(*tensors, into=self.shared)

    def has_arrived(self) -> bool:
        """Whether the other methods would return at once."""
        return self._copy.has_arrived()

    def buffers(self) -> Sequence[torch.Tensor]:
        """The whole group's buffers in main memory. Blocks."""
        return self._copy.wait()[: self._num_buffers]

    def is_finite(self) -> bool:
        """Whether the packets may be sent. Blocks."""
        return all(cmath.isfinite(x.item()) for x in self._copy.wait()[self._num_buffers :])

    def packets(self) -> list[Packet]:
        """Each bucket's packet, or a NotFiniteError. Blocks."""
        if not self.is_finite():
            raise NotFiniteError
        return self.packets_in(self.buffers())

    def packets_in(self, buffers: Sequence[torch.Tensor]) -> list[Packet]:
        """Each bucket's packet as a part of these buffers, which needn't have arrived."""
        if len(self._heads) == 1:
            return [(self._heads[0], list(buffers))]
        count = max(1, sum(self._sizes))
        pieces = [x.split([len(x) * size // count for size in self._sizes]) for x in buffers]
        return [(head, own) for head, *own in zip(self._heads, *pieces, strict=True)]


class Reference:
    """The weights with which joiners compute. Every host that has it follows the same packets.

    Args:
        spans: The buckets.
        params: This host's trained parameters, by whose devices the buckets are grouped.
        parts: See `groups_of`.
    """

    def __init__(
        self, spans: list[Span], params: Sequence[torch.Tensor] = (), parts: int = JOINER_PARTS
    ):
        self.spans = spans
        self.groups = groups_of(spans, params, parts)
        self.count = sum(sum(span.sizes) for span in spans)
        self.is_large = self.count >= _COMPILED_FROM
        self._store = Store(2 * 4 * self.count)
        self._completes = {group.buckets[-1]: number for number, group in enumerate(self.groups)}
        self._arrived: list[Packet] = []
        self._pieces: dict[int, list[torch.Tensor]] = {}  # exact weights, left in shared memory
        self._downloads: dict[int, Parcel] = {}  # exact weights that are still on their way here

    def follow(self, bucket: Bucket, buffers: Sequence[torch.Tensor], device: torch.device) -> None:
        """Apply a packet with its group's others, once all have come. The device computes that."""
        self._arrived.append((bucket, list(buffers)))
        if (number := self._completes.get(bucket.index)) is None:
            return
        packets = self._arrived
        self._arrived = []
        rounded = next((head for head, _ in packets if head.bits < 32), None)
        if rounded is None:
            pieces = [exact for _, (exact,) in packets]
            if _can_upload(pieces, device):
                self._forget(number)
                self._pieces[number] = pieces
            else:
                self.replace(number, joined_for(pieces, device))
            return
        vector, trend = self.take(number, device, rounded.predicted)
        start = 0
        for (head, own), size in zip(packets, self.groups[number].sizes, strict=True):
            if head.bits == 32:  # not finite on a first host that has other groups
                vector[start : start + size].copy_(own[0])
                if trend is not None:
                    trend[start : start + size].zero_()
                layouts = codec.layouts(size, rounded.bits)
                own[:] = [torch.zeros(shape, dtype=dtype, device="cpu") for dtype, shape in layouts]
            start += size
        self.advance(number, vector, trend, _on_device(packets, device), rounded.bits)

    def replace(self, number: int, exact: torch.Tensor, download: Parcel | None = None) -> None:
        """Give a group these weights. They stay in main memory, where a link may read them.

        With a `download`, they are there only when that has arrived.
        """
        self._forget(number)
        self._store.put(("weights", number), exact)
        self._store.lend(("weights", number))
        if download is not None:
            self._downloads[number] = download

    def take(
        self, number: int, device: torch.device, predicted: bool
    ) -> tuple[torch.Tensor, torch.Tensor | None]:
        """A group's weights and their expected change, for `advance`."""
        self._settle(number, leaves=device.type != "cpu")
        has_trend = predicted and ("trend", number) in self._store
        trend = self._store.take(("trend", number), device) if has_trend else None
        return self._store.take(("weights", number), device), trend

    def advance(
        self,
        number: int,
        vector: torch.Tensor,
        trend: torch.Tensor | None,
        buffers: Sequence[torch.Tensor],
        bits: int,
    ) -> None:
        """Move what `take` has given by the trend and by the coded miss."""
        if number == 0:
            self._store.review()
        change = codec.decode(buffers, bits, self.is_large, trend, self.groups[number].sizes)
        self._store.put(("weights", number), vector.add_(change))
        self._store.put(("trend", number), change.mul_(_MOMENTUM))

    def read(self, number: int, device: torch.device, predicted: bool = False) -> torch.Tensor:
        """A group's weights on a device, or those that are expected after the next step."""
        if number in self._pieces and device.type != "cpu":
            return uploaded(self._pieces[number], device, beside=True)
        self._settle(number, leaves=device.type != "cpu")
        vector = self._store.read(("weights", number), device)
        if predicted and ("trend", number) in self._store:
            return vector + self._store.read(("trend", number), device)
        return vector

    def lend(self) -> list[torch.Tensor]:
        """Each group's weights, on a card or in main memory. Later packets don't change them."""
        for number in reversed(range(len(self.groups))):  # one wait, if downloads are under way
            self._settle(number)
        return [self._store.lend(("weights", number)) for number in range(len(self.groups))]

    def weights(self) -> list[torch.Tensor]:
        """As `lend`, for each parameter."""
        pairs = zip(self.groups, self.lend(), strict=True)
        return [weight for group, vector in pairs for weight in group.span.split(vector)]

    def leave_gpu(self) -> None:
        """Keep all vectors in main memory from now on."""
        self._store.leave_gpu()

    def _forget(self, number: int) -> None:
        self._pieces.pop(number, None)
        self._downloads.pop(number, None)
        self._store.pop(("trend", number))
        self._store.pop(("weights", number))

    def _settle(self, number: int, leaves: bool = False) -> None:
        """Have a group's weights in the store. Blocks.

        With `leaves` they also leave shared memory, which the store's own copies wouldn't keep.
        """
        if download := self._downloads.pop(number, None):
            download.buffers()
        if pieces := self._pieces.get(number):
            self.replace(number, torch.cat(pieces))
        if leaves and (vector := self._store.in_shared_memory(("weights", number))) is not None:
            self.replace(number, vector.clone())


class WeightStream:
    """The first host's end. One encoding serves all joiners.

    Args:
        params: The trained parameters.
        full: See `spans_of`.

    Attributes:
        version: Counts the updates. A joiner that has missed one needs `whole`.
        has_trend: Whether the last change says something about the next.
    """

    def __init__(self, params: Sequence[torch.Tensor], full: int | None = None):
        spans = spans_of([x.shape for x in params], [x.dtype for x in params], full)
        self.reference = Reference(spans, params, parts=1)
        self.version = 0
        self._sums: list[torch.Tensor] = []
        self._sums_ahead: list[torch.Tensor] = []
        self._versions: list[int] = []
        self.has_trend = False
        self._gap = 0
        self._sample: torch.Tensor | None = None
        self._strides: deque[float] = deque(maxlen=8)

    @contextlib.contextmanager
    def summing_ahead(self, params: Sequence[torch.Tensor]) -> Iterator[None]:
        """Launch now what `is_behind` needs in this block, which may not write to the weights.

        That is for a block that first waits for the GPU, which would then idle during the launches.
        """
        if not params[0].is_cpu and list(map(version, params)) == self._versions:
            self._sums_ahead = checksums(self.reference.groups, params)
        try:
            yield
        finally:
            self._sums_ahead = []

    def is_behind(self, params: Sequence[torch.Tensor]) -> bool:
        """Whether the weights have changed since this was last asked. If so, `update` is next."""
        versions = list(map(version, params))
        has_stepped = bool(self._versions) and versions != self._versions
        self._versions = versions
        before = self._sums
        if has_stepped:  # `update` takes the checksums of the vectors that it makes anyway
            self._sums = []
            return True
        self._sums = self._sums_ahead or checksums(self.reference.groups, params)
        return do_differ(before, self._sums)

    def has_changed(self, params: Sequence[torch.Tensor]) -> bool:
        """Whether the weights have other values than when `is_behind` was last asked."""
        return do_differ(self._sums, checksums(self.reference.groups, params))

    def errors(self, params: Sequence[torch.Tensor]) -> list[float]:
        """The root mean square of each parameter's distance from the reference. Blocks."""
        groups = self.reference.groups

        def distances(number: int, device: torch.device) -> torch.Tensor:
            weights = widened(groups[number].flatten(params, device))
            weights -= self.reference.read(number, device)
            return torch.linalg.vector_norm(weights.view(-1, codec.BLOCK), dim=1)

        sums = [
            on_device_or_cpu(functools.partial(distances, number), group.device(params))
            for number, group in enumerate(groups)
        ]
        lengths = [size // codec.BLOCK for span in self.reference.spans for size in span.sizes]
        blocks = torch.cat([x.cpu() for x in sums]).split(lengths)
        pairs = zip(blocks, params, strict=True)
        return [float(x.norm()) / max(1, param.numel()) ** 0.5 for x, param in pairs]

    def measure_gap(self, params: Sequence[torch.Tensor], passes: int) -> int:
        """How many usual steps the weights have moved since this was last asked.

        That is `passes`, unless they have jumped, as when a script loads or resets them.
        """
        device = params[0].device
        corners = [
            moved(flat_data(param, 16), device) for param in params[:: len(params) // _SAMPLED | 1]
        ]
        corners = [x.real if x.is_complex() else x for x in corners]
        before = self._sample
        self._sample = torch.cat(corners).float().cpu()
        if before is None:
            return passes
        distance = float((self._sample - before).norm().nan_to_num())
        usual = max(self._strides, default=0.0)
        has_jumped = distance > 4 * usual * max(1, passes) > 0
        self._strides.append(2 * usual if has_jumped else distance / max(1, passes))
        return round(distance / usual) if has_jumped else passes

    def update(
        self,
        params: Sequence[torch.Tensor],
        bits: int,
        gap: int,
        hold: Hold | None = None,
    ) -> Iterator[Packet]:
        """The packets that bring the reference to the present weights.

        Args:
            params: The first host's.
            bits: The bits for one step's change.
            gap: The number of steps since the last update. The change of many gets more bits, and
                says little about the next one.
            hold: Given if the caller can hold packets back until a function has returned. Those in
                shared memory then come at once, and the GPU copies them during the next pass.
        """
        bits = max(bits, _least_bits(gap)) if self.version else 32
        predicted = self.has_trend
        self.has_trend = gap <= 1 or gap == self._gap <= 4
        self._gap = gap
        self.version += 1
        parcels = self._parcels(params, bits, predicted)
        if hold is None:
            yield from self._once_arrived(parcels, params)
        else:
            yield from self._ahead_of_copies(parcels, params, hold)

    def whole(self) -> list[Packet]:
        """The packets that give a joiner the reference."""
        self.has_trend = False  # this joiner doesn't know the last change
        pairs = zip(self.reference.groups, self.reference.lend(), strict=True)
        parcels = [Parcel(_heads(group, 32), group, [vector]) for group, vector in pairs]
        return [packet for parcel in parcels for packet in parcel.packets()]

    def _parcels(self, params: Sequence[torch.Tensor], bits: int, predicted: bool) -> _Parcels:
        """Queue each group's coding and its copy to main memory, when the group is asked for."""
        lacks_sums = not self._sums

        def code(number: int, device: torch.device) -> Parcel:
            group = self.reference.groups[number]
            group_bits = group.span.bits(bits)
            shared = None
            if group_bits == 32 and device.type == "cpu":
                shared = shared_empty([sum(group.sizes)], group.span.dtype)
            weights = group.flatten(params, device, shared)
            sums = group.checksums(params, weights) if lacks_sums else []
            parcel = self._encode(number, weights, group_bits, predicted)
            self._sums += sums
            return parcel

        for number, group in enumerate(self.reference.groups):
            yield number, on_device_or_cpu(functools.partial(code, number), group.device(params))

    def _once_arrived(self, parcels: _Parcels, params: Sequence[torch.Tensor]) -> Iterator[Packet]:
        """Each parcel's packets as soon as it is in main memory, while later ones are coded."""
        groups = self.reference.groups
        queued: dict[int, Parcel] = {}
        for number, parcel in parcels:
            queued[number] = parcel
            is_last = number == len(groups) - 1
            if is_last or len(queued) >= _QUEUED or groups[number].device(params).type == "cpu":
                parcel.buffers()  # the earlier ones have then arrived too
            while queued and queued[oldest := min(queued)].has_arrived():
                yield from self._packets(oldest, params, queued.pop(oldest))
        for number, parcel in queued.items():  # left by another device than the last group's
            yield from self._packets(number, params, parcel)

    def _ahead_of_copies(
        self, parcels: _Parcels, params: Sequence[torch.Tensor], hold: Hold
    ) -> Iterator[Packet]:
        """Packets that point at the shared memory which a GPU is still filling."""
        copying: deque[Parcel] = deque()
        for number, parcel in parcels:
            if parcel.shared is None:  # as for a CPU's weights, or when that memory is full
                yield from self._packets(number, params, parcel)
                continue
            self.reference.replace(number, parcel.shared, parcel)
            hold(parcel.buffers)
            yield from parcel.packets_in([parcel.shared])
            copying.append(parcel)
            if len(copying) > _QUEUED:  # each keeps a copy of its weights on the GPU
                copying.popleft().buffers()

    def _encode(self, number: int, weights: torch.Tensor, bits: int, predicted: bool) -> Parcel:
        reference = self.reference
        group = reference.groups[number]
        if bits == 32:
            return Parcel(_heads(group, 32), group, [weights])
        vector, trend = reference.take(number, weights.device, predicted)
        miss = weights.float().sub_(vector)
        if trend is not None:
            miss -= trend
        total = miss.sum()
        buffers = codec.encode(miss, bits, reference.is_large, group.sizes)
        reference.advance(number, vector, trend, buffers, bits)
        return Parcel(_heads(group, bits, predicted), group, buffers, total)

    def _packets(self, number: int, params: Sequence[torch.Tensor], parcel: Parcel) -> list[Packet]:
        if not parcel.is_finite():  # the exact weights replace what that has made of the reference
            weights = self.reference.groups[number].flatten(params, _CPU)
            parcel = self._encode(number, weights, 32, predicted=False)
        if parcel.bits == 32:
            self.reference.replace(number, parcel.buffers()[0])
        return parcel.packets()


class GradientStream:
    """A joiner's end. What rounding leaves out is added to the next gradient, except a spike's."""

    def __init__(self, reference: Reference):
        self._reference = reference
        self._residuals = Store(2 * 4 * reference.count)
        self._side = 0  # a pass reads the residuals of this side, and writes those of the other
        self._histories = [NormHistory() for _ in reference.groups]
        self._norms: dict[int, HostCopy] = {}  # of this pass, by group

    def encode(
        self, number: int, params: Sequence[torch.Tensor], scale: float, bits: int
    ) -> Parcel:
        """A group's gradients, divided by a GradScaler's factor. Nothing waits for the device."""
        reference = self._reference
        group = reference.groups[number]
        span = group.span
        first = params[span.members[0]]
        last_key = (self._side, number)
        next_key = (1 - self._side, number)
        # New memory would cost a CPU more time than the rounding does.
        fits = first.is_cpu and first.dtype == span.dtype == torch.float32
        spare = self._residuals.pop(next_key) if fits else None
        if first.is_cpu and first.dtype == span.dtype and span.bits(bits) == 32:
            shared = shared_empty([sum(group.sizes)], span.dtype)
            spare = spare if shared is None else shared
        vector = span.flatten([params[member].grad for member in span.members], first.device, spare)
        if scale != 1:
            vector = widened(vector).div_(scale)
        bits = span.bits(bits)
        self._norms.pop(number, None)
        if bits < 32 or last_key in self._residuals:
            vector = vector.float()
            norm = torch.linalg.vector_norm(vector)
            self._norms[number] = HostCopy(norm)  # arrives before the parcel does
            if last_key in self._residuals:
                is_kept = norm >= self._histories[number].threshold()
                vector.addcmul_(self._residuals.read(last_key, first.device), is_kept.float())
        total = vector.sum(dtype=torch.float32 if vector.dtype == torch.float16 else None)
        heads = _heads(group, bits)
        for head in heads:
            members = reference.spans[head.index].members
            head.unused = [place for place, x in enumerate(members) if params[x].grad is None]
        if bits == 32:
            self._residuals.pop(next_key)
            return Parcel(heads, group, [vector], total)
        buffers = codec.encode(vector, bits, reference.is_large, group.sizes)
        parcel = Parcel(heads, group, buffers, total)
        self._residuals.put(next_key, vector)
        return parcel

    def commit(self) -> None:
        """Keep the residuals, once all buckets are sent. An overflow thus leaves them alone."""
        self._side = 1 - self._side
        while self._norms:
            number, norm = self._norms.popitem()
            self._histories[number].add(norm.wait()[0].item())
        self._residuals.review()


def _least_bits(gap: int) -> int:
    """The change of many steps is large, and so needs more bits for the same error."""
    for most_steps, bits in ((4, 2), (8, 4), (64, 8)):
        if gap <= most_steps:
            return bits
    return 16


def _heads(group: Group, bits: int, predicted: bool = False) -> list[Bucket]:
    return [Bucket(index=index, bits=bits, predicted=predicted) for index in group.buckets]


def _on_device(packets: Sequence[Packet], device: torch.device) -> list[torch.Tensor]:
    """The buffers of several packets of equal bits, joined."""
    kinds = zip(*(buffers for _, buffers in packets), strict=True)
    return [
        uploaded(pieces, device, beside=False)
        if _can_upload(pieces, device)
        else to_device(joined_for(pieces, device), device)
        for pieces in kinds
    ]


def _can_upload(pieces: Sequence[torch.Tensor], device: torch.device) -> bool:
    """Whether a GPU had better read these vectors where they are than from a joined copy."""
    is_uniform = len({piece.dtype for piece in pieces}) == 1
    return device.type != "cpu" and is_uniform and is_shared(pieces[0])


def verify_tensors(
    tensors: Sequence[torch.Tensor], shapes: Sequence[Sequence[int]], own: Sequence[torch.Tensor]
) -> None:
    """A joiner's tensors must have these shapes, and be finite where the first host's are."""
    if [tuple(tensor.shape) for tensor in tensors] != list(map(tuple, shapes)):
        raise MalformedError("tensors of other sizes than expected")
    for tensor, mine in zip(tensors, own, strict=True):
        floats = (torch.float32, torch.float16, torch.bfloat16)
        if tensor.dtype != mine.dtype and not (tensor.dtype in floats and mine.dtype in floats):
            raise MalformedError("tensors of other types than expected")
        is_sound = is_finite(tensor.abs() if tensor.is_complex() else tensor)
        if not is_sound and (tensor.isnan().any() or mine.isfinite().all()):
            raise NotFiniteError


def verify_gradient(spans: Sequence[Span], packets: Mapping[int, Packet]) -> None:
    """Raise a MalformedError or a NotFiniteError unless a joiner's gradient is whole and finite."""
    if sorted(packets) != list(range(len(spans))):
        raise MalformedError("a gradient with missing layers")
    units: dict[int, list[torch.Tensor]] = defaultdict(list)
    for index, (bucket, buffers) in packets.items():
        count = sum(spans[index].sizes)
        allowed = [codec.layouts(count, bucket.bits)]
        if bucket.bits == 32:
            dtypes = (spans[index].dtype, torch.float32, torch.float16, torch.bfloat16)
            allowed = [[(dtype, (count,))] for dtype in dtypes]
        if [(buffer.dtype, tuple(buffer.shape)) for buffer in buffers] not in allowed:
            raise MalformedError("a gradient of a wrong size")
        if bucket.bits < 32:
            units[bucket.bits].append(buffers[1])
        elif is_shared(buffers[0]):
            continue  # its `Parcel` has seen that it is finite, and no link has carried it since
        elif not is_finite(buffers[0].abs() if buffers[0].is_complex() else buffers[0]):
            raise NotFiniteError
    if not all(is_finite(torch.cat(own).float() * 2**bits) for bits, own in units.items()):
        raise NotFiniteError


def accumulate(
    params: Sequence[torch.Tensor], gradients: Iterator[tuple[int, torch.Tensor]]
) -> None:
    """Add to `.grad`, so that few of the gradients are in memory at a time. It may keep them.

    A gradient may lie in main memory. It then needs no room on its parameter's GPU, beside `.grad`.
    """
    batch: list[tuple[torch.Tensor, torch.Tensor]] = []
    count = 0
    for index, gradient in gradients:
        param = params[index]
        if gradient.is_cpu:  # at once, while the gradient is in the cache
            if param.grad is None:
                param.grad = torch.empty_like(param).copy_(gradient)
            elif param.is_cpu:
                param.grad.add_(gradient)
            else:
                _add_in_pieces(param.grad, gradient)
            continue
        if param.grad is None and _has_layout_of(param, gradient):
            param.grad = gradient
            continue
        batch.append((param, gradient))
        count += gradient.numel()
        if count >= GROUP // 2:
            _accumulate(batch)
            batch = []
            count = 0
    _accumulate(batch)


def _add_in_pieces(total: torch.Tensor, gradient: torch.Tensor) -> None:
    def add(target: torch.Tensor, piece: torch.Tensor, device: torch.device) -> None:
        if device == target.device:
            target.add_(piece.to(device))
        else:
            target.copy_(target.to(device).add_(piece))

    if total.is_contiguous():
        total = total.view(-1)
        gradient = gradient.reshape(-1)
    step = max(1, _PIECE // total.shape[1:].numel())
    for start in range(0, len(total), step):
        pieces = total[start : start + step], gradient[start : start + step]
        on_device_or_cpu(functools.partial(add, *pieces), total.device)


def _has_layout_of(param: torch.Tensor, gradient: torch.Tensor) -> bool:
    is_plain = type(param) is torch.nn.Parameter
    return is_plain and (param.dtype, param.stride()) == (gradient.dtype, gradient.stride())


def _add(pairs: Sequence[tuple[torch.Tensor, torch.Tensor]]) -> None:
    assign([total for total, _ in pairs], [gradient for _, gradient in pairs], add=True)


def _accumulate(batch: Sequence[tuple[torch.Tensor, torch.Tensor]]) -> None:
    _add([(param.grad, gradient) for param, gradient in batch if param.grad is not None])
    if new := [(param, gradient) for param, gradient in batch if param.grad is None]:
        targets = [torch.empty_like(param) for param, _ in new]
        assign(targets, [gradient for _, gradient in new], add=False)
        for (param, _), target in zip(new, targets, strict=True):
            param.grad = target


def gradients_in(
    spans: Sequence[Span], packets: dict[int, Packet], params: Sequence[torch.Tensor], scale: float
) -> Iterator[tuple[int, torch.Tensor]]:
    """Take a verified gradient out of its packets: each used parameter's index and gradient.

    A gradient lies on its parameter's device, or in main memory if it is large or the GPU is full.
    """
    compiled = sum(sum(span.sizes) for span in spans) >= _COMPILED_FROM

    def decode(run: Sequence[Packet], device: torch.device) -> dict[int, torch.Tensor]:
        heads = [head for head, _ in run]
        bits = heads[0].bits
        sizes = [sum(spans[head.index].sizes) for head in heads]
        buffers = _on_device(run, device)
        vector = buffers[0] if bits == 32 else codec.decode(buffers, bits, compiled, None, sizes)
        if scale != 1:
            vector = widened(vector).mul_(scale)
        vector = vector.to(spans[heads[0].index].dtype)
        gradients = {}
        for head, start in zip(heads, itertools.accumulate(sizes, initial=0), strict=False):
            span = spans[head.index]
            unused = set(head.unused)
            for place, gradient in enumerate(span.split(vector, start)):
                if place not in unused:
                    gradients[span.members[place]] = gradient
        return gradients if vector.is_cpu else _fitted(gradients, params)

    for group in groups_of(spans, params):
        for bits, run in itertools.groupby(map(packets.pop, group.buckets), lambda x: x[0].bits):
            # One tensor, such as an embedding, may have gigabytes. Exact values need no decoding.
            goes_in_pieces = bits == 32 and scale == 1 and sum(group.sizes) > GROUP
            device = _CPU if goes_in_pieces else group.device(params)
            yield from on_device_or_cpu(functools.partial(decode, list(run)), device).items()


def _fitted(
    views: dict[int, torch.Tensor], params: Sequence[torch.Tensor]
) -> dict[int, torch.Tensor]:
    """The gradients in one vector of a GPU, in a form that `accumulate` adds without allocating.

    A view that becomes a `.grad` keeps the whole vector alive. So either all do, or none.
    """
    views = {index: moved(view, params[index].device) for index, view in views.items()}
    new = [index for index in views if params[index].grad is None]
    if len(new) == len(views) and all(_has_layout_of(params[x], views[x]) for x in new):
        return views
    copies = [torch.empty_like(params[index]) for index in new]
    assign(copies, [views[index] for index in new], add=False)
    return views | dict(zip(new, copies, strict=True))
