"""One operation of a process group, from its call to its results.

An operation runs as a task of the communication thread, so any thread may call it and wait for it,
also inside a backward pass. That thread never touches an accelerator's memory and never runs a
future's callbacks, which may themselves wait for a collective.
"""

from __future__ import annotations

import threading
import time
from collections.abc import Callable, Sequence
from datetime import timedelta
from typing import Any

import torch
import torch.distributed as dist

from thinwire._backend.connections import Connections
from thinwire._backend.estimates import current_repeats
from thinwire._backend.members import Members
from thinwire.errors import DeadlineError, ThinwireError
from thinwire.wire.base import Comm, Posted, Task
from thinwire.wire.staging import HostCopy, on_accelerator

Program = Callable[[Members, list[torch.Tensor]], Sequence[torch.Tensor]]
"""Gets the group and the flat inputs in main memory, and returns a value for each output."""

_THREAD_SAFE = ("cuda", "xpu")
"""Accelerators to which a second thread may copy while the first computes. MPS is none."""

_SLICE = 0.25
"""Seconds. Windows delivers Ctrl-C only between two waits."""


class Work(dist.Work):
    """What torch's collectives return.

    Args:
        connections: of this process.
        ranks: of the group's members, in the default group.
        timeout: seconds for which one packet is awaited.
        key: equal on the ranks that take part, and different for each operation.
        program: the operation.
        inputs: tensors on any device. Those of an accelerator are read now, the others later.
        outputs: tensors on any device that get the results.

    Attributes:
        returns: the value of its future; the outputs, unless these are parts of another tensor.
    """

    def __init__(
        self,
        connections: Connections,
        ranks: Sequence[int],
        timeout: float,
        key: str,
        program: Program,
        inputs: Sequence[torch.Tensor],
        outputs: Sequence[torch.Tensor],
    ):
        super().__init__()
        self._connections, self._ranks, self._timeout = connections, ranks, timeout
        self._key, self._program = key, program
        self._repeats = current_repeats()
        # `data`, because a collective is no change that autograd should know of.
        self._inputs = [_on_host(x.data) for x in inputs]
        self._outputs = self.returns = list(outputs)
        self._device = next((x.device for x in outputs if on_accelerator(x)), None)
        self._stream: torch.Stream | None = None
        if self._device is not None and self._device.type in _THREAD_SAFE:
            self._stream = torch.accelerator.current_stream(self._device)
        self._results: Sequence[torch.Tensor] | None = None
        self._error: BaseException | None = None
        self._previous: Work | None = None
        self._task: Task | None = None
        self._unsent: dict[int, Posted] = {}
        self._ended_at: float | None = None
        self._done = threading.Event()
        self._lock = threading.RLock()
        self._future: torch.futures.Future[list[torch.Tensor]] | None = None

    def start(self, previous: Work | None = None) -> None:
        """Begin, once the previous operation of the group has ended. Later calls do nothing."""
        with self._lock:
            if self._task is None:
                self._previous = previous
                self._task = self._connections.comm.start(self._run, self._key)

    # On the communication thread.

    def _run(self, comm: Comm) -> None:
        members = Members(comm, self._ranks, self._timeout, self._repeats)
        try:
            previous = self._previous
            if previous is not None and previous._task is not None:
                previous._task.wait(float("inf"))
            results = self._program(members, [_flat(get(comm)) for get in self._inputs])
            if self._device is None:
                _write(self._outputs, results)
            else:
                self._results = results
            self._unsent = members.last_posts
        except Exception as error:
            self._error = error
        except BaseException:
            self._error = ThinwireError("the process group was destroyed during an operation")
            raise
        finally:
            self._inputs, self._ended_at = [], time.monotonic()
            self._previous = self._previous and self._previous._undelivered()
            self._when_sent(list(self._unsent.values()))

    def _when_sent(self, posts: list[Posted]) -> None:
        """Be done when the system has all packets, so that the process may end at once."""
        if posts:
            posts.pop().then(lambda: self._when_sent(posts))
        else:
            self._done.set()

    def _undelivered(self) -> Work | None:
        """The last operation, up to this one, whose results are not on their device yet."""
        return self if self._results is not None else self._previous

    # On the caller's thread.

    def wait(self, timeout: timedelta | None = None) -> bool:
        """Block until the outputs have their values, and those of the group's earlier operations.

        Raises:
            PeerDiedError, PeerFinishedError, DeadlineError: naming the rank that is missing.
        """
        self.start()
        limit = timeout.total_seconds() if timeout else float("inf")
        until = time.monotonic() + limit
        with self._connections.waiting():
            while not self._done.wait(min(_SLICE, limit)):
                self._check_time(until, limit)
            if self._error is not None:
                raise self._error
        self._deliver()
        return True

    def _check_time(self, until: float, limit: float) -> None:
        now, own = time.monotonic(), f"rank {self._connections.comm.rank}"
        if now >= until:
            others = ", ".join(str(r) for r in self._ranks if r != self._connections.comm.rank)
            raise DeadlineError(f"{own} waited {limit:g} s for an operation with rank {others}")
        if self._ended_at is not None and now > self._ended_at + self._timeout:
            slow = [str(rank) for rank, posted in self._unsent.items() if not posted.left]
            if slow:
                raise DeadlineError(
                    f"{own} waited {self._timeout:g} s for rank {', '.join(slow)} to take its data"
                )

    def _deliver(self) -> None:
        """Copy results to the accelerator, the earliest first."""
        chain: list[Work] = [self]
        while (earlier := chain[-1]._previous) is not None:
            chain.append(earlier)
        for work in reversed(chain):
            with work._lock:
                if work._results is not None:
                    _write(work._outputs, work._results)
                work._results = work._previous = None

    def is_completed(self) -> bool:
        """Whether `wait` would not block."""
        self.start()
        if not self._done.is_set():
            return False
        self._deliver()
        return True

    def is_success(self) -> bool:
        """Whether it has not failed."""
        return self._error is None

    def exception(self) -> BaseException | None:
        """What it has failed of."""
        return self._error

    def synchronize(self) -> None:
        """As `wait`."""
        self.wait()

    def result(self) -> list[torch.Tensor]:
        """The outputs. Blocks."""
        self.wait()
        return self.returns

    def get_future(self) -> torch.futures.Future[list[torch.Tensor]]:
        """A future of the outputs. On an accelerator that only one thread may use, this blocks."""
        if self._future is None:
            # Through `then`, an error is one for DDP's C++ too. `set_exception` makes it a value.
            trigger: torch.futures.Future[Any] = torch.futures.Future()
            self._future = trigger.then(lambda _: self.result())
            if self._device is not None and self._stream is None:
                trigger.set_result(None)
            else:
                self._connections.in_thread(lambda: self._complete(trigger))
        return self._future

    def _complete(self, trigger: torch.futures.Future[Any]) -> None:
        if self._stream is not None:
            torch.accelerator.set_stream(self._stream)
        trigger.set_result(None)


def _on_host(x: torch.Tensor) -> Callable[[Comm], torch.Tensor]:
    """Begin to copy a tensor to main memory. Returns what waits for the copy."""
    if x.is_sparse:
        sparse = x.cpu()
        return lambda _: sparse
    copy = HostCopy(x)
    return lambda comm: copy.wait(comm)[0]


def _flat(x: torch.Tensor) -> torch.Tensor:
    """Its elements in one run of memory that this thread may write; its own where that is so."""
    if x.is_sparse:
        return x
    flat = x.resolve_conj().reshape(-1)
    if flat.is_inference() or flat.stride() != (1,):
        return flat.clone(memory_format=torch.contiguous_format)
    return flat


def _write(outputs: Sequence[torch.Tensor], results: Sequence[torch.Tensor]) -> None:
    for output, result in zip(outputs, results, strict=True):
        with torch.inference_mode(output.is_inference()), torch.no_grad():
            if output.is_sparse:
                output.copy_(result.to(output.device))
            elif not (output.is_contiguous() and output.is_cpu and _same_memory(output, result)):
                output.data.copy_(result.view(output.shape))


def _same_memory(a: torch.Tensor, b: torch.Tensor) -> bool:
    return a.data_ptr() == b.data_ptr()
