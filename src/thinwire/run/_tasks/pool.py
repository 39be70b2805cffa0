"""Runs jobs in a few processes beside this one, each appending to its own part of the record.

A process that is killed, or a terminal that goes away, takes nothing with it but the runs that were
not finished: every line is already in its file.
"""

from __future__ import annotations

import contextlib
import itertools
import os
import pickle
import signal
import traceback
from collections.abc import Callable, Iterator
from concurrent.futures import Future, ProcessPoolExecutor, wait
from concurrent.futures.process import BrokenProcessPool
from dataclasses import dataclass
from multiprocessing.queues import SimpleQueue
from pathlib import Path

import torch

from thinwire._base.allocator import keep_freed_memory
from thinwire._base.forks import end_with_parent, fork_context, without_main
from thinwire._base.system.signals import without_interrupts
from thinwire.errors import ThinwireError
from thinwire.report import End, Line, Recorder
from thinwire.run._tasks._relay import Relay
from thinwire.run._tasks.weights import KeptWeights, weights_file
from thinwire.run.experiment import Job, run_virtual
from thinwire.tasks import Task


@dataclass(frozen=True, kw_only=True)
class Failure:
    """A job that did not end well: its run id, and why."""

    run: str
    reason: str


@dataclass
class _Process:
    """What a pool process keeps between jobs."""

    folder: Path
    part: int
    task: Task | None = None


_PROCESS: _Process | None = None


def run_jobs(
    jobs: list[Job],
    make_task: Callable[[], Task],
    folder: Path,
    processes: int,
    watch: Callable[[], None],
    keep_weights: bool = False,
) -> list[Failure]:
    """Run all jobs; `watch` is called a few times a second meanwhile.

    Args:
        jobs: in the order in which they are begun.
        make_task: pickled to each process and called there once.
        folder: the run folder; parts are numbered after those that exist.
        processes: at most this many at a time, 1 or more.
        watch: for a display; may raise, which ends the processes.
        keep_weights: whether each run leaves its final weights, see `weights_file`.

    Returns:
        The jobs that failed; the others are in the record.
    """
    first = next(n for n in itertools.count(1) if not (folder / f"record-{n}.jsonl").exists())
    if b"__main__" in pickle.dumps((jobs, make_task)):
        # A class from a notebook or the user's script exists in this process only.
        here = _Process(folder, first)
        return _failures((job, _run_in(here, job, make_task, keep_weights, watch)) for job in jobs)
    context = fork_context()
    numbers: SimpleQueue[int] = context.SimpleQueue()
    workers = max(1, min(processes, len(jobs)))
    for part in range(first, first + workers):
        numbers.put(part)
    relay = Relay(context.SimpleQueue())
    given = folder, numbers, relay
    pool = ProcessPoolExecutor(workers, context, initializer=_begin, initargs=given)
    with without_interrupts(), without_main():
        futures = {pool.submit(_run, job, make_task, keep_weights): job for job in jobs}
    try:
        pending = set(futures)
        while pending:
            _, pending = wait(pending, timeout=0.2)
            relay.show()
            watch()
    except BaseException:
        for process in list((pool._processes or {}).values()):  # None once it has broken
            process.terminate()
        pool.shutdown(wait=True, cancel_futures=True)
        raise
    pool.shutdown()
    relay.show()
    watch()
    return _failures((job, _outcome(future)) for future, job in futures.items())


def _failures(outcomes: Iterator[tuple[Job, str]]) -> list[Failure]:
    return [Failure(run=job.run, reason=reason) for job, reason in outcomes if reason]


def _outcome(future: Future[str]) -> str:
    try:
        return future.result()
    except BrokenProcessPool:
        return "its process was killed (out of memory?); run with --processes 1"


def _begin(folder: Path, numbers: SimpleQueue[int], relay: Relay) -> None:
    global _PROCESS
    signal.signal(signal.SIGINT, signal.SIG_IGN)  # the main process decides
    end_with_parent()
    keep_freed_memory()
    relay.take_terminal()
    _PROCESS = _Process(folder, numbers.get())


@contextlib.contextmanager
def threads_of(job: Job) -> Iterator[None]:
    """Within, torch has the job's threads: one by default, as there is a process for each core."""
    before = torch.get_num_threads()
    torch.set_num_threads(job.train.threads or 1)
    try:
        yield
    finally:
        torch.set_num_threads(before)


def _run(job: Job, make_task: Callable[[], Task], keep_weights: bool) -> str:
    assert _PROCESS is not None
    if _PROCESS.task is None:
        _PROCESS.task = make_task()
        if type(_PROCESS.task).__module__.startswith("thinwire.tasks."):
            # Built-in tasks train on the CPU, but Adam starts CUDA wherever it sees a card.
            os.environ["CUDA_VISIBLE_DEVICES"] = ""
    return _run_in(_PROCESS, job, make_task, keep_weights, lambda: None)


def _run_in(
    process: _Process,
    job: Job,
    make_task: Callable[[], Task],
    keep_weights: bool,
    ended: Callable[[], None],
) -> str:
    """Run one job; the reason why it failed, or ""."""
    if process.task is None:
        process.task = make_task()
    kept = KeptWeights(process.task)

    def emit(line: Line) -> None:
        if keep_weights and isinstance(line, End) and line.status == "ok":
            kept.save(weights_file(process.folder, job.run))  # before the run counts as done
        recorder.write(line)

    try:
        with threads_of(job), Recorder(process.folder, process.part) as recorder:
            run_virtual(job, kept.as_task() if keep_weights else process.task, emit)
    except ThinwireError as error:
        return "\n".join([str(error), *_own_trace(error)])
    except Exception:
        return traceback.format_exc()
    finally:
        ended()
    return ""


def _own_trace(error: ThinwireError) -> list[str]:
    """The traceback of the user's own exception, where one is the cause."""
    cause = error.__cause__
    if cause is None or isinstance(cause, ThinwireError):
        return []
    return ["".join(traceback.format_exception(cause)).rstrip()]
