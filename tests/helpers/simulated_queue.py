"""The simulated accelerator's streams, events, and copies that are under way.

Values are computed when an operation is called. Its *time* is only queued: a stream knows when it
will be free, and whoever waits for it sleeps until then. Streams take turns for kernels, and their
copies run beside those. A missing `wait_stream` therefore gives wrong times, but no wrong values.
"""

from __future__ import annotations

import contextlib
import threading
from collections.abc import Iterator
from dataclasses import dataclass
from typing import Any

import torch
from simulated_costs import VirtualClock


@dataclass(frozen=True)
class _Copy:
    """A copy that doesn't block: its tensor in main memory, and the values that cross."""

    host: torch.Tensor
    values: torch.Tensor
    is_to_host: bool
    ends: float


class Queue:
    """What the accelerator was given.

    Attributes:
        reached: The latest moment of which the host knows that the accelerator has passed it.
        is_capturing: Whether a graph is being captured, during which nobody may wait.
        guards_copies: Whether a missing wait for a copy shows. That takes the processor three
            passes over the bytes, where a real GPU takes none, so timed runs turn it off.
    """

    def __init__(self, accelerator: Any):
        self.accelerator = accelerator
        self.clock: Any = VirtualClock()
        self.default_stream = Stream(self)
        self.reached = 0.0
        self.ends = 0.0
        self.is_capturing = False
        self.guards_copies = True
        self._kernels_end = 0.0
        self._thread = threading.local()
        self._copies: list[_Copy] = []
        self._lock = threading.RLock()

    def current_stream(self, device: Any = None) -> Stream:
        return getattr(self._thread, "stream", self.default_stream)

    def set_stream(self, stream: Stream) -> None:
        self._thread.stream = stream

    @contextlib.contextmanager
    def on(self, stream: Stream | None) -> Iterator[None]:
        before = self.current_stream()
        self.set_stream(stream or before)
        try:
            yield
        finally:
            self.set_stream(before)

    def add(self, seconds: float, is_kernel: bool = True) -> float:
        """Queue work on this thread's stream. Returns when it will end."""
        stream = self.current_stream()
        with self._lock:
            begins = max(self.clock.now(), self.reached, stream.ends, self._kernels_end * is_kernel)
            stream.ends = begins + seconds
            self.ends = max(self.ends, stream.ends)
            if is_kernel:
                self._kernels_end = stream.ends
            return stream.ends

    def wait(self, moment: float) -> None:
        """Block until the accelerator has come so far, and count that."""
        if self.is_capturing:
            raise torch.AcceleratorError("operation not permitted when stream is capturing")
        self.accelerator.refuse_if_broken()
        self.accelerator.waits += 1
        self.reach(moment)

    def reach(self, moment: float) -> None:
        """Let the time pass, and the copies arrive that end by then."""
        self.clock.sleep_until(moment)
        with self._lock:
            ended = [copy for copy in self._copies if copy.ends <= moment]
            self._copies = [copy for copy in self._copies if copy.ends > moment]
            for copy in ended:
                if copy.is_to_host:
                    copy.host.copy_(copy.values)
                else:
                    _verify_source(copy)
            for copy in self._copies if ended else []:
                if copy.is_to_host:
                    _spoil(copy.host)
            self.reached = max(self.reached, moment)  # last, since events read it without the lock

    def start_to_host(self, values: torch.Tensor, host: torch.Tensor) -> None:
        """Leave NaN or nonsense in main memory until somebody has waited for the copy."""
        if not self.guards_copies:
            host.data.copy_(values)
            return
        with self._lock:
            ends = self.add(1e-9, is_kernel=False)  # after all that any thread has waited for
            for copy in self._copies_of(host):
                if not copy.is_to_host:  # which is ahead in the stream
                    _verify_source(copy)
            self._copies = [x for x in self._copies if x.is_to_host or not _overlap(x.host, host)]
            self._copies.append(_Copy(host.data, values.clone(), True, ends))
            _spoil(host.data)

    def read(self, host: torch.Tensor, ends: float | None) -> torch.Tensor:
        """What a copy to the device gets. It comes after the copies to the host that are queued.

        Args:
            host: The source.
            ends: When the copy ends, if it doesn't block. The source may not change before.
        """
        with self._lock:
            writes = [copy for copy in self._copies_of(host) if copy.is_to_host]
            if not writes:
                if ends is not None and self.guards_copies:
                    self._copies.append(_Copy(host.data, host.detach().clone(), False, ends))
                return host
            for copy in writes:
                copy.host.copy_(copy.values)
            values = host.detach().clone()
            for copy in writes:
                _spoil(copy.host)
            return values

    def _copies_of(self, host: torch.Tensor) -> list[_Copy]:
        return [copy for copy in self._copies if _overlap(copy.host, host)]


