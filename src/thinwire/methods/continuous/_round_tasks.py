"""The rounds of `continuous`, each of which is a task beside the worker.

    worker    ─ step ─┬─ step ─┬─ step ─┬─
    round 1           ├─ news, sum ─┤   │       A round's news and its offer leave together, and
    round 2                    ├─ news, sum ─┤  the next round needn't wait for its end.

A worker begins its side of a round with its offer, and asks the other ranks for theirs. A rank
whose worker is late joins without an offer, by its *listener*. So a round needs no other rank's
script, and a rank that waits for one can't deadlock with the script's collectives. Nothing is sent
while no worker takes steps.

The rounds end in their order. So all ranks add the same sums to θ, and decide alike on the news.
"""

from __future__ import annotations

import contextlib
import functools
import math
import threading
from collections import deque
from collections.abc import Callable, Collection, Sequence
from typing import Any, NamedTuple

import torch

from thinwire import collectives
from thinwire._base.thin_rounds import LEAST_HEIGHT
from thinwire.errors import DeadlineError
from thinwire.methods._coded_sums import coded_sum, parts_of_own
from thinwire.methods.continuous._coded_changes import Changes, Rests, Round, scaled
from thinwire.methods.continuous._common_model import CommonModel, Offer
from thinwire.methods.continuous._gap import Gap, GapReport
from thinwire.methods.continuous._jumps import Jump, agree_on_jump
from thinwire.methods.continuous._steering import Reading, Steering
from thinwire.methods.continuous._transfers import Transfer
from thinwire.wire._survivors import among_survivors, lost_ranks, post_to_all
from thinwire.wire.base import ANY, Arrival, Comm, Task
from thinwire.wire.hosts import ranks_by_host
from thinwire.wire.packet import Packet

_NUM_KEYS = 16
"""The rounds' tasks take their names in turn. Half as many may be under way."""

_PATIENCE = 3
"""A round waits for a worker's offer until that worker's step has taken so many times as long as
usual. Its script may then be evaluating, or waiting for another rank."""

_WAITING_PATIENCE = 0.5
"""The least seconds of that while the steps wait. A short step is often late by several of its
length, and a round without it would make the others' merges late again."""

_TIMED_EVERY = 16
"""Of the rounds that should leave in slices, one in so many leaves at once, to time the link."""

_SHORTEST_PAUSE = 0.001
"""Seconds between two looks in a simulation."""


class Status(NamedTuple):
    """What a worker has last told its rounds. It is replaced as a whole, since they read it from
    another thread.

    Attributes:
        work: the worker's steps, each weighted by its share of a step's samples.
        step: the global step that a script's worker has completed.
        jump: its last one, until it has merged the ranks' agreement on it.
        is_overdue: whether it can take no further step until they agree.
        is_ending: whether it has taken its last step.
        has_rest: whether it has then left something unsent that matters.
        is_saved: whether the ranks have found their last mean already, for a file.
        is_by_speed: whether faster workers take more steps, unless the steps wait.
        is_waiting: whether each step waits for its own round.
        is_paced: whether its script often has collectives, which a round mustn't hold up.
        began: the time at which its present step began.
    """

    work: float = 0.0
    step: float = 0.0
    jump: Jump | None = None
    is_overdue: bool = False
    is_ending: bool = False
    has_rest: bool = True
    is_saved: bool = False
    is_by_speed: bool = False
    is_waiting: bool = False
    is_paced: bool = False
    began: float = 0.0


class Settled(NamedTuple):
    """The last jump that the rounds have given to the common model.

    Attributes:
        step: its global step.
        number: this worker's last jump that is settled by it; see `Jump`.
        warning: see `Agreement`.
        round: the round that has ended with it.
        disputed_K: see `Agreement`.
    """

    step: float = 0.0
    number: int = 0
    warning: str = ""
    round: int = 0
    disputed_K: torch.Tensor | None = None


class _News(NamedTuple):
    """What a rank tells all others in a round. Most fields are those of `Status`.

    Attributes:
        jumped_at: the global step of a jump on which the ranks have yet to agree, or 0.
        settled_in: the last round that, as far as it knows, has ended with such an agreement.
    """

    work: float
    step: float
    is_ending: float
    is_overdue: float
    has_rest: float
    is_saved: float
    jumped_at: float
    settled_in: float
    reading: Reading
    report: GapReport

    @property
    def packet(self) -> Packet:
        return numbers_packet(*self[:-2], *self.reading, *self.report)

    @staticmethod
    def of(numbers: Sequence[float]) -> _News:
        fields: list[Any] = [*numbers[:-6], Reading(*numbers[-6:-4]), GapReport(*numbers[-4:])]
        return _News(*fields)


