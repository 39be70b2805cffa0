"""Tensors in shared memory, and their copies to and from a GPU.

Weights and gradients cross on a side stream, beside the passes. torch doesn't know this memory, so
each block is kept here until the GPU is done with it. Otherwise it could be lent out again early.
"""

from __future__ import annotations

import contextlib
import functools
import math
import mmap
import os
import threading
import weakref
from collections.abc import Iterator, Sequence
from typing import Any

import torch

from thinwire._base import log
from thinwire._base.system.kind import is_wsl
from thinwire.share._memory import heap
from thinwire.wire.staging import HostCopy, host_buffer

_MAX_LOCKED_IN_WSL = 1 << 27
"""The bytes that a process page-locks there. Users report a limit of 0.5 to 1 GB, which the
script's own `pin_memory=True` needs too."""

_in_flight: dict[Any, Sequence[torch.Tensor]] = {}
"""By its event, the main memory that a copy uses."""


def shared_empty(shape: Sequence[int], dtype: torch.dtype) -> torch.Tensor | None:
    """A tensor in this process's heap. None if it has none, or the size doesn't suit."""
    size = math.prod(shape) * dtype.itemsize
    if heap.own is None or size < heap.SMALLEST:
        return None
    release_arrived()
    block = heap.own.allocate(size)
    return None if block is None else torch.frombuffer(block, dtype=dtype).view(tuple(shape))


def is_shared(tensor: torch.Tensor) -> bool:
    """Whether it lies in the heap of this process or of another."""
    segments = heap.segments()
    if not (segments and tensor.is_cpu and type(tensor) is torch.Tensor):
        return False
    address = tensor.data_ptr()
    return any(segment.holds(address) for segment in segments)


def is_staged(tensor: torch.Tensor) -> bool:
    """Whether it lies in this process's heap, where nothing changes once it is written."""
    if heap.own is None or not tensor.is_cpu or type(tensor) is not torch.Tensor:
        return False
    return heap.own.place_of(tensor.data_ptr(), tensor.nbytes) is not None


def staged(tensors: Sequence[torch.Tensor]) -> dict[int, torch.Tensor]:
    """By their indices, copies in the heap of those tensors that suit it. Blocks."""
    copies: dict[int, torch.Tensor] = {}
    downloads = []
    for index, tensor in enumerate(tensors if heap.own else ()):
        if is_staged(tensor):
            copies[index] = tensor
            continue
        is_plain = type(tensor) is torch.Tensor and not (tensor.is_meta or tensor.is_quantized)
        if not is_plain or (copy := shared_empty(tensor.shape, tensor.dtype)) is None:
            continue
        copies[index] = copy
        if tensor.is_cpu:
            copy.copy_(tensor.detach())
        else:
            downloads.append(Download(tensor.detach(), into=copy))
    for download in reversed(downloads):  # the earlier ones have then arrived too
        download.wait()
    return copies


class Download:
    """A tensor on its way from a GPU into shared memory. It has the methods of a `HostCopy`.

    Args:
        tensor: It may not be written until it has arrived.
        others: Small tensors that go to ordinary memory with it.
        into: Its place in shared memory.
    """

    def __init__(self, tensor: torch.Tensor, *others: torch.Tensor, into: torch.Tensor):
        device = tensor.device
        lock_pages(device)
        self._waiting = threading.Lock()
        buffers = [into, *map(host_buffer, others)]
        side = _side_stream(device)
        if side is None:
            self._copy = HostCopy(tensor, *others, into=buffers)
            self._copy.wait()
            return
        side.wait_stream(torch.get_device_module(device).current_stream(device))
        with _on(side, device, keeping=[into]):
            self._copy = HostCopy(tensor, *others, into=buffers)
        for source in (tensor, *others):
            source.record_stream(side)

    def has_arrived(self) -> bool:
        """Whether `wait` would return at once."""
        return self._copy.has_arrived()

    def wait(self) -> tuple[torch.Tensor, ...]:
        """The copies, when they have arrived. Any thread may wait."""
        with self._waiting:
            return self._copy.wait()


def uploaded(pieces: Sequence[torch.Tensor], device: torch.device, beside: bool) -> torch.Tensor:
    """Vectors of shared memory as one vector on a GPU. Nothing waits, if the pages are locked.

    Args:
        pieces: They have one type.
        device: The GPU.
        beside: Whether the copy may overlap the kernels that are queued already.
    """
    lock_pages(device)
    release_arrived()
    side = _side_stream(device)
    if side is None:
        return torch.cat([piece.to(device) for piece in pieces])
    current = torch.get_device_module(device).current_stream(device)
    sizes = [len(piece) for piece in pieces]
    with _on(side if beside else current, device, keeping=pieces):
        vector = torch.empty(sum(sizes), dtype=pieces[0].dtype, device=device)
        for target, piece in zip(vector.split(sizes), pieces, strict=True):
            target.copy_(piece, non_blocking=True)
    if beside:
        current.wait_stream(side)
        vector.record_stream(current)
    return vector


def is_copying() -> bool:
    """Whether a copy may be under way, for which a wait for the whole GPU would wait too."""
    release_arrived()
    return bool(_in_flight)


def release_arrived() -> None:
    """Let go of the blocks whose copies are over."""
    for event in list(_in_flight):
        if not event.query():
            break
        _in_flight.pop(event, None)


def lock_pages(device: torch.device) -> None:
    """Page-lock the segments, if the driver allows it. Otherwise it stages each copy, and waits."""
    if device.type in ("cpu", "meta"):
        return
    for segment in [segment for segment in heap.segments() if not segment.is_offered]:
        segment.is_offered = True
        locked = sum(other.size for other in heap.segments() if other.is_locked)
        if is_wsl() and locked + segment.size > _MAX_LOCKED_IN_WSL:
            continue
        with log.tolerating("locking pages"):  # only CUDA's and ROCm's back ends have this
            runtime = torch.get_device_module(device).cudart()
            if int(runtime.cudaHostRegister(segment.address, segment.size, 0)):
                # The runtime keeps this error for the next launch, which must not be the script's.
                torch.ones(1, device=device).add_(1)
                continue
            segment.is_locked = True
            unlock = functools.partial(_unlock, runtime, segment.address, os.getpid())
            weakref.finalize(segment, unlock, segment.memory).atexit = False


def _unlock(runtime: Any, address: int, process: int, memory: mmap.mmap) -> None:
    """`memory` stays mapped until this is over. The driver would take its successor for it."""
    if os.getpid() == process:  # and no loader's forked worker
        runtime.cudaHostUnregister(address)


@functools.cache
def _side_stream(device: torch.device) -> Any:
    """None for a device without streams, such as Apple's."""
    if device.type == "mps":
        return None
    try:
        return torch.get_device_module(device).Stream(device)
    except Exception as error:
        log.tolerated("making a side stream", error)
        return None


@contextlib.contextmanager
def _on(stream: Any, device: torch.device, keeping: Sequence[torch.Tensor]) -> Iterator[None]:
    try:
        with torch.get_device_module(device).stream(stream):
            yield
    finally:
        _in_flight[stream.record_event()] = keeping
