"""Ranks of an asynchronous method take the next free step whenever they have begun one.

A *global step* has one step of each rank, which is that step's *owner* under DDP. A *stretch* is an
epoch's global steps up to where the ranks next meet. Its steps are numbered by global step and then
by owner. Each rank begins with its own first step, and rank 0 hands out the others.

A task answers the requests, so rank 0's own step delays none. A rank sends none while its model
travels, since it then waits for the server. Other ranks' models may still fill rank 0's link, so a
rank asks as many steps ahead as the slowest of its last answers has taken.

The steps of a lost rank go to the others, and rank 0 takes its first of each stretch. Those that
it held, or hadn't sent yet, are left out.
"""

from __future__ import annotations

import math
import statistics
import sys
import threading
from collections import deque
from collections.abc import Callable, Iterator, Sequence
from typing import NamedTuple

from thinwire.loop.core._loop import Loop
from thinwire.loop.observer._listeners import Listener
from thinwire.loop.runtime.control import packed, unpacked
from thinwire.wire._survivors import lost_ranks
from thinwire.wire.base import ANY, Comm

_TASK = "steps on demand"

_NEVER = sys.maxsize
"""The stretch up to which a lost rank is refused."""

_KEPT = 4096
"""Steps of each rank that the desk remembers. No method lets updates wait for nearly so many."""

desks: dict[Loop, Desk] = {}
"""On rank 0, by the first loop of each training whose steps may be handed out."""


class Request(NamedTuple):
    """A rank's request for one more step.

    Attributes:
        stretch: counts the stretches, from 1.
        length: the global steps of that stretch.
        done: the steps that the rank has completed in it.
        step_time: the seconds of one; 0 if unknown.
        even: whether the script has turned out to need equally many steps on all ranks.
        first_step: the global steps before the stretch.
    """

    stretch: int
    length: int
    done: int
    step_time: float
    even: bool
    first_step: int = 0


class _Stretch:
    def __init__(self, size: int):
        self.given = [1] * size
        self.last: dict[int, Request] = {}


