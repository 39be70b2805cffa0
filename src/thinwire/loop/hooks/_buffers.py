"""Gives all ranks rank 0's buffers while DDP is muted, as its broadcast before each pass would.

Most buffers need no exchange: masks never change, and counters or gathered queues change alike on
all ranks. An older copy would only spoil those. So the ranks take a *look* now and then, and
compare checksums that they have made after equally many steps. A buffer that has differed once,
such as a codebook, travels from then on:

* With exact steps, each step begins with rank 0's present values, as under DDP.
* With local steps, no rank waits. Rank 0 sends what has changed as soon as a rank has confirmed the
  last values. That rank begins each step with the newest that it has.

A norm layer's statistics stay each rank's own, since no training pass reads them.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Iterable, Iterator, Sequence
from functools import partial
from typing import Any, TypeAlias

import torch
from torch import nn
from torch.nn.parallel import DistributedDataParallel

from thinwire._base.checksums import checksum_of
from thinwire.errors import DeadlineError, PeerFinishedError
from thinwire.loop.core._loop import Loop
from thinwire.loop.observer._calls import Forward, Kind
from thinwire.loop.observer._listeners import Listener
from thinwire.loop.runtime.control import packed, unpacked
from thinwire.wire._survivors import living_ranks
from thinwire.wire.sockets import SocketComm
from thinwire.wire.staging import HostCopy, copied_to

_LOOK_EVERY = 32
"""Steps. A look costs a few launches for each buffer, so only the first ones come sooner."""

_STATISTICS = ("running_mean", "running_var", "num_batches_tracked")

_LOOK, _VALUES, _RECEIPT = "look at the buffers", "buffers", "receipt for the buffers"

_Table: TypeAlias = dict[str, list[Any]]
"""By a buffer's name: its dtype and shape, and its bytes or those of its checksum."""


def broadcasts_buffers(ddp: DistributedDataParallel) -> bool:
    """Whether DDP would. It never does for a model that had no buffer when it was wrapped."""
    return bool(ddp.broadcast_buffers and ddp.modules_buffers)


class _Reading:
    """A table on its way to the host. Only `table` waits for a GPU."""

    def __init__(self, buffers: dict[str, torch.Tensor], are_summed: bool):
        self._forms = {name: _form(x) for name, x in buffers.items()}
        parts = [_bytes_of(_checksum(x) if are_summed else x) for x in buffers.values()]
        self._copy = HostCopy(*(x.clone() if x.is_cpu else x for x in parts))

    @property
    def has_arrived(self) -> bool:
        return self._copy.has_arrived()

    def table(self) -> _Table:
        pairs = zip(self._forms.items(), self._copy.wait(), strict=True)
        return {name: [form, x.numpy().tobytes()] for (name, form), x in pairs}


