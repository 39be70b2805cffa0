"""Ranks of an asynchronous method take the next free step whenever they have begun one.

A *stretch* is the rows of an epoch up to where the ranks next meet. Its steps are numbered row
after row. Each rank begins with its own step of the first row, and rank 0 hands out the others.

A task answers the requests, so rank 0's own step delays none. A rank sends none while its model
travels, since it then waits for the server. Other ranks' models may still fill rank 0's link, so a
rank asks as many steps ahead as the slowest of its last answers has taken.
"""

from __future__ import annotations

import math
import statistics
import threading
from collections import deque
from collections.abc import Callable, Iterator, Sequence
from typing import NamedTuple

from thinwire.loop.core._loop import Loop
from thinwire.runtime.control import packed, unpacked
from thinwire.wire.base import ANY, Comm

_TASK = "steps on demand"


class Request(NamedTuple):
    """A rank's request for one more step.

    Attributes:
        stretch: counts the stretches, from 1.
        num_rows: of that stretch.
        done: the steps that the rank has completed in it.
        step_time: the seconds of one; 0 if unknown.
        even: whether the script has turned out to need equally many steps on all ranks.
    """

    stretch: int
    num_rows: int
    done: int
    step_time: float
    even: bool


class _Stretch:
    def __init__(self, size: int):
        self.given = [1] * size
        self.last: dict[int, Request] = {}


class Desk:
    """Hands out each step once. A rank that it has refused gets no further step of that stretch."""

    def __init__(self, size: int):
        self._refused_in = [0] * size
        self._stretches: dict[int, _Stretch] = {}
        self._lock = threading.Lock()

    def answer(self, rank: int, request: Request) -> int | None:
        """The number of the rank's next step, or None."""
        with self._lock:
            if request.stretch <= self._refused_in[rank]:
                return None
            stretch = self._stretches.setdefault(request.stretch, _Stretch(len(self._refused_in)))
            stretch.last[rank] = request
            if self._should_take(rank, stretch):
                stretch.given[rank] += 1
                return sum(stretch.given) - 1
            self._refused_in[rank] = request.stretch
            self._stretches.pop(min(self._refused_in), None)
            return None

    def _should_take(self, rank: int, stretch: _Stretch) -> bool:
        """Not if the others would end all that is left before this rank has ended that step."""
        own, given = stretch.last[rank], stretch.given
        left = own.num_rows * len(given) - sum(given)
        others = [r for r, last in enumerate(self._refused_in) if r != rank and last < own.stretch]
        if left <= 0 or not others:
            return left > 0
        if any(request.even for request in stretch.last.values()):
            return given[rank] < own.num_rows
        timed = {r: x for r, x in stretch.last.items() if r in others and x.step_time}
        if not timed:
            return True
        left += sum(given[r] - x.done for r, x in timed.items())
        speeds = [1 / x.step_time for x in timed.values()]
        return (given[rank] - own.done + 1) * own.step_time <= left / sum(speeds) + 1 / max(speeds)

    def serve(self, comm: Comm) -> None:
        """Answer the other ranks until each has ended. Blocks."""
        num_asking = comm.size - 1
        while num_asking:
            rank, _, packet, _ = comm.wait(ANY, "ask", None if comm.simulated else math.inf)
            if request := unpacked(packet):
                comm.post(rank, packed(self.answer(rank, Request(*request))), "step")
            else:
                num_asking -= 1


class OnDemand:
    """This rank's steps, row by row. All ranks make one, and begin the same stretches.

    Attributes:
        even: see `Request`.
    """

    def __init__(self, loops: Sequence[Loop]):
        self.even = False
        self._loops = loops
        self._comm = comm = loops[0].comm
        self._desk = Desk(comm.size)
        self._line: Comm | None = None
        if comm.rank:
            self._line = comm.start(lambda inner: inner, _TASK).wait()  # which has the task's tags
            loops[0].before_finish.append(self._end)
        else:
            comm.start(self._desk.serve, _TASK)
        self._load: Callable[[int], None] = lambda _: None
        self._stretch = self._num_rows = self._row = self._done = self._read_ahead = 0
        self._is_refused = False
        self._held: deque[int] = deque()
        self._asked: deque[tuple[int, float]] = deque()  # the stretch and time of each open request
        self._step_times: deque[float] = deque(maxlen=16)
        self._trips: deque[float] = deque(maxlen=32)

    @property
    def num_held(self) -> int:
        """This rank's steps after the present one, as far as it knows them. 0 only in its last."""
        return len(self._held) - 1

    def begin(self, num_rows: int, load: Callable[[int], None], read_ahead: int) -> None:
        """Begin a stretch.

        Args:
            num_rows: its length.
            load: called with the number of each step, as soon as that is this rank's.
            read_ahead: the steps that the loader's workers want to know ahead.
        """
        self._stretch += 1
        self._num_rows, self._load, self._read_ahead = num_rows, load, read_ahead
        self._row = self._done = 0
        self._is_refused = num_rows == 1
        self._held = deque([self._comm.rank])
        load(self._comm.rank)
        for loop in self._loops:
            loop.global_step.begin_stretch(0, loop.length.told)

    def columns(self) -> Iterator[int]:
        """This rank's steps in the present row. Take each before the next. May block."""
        size = self._comm.size
        while self._held and self._held[0] // size == self._row:
            self._fill()
            began = self._comm.now()
            yield self._held[0] % size
            self._step_times.append(self._comm.now() - began)
            self._held.popleft()
            self._done += 1

    def end_row(self) -> None:
        """Go on to the next row."""
        self._row += 1

    def leave(self) -> None:
        """Let each further step count once."""
        for loop in self._loops:
            loop.global_step.count_each()
            loop.global_step.end_stretch()

    def _step_time(self) -> float:
        """With the commits, but without a single stall, which mustn't cost the rank its stretch."""
        times = list(self._step_times)
        if len(times) < 2:
            return 0.0
        return max(statistics.fmean(sorted(times)[:-1]), min(times[-2:]))

    def _fill(self) -> None:
        shortest = min(list(self._step_times)[-3:], default=0.0)
        in_flight = math.ceil(max(self._trips, default=0.0) / shortest) if shortest else 0
        # Growing slowly keeps the ranks' steps mixed, and shrinking lets the ranks end together.
        most = max(1, min(self._done + 1, (self._num_rows - self._row) // 4))
        known = min(max(1, self._read_ahead), most)
        request = Request(self._stretch, self._num_rows, self._done, self._step_time(), self.even)
        while not self._is_refused:
            if self.num_held + len(self._asked) < min(known + in_flight, most):
                self._ask(request)
            elif self.num_held < known:
                self._read_answer()
            else:
                break

    def _ask(self, request: Request) -> None:
        if self._line is None:
            self._take(self._desk.answer(0, request))
        else:
            self._asked.append((self._stretch, self._comm.now()))
            self._line.post(0, packed(list(request)), "ask")

    def _read_answer(self) -> None:
        assert self._line is not None
        with self._comm.phase("wait"):
            arrival = self._line.wait(0, "step")
        stretch, asked_at = self._asked.popleft()
        self._trips.append(arrival.time - asked_at)
        if stretch == self._stretch:
            self._take(unpacked(arrival.packet))

    def _take(self, step: int | None) -> None:
        if step is None:
            self._is_refused = True
        else:
            self._held.append(step)
            self._load(step)

    def _end(self) -> None:
        assert self._line is not None
        self._line.post(0, packed([]), "ask")
