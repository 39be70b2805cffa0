"""One call of a collective, a send or a receive, from its start to its end.

A call runs as a task of the communication thread, so any thread may make it and wait for it, also
inside a backward pass. It gets its results whether or not anybody waits:

    wait for `after` ─► read ─► exchange ─► wait for `earlier` ─► write ─► the packets have left

The communication thread never touches an accelerator's memory. The caller's thread begins to read
an input at once, unless a call that is still running will write it. That input, and each output, is
copied by the connections' copying thread on a stream of its own, as NCCL would.
"""

from __future__ import annotations

import functools
import math
import threading
import time
from collections.abc import Callable, Sequence
from typing import cast

import torch

from thinwire import errors
from thinwire._base.captures import is_capturing
from thinwire._base.fibers import inside_backward
from thinwire.collectives._backend import tensors
from thinwire.collectives._backend.connections import Connections
from thinwire.collectives._backend.errors import (
    BackendError,
    DeadlineError,
    PeerFinishedError,
    for_script,
)
from thinwire.collectives._backend.estimates import current_stand_in
from thinwire.collectives._backend.members import Members
from thinwire.wire.base import Comm, Posted, Task
from thinwire.wire.sockets import SocketComm
from thinwire.wire.staging import on_accelerator

Program = Callable[[Members, list[torch.Tensor]], Sequence[torch.Tensor]]
"""Gets the group and the flat inputs in main memory, and returns a value for each output."""

_THREAD_SAFE = ("cuda", "xpu")
"""Accelerators to which a second thread may copy while the first computes. MPS is none."""

_SLICE = 0.25
"""Seconds. Windows delivers Ctrl-C only between two waits."""