def numbers_packet(*numbers: float) -> Packet:
    """A control message."""
    return Packet((torch.tensor(numbers, dtype=torch.float64, device="cpu"),), "control")


def numbers_in(arrival: Arrival) -> list[float]:
    """Those of such a message."""
    assert arrival.packet is not None
    return arrival.packet.buffers[0].tolist()


def _until(comm: Comm, done: Callable[[], bool]) -> None:
    """Wait for another program of this rank, which may need simulated time."""
    began = comm.now()
    while comm.simulated and not done():
        comm.sleep(max((comm.now() - began) / 8, _SHORTEST_PAUSE))
    comm.until(done)


class Rounds:
    """One rank's side of all rounds.

    Args:
        model: gets the sums.
        steering: gets the timings and all ranks' readings.
        gap: gets all ranks' reports.
        rests: gets what this rank's sums of parts leave out.
        dtype: of the worker's weights.

    Attributes:
        status: is written by the worker.
        held_until: the time up to which no round sends, since the script is in a collective.
        num_begun: the rounds that this rank has begun.
        num_parts: into which the next sum will cut an offer.
        has_ended: whether its worker begins no further one.
        needs_dense_round: whether some rank has a rest, and all have taken their last steps.
        speed_of_all: all workers' samples over this one's.
        has_carried_steps: whether some rank has taken a step between the last two rounds.
        steps: the global step that each rank had completed in its last round.
        jump_lock: is held while a jump is given to the model, and `settled` is replaced.
    """

    def __init__(
        self, model: CommonModel, steering: Steering, gap: Gap, rests: Rests, dtype: torch.dtype
    ):
        self.status = Status()
        self.held_until = 0.0
        self.num_begun = 0
        self.num_parts = 1
        self.has_ended = False
        self.needs_dense_round = False
        self.speed_of_all = 0.0
        self.has_carried_steps = False
        self._work = 0.0  # of all workers
        self.steps: dict[int, float] = {}
        self.settled = Settled()
        self.jump_lock = threading.Lock()
        self._model = model
        self._steering = steering
        self._gap = gap
        self._dtype = dtype
        self._lock = threading.Lock()  # the worker and the listener both begin rounds
        self._tasks: deque[Task] = deque(maxlen=_NUM_KEYS // 2)
        self._asked = 0  # the last round that another rank has asked for
        self._ending = 0  # the last round whose sum has come
        self._num_done = 0
        self._last_allowed = math.inf
        self._rests = rests
        self._num_living = 0

    def connect(self, comm: Comm, name: str) -> None:
        """Time the link, and start the listener. All workers call. Blocks."""
        steering = self._steering
        probe = steering.transfer(False, lambda: 0.0)
        among_survivors(comm, lambda living: probe.probe(living, steering.probe_bytes))
        steering.note_wire(probe)
        began = comm.now()
        self._sum(comm, None, Transfer(math.inf, 0.0))
        own = torch.tensor([comm.rank, comm.now() - began, *steering.reading], device="cpu")
        rows = among_survivors(comm, lambda living: collectives.all_gather(living, own.double()))
        steering.readings = {int(row[0]): Reading(*row[2:].tolist()) for row in rows}
        # One rank's time is longer by as much as it was ahead of another.
        steering.latency = float(torch.stack(rows)[:, 1].mean())
        self._others = [rank for rank in range(comm.size) if rank != comm.rank]
        # The communicator of a program that has ended keeps the program's tags.
        self._line: Comm = comm.start(lambda line: line, name).wait()
        self._listener = comm.start(self._listen, name)

    # The worker.

    @property
    def num_under_way(self) -> int:
        """The rounds that have begun and not ended."""
        return self.num_begun - self._num_done

    @property
    def has_room(self) -> bool:
        """Whether a further round may begin."""
        return self.num_under_way < _NUM_KEYS // 2 - 1

    @property
    def is_asked(self) -> bool:
        """Whether another rank waits for this one to begin a round."""
        return self._asked > self.num_begun

    def begin(self, offer: Offer | None, is_last: bool = False) -> Task:
        """Begin the next round, and ask the other ranks for it. It doesn't block.

        Args:
            offer: the worker's, if it has one.
            is_last: whether the worker begins none after it.
        """
        with self._lock:
            self.has_ended = is_last
            number = self.num_begun + 1
            if is_last or number > self._asked:
                post_to_all(self._line, self._others, numbers_packet(number, is_last), "ask")
            task = self._start(offer)
            while is_last and self.is_asked:
                self._start(None)
        return task

    def wait(self, for_all: bool = True) -> None:
        """Wait for the rounds that have begun, or only for the oldest of them. Blocks."""
        with self._lock:
            tasks = [*self._tasks][-max(self.num_under_way, 1) :]
        if tasks:
            tasks[-1 if for_all else 0].wait()  # raises what has ended it

    def wait_for_end(self) -> None:
        """Wait until all workers have ended, and all rounds too. Blocks."""
        self._listener.wait()
        self.wait()

    def sum_the_rest(self, comm: Comm, offer: Offer | None) -> None:
        """After the end, take one more sum. All ranks call. Blocks."""
        self._model.receive(comm, self._sum(comm, offer, Transfer(math.inf, 0.0)), offer)

    def copy_common_model(
        self, name: int, theta_P: torch.Tensor, since: Settled, comm: Comm
    ) -> torch.Tensor | None:
        """A copy of `CommonModel.on_host`, after a round on which the ranks agree. Copies that they
        took by themselves would differ. All ranks call, from any of their programs. Blocks.

        Returns:
            None if the model has jumped `since`, or the ranks give different names.
        """
        self._last_allowed = 0  # before the round is read, or the next could end meanwhile
        try:
            own = torch.tensor([name, self._ending], device="cpu")
            names, rounds = torch.stack(collectives.all_gather(comm, own, tag="round")).T.tolist()
            if len(set(names)) > 1:
                return None
            self._last_allowed = last = max(rounds)
            _until(comm, lambda: self._num_done >= last or self._has_failed)
            if theta_P is self._model.theta_P:
                self._model.absorb(comm)
            return theta_P.clone() if self.settled == since else None
        finally:
            self._last_allowed = math.inf

    @property
    def _has_failed(self) -> bool:
        number = self.num_begun
        return bool(self._tasks) and self._tasks[-1].done and self._num_done < number

    # The listener.

    def _listen(self, comm: Comm) -> None:
        """Join the rounds for which the worker comes too late, until all others have ended."""
        ended: set[int] = set()
        urgent = 0  # a rank that has ended shouldn't wait for steps
        while len(ended) < len(self._others) or self.is_asked:
            patience = None if comm.simulated else math.inf
            if is_asked := self.is_asked:  # the worker may begin that round at any time
                patience = self._patience(comm.now()) if urgent <= self.num_begun else 0.0
                if not patience:
                    self._join()
                    continue
            with contextlib.suppress(*[DeadlineError] if is_asked else []):
                arrival = comm.wait(ANY, "ask", patience)
                number, is_last = (0, True) if arrival.departed else numbers_in(arrival)
                self._asked = max(self._asked, int(number))
                if is_last:
                    ended.add(arrival.src)
                    urgent = self._asked

    def _patience(self, now: float) -> float:
        """The seconds for which a round may still wait for the worker's offer."""
        status, step = self.status, self._steering.reading.step
        if self.has_ended:
            return 0.0
        # With steps by speed, a round holds what is finished within a step of the fastest rank.
        is_far = status.began + step > now + min(self._steering.step_times)
        if status.is_by_speed and not status.is_waiting and is_far:
            return 0.0
        seconds = status.began + max(_PATIENCE * step, status.is_waiting * _WAITING_PATIENCE) - now
        return seconds if seconds > 1e-6 else 0.0  # less might not move a simulated clock

    def _join(self) -> None:
        if not self.has_room:
            self.wait(for_all=False)
        with self._lock:
            if self.is_asked:
                self._start(None)

    # A round's task.

    def _start(self, offer: Offer | None) -> Task:
        self.num_begun = number = self.num_begun + 1
        before = [self._tasks[-1]] if self._tasks else []
        program = functools.partial(self._run, number, self._news(), offer, before)
        self._tasks.append(self._line.start(program, f"round {number % _NUM_KEYS}"))
        return self._tasks[-1]

    def _news(self) -> _News:
        status, settled = self.status, self.settled
        jump = self._unsettled_jump(settled)
        return _News(
            work=status.work,
            # A worker that has ended passes no further step, so no jump should wait for it.
            step=math.inf if self.has_ended else status.step,
            is_ending=status.is_ending,
            is_overdue=jump is not None and status.is_overdue,
            has_rest=status.has_rest,
            is_saved=status.is_saved,
            jumped_at=0.0 if jump is None else jump.step,
            settled_in=settled.round,
            reading=self._steering.reading,
            report=self._gap.report(),
        )

    def _unsettled_jump(self, settled: Settled) -> Jump | None:
        jump = self.status.jump
        return jump if jump is not None and jump.number > settled.number else None

    def _run(
        self, number: int, own: _News, offer: Offer | None, before: list[Task], comm: Comm
    ) -> None:
        post_to_all(comm, self._others, own.packet, "news")
        is_paced = self.status.is_paced and number % _TIMED_EVERY > 0
        transfer = self._steering.transfer(is_paced, lambda: self.held_until)
        terms = self._sum(comm, offer, transfer)
        arrivals = [comm.wait(rank, "news") for rank in self._others]
        news = {x.src: _News.of(numbers_in(x)) for x in arrivals if not x.departed}
        news[comm.rank] = own
        if before:
            before.pop().wait()  # without the reference, or each round would keep all earlier ones
        self._ending = number
        if self._last_allowed < number:
            _until(comm, lambda: self._last_allowed >= number)
        self._model.receive(comm, terms, offer)
        self._steering.note_wire(transfer)
        self._take_in(comm, news)
        if self._is_jump_due(news.values()):
            self._settle_jump(comm, number)
        self._num_done = number

    def _sum(self, comm: Comm, offer: Offer | None, transfer: Transfer) -> list[Round]:
        model = self._model
        own = model.changes_of(comm, offer)
        counts = [part.stop - part.start for part in model.parts]
        height = self._steering.form.height if offer is None else offer.height

        def sum_among(living: Comm) -> list[Round]:
            if living.size != self._num_living:  # the parts of the sum have other owners now
                self._num_living = living.size
                self._rests.vectors.clear()
                self.num_parts = parts_of_own(living)
            sent: Round = [None] * len(own)
            if offer is not None:
                # Signs can't be cut for other owners. They stay in the weights, for a later offer.
                offer.is_sent = not height or parts_of_own(living) in (1, offer.num_parts)
                if offer.is_sent:
                    sent = [change and scaled(change, offer.share_among(living)) for change in own]
            form = Changes(counts, self._rests, self._height_of_sums(living, height))
            return coded_sum(living, form, sent, transfer.exchange)

        return among_survivors(comm, sum_among)

    def _height_of_sums(self, living: Comm, height: int) -> int:
        """What the owner of a part leaves out is late for all ranks, and waiting ranks can't bear
        that. Its table then gets a row less, for a quarter more bytes in the round."""
        num_hosts = len(ranks_by_host(living.hosts)) or living.size
        if height == LEAST_HEIGHT and self.status.is_waiting and num_hosts > 2:
            return height - 1
        return height

    def _take_in(self, comm: Comm, news: dict[int, _News]) -> None:
        self._steering.readings = {rank: each.reading for rank, each in news.items()}
        self._gap.judge([each.report for each in news.values()], self._steering.waiting_bits)
        is_saved = any(each.is_saved for each in news.values())
        has_rest = any(each.has_rest for each in news.values()) and not is_saved
        self.needs_dense_round = has_rest and all(x.is_ending for x in news.values())
        work = math.fsum(each.work for each in news.values())
        self.has_carried_steps = work != self._work
        self._work = work
        if own_work := news[comm.rank].work:
            self.speed_of_all = work / own_work
        lost = lost_ranks(comm)
        self.steps |= {rank: each.step for rank, each in news.items() if rank not in lost}

    def _is_jump_due(self, news: Collection[_News]) -> bool:
        """Whether some rank has jumped, and the others have had their turn to do likewise."""
        # A round that was already under way at the last agreement tells of that jump again.
        jumped = [x for x in news if x.jumped_at and x.settled_in == self.settled.round]
        if not jumped:
            return False
        last = max(each.jumped_at for each in jumped)
        have_passed = all(each.is_ending or each.step >= last for each in news)
        # With batches on demand, a rank may wait in a barrier without having reached that step.
        return have_passed or any(each.is_overdue for each in jumped)

    def _settle_jump(self, comm: Comm, round_number: int) -> None:
        """Make the loaded weights the common model. All ranks' tasks call. Blocks."""
        # Now, since a rank that is done sooner may send its next change before this one is done.
        self._rests.vectors.clear()
        jump = self._unsettled_jump(self.settled)
        agreement = agree_on_jump(comm, jump, self._model.theta_P, self._dtype)
        if agreement is None:
            return
        number = self.settled.number if jump is None else jump.number
        with self.jump_lock:
            self._model.jump(agreement.weights_P, agreement.own_P)
            self.settled = Settled(
                agreement.step, number, agreement.warning, round_number, agreement.disputed_K
            )
