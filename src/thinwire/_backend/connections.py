"""The connections that all process groups of a process share, and their end.

They are not the method's connections. Those belong to one program, and they come and go with each
training, while torch's group is called from any thread and lives as long as the script wants.
"""

from __future__ import annotations

import atexit
import contextlib
import os
import sys
import threading
from collections.abc import Callable, Iterator

from thinwire.errors import ThinwireError
from thinwire.wire.meter import Meter
from thinwire.wire.rendezvous import Meeting
from thinwire.wire.sockets import open_for_tasks

METER = Meter()
"""The traffic of this process's groups on the wire, since it began. It stays 0 on gloo and NCCL."""

_WARN_AFTER = 60.0
"""Seconds. Scripts wait in a barrier for a while whenever one rank saves or prepares data."""


class Connections:
    """A connection to every other rank, open until the default group is destroyed or Python ends.

    Attributes:
        comm: starts the operations as tasks of its communication thread.
        failure: the first error that ended a wait. Operations may be pending after it that can
            never end, so the others are told of it in place of a goodbye.
    """

    def __init__(self, meeting: Meeting):
        self.comm = open_for_tasks(meeting, METER, _WARN_AFTER)
        self.failure: BaseException | None = None
        self._pid = os.getpid()
        self._closed = False
        self._threads: list[threading.Thread] = []
        atexit.register(self.close)

    def in_thread(self, function: Callable[[], object]) -> None:
        """Call a function in a thread of its own, which ends before the connections do."""
        thread = threading.Thread(target=function, name="thinwire-future", daemon=True)
        thread.start()
        self._threads = [*filter(threading.Thread.is_alive, self._threads), thread]

    @contextlib.contextmanager
    def waiting(self) -> Iterator[None]:
        """Surrounds a wait. The other ranks learn that the script is blocked, so a deadlock is also
        found where one rank waits here and another for the method's packets."""
        in_script = threading.current_thread() is threading.main_thread()
        try:
            with self.comm.phase("wait") if in_script else contextlib.nullcontext():
                yield
        except BaseException as error:
            self.failure = self.failure or error
            raise

    def close(self, error: BaseException | None = None) -> None:
        """Say goodbye, or tell the others what this process has failed of. Blocks."""
        if self._closed or os.getpid() != self._pid:
            return
        self._closed = True
        atexit.unregister(self.close)
        uncaught = None if hasattr(sys, "ps1") else getattr(sys, "last_value", None)
        error = error or uncaught or self.failure
        with contextlib.suppress(ThinwireError):
            self.comm.__exit__(error and type(error), error, None)
        # Python aborts if it ends while such a thread is inside torch.
        for thread in self._threads:
            if thread is not threading.current_thread():
                thread.join(5.0)
