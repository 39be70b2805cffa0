"""Times trainings in turns, so that a machine's drifting speed hits them all alike.

    take_turns([Command("python", [plain]), Command("share", [shared])])

Only one command's processes run at a time, and the others are stopped. The next turn goes to the
command with the fewest steps, so all pass the same part of their training in the same seconds.
Two virtual cores can differ in speed too, so each command's training process begins its turns on
the same core.

In a stopped Python, probe/sitecustomize.py holds the monotonic clocks and `time.sleep` still. So a
command measures its own steps, heartbeats and deadlines as if it ran without a break. `time.time`
goes on, since programs compare it with the times of files. So do the kernel's timeouts: a wait for
a socket or a lock can end early, by up to about `LONGEST_STOP`. A GPU and a rate-limited link would
go on working too, so neither can be timed in this way.
"""

from __future__ import annotations

import contextlib
import functools
import math
import mmap
import os
import signal
import sys
import threading
import time
from collections.abc import Sequence
from pathlib import Path

from common._processes import Launch, Process, Run

PROBE = Path(__file__).resolve().with_name("probe")

TURN = 0.7
"""Seconds. Refilling the processor's caches takes milliseconds, and drift takes seconds."""

LONGEST_STOP = 3.0
"""A command that is ahead gets a turn after so many seconds, well before any socket's timeout."""

SAMPLE = 0.1
"""The time for which a sampled command trains, as a fraction of the slowest command's time."""

STALL = 300.0
"""A command is given up after so many seconds without a step, as it would take most turns."""

_STEP_BYTES = 32
"""The length of a line in the probe's files."""

say = functools.partial(print, file=sys.stderr, flush=True)


def with_probe(launch: Launch, **variables: str) -> Launch:
    """The launch with probe/sitecustomize.py in each of its Pythons."""
    path = os.pathsep.join(filter(None, [launch.env.get("PYTHONPATH"), str(PROBE)]))
    return launch.with_variables(PYTHONPATH=path, **variables)


def noting_steps(launch: Launch) -> Launch:
    """The launch with its steps' times written to a folder beside its log."""
    (folder := launch.log.with_suffix(".steps")).mkdir(exist_ok=True)
    return with_probe(launch, PROBE_STEPS=str(folder))


def step_ends(run: Run, kinds: Sequence[str] = ("steps", "passes")) -> list[float]:
    """The seconds from the start to each step's end, by the first of `kinds` that the run has."""
    file = _steps_file(run.launch, kinds)
    lines = file.read_text("utf-8").splitlines() if file else []
    return [float(line.split()[0]) - run.began for line in lines]


def _steps_file(launch: Launch, kinds: Sequence[str] = ("steps", "passes")) -> Path | None:
    """That of the process with the most steps, which under `share` is the first host."""
    for kind in kinds:
        if files := list(launch.log.with_suffix(".steps").glob(f"{kind}.*")):
            return max(files, key=lambda file: file.stat().st_size)
    return None


