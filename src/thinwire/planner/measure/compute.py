"""One rank's compute measurements: memory, training steps, kernels and operations."""

from __future__ import annotations

import time

import torch
from msgspec.structs import replace

from thinwire._base.cores import has_own_cores, num_processors, threads_per_process
from thinwire.errors import ThinwireError
from thinwire.planner.measure.clock import wait_for_cores
from thinwire.planner.measure.host import with_timeout
from thinwire.planner.measure.kernels import measure_kernels, measure_memory, measure_operations
from thinwire.planner.measure.request import Request
from thinwire.planner.measure.results import Computing, Kernel
from thinwire.planner.measure.steps import StepTimer, Subject


class ComputeMeter:
    """Measures `subject`, or passes a card's figures on. `problem` says why there is neither."""

    def __init__(self, request: Request, subject: Subject | Computing | None, problem: str = ""):
        self._request, self._subject, self.problem = request, subject, problem
        self._timer: StepTimer | None = None
        self._memory = Computing().memory
        self._kernels: dict[str, Kernel] = {}
        self._operations: dict[str, float] = {}
        self._best = subject if isinstance(subject, Computing) else None

    def measure(self, local_ranks: int = 1) -> None:
        """Measure, as one of `local_ranks` on this machine. Failures are reported in `result`."""
        if isinstance(self._subject, Computing):
            return
        request, before = self._request, torch.get_num_threads()
        threads = before if request.quick else request.threads or threads_per_process(local_ranks)
        sharing = 1 if has_own_cores() else local_ranks
        torch.set_num_threads(threads)
        try:
            if request.quick:
                self._time_steps(request.compute_limit, alone=False)
            elif threads * sharing > num_processors():  # a run would wait for cores too
                self._measure(alone=False)
                self._best = replace(self._latest(), waited=0.0)
            elif threads == 1:
                self._measure(alone=True)
            else:
                self._measure_undisturbed(threads)
        except Exception as error:  # a user's model may raise anything
            ours = isinstance(error, ThinwireError | TimeoutError)
            self.problem = str(error) if ours else f"{type(error).__name__}: {error}"
        finally:
            torch.set_num_threads(before)

    def result(self) -> Computing:
        """What has been measured so far; without steps after a failure."""
        return self._best or self._latest()

    def _measure_undisturbed(self, threads: int) -> None:
        """Repeat while other programs take the cores, and keep the least disturbed result."""
        until = time.monotonic() + self._request.patience
        while True:
            self._measure(alone=False)
            found = self._latest()
            if self._best is None or found.waited < self._best.waited:
                self._best = found
            if not self._best.disturbed or not wait_for_cores(threads, until - time.monotonic()):
                return

    def _measure(self, alone: bool) -> None:
        seconds = self._request.kernels
        self._memory = measure_memory(seconds / 4, alone)  # first: every cluster file needs it
        self._time_steps(self._request.compute_limit / 2, alone)
        numel = self._latest().num_params or 1 << 20
        for kind, kernel in measure_kernels(numel, seconds * 3 / 4, alone):
            self._kernels[kind] = kernel
        if seconds >= 1.0:  # their three rounds don't fit into less
            self._operations = measure_operations(seconds, alone)

    def _time_steps(self, limit: float, alone: bool) -> None:
        if isinstance(self._subject, Subject):
            timer = self._timer = StepTimer(self._subject, self._request.quick)
            with_timeout(lambda: timer.run(self._request.compute, alone), limit)

    def _latest(self) -> Computing:
        request = self._request
        if self._timer is None or self.problem:
            steps = Computing(model=request.subject, batch=request.batch, problem=self.problem)
        else:
            steps = self._timer.result()
        return replace(
            steps, memory=self._memory, kernels=dict(self._kernels), operations=self._operations
        )
