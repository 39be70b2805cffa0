"""The thread that copies to and from an accelerator while the script computes on it."""

from __future__ import annotations

import math
import threading
from collections.abc import Callable
from concurrent.futures import Future
from queue import SimpleQueue

import torch

from thinwire._base.captures import outside_captures
from thinwire.wire.sockets import SocketComm


class Copier:
    """Makes copies in the order in which tasks ask for them. None waits for the network."""

    def __init__(self) -> None:
        self._jobs: SimpleQueue[Callable[[], None] | None] = SimpleQueue()
        self._streams: dict[torch.device, torch.Stream] = {}
        # Begun now, because Python 3.12 begins no thread for an `atexit` function.
        self._thread = threading.Thread(target=self._work, name="thinwire-copy", daemon=True)
        self._thread.start()

    def run(self, comm: SocketComm, device: torch.device, copy: Callable[[], None]) -> None:
        """Block the task until every stream can see the copy. No reference to it is kept."""
        outcome: Future[None] = Future()
        copies = [copy]

        def job() -> None:
            try:
                with outside_captures():
                    stream = self._stream(device)
                    copies.pop()()
                    stream.synchronize()
                outcome.set_result(None)
            except Exception as error:
                outcome.set_exception(error)
            comm.look_now()

        self._jobs.put(job)
        comm.until(outcome.done, math.inf)
        outcome.result()

    def _stream(self, device: torch.device) -> torch.Stream:
        """Make this thread's stream the current one. On the script's stream, a copy would wait for
        all that the script has queued since the call."""
        if device not in self._streams:
            self._streams[device] = torch.get_device_module(device).Stream(device, priority=-1)
        torch.accelerator.set_stream(self._streams[device])
        return self._streams[device]

    def _work(self) -> None:
        for job in iter(self._jobs.get, None):
            job()

    def close(self) -> None:
        """End the thread. Blocks."""
        self._jobs.put(None)
        self._thread.join(5.0)