class Call:
    """An operation's state. It holds no tensor once it has ended, so a group may keep its last one.

    The group sets the attributes that say how it is ordered, and then calls `start`.

    Args:
        connections: of this process.
        ranks: of the group's members, in the default group.
        timeout: seconds for which one packet is awaited.
        program: the operation.
        inputs: tensors on any device.
        outputs: tensors on any device that get the results.

    Attributes:
        after: the calls that must have ended before this one begins.
        earlier: those that must have ended before it writes, and before it ends.
        sources: those that will write its inputs on an accelerator.
        lane: equal for the calls that NCCL would queue on one stream.
        is_receive: whether it waits for a message, for as long as nobody waits for it.
        is_like_nccl: whether `torch.cuda.synchronize()` waits for it.
        device: the accelerator of its tensors, if any.
        stream: the caller's, if other threads may use that accelerator.
        written: where its outputs lie on the accelerator.
        error: what it has failed of.
        is_reported: whether the script has got an error for it.
    """

    def __init__(
        self,
        connections: Connections,
        ranks: Sequence[int],
        timeout: float,
        program: Program,
        inputs: Sequence[torch.Tensor],
        outputs: Sequence[torch.Tensor],
    ):
        self.connections = connections
        self.after: list[Call] = []
        self.earlier: list[Call] = []
        self.sources: list[Call] = []
        self.lane: object = None
        self.is_receive = False
        self.is_like_nccl = False
        self.device = next((x.device for x in (*outputs, *inputs) if on_accelerator(x)), None)
        self.stream: torch.Stream | None = None
        self.written = tensors.spans(outputs) if self.device else []
        self.error: BaseException | None = None
        self.is_reported = False
        self._ranks = ranks
        self._timeout = timeout
        self._program: Program | None = program
        self._inputs = inputs
        self._outputs = outputs
        self._readers: list[Callable[[Comm], torch.Tensor]] = []
        self._stand_in = current_stand_in()
        self._key = ""
        self._caller: threading.Thread | None = None
        self._task: Task | None = None
        self._comm: SocketComm | None = None
        self._awaits_message = False  # itself, or through a call that it follows
        self._is_awaited = False
        self._is_interrupted = False
        self._called: torch.Event | None = None
        self._failed: list[Call] = []
        self._unsent: dict[int, Posted] = {}
        self._ended_at: float | None = None
        self._done = threading.Event()

    def start(self, key: str) -> None:
        """Begin. The key is equal on the ranks that take part, and different for each call."""
        if self.device is not None and is_capturing():
            raise BackendError(
                "a collective of thinwire's backend can't be a part of a CUDA graph. Call it "
                "outside the capture. On a fast network that you trust, --no-tls takes NCCL"
            )
        if self.device is not None and self.device.type in _THREAD_SAFE:
            self.stream = torch.accelerator.current_stream(self.device)
            if self.sources or self._outputs:
                self._called = torch.Event(self.device)
                self._called.record(self.stream)
        else:
            for source in self.sources:  # no other thread could read their results
                source.wait()
            self.sources = []
        if not self.sources:
            self._begin_reading()
        self.after += self.sources
        self._awaits_message = self.is_receive or any(
            call._awaits_message and not call.has_ended for call in (*self.after, *self.earlier)
        )
        # autograd's threads look like daemons, but work for the script.
        self._caller = None if inside_backward() else threading.current_thread()
        self._key = key
        self.connections.calls[self] = None
        try:
            self._task = self.connections.comm.start(self._run, key)
        except errors.ThinwireError as error:
            del self.connections.calls[self]
            raise for_script(error) from None

    def _begin_reading(self) -> None:
        self._readers = [tensors.on_host(x) for x in self._inputs]

    @property
    def has_ended(self) -> bool:
        """Whether it has written its results, or has failed."""
        return self._ended_at is not None

    def cancel_if_dispensable(self) -> None:
        """The group ends. It doesn't stay for a receive, a daemon thread, or after Ctrl-C."""
        caller = self._caller or threading.current_thread()
        is_of_daemon = caller.daemon and caller is not threading.current_thread()
        if self.is_receive or is_of_daemon or self._is_interrupted:
            self.connections.comm.cancel(self._key)

    # On the communication thread.

    def _run(self, comm: Comm) -> None:
        try:
            self._exchange(cast(SocketComm, comm))
        except Exception as error:
            self.error = for_script(error)
            if type(error) is errors.DeadlineError:  # scripts look for gloo's words
                self.error.args = (f"{error}. Timed out waiting {1000 * self._timeout:.0f}ms",)
        except BaseException:
            self.error = BackendError("the process group was destroyed during an operation")
            raise
        finally:
            self._end()

    def _exchange(self, comm: SocketComm) -> None:
        assert self._program is not None
        self._comm = comm
        comm.warns = self._is_awaited or not self.is_receive
        self._follow(self.after)
        if self.sources:
            self._copy(comm, self._begin_reading)
        members = Members(comm, self._ranks, self._timeout, self._stand_in)
        try:
            results = self._program(members, [read(comm) for read in self._readers])
        except Exception:
            self._follow(self.earlier)  # a later call follows these only through this one
            raise
        self._follow(self.earlier)
        write = functools.partial(tensors.write, self._outputs, results)
        if not any(map(on_accelerator, self._outputs)):
            write()
        elif self.stream is None:
            self.connections.undelivered.append(write)
        else:
            self._copy(comm, write)
        self._unsent = members.last_posts

    def _follow(self, calls: Sequence[Call]) -> None:
        for call in calls:
            if not call.has_ended:
                assert call._task is not None
                call._task.wait(math.inf)
            failed = [*call._failed, call] if call.error else call._failed
            self._failed += [x for x in failed if not x.is_reported and x not in self._failed]

    def _copy(self, comm: SocketComm, copy: Callable[[], None]) -> None:
        def behind_the_script() -> None:
            if self._called is not None:
                self._called.synchronize()
                self._called = None  # on a thread without a current GPU, this would open the first
            copy()

        assert self.device is not None
        self.connections.copier.run(comm, self.device, behind_the_script)

    def _end(self) -> None:
        self._program = self._called = None
        self._inputs = self._outputs = ()
        self._readers = []
        self.after = self.earlier = self.sources = []
        self.written = []
        self._ended_at = time.monotonic()
        if self.error is None or not self.is_like_nccl or self.is_reported:
            self.connections.calls.pop(self, None)  # otherwise `synchronize` reports it
        self._when_sent(list(self._unsent.values()))

    def _when_sent(self, posts: list[Posted]) -> None:
        """Be done when the system has all packets, so that the process may end at once."""
        posts = [posted for posted in posts if not posted.left]
        if posts:
            posts.pop().then(lambda: self._when_sent(posts))
        else:
            self._done.set()

    # On the script's threads.

    def wait(self, limit: float = math.inf) -> None:
        """Block until the outputs have their values, and those of the calls that this one follows.

        Raises:
            PeerDiedError, PeerFinishedError, DeadlineError: naming the rank that is missing. It may
                be the error of a call that this one follows, if the script hasn't got that yet.
        """
        try:
            if not self._done.is_set():
                self._block(limit)
            for call in (*self._failed, self):
                if call.error is not None and (call is self or not call.is_reported):
                    call.report()
                    if type(call.error) in (BackendError, PeerFinishedError):
                        self.connections.hold_daemon()
                    raise for_script(call.error)
        except BaseException as error:
            self._is_interrupted = not isinstance(error, Exception)
            self.report()
            raise
        self._deliver()

    def report(self) -> None:
        """The script knows that this call has gone wrong, so no other wait need tell it."""
        self.is_reported = True
        if self.has_ended:
            self.connections.calls.pop(self, None)

    def _block(self, limit: float) -> None:
        if self._awaits_message:
            self._is_awaited = True
            if self._comm is not None:
                self._comm.warns = True
            limit = self._timeout if limit == math.inf else limit
        until = time.monotonic() + limit
        with self.connections.waiting():
            while not self._done.wait(min(_SLICE, limit)):
                self._check_time(until, limit)

    def _check_time(self, until: float, limit: float) -> None:
        now = time.monotonic()
        own = self.connections.comm.rank
        if now >= until:
            raise DeadlineError(  # with the words of gloo and of NCCL, for which scripts look
                f"rank {own} caught collective operation timeout in {self._key}. Timed out waiting "
                f"{1000 * limit:.0f}ms for the other ranks"
            )
        if self._ended_at is not None and now > self._ended_at + self._timeout:
            slow = ", ".join(str(rank) for rank, posted in self._unsent.items() if not posted.left)
            if slow:
                raise DeadlineError(
                    f"rank {own} waited {self._timeout:g} s for rank {slow} to take its data"
                )

    def is_done(self) -> bool:
        """Whether `wait` would not block."""
        if not self._done.is_set():
            return False
        self._deliver()
        return True

    def _deliver(self) -> None:
        """Write the results for an accelerator that only one thread may use, if this is the one."""
        if self.connections.undelivered and (
            self.device is not None or threading.current_thread() is threading.main_thread()
        ):
            self.connections.deliver()