class Desk:
    """Hands out each step once. A rank that it has refused gets no further step of that stretch.

    Attributes:
        num_left_out: the steps that no rank has got, because one is lost.
        is_even: whether the ranks get equally many steps, so that none takes over another's.
    """

    def __init__(self, size: int):
        self.num_left_out = 0
        self.is_even = False
        self._refused_in = [0] * size
        self._given_steps: list[deque[int]] = [deque(maxlen=_KEPT) for _ in range(size)]
        self._stretches: dict[int, _Stretch] = {}
        self._lock = threading.Lock()

    def answer(self, rank: int, request: Request) -> int | None:
        """The number of the rank's next step, or None."""
        with self._lock:
            if request.stretch <= self._refused_in[rank]:
                return None
            stretch = self._stretches.setdefault(request.stretch, _Stretch(len(self._refused_in)))
            stretch.last[rank] = request
            self.is_even |= request.even
            if self._should_take(rank, stretch):
                stretch.given[rank] += 1
                number = sum(stretch.given) - 1
                self.note_given(rank, request.first_step + number // len(stretch.given) + 1)
                return number
            self._refuse(rank, request.stretch)
            return None

    def note_given(self, rank: int, step: int) -> None:
        """A rank has got one of the steps that make up this global step."""
        self._given_steps[rank].append(step)

    def num_given_after(self, rank: int, step: float) -> int:
        """How many steps a rank has got beyond a global step."""
        return sum(given > step for given in list(self._given_steps[rank]))

    def _refuse(self, rank: int, until: int) -> None:
        self._refused_in[rank] = until
        for number in [number for number in self._stretches if number <= min(self._refused_in)]:
            stretch = self._stretches.pop(number)
            length = max(request.length for request in stretch.last.values())
            self.num_left_out += length * len(stretch.given) - sum(stretch.given)

    def _should_take(self, rank: int, stretch: _Stretch) -> bool:
        """Not if the others would end all that is left before this rank has ended that step."""
        own, given = stretch.last[rank], stretch.given
        left = own.length * len(given) - sum(given)
        others = [r for r, last in enumerate(self._refused_in) if r != rank and last < own.stretch]
        is_even = any(request.even for request in stretch.last.values())
        # The last rank takes all that is left, but not a lost rank's share of equal steps.
        if left <= 0 or not (others or (is_even and _NEVER in self._refused_in)):
            return left > 0
        if is_even:
            return given[rank] < own.length
        timed = {r: x for r, x in stretch.last.items() if r in others and x.step_time}
        if not timed:
            return True
        left += sum(given[r] - x.done for r, x in timed.items())
        speeds = [1 / x.step_time for x in timed.values()]
        return (given[rank] - own.done + 1) * own.step_time <= left / sum(speeds) + 1 / max(speeds)

    def serve(self, comm: Comm) -> None:
        """Answer the other ranks until each has ended. Blocks."""
        asking = set(range(1, comm.size))
        while asking:
            rank, _, packet, _ = comm.wait(ANY, "ask", None if comm.simulated else math.inf)
            if packet is not None and (request := unpacked(packet)):
                comm.post(rank, packed(self.answer(rank, Request(*request))), "step")
                continue
            asking.discard(rank)
            if packet is None:
                with self._lock:
                    self._refuse(rank, _NEVER)


class OnDemand:
    """This rank's part of each global step. All ranks make one, and begin the same stretches.

    Attributes:
        even: see `Request`.
        is_open: whether rank 0 hands out steps. No task runs before the method goes by speed.
    """

    def __init__(self, loops: Sequence[Loop]):
        self.even = False
        self._loops = loops
        self._comm = comm = loops[0].comm
        self._desk = Desk(comm.size)
        self._line: Comm | None = None
        self.is_open = False
        self._load: Callable[[int], None] = lambda _: None
        self._stretch = self._length = self._global_step = self._done = self._read_ahead = 0
        self._first_step = 0
        self._is_refused = False
        self._held: deque[int] = deque()
        self._asked: deque[tuple[int, float]] = deque()  # the stretch and time of each open request
        self._step_times: deque[float] = deque(maxlen=16)
        self._trips: deque[float] = deque(maxlen=32)
        self._open_if_by_speed()
        loops[0].events.after_switch.listen(Listener.ON_DEMAND, self._open_if_by_speed)

    def _open_if_by_speed(self) -> None:
        """The desk waits for every rank's end, so all ranks must open, or none. They do, since they
        switch methods together."""
        first = self._loops[0]
        # A simulation opens at once, so that its times and bytes stay those of earlier runs.
        if self.is_open or not (first.method.follows_speed or self._comm.simulated):
            return
        self.is_open = True
        if self._comm.rank:
            self._line = self._comm.start(lambda inner: inner, _TASK).wait()  # with the task's tags
            first.events.before_finish.listen(Listener.ON_DEMAND, self._end)
        else:
            self._comm.start(self._desk.serve, _TASK)
            desks[first] = self._desk
            first.stops.append(lambda: desks.pop(first, None))

    @property
    def num_held(self) -> int:
        """This rank's steps after the present one, as far as it knows them. 0 only in its last."""
        return len(self._held) - 1

    def begin(self, length: int, load: Callable[[int], None], read_ahead: int) -> None:
        """Begin a stretch.

        Args:
            length: its global steps.
            load: called with the number of each step, as soon as that is this rank's.
            read_ahead: the steps that the loader's workers want to know ahead.
        """
        assert self.is_open
        self._stretch += 1
        self._length, self._load, self._read_ahead = length, load, read_ahead
        self._global_step = self._done = 0
        self._is_refused = length == 1
        self._first_step = self._loops[0].steps
        self._held = deque([self._comm.rank, *self.take_over()])
        for step in self._held:
            load(step)
        for rank in range(self._comm.size):
            self._desk.note_given(rank, self._first_step + 1)
        self._loops[0].division.has_gone_by_speed = True
        for loop in self._loops:
            loop.global_step.begin_stretch(0, loop.length.told)

    def take_over(self) -> list[int]:
        """The lost ranks whose first step of a stretch this rank takes."""
        lost = [] if self._comm.rank else sorted(lost_ranks(self._comm))
        if self.even:
            self._desk.num_left_out += len(lost)
        return [] if self.even else lost

    def owners(self) -> Iterator[int]:
        """The owners of this rank's steps in the present global step. Take each step before the
        next. May block."""
        size = self._comm.size
        while self._held and self._held[0] // size == self._global_step:
            self._fill()
            began = self._comm.now()
            yield self._held[0] % size
            self._step_times.append(self._comm.now() - began)
            self._held.popleft()
            self._done += 1

    def end_global_step(self) -> None:
        """Go on to the next global step."""
        self._global_step += 1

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
        most = max(1, min(self._done + 1, (self._length - self._global_step) // 4))
        known = min(max(1, self._read_ahead), most)
        request = Request(
            self._stretch,
            self._length,
            self._done,
            self._step_time(),
            self.even,
            self._first_step,
        )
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
