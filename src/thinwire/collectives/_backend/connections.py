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
from collections import deque
from collections.abc import Callable
from typing import Any, Protocol

from thinwire._base.patching import Patch, patch
from thinwire.collectives._backend.copier import Copier
from thinwire.errors import ThinwireError
from thinwire.wire.meter import Meter
from thinwire.wire.rendezvous import Meeting
from thinwire.wire.sockets import open_for_tasks

METER = Meter()
"""The traffic of this process's groups on the wire, since it began. It stays 0 on gloo and NCCL."""

_WARN_AFTER = 60.0
"""Seconds. Scripts wait in a barrier for a while whenever one rank saves or prepares data."""

_SYNCHRONIZERS = ("_C._cuda_synchronize", "_C._accelerator_synchronizeDevice", "xpu.synchronize")
"""Where every build has them, those below the public functions, which scripts import by name."""

_SOON = 3.0
"""Seconds. The ranks end at nearly the same time, and a script ends soon after its group."""

_open: list[Connections] = []
_exit = threading.Event()


class _Call(Protocol):
    """What is needed here of a `Call`."""

    is_like_nccl: bool

    def wait(self) -> None: ...
    def cancel_if_dispensable(self) -> None: ...


class Connections:
    """A connection to every other rank, open until the default group is destroyed or Python ends.

    Attributes:
        comm: starts the calls as tasks of its communication thread.
        copier: copies for those tasks.
        calls: those that are running, and failed ones that `synchronize` has yet to report.
        undelivered: writes of results to an accelerator that only one thread may use.
    """

    def __init__(self, meeting: Meeting):
        for connections in list(_open):  # the script has handled its error; see `destroy`
            connections.close()
        self.comm = open_for_tasks(meeting, METER, _WARN_AFTER)
        self.copier = Copier()
        self.calls: dict[_Call, None] = {}
        self.undelivered: deque[Callable[[], None]] = deque()
        self._delivering = threading.Lock()
        self._pid = os.getpid()
        self._threads: dict[threading.Thread, bool] = {}
        self._patches: list[Patch] = []
        _open.append(self)
        atexit.register(id, _AtExit())

    def in_thread(self, function: Callable[[], object], is_like_nccl: bool) -> None:
        """Call a future's function in a thread of its own, which ends before the connections do."""
        for thread in list(self._threads):
            if thread.ident is not None and not thread.is_alive():
                self._threads.pop(thread, None)
        thread = threading.Thread(target=function, name="thinwire-future", daemon=True)
        self._threads[thread] = is_like_nccl
        try:
            thread.start()
        except RuntimeError:  # Python 3.12 begins no thread for an `atexit` function
            del self._threads[thread]
            function()

    def waiting(self) -> contextlib.AbstractContextManager[None]:
        """Surrounds a wait. The other ranks learn that the script is blocked, so a deadlock is also
        found where one rank waits here and another for the method's packets."""
        in_script = threading.current_thread() is threading.main_thread()
        return self.comm.phase("wait") if in_script else contextlib.nullcontext()

    def deliver(self) -> None:
        """Write what is `undelivered`, the earliest first."""
        with self._delivering:
            while self.undelivered:
                self.undelivered.popleft()()

    def watch_synchronize(self) -> None:
        """Make a wait for the whole GPU also wait for the calls that NCCL would have queued."""
        if not self._patches:
            self._patches = [patch(f"torch.{x}", self._synchronize) for x in _SYNCHRONIZERS]

    def _synchronize(self, plain: Callable[..., None], *args: Any, **kwargs: Any) -> None:
        if os.getpid() == self._pid:
            for call in list(self.calls):
                if call.is_like_nccl:
                    call.wait()
            if threading.current_thread() not in self._threads:  # two callbacks would deadlock
                for thread, is_like_nccl in list(self._threads.items()):
                    if is_like_nccl and thread.is_alive():
                        thread.join()
        plain(*args, **kwargs)

    # The end.

    def destroy(self) -> None:
        """The script destroys its default group. Blocks."""
        error = sys.exception()
        if error is None or isinstance(error, SystemExit):
            self.close(error)
        else:
            # In `finally` this rank is failing, and in `except` it may have stopped early. Only
            # Python's end tells which, so the others hear of it then.
            self._cancel()

    def close(self, error: BaseException | None = None) -> None:
        """Say goodbye, or tell the others what this process has failed of. Blocks."""
        if self not in _open or os.getpid() != self._pid:
            return
        _open.remove(self)
        uncaught = None if hasattr(sys, "ps1") else getattr(sys, "last_value", None)
        error = error or uncaught
        self._cancel()
        with contextlib.suppress(ThinwireError):
            self.comm.__exit__(error and type(error), error, None)
        while self._patches:
            self._patches.pop()()
        # Python aborts if it ends while such a thread is inside torch.
        self.copier.close()
        for thread in list(self._threads):
            if thread is not threading.current_thread() and thread.is_alive():
                thread.join(5.0)

    def _cancel(self) -> None:
        for call in list(self.calls):
            call.cancel_if_dispensable()

    def hold_daemon(self) -> None:
        """The end of a rank has woken the caller. Never return to a daemon thread of the script if
        Python ends soon. Under gloo that thread would sleep on, and print no traceback."""
        thread = threading.current_thread()
        if thread.daemon and thread not in self._threads and _exit.wait(_SOON):
            threading.Event().wait()


class _AtExit:
    """Closes the connections when it is released. Python releases the arguments of all `atexit`
    functions after it has called the last, so each of them may still use the group."""

    def __init__(self) -> None:
        self._pid = os.getpid()

    def __del__(self) -> None:
        if os.getpid() == self._pid:
            _exit.set()
            for connections in list(_open):
                connections.close()