def _overlap(a: torch.Tensor, b: torch.Tensor) -> bool:
    return a.untyped_storage().data_ptr() == b.untyped_storage().data_ptr()


def _spoil(host: torch.Tensor) -> None:
    host.fill_(torch.nan if host.is_floating_point() else 85)


def _verify_source(copy: _Copy) -> None:
    if not ((copy.host == copy.values) | (copy.values != copy.values)).all():
        raise RuntimeError("pinned memory was written while a copy from it was under way")


class Stream:
    """As `torch.cuda.Stream`. `ends` is when it will have done what it was given."""

    def __init__(self, queue: Queue, device: Any = None, priority: int = 0):
        self._queue = queue
        self._blocks: list[Any] = []
        self.device = queue.accelerator.device
        self.ends = 0.0

    def __enter__(self) -> Stream:
        self._blocks.append(self._queue.current_stream())
        self._queue.set_stream(self)
        return self

    def __exit__(self, *_: object) -> None:
        self._queue.set_stream(self._blocks.pop())

    def is_capturing(self) -> bool:
        return self._queue.is_capturing

    def record_event(self, event: Event | None = None) -> Event:
        event = event or Event()
        event.record(self)
        return event

    def synchronize(self) -> None:
        self._queue.wait(self.ends)

    def wait_event(self, event: Event) -> None:
        self.ends = max(self.ends, event.moment or 0.0)

    def wait_stream(self, stream: Stream) -> None:
        self.ends = max(self.ends, stream.ends)


class Event:
    """As `torch.Event`. To wait for one that is known to have happened isn't counted."""

    queue: Queue

    def __init__(self, device: Any = None, *, enable_timing: bool = False, **_: bool):
        self.moment: float | None = None
        self._is_timed = enable_timing
        self._asked_at: int | None = None

    def record(self, stream: Stream | None = None) -> None:
        with self.queue.on(stream):
            self.moment = self.queue.add(0.0, is_kernel=False)
        self._asked_at = None

    def wait(self, stream: Stream | None = None) -> None:
        (stream or self.queue.current_stream()).wait_event(self)

    def query(self) -> bool:
        """Under the virtual clock, an event that lies ahead happens when it is asked again.

        That counts as a wait if the host has launched nothing in between.
        """
        queue = self.queue
        kernels = queue.accelerator.kernels
        if self._has_happened():
            return True
        if not isinstance(queue.clock, VirtualClock):
            if self.moment <= queue.clock.now():
                queue.reach(self.moment)
        elif self._asked_at == kernels:
            queue.wait(self.moment)
        elif self._asked_at is not None:
            queue.reach(self.moment)
        self._asked_at = kernels
        return self._has_happened()

    def synchronize(self) -> None:
        if not self._has_happened():
            self.queue.wait(self.moment)

    def elapsed_time(self, end: Event) -> float:
        """Milliseconds."""
        if not (self._is_timed and end._is_timed):
            raise ValueError("Both events must be created with argument 'enable_timing=True'.")
        if self.moment is None or end.moment is None:
            raise ValueError("Both events must be recorded before calculating elapsed time.")
        if not (self.query() and end.query()):
            raise RuntimeError("Both events must be completed before calculating elapsed time.")
        return 1e3 * (end.moment - self.moment)

    def _has_happened(self) -> bool:
        return self.moment is None or self.moment <= self.queue.reached
