"""All that one process computes, part by part: what there is by now can be asked at any moment."""

from __future__ import annotations

import time
from typing import TYPE_CHECKING

import msgspec
import torch

from thinwire._base.cores import num_processors, threads_per_process
from thinwire.errors import ThinwireError
from thinwire.run.doctor.local import in_time
from thinwire.run.probe.compute import StepTimer, Subject
from thinwire.run.probe.cores import wait_for_cores
from thinwire.run.probe.kernels import measure_kernels, measure_memory
from thinwire.run.probe.operations import measure_operations
from thinwire.run.probe.report import Computing, Kernel
from thinwire.run.probe.stats import Spread

if TYPE_CHECKING:
    from thinwire.run.probe.survey import Request

__all__ = ["Machine"]


class Machine:
    """Memory, the model's steps and thinwire's kernels, measured in this process.

    Args:
        request: how long, with how many threads.
        subject: the model, or a card's figures, which leave nothing to measure; None says that it
            could not be had, and `problem` why.
        problem: see `subject`.
    """

    def __init__(self, request: Request, subject: Subject | Computing | None, problem: str = ""):
        self._request = request
        self._timer = StepTimer(subject) if isinstance(subject, Subject) else None
        self._problem = problem
        self._memory = Kernel(nbytes=0.0, seconds=Spread())
        self._kernels: dict[str, Kernel] = {}
        self._operations: dict[str, float] = {}
        self._kept = subject if isinstance(subject, Computing) else None

    def measure(self, share: int = 1) -> None:
        """Measure everything; what goes wrong is in the result.

        Args:
            share: processes of this machine that measure.
        """
        if self._kept is not None and self._kept.card:
            return
        before = torch.get_num_threads()
        threads = self._request.threads or threads_per_process(share)
        torch.set_num_threads(threads)
        try:
            if threads * share > num_processors():  # a run has to wait for its own processes, too
                self._measure(alone=False)
                self._kept = msgspec.structs.replace(self._measured(), waited=0.0)
            elif threads == 1:
                self._measure(alone=True)
            else:
                self._measure_undisturbed(threads)
        except Exception as error:  # a model of the user's own may raise anything
            text = str(error) if isinstance(error, ThinwireError | TimeoutError) else repr(error)
            self._problem = f"computing: {text}"
        finally:
            torch.set_num_threads(before)

    def _measure_undisturbed(self, threads: int) -> None:
        """Measure again as long as others have the cores; the least disturbed time counts."""
        until = time.monotonic() + self._request.patience
        while True:
            self._measure(alone=False)
            found = self._measured()
            if self._kept is None or found.waited < self._kept.waited:
                self._kept = found
            left = until - time.monotonic()
            if not self._kept.disturbed or not wait_for_cores(threads, left):
                return

    def _measure(self, alone: bool) -> None:
        request, timer = self._request, self._timer
        # First, since it is short and no cluster can be described without it.
        self._memory = measure_memory(request.kernels / 4, alone)
        if timer is not None:
            in_time(lambda: timer.run(request.compute, alone), request.compute_limit / 2)
        numel = self._measured().num_params or 1 << 20
        for kind, kernel in measure_kernels(numel, request.kernels * 3 / 4, alone):
            self._kernels[kind] = kernel
        if request.kernels >= 1.0:  # their three rounds don't fit into less
            self._operations = measure_operations(request.kernels, alone)

    def found(self) -> Computing:
        """What there is by now; no steps where something went wrong."""
        return self._kept or self._measured()

    def _measured(self) -> Computing:
        if self._timer is None or self._problem:
            steps = Computing(
                model=self._request.subject, batch=self._request.batch, problem=self._problem
            )
        else:
            steps = self._timer.found()
        return msgspec.structs.replace(
            steps, memory=self._memory, kernels=dict(self._kernels), operations=self._operations
        )
