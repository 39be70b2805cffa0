"""Copies between an accelerator's memory and the host's: only the host's travels.

A copy is queued on the stream of the thread that asks for it, behind what that thread has queued
before, and the caller goes on. It goes to pinned memory, which torch keeps for the next copy. Who
reads it waits for it first, on any thread; nothing else needs to know of streams, as long as the
thread that computes with a tensor is also the one that asks for its copy, and writes to it.

Each call here keeps out of another thread's capture of a CUDA graph; see `_base/captures.py`.
"""

from __future__ import annotations

import functools
import math
import sys
import weakref
from collections.abc import Callable, Sequence
from typing import Protocol

import torch

from thinwire._base.captures import outside_captures

_SMALL, _LARGE, _TOTAL = 1 << 20, 64 << 20, 512 << 20
"""Bytes. torch rounds pinned blocks up to a power of two and never frees them, so none is larger
than `_LARGE`, and those above `_SMALL` stay within `_TOTAL`. Other copies block, and the driver
stages them in pieces."""

_pinned: dict[int, int] = {}

_sources: dict[_Event, torch.Tensor] = {}
"""Pinned memory that an accelerator has yet to read. It counts as in use until then."""


class _Waiter(Protocol):
    def until(self, ready: Callable[[], bool], /) -> object: ...


class _Event:
    """Marks what the present stream of a device has queued so far. Any thread may drop it."""

    def __init__(self, device: torch.device):
        self._device = device
        self._event = torch.Event(device)
        self._event.record(torch.accelerator.current_stream(device))

    def query(self) -> bool:
        with outside_captures(wait=False) as is_free:
            return is_free and self._event.query()

    def synchronize(self) -> None:
        with outside_captures():
            self._event.synchronize()

    def __del__(self) -> None:
        # torch destroys an event on its GPU, and then returns to the thread's. In a thread that has
        # chosen none, that is the first GPU, and opening it would take some hundred megabytes.
        if self._device.type == "cuda" and self._device.index and not sys.is_finalizing():
            with torch.cuda.device(self._device):
                vars(self).clear()


def on_accelerator(x: torch.Tensor) -> bool:
    """Whether it has data, and these are not in main memory."""
    return not (x.is_cpu or x.is_meta)


def where_float64_works(x: torch.Tensor) -> torch.Tensor:
    """The tensor, or a copy in main memory if its device lacks float64, as Apple's GPUs do."""
    return x if _has_float64(x.device) else x.cpu()


@functools.cache
def _has_float64(device: torch.device) -> bool:
    try:
        torch.zeros(1, dtype=torch.float64, device=device)
    except (TypeError, RuntimeError):
        return False
    return True


def host_buffer(like: torch.Tensor) -> torch.Tensor:
    """Main memory for a copy of a tensor of an accelerator, pinned where that can be had."""
    return _buffer(like.shape, like.dtype, may_pin=not like.is_mps)


def _buffer(shape: Sequence[int], dtype: torch.dtype, may_pin: bool) -> torch.Tensor:
    for event in list(_sources):
        if event.query():
            _sources.pop(event, None)
    size = math.prod(shape) * dtype.itemsize
    fits = size <= _SMALL or size <= min(_LARGE, _TOTAL - sum(_pinned.copy().values()))
    pinned = fits and may_pin
    try:
        with outside_captures():
            buffer = torch.empty(shape, dtype=dtype, device="cpu", pin_memory=pinned)
    except RuntimeError:  # the system lets no more be pinned
        return torch.empty(shape, dtype=dtype, device="cpu")
    if pinned and size > _SMALL:
        storage = buffer.untyped_storage()
        _pinned[id(storage)] = size
        weakref.finalize(storage, _pinned.pop, id(storage))
    return buffer


class HostCopy:
    """Tensors of one accelerator on their way to the host.

    Args:
        tensors: they may be written as soon as this returns, by operations of the same thread.
            Those without data or already in main memory are not copied.
        into: the main memory for each tensor's copy; by default a new `host_buffer`.
    """

    def __init__(self, *tensors: torch.Tensor, into: Sequence[torch.Tensor] = ()):
        device = next((x.device for x in tensors if on_accelerator(x)), None)
        self._copies = tensors
        self._event = None
        if device is None:
            return
        # No second thread may ask Apple's GPU whether a copy has arrived. It shares main memory.
        queued = not any(x.is_mps for x in tensors)
        buffers = into or [host_buffer(x) if on_accelerator(x) else x for x in tensors]
        with outside_captures():
            self._copies = tuple(
                buffer.copy_(x.detach(), non_blocking=queued) if on_accelerator(x) else x
                for x, buffer in zip(tensors, buffers, strict=True)
            )
            if queued:
                self._event = _Event(device)

    def has_arrived(self) -> bool:
        """Whether `wait` would return at once."""
        if (event := self._event) is not None and event.query():
            self._event = None
        return self._event is None

    def wait(self, comm: _Waiter | None = None) -> tuple[torch.Tensor, ...]:
        """The copies, when they have arrived.

        Args:
            comm: of the program that waits; others of its thread go on meanwhile.
        """
        if (event := self._event) is not None:
            if comm is None:
                event.synchronize()
            else:
                comm.until(event.query)
            self._event = None
        return self._copies


def to_host(*tensors: torch.Tensor) -> tuple[torch.Tensor, ...]:
    """Copies of tensors of one accelerator in main memory, for one wait; see `HostCopy`."""
    if any(map(on_accelerator, tensors)):
        return HostCopy(*tensors).wait()
    return tensors


def joined_for(pieces: Sequence[torch.Tensor], device: torch.device) -> torch.Tensor:
    """Vectors of main memory as one, in the memory from which `to_device` copies best."""
    if device.type == "cpu":
        return pieces[0] if len(pieces) == 1 else torch.cat(list(pieces))
    dtype = functools.reduce(torch.promote_types, [piece.dtype for piece in pieces])
    buffer = _buffer([sum(map(len, pieces))], dtype, may_pin=device.type != "mps")
    return torch.cat(list(pieces), out=buffer)


def to_device(x: torch.Tensor, device: torch.device) -> torch.Tensor:
    """As `x.to(device)`. A copy from pinned memory doesn't wait, so the host may not write `x`."""
    if x.device == device:
        return x
    with outside_captures():
        if not x.is_cpu or device.type in ("cpu", "mps") or not x.is_pinned():
            return x.to(device)
        copy = x.to(device, non_blocking=True)
        if id(x.untyped_storage()) in _pinned:
            _sources[_Event(device)] = x
    return copy


def copied_to(x: torch.Tensor, device: torch.device) -> torch.Tensor:
    """A copy of a tensor of main memory. It doesn't wait for what an accelerator has queued."""
    if device.type in ("cpu", "mps"):
        return x.to(device, copy=True)
    return to_device(_buffer(x.shape, x.dtype, may_pin=True).copy_(x), device)
