"""The virtual time of a stage's passes, where the script runs under `thinwire simulate`."""

from __future__ import annotations

import contextlib
from collections.abc import Iterator

from thinwire._base.operations import FlopCount
from thinwire.wire import Comm, Work
from thinwire.wire.virtual.remote import RemoteComm


class VirtualTime:
    """Charges the operations that are counted to the rank's node; on a real wire it does nothing.

    A pass waits for a message in its middle and posts one at its end, so it can't be charged as a
    whole, as the passes of a replica are.
    """

    def __init__(self, comm: Comm):
        self._comm = comm if isinstance(comm, RemoteComm) else None
        self._weights = self._comm.operation_weights() if self._comm else {}
        self._count: FlopCount | None = None

    @contextlib.contextmanager
    def counting(self) -> Iterator[None]:
        """Within, operations are counted; what is left of them is charged at the end."""
        if self._comm is None or self._count is not None:
            yield
            return
        with FlopCount() as self._count:
            try:
                yield
            finally:
                flops, self._count = self._count.weighted(self._weights), None
        self._comm.spend(Work(flops=flops))

    def charge(self) -> None:
        """Let the time of what has been counted pass."""
        if self._comm is not None and self._count is not None:
            self._comm.spend(Work(flops=self._count.weighted(self._weights)))
            self._count.amounts.clear()