class Command:
    """Processes that run together, and the clock that runs only in their turns.

    Args:
        is_sampled: Whether only its pace is wanted. Once it trains, it gets few turns, and it is
            ended with the others. It may be stopped for long, so it must not have timeouts.

    Attributes:
        runs: One for each launch, from the first turn on.
        seconds: The sum of its turns.
        failure: What went wrong, or "".
    """

    def __init__(self, name: str, launches: Sequence[Launch], is_sampled: bool = False):
        self.name = name
        self.is_sampled = is_sampled
        self.runs: list[Run] = []
        self.seconds = 0.0
        self.num_steps = 0
        self.first_step_at = 0.0
        self.stopped_at = -math.inf
        self.failure = ""
        self.is_over = False
        self._launches = launches
        self._processes: list[Process] = []
        self._last_step_at = 0.0
        self._is_stopped = False
        self._clock_lock = threading.Lock()

    def take_turn(self, timeout: float) -> None:
        """Run for one turn, or until the end. Blocks."""
        if self.runs:
            self._resume()
        else:
            self._start()
        until = time.monotonic() + TURN
        for process in self._processes:
            process.ended.wait(until - time.monotonic())
        self._stop()
        self._count_steps()
        codes = [run.code for run in self.runs]
        if any(codes):
            self.failure = f"exit code {next(filter(None, codes))}"
        elif self.seconds > timeout or self.seconds - self._last_step_at > STALL:
            self.failure = f"no end after {self.seconds:.0f} s and {self.num_steps} steps"
        if self.failure or None not in codes:
            self.close()

    def close(self) -> None:
        """End all processes."""
        self.is_over = True
        while self._processes:
            self._processes[-1].close()
            self._processes.pop()

    def _start(self) -> None:
        path = self._launches[0].log.with_suffix(".clock")
        path.write_bytes(bytes(8))
        with path.open("r+b") as file:
            self._stopped_seconds = memoryview(mmap.mmap(file.fileno(), 8)).cast("d")
        for launch in self._launches:
            self._processes.append(Process(with_probe(launch, PROBE_CLOCK=str(path)), self._now))
            self.runs.append(self._processes[-1].run)
        self._leader = self._processes[0].pid

    def _stop(self) -> None:
        with self._clock_lock:
            self._is_stopped = True
            for process in self._processes:
                process.stop()
            # Only now, or a process could read a time that its clock later goes back behind.
            self.stopped_at = time.monotonic()
        self.seconds = self._now() - self.runs[0].began

    def _resume(self) -> None:
        with self._clock_lock:
            self._stopped_seconds[0] += time.monotonic() - self.stopped_at
            self._is_stopped = False
        for process in self._processes:
            process.resume(self._leader)

    def _now(self) -> float:
        with self._clock_lock:
            real = self.stopped_at if self._is_stopped else time.monotonic()
            return real - self._stopped_seconds[0]

    def _count_steps(self) -> None:
        file = _steps_file(self._launches[0])
        count = file.stat().st_size // _STEP_BYTES if file else 0
        if file and self.num_steps < 10:  # later, two ranks would trade places for nothing
            self._leader = int(file.suffix[1:])
        if count != self.num_steps:
            self.num_steps = count
            self.first_step_at = self.first_step_at or self.seconds
            self._last_step_at = self.seconds


def next_in_turn(commands: Sequence[Command], now: float) -> Command | None:
    """The command that runs next, or None at the end. Those with equal steps alternate."""
    running = [command for command in commands if not command.is_over]
    timed = [command for command in running if not command.is_sampled]
    if not timed:
        return None
    longest_stopped = min(timed, key=lambda command: command.stopped_at)
    if now - longest_stopped.stopped_at > LONGEST_STOP:
        return longest_stopped
    sample = SAMPLE * max(command.seconds for command in timed)
    due = [
        command
        for command in running
        if command in timed
        or not command.num_steps
        or command.seconds - command.first_step_at < sample
    ]
    return min(due, key=lambda command: (command.num_steps, command.stopped_at))


def take_turns(commands: Sequence[Command], timeout: float = math.inf) -> None:
    """Run the commands on two cores. A failure is printed at once, and the others go on. Blocks.

    A command is given up after `timeout` seconds of its own.
    """
    with contextlib.ExitStack() as stack:
        cores = sorted(os.sched_getaffinity(0))
        stack.callback(os.sched_setaffinity, 0, cores)
        os.sched_setaffinity(0, cores[:2])
        for number in (signal.SIGTERM, signal.SIGHUP):  # or the stopped ones would stay for ever
            stack.callback(signal.signal, number, signal.signal(number, signal.default_int_handler))
        for command in commands:
            stack.callback(command.close)
        reported_at = time.monotonic()
        while command := next_in_turn(commands, time.monotonic()):
            command.take_turn(timeout)
            for run in command.runs if command.failure else ():
                say(f"FAILED: {command.name}, with {command.failure}. {run.launch.log} ends with:")
                say(*run.output.splitlines()[-15:], sep="\n")
            if time.monotonic() > reported_at + 60:
                reported_at = time.monotonic()
                say("; ".join(f"{x.name}: step {x.num_steps}, {x.seconds:.0f} s" for x in commands))