class CommonBuffers:
    """One rank's side of that, for one stage of a hook's training.

    Args:
        wrappers: those of the hook that broadcast their buffers.
        loops: the hook's loops, which have just begun.
    """

    def __init__(self, wrappers: Sequence[DistributedDataParallel], loops: Sequence[Loop]):
        self._wrappers = wrappers
        self._loop = loops[0]
        self._comm = loops[0].comm
        self._gather = loops[0].control.gather("buffers of an exact step")
        self._stepped = set(loops)  # since the last exchange
        self._is_written = False  # in this step
        self._num_steps = 0
        self._is_exact = False
        self._places: dict[str, tuple[nn.Module, str]] = {}
        self._differing: set[str] = set()
        self._moving: set[str] = set()  # changed between this rank's last two looks
        self._last_look: _Table = {}
        self._held: dict[str, tuple[str, torch.Tensor]] = {}  # rank 0's, beside the model's
        self._looks: deque[tuple[int, _Reading]] = deque()
        # On rank 0, by the other rank.
        others = range(1, self._comm.size)
        self._own_looks: dict[int, dict[int, _Table]] = {rank: {} for rank in others}
        self._their_looks: dict[int, dict[int, _Table]] = {rank: {} for rank in others}
        self._sent: dict[int, _Table] = {}
        self._unconfirmed: set[int] = set()
        self._values: _Reading | None = None
        for loop in loops:
            loop.events.before_step.listen(Listener.BUFFERS, partial(self._before_step, loop))
            loop.events.after_step.listen(Listener.BUFFERS, partial(self._after_step, loop))
        loops[0].events.before_finish.listen(Listener.BUFFERS, self._leave)

    def on_forward(self, forward: Forward) -> None:
        """A wrapper is called. May block if the steps are exact."""
        # One rank may evaluate alone, also with gradients.
        if forward.trains and forward.kind is Kind.TRAINING and self._stepped:
            self._exchange()
        # Later passes of a step may add to a buffer, or a backward pass may still need it.
        if forward.trains and not self._is_written:
            self._is_written = True
            self._write()

    def _before_step(self, loop: Loop) -> None:
        """The others may wait for this rank, although its step has had no such pass."""
        if loop in self._stepped:
            self._exchange()

    def _after_step(self, loop: Loop) -> None:
        self._stepped.add(loop)
        self._is_written = False

    def _leave(self) -> None:
        self._gather.leave()

    def _exchange(self) -> None:
        steps = self._num_steps
        self._num_steps += 1
        self._stepped.clear()
        is_due = steps % _LOOK_EVERY == 0 or (steps < _LOOK_EVERY and steps.bit_count() == 1)
        if self._is_exact != self._loop.method.traits.lockstep:
            self._is_exact = not self._is_exact
            self._held.clear()
            self._sent.clear()
            self._values = None
            if self._is_exact:  # only rank 0 has known what differs
                self._differing.clear()
                is_due = True
        if is_due:
            self._places = dict(self._candidates())
        if self._is_exact:
            self._exchange_exactly(is_due)
        elif self._places:
            if is_due:
                self._looks.append((steps, self._look()))
            if self._comm.rank:
                self._follow()
            else:
                self._compare()
                self._send()
        carried = self._buffers(self._differing & self._moving)
        self._loop.buffer_bytes = sum(x.nbytes for x in carried.values())

    # The model.

    def _candidates(self) -> Iterator[tuple[str, tuple[nn.Module, str]]]:
        """Each buffer's module and attribute, since a script may replace the tensor itself."""
        for index, ddp in enumerate(self._wrappers):
            for name, _ in ddp.module.named_buffers():
                path, _, attribute = name.rpartition(".")
                module = ddp.module.get_submodule(path)
                is_statistic = attribute in _STATISTICS and hasattr(module, "track_running_stats")
                if not (is_statistic or name in ddp.parameters_to_ignore):
                    yield f"{index}.{name}", (module, attribute)

    def _buffers(self, names: Iterable[str]) -> dict[str, torch.Tensor]:
        """Those of these that exist now, and have plain values."""
        places = ((name, self._places[name]) for name in names if name in self._places)
        tensors = {name: getattr(module, attribute, None) for name, (module, attribute) in places}
        return {name: x.data for name, x in tensors.items() if x is not None and _is_plain(x)}

    def _look(self) -> _Reading:
        return _Reading(self._buffers(self._places), are_summed=True)

    def _note_look(self, look: _Table) -> None:
        self._moving = _unlike(self._last_look, look)
        self._last_look = look

    def _hold(self, values: _Table) -> None:
        for name, buffer in self._buffers(values).items():
            form, data = values[name]
            on_host = torch.frombuffer(bytearray(data), dtype=torch.uint8)
            self._held[name] = form, copied_to(on_host, buffer.device)

    def _write(self) -> None:
        for name, buffer in self._buffers(self._held).items():
            form, data = self._held[name]
            if form == _form(buffer):  # caches may have grown unlike
                buffer.copy_(data.view(buffer.dtype).view(buffer.shape))

    # Exact steps.

    def _exchange_exactly(self, is_due: bool) -> None:
        """All ranks whose loops go on call. Blocks."""
        if is_due:
            self._note_look(self._look().table())
            first, *others = self._gather.share(self._last_look)
            self._differing.update(*(_unlike(first, look) for look in others))
        if self._differing:
            own = {} if self._comm.rank else self._buffers(self._differing)
            values = self._gather.share(_Reading(own, are_summed=False).table())[0]
            self._held.clear()  # rank 0's loop may have ended
            self._hold(values if self._comm.rank else {})

    # Local steps. Nothing here waits for a rank, or for a GPU.

    def _arrived_looks(self) -> Iterator[tuple[int, _Table]]:
        while self._looks and self._looks[0][1].has_arrived:
            steps, reading = self._looks.popleft()
            yield steps, reading.table()

    def _poll(self, rank: int, tag: str) -> Any:
        """The next message, or None if none has come."""
        comm = self._comm
        if isinstance(comm, SocketComm):
            packet = comm.poll(rank, tag)
        else:
            try:
                packet = comm.wait(rank, tag, 0.0).packet
            except (DeadlineError, PeerFinishedError):
                packet = None
        return None if packet is None else unpacked(packet)

    def _follow(self) -> None:
        for look in self._arrived_looks():
            self._comm.post(0, packed(look), _LOOK)
        if (values := self._poll(0, _VALUES)) is not None:
            self._hold(values)
            self._comm.post(0, packed(True), _RECEIPT)

    def _compare(self) -> None:
        others = living_ranks(self._comm)[1:]
        for steps, look in self._arrived_looks():
            self._note_look(look)
            for rank in others:
                self._own_looks[rank][steps] = look
        for rank in others:
            own, theirs = self._own_looks[rank], self._their_looks[rank]
            while own and (report := self._poll(rank, _LOOK)) is not None:
                theirs[report[0]] = report[1]
            for steps in own.keys() & theirs.keys():
                self._differing |= _unlike(own.pop(steps), theirs.pop(steps))

    def _send(self) -> None:
        self._unconfirmed = {rank for rank in self._unconfirmed if not self._poll(rank, _RECEIPT)}
        ready = [rank for rank in living_ranks(self._comm)[1:] if rank not in self._unconfirmed]
        if self._values is None and self._differing and ready:
            self._values = _Reading(self._buffers(self._differing), are_summed=False)
        if self._values is None or not self._values.has_arrived:
            return
        values = self._values.table()
        self._values = None
        for rank in ready:
            sent = self._sent.get(rank, {})
            if news := {name: x for name, x in values.items() if sent.get(name) != x}:
                self._comm.post(rank, packed(news), _VALUES)
                self._unconfirmed.add(rank)
            self._sent[rank] = values


def _is_plain(x: torch.Tensor) -> bool:
    is_dense = type(x.data) is torch.Tensor and x.layout is torch.strided
    return is_dense and x.numel() > 0 and not (x.is_meta or x.is_quantized)


def _form(x: torch.Tensor) -> str:
    return f"{x.dtype} {tuple(x.shape)}"


def _bytes_of(x: torch.Tensor) -> torch.Tensor:
    vector = x.reshape(-1)
    # A single value counts as contiguous with any stride, which a view as bytes refuses.
    dense = (
        vector if vector.stride() == (1,) else vector.clone(memory_format=torch.contiguous_format)
    )
    return dense.view(torch.uint8)


def _checksum(x: torch.Tensor) -> torch.Tensor:
    word = {1: torch.int8, 2: torch.int16}.get(x.itemsize, torch.int32)
    return checksum_of(_bytes_of(x).view(word))


def _unlike(first: _Table, second: _Table) -> set[str]:
    """The buffers that have the same form in both, and other values."""
    pairs = ((name, first[name], second[name]) for name in first.keys() & second.keys())
    return {name for name, a, b in pairs if a[0] == b[0] and a[1] != b[1]}
