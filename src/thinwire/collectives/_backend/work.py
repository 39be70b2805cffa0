"""What torch's collectives return: a call's outcome, and the script's ways to wait for it."""

from __future__ import annotations

import functools
import math
import sys
import weakref
from collections.abc import Callable, Sequence
from datetime import timedelta
from typing import Any

import torch
import torch.distributed as dist

from thinwire._base.fibers import inside_backward
from thinwire._base.patching import patch
from thinwire._base.torch_internals import never_compile
from thinwire.collectives._backend.call import Call
from thinwire.collectives._backend.errors import UnsupportedError, for_script


class Work(dist.Work):
    """The script's handle of a call. Only the handle keeps the outputs once the call has ended.

    Args:
        call: has been started.
        outputs: the value of its future.
        source: gives the sender's rank in the group, after a receive.
    """

    def __init__(
        self,
        call: Call,
        outputs: Sequence[torch.Tensor],
        source: Callable[[], int] | None = None,
    ):
        super().__init__()
        self.outputs = list(outputs)
        self._call = call
        self._source = source
        self._future: torch.futures.Future[list[torch.Tensor]] | None = None

    def wait(self, timeout: timedelta | None = None) -> bool:
        """See `Call.wait`."""
        self._call.wait(timeout.total_seconds() if timeout else math.inf)
        return True

    def synchronize(self) -> None:
        """As `wait`."""
        self.wait()

    block_current_stream = synchronize

    def is_completed(self) -> bool:
        """Whether `wait` would not block."""
        return self._call.is_done()

    def is_success(self) -> bool:
        """Whether it has not failed."""
        return self._call.error is None

    def exception(self) -> BaseException | None:
        """What it has failed of."""
        if self._call.error is None:
            return None
        self._call.report()
        return for_script(self._call.error)

    def result(self) -> list[torch.Tensor]:
        """The outputs. Blocks."""
        self.wait()
        return self.outputs

    def source_rank(self) -> int:
        """The sender's rank in the group. Blocks."""
        if self._source is None:
            raise UnsupportedError("source_rank of anything but a receive")
        self.wait()
        return self._source()

    _source_rank = source_rank

    def get_future_result(self) -> Any:
        """Only NCCL has it."""
        raise UnsupportedError("get_future_result")

    def get_future(self) -> torch.futures.Future[list[torch.Tensor]]:
        """A future of the outputs. Its callbacks run on a thread of its own, since they may wait
        for a collective. Where they must run on the caller's thread, this blocks."""
        if self._future is None:
            call = self._call
            # Through `then`, an error is one for DDP's C++ too. `set_exception` makes it a value.
            trigger: torch.futures.Future[Any] = torch.futures.Future()
            self._future = trigger.then(lambda _: self.result())
            # NCCL runs callbacks at once, so the collectives that a DDP hook makes in them, as
            # PowerSGD does, have one order on all ranks. DDP itself asks from C++, and makes none.
            is_hook = inside_backward() and sys._getframe().f_back is not None
            is_one_thread = call.device is not None and call.stream is None
            if call.is_done() or is_one_thread or (call.is_like_nccl and is_hook):
                trigger.set_result(None)
            else:
                call.connections.in_thread(lambda: self._complete(trigger), call.is_like_nccl)
        return self._future

    def _complete(self, trigger: torch.futures.Future[Any]) -> None:
        if self._call.stream is not None:
            torch.accelerator.set_stream(self._call.stream)
        trigger.set_result(None)


never_compile(Work.wait)  # see `takes`
never_compile(Work.get_future)


@functools.cache
def keep_works_of_reducers() -> None:
    """Under `Join`, DDP gives a work to its reducer, which keeps only the object's C++ part. A wait
    for that part alone would never end, so the whole is kept here."""
    works: weakref.WeakKeyDictionary[Any, Any] = weakref.WeakKeyDictionary()

    def keep(plain: Callable[..., None], reducer: Any, work: Any, *args: Any) -> None:
        works[reducer] = work
        plain(reducer, work, *args)

    patch("torch.distributed.Reducer._set_forward_pass_work_handle", keep)
