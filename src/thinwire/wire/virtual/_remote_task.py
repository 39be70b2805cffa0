"""A program that a process of the virtual cluster has started beside its script."""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING, Any

import torch

from thinwire._base.fibers import Fiber, FiberExit, refuse_in_backward
from thinwire.wire.base import Comm, Task

if TYPE_CHECKING:
    from thinwire.wire.virtual.remote import RemoteComm, Session

__all__ = ["RemoteTask"]


class RemoteTask(Task):
    """A started program, a fibre of this process.

    Attributes:
        number: of the program, for the server.
        comm: its communicator.
        name: its key.
        seen: whether somebody has been given its outcome.
    """

    def __init__(
        self,
        session: Session,
        number: int,
        comm: RemoteComm,
        program: Callable[[Comm], Any],
        name: str,
    ):
        self.number = number
        self.comm = comm
        self.name = name
        self.seen = False
        self.fiber = Fiber(self._run)
        self._session = session
        self._program = program
        self._joiners = 0
        self._done = False
        self._result: Any = None
        self._error: Exception | None = None

    def _run(self) -> None:
        try:
            with torch.no_grad():
                self._result = self._program(self.comm)
        except FiberExit:
            return
        except Exception as error:
            self._error = error
        self._done = True
        if self._error is not None and not self._joiners:
            # Nobody may ever ask for the result: a failure must not go unseen.
            raise self._error

    @property
    def done(self) -> bool:
        """See `Task`."""
        self._session.now(None)
        return self._done

    def wait(self, deadline: float | None = None) -> Any:
        """See `Task`."""
        refuse_in_backward(f"rank {self.comm.rank}: waiting for task {self.name!r}")
        self._joiners += 1
        try:
            self._session.call(None, "join", self.number, deadline)
        finally:
            self._joiners -= 1
        self.seen = True
        if self._error is not None:
            raise self._error
        return self._result
