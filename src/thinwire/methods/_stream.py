"""The task that averages the fragments of `continuous`, and the worker's side of it.

A round begins when any worker asks for it. The tasks then tell each other their news, and sum each
fragment with whatever their workers have offered. So a round needs no other rank's script, and a
rank that waits for one can't deadlock with the script's collectives. Nothing is sent while no
worker takes steps. The news also tell how fast the link is, and so decide whether the round carries
4 bits or signs (`_steering.py`).

A script may load other weights, which the ranks then do at the same step but at different times. An
average in between would pull the first rank back for good. So a rank that finds such a jump stays
out of the averages, and says so in its news. When all ranks have passed that step, a round carries
the loaded weights in the place of the sums (`_jumps.py`).
"""

from __future__ import annotations

import contextlib
import functools
import itertools
import math
import threading
import time
import weakref
from collections.abc import Callable, Iterator, Sequence
from types import TracebackType
from typing import TYPE_CHECKING, Any, NamedTuple, cast

import torch

from thinwire import collectives
from thinwire._base import clock
from thinwire._base.flat import digest
from thinwire._base.observing import tell
from thinwire._base.thin_rounds import AVERAGE_BITS
from thinwire.compress._native import kernels
from thinwire.compress.few_bits import prepare_few_bits
from thinwire.errors import DeadlineError, ThinwireError
from thinwire.methods._coded_sums import WireTimer, time_wire
from thinwire.methods._edits import Edit, EditWatch
from thinwire.methods._fragments import Fragment, has_room, parts_of, sum_signs
from thinwire.methods._jumps import Jump, agree_on_jump
from thinwire.methods._steering import Reading, RoundForm, Steering
from thinwire.methods.meetings import HasPlace
from thinwire.methods.outer import outside
from thinwire.wire._survivors import among_survivors, living_ranks, lost_ranks, post_to_all
from thinwire.wire.base import ANY, Arrival, Comm, Task
from thinwire.wire.packet import Packet
from thinwire.wire.staging import HostCopy, on_accelerator
from thinwire.worker import Worker

if TYPE_CHECKING:
    from thinwire.wire.sockets import SocketComm

_KEY = "stream"
"""The name of the stream in `Worker.under_way`."""

_SHORTEST_PAUSE, _LONGEST_PAUSE = 0.001, 0.1
"""Seconds between two looks of a worker that waits for an average."""

_COMPILED_FROM = 1 << 14
"""Weights from which the compiled kernels pay for their loading, since rounds are frequent."""

_LONGEST_HOLD = 0.05
"""Seconds. A longer collective waits for another rank, which may be waiting for an average."""

_JUMP_STEPS = 10
"""An edit is a jump from so many times a step's change, or from as many as a round has steps. A
smaller one is rounded no worse than the steps are."""

_serial = itertools.count()
"""Names the streams of a process. After a restart, the last one may still be ending its round."""


class _News(NamedTuple):
    """A task's message before a round, or a worker's request for that round.

    Attributes:
        round: its number, from 1.
        is_request: whether it only asks for the round.
        work: the worker's steps, each weighted by its share of a step's samples.
        step: the global step that a script's worker has completed.
        has_ended: whether the worker offers nothing any more.
        is_ending: whether the worker has taken its last step.
        jumped_at: the global step of a jump on which the ranks have yet to agree, or 0.
        is_overdue: whether the worker can take no further step until they agree.
        reading: see `Steering`.
    """

    round: float
    is_request: float
    work: float = 0.0
    step: float = 0.0
    has_ended: float = False
    is_ending: float = False
    jumped_at: float = 0.0
    is_overdue: float = False
    reading: Reading = Reading()

    @property
    def packet(self) -> Packet:
        """A request has only two numbers, since a round of signs may have few bytes itself."""
        return _packet(*(self[:2] if self.is_request else (*self[:-1], *self.reading)))

    @staticmethod
    def of(numbers: Sequence[float]) -> _News:
        """The message that has this packet."""
        own = len(_News._fields) - 1
        fields: list[Any] = [*numbers[:own]]
        return _News(*fields)._replace(reading=Reading(*numbers[own:]))


class _Settled(NamedTuple):
    """The last jump that the task has given to the fragments.

    Attributes:
        step: its global step.
        number: this worker's last jump that is settled by it; see `Jump`.
        warning: see `Agreement`.
    """

    step: float = 0.0
    number: int = 0
    warning: str = ""


def _packet(*numbers: float) -> Packet:
    return Packet((torch.tensor(numbers, dtype=torch.float64, device="cpu"),), "control")


def _numbers_in(arrival: Arrival) -> list[float]:
    assert arrival.packet is not None
    return arrival.packet.buffers[0].tolist()


def _is_jump_due(news: Sequence[_News]) -> bool:
    """Whether some rank has jumped, and the others have had their turn to do likewise."""
    jumped_at = max(message.jumped_at for message in news)
    have_passed = all(x.has_ended or x.is_ending or x.step >= jumped_at for x in news)
    # With batches on demand, a rank may wait in a barrier without having reached that step.
    return jumped_at > 0 and (have_passed or any(message.is_overdue for message in news))


def rounds_of(w: Worker) -> int:
    """The rounds that have begun since this worker's program last started."""
    stream = w.under_way.get(_KEY)
    return stream._round if stream is not None and not stream._has_ended else 0


def averages_of(w: Worker) -> float:
    """The same in averages. A dense round is one, and a round of signs is a part of one."""
    stream = w.under_way.get(_KEY)
    return stream._num_averages if stream is not None and not stream._has_ended else 0.0


def averaged_step(w: Worker, rank: int) -> float:
    """The global step up to which another rank's updates are in the common model, roughly."""
    stream = w.under_way.get(_KEY)
    return w.steps if stream is None else stream._averaged_steps.get(rank, stream._first_step)


def last_jump(w: Worker) -> tuple[float, bool]:
    """The global step of the last jump that this worker's weights have made, or 0, and whether they
    have got the ranks' agreement on it."""
    stream = w.under_way.get(_KEY)
    if not isinstance(stream, Stream):
        return 0.0, True
    return (stream._merged.step, True) if stream._jump is None else (stream._jump.step, False)


def common_model_of(w: Worker) -> Callable[[Comm], torch.Tensor | None] | None:
    """What gets a copy of the common model later; see `Stream.copy_common_model`."""
    stream = w.under_way.get(_KEY)
    if not isinstance(stream, Stream):
        return None
    return functools.partial(stream.copy_common_model, stream.theta_on_host(), stream._settled)


def _until(comm: Comm, done: Callable[[], bool]) -> None:
    """Wait for another program of this rank, which may need simulated time."""
    began = comm.now()
    while comm.simulated and not done():
        comm.sleep(max((comm.now() - began) / 8, _SHORTEST_PAUSE))
    comm.until(done)


@contextlib.contextmanager
def giving_way(workers: Sequence[Worker]) -> Iterator[None]:
    """Within, the script is in a collective of its own, whose messages would queue behind the
    fragments. So the streams of this rank's workers send no further one."""
    streams = [w.under_way[_KEY] for w in workers if _KEY in w.under_way]
    for stream in streams:
        stream._held_until = stream._w.comm.now() + _LONGEST_HOLD
    try:
        yield
    finally:
        for stream in streams:
            stream._held_until = 0.0


class Stream:
    """One worker's part in the averaging. It connects at the first step, and ends with the block.

    The worker calls the public methods between two steps. The task runs `_run`. They share the
    fragments, which have locks, and counters that only one of them writes.

    Args:
        w: the worker, which is one of several.
        num_fragments: the least number of fragments.
        min_steps: the least steps from the beginning of a round to the next.
        max_steps: see `Continuous`.
        may_thin: whether a slow link gets signs.
    """

    def __init__(
        self, w: Worker, num_fragments: int, min_steps: int, max_steps: int, may_thin: bool
    ):
        self._w = w
        self._num_fragments = num_fragments
        self._min_steps = min_steps
        self._max_steps = max_steps
        self._theta = w.remember_model("theta", on_host=True)
        self._dtype = w.params.dtype
        self._may_thin = may_thin
        self._steering = Steering(len(self._theta), min_steps, max_steps, w.comm.simulated)
        self._others = [rank for rank in range(w.size) if rank != w.rank]
        self._fragments: list[Fragment] = []
        self._task: Task | None = None
        self._line: Comm | None = None
        self._name = ""
        self._number = 0
        self._mirror: Callable[[], torch.Tensor | None] = lambda: None
        self._last_allowed = math.inf  # round
        # Only a script can edit the weights.
        is_script = isinstance(w.replica, HasPlace)
        self._edits = EditWatch(w.layers, w.params.device) if is_script else None
        self._jump_lock = threading.Lock()  # or a step could get half of a jump's fragments
        self._places = dict.fromkeys(self._others, 0.0)
        self._first_step = w.steps
        # Written by the worker.
        self._steps = 0
        self._step_began: float | None = None
        self._work = 0.0
        self._share = 1 / w.size
        self._asked = 0
        self._has_ended = False
        self._taken_at_step = 0
        self._ahead = num_fragments
        self._held_until = 0.0
        self._global_step = 0.0
        self._jump: Jump | None = None
        self._num_jumps = 0
        self._is_ending = False
        self._is_overdue = False
        self._merged = _Settled()
        self._warnings: set[str] = set()
        # Written by the task.
        self._round = 0
        self._rounds_done = 0
        self._num_averages = 0.0
        self._heard = 0.0
        self._round_began = 0
        self._round_time = 0.0
        self._settled = _Settled()
        self._is_idle = True
        self._taken = 0
        self._have_all_flushed = False
        self._speed_of_all = float(w.size)
        self._lost: set[int] = set()
        self._averaged_steps: dict[int, float] = {}

    def __enter__(self) -> Stream:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, _: BaseException | None, __: TracebackType | None
    ) -> None:
        """A restart or an error ends the program here. It mustn't block, so the task goes on."""
        if self._task is not None and not self._has_ended:
            self._has_ended = True
            with contextlib.suppress(ThinwireError):  # the connections may be what has failed
                self._ask()

    @property
    def global_steps(self) -> float:
        """An estimate of all workers' samples so far, in steps of the plan."""
        return self._work * self._speed_of_all

    def begin_step(self) -> None:
        """A step's forward pass begins."""
        if self._edits is not None:
            self._edits.begin_step(self._w.params)

    def end_step(self, share: float) -> None:
        """Merge what has arrived, and offer the step's update. It blocks in the first step, and
        for as long as a fragment has had no average for `max_steps`.

        Args:
            share: this worker's part of a step's samples.
        """
        w, max_steps = self._w, self._max_steps
        if self._step_began is not None:
            self._steering.note_step(w.comm.now() - self._step_began)
        if isinstance(w.replica, HasPlace):
            self._look_for_jump(w.replica.place.step, max_steps)
            self._global_step = w.replica.place.step  # after that, since news read it first
        self._hand_over(share)
        # After a jump, the slowest rank may need `max_steps` to get there.
        if self._jump is None or self._oldest() >= 2 * max_steps:
            self._is_overdue = self._jump is not None
            self._wait_until_within(max_steps)
        if self._edits is not None:
            self._edits.end_step(w.params)
        self._step_began = w.comm.now()

    def _look_for_jump(self, step: float, max_steps: int) -> None:
        w = self._w
        assert self._edits is not None
        if self._steps:
            usual_steps = self._oldest()
        else:
            # A script may load weights where the program restarts, as when it unfreezes layers.
            # All that is known then is how far they are from the common model.
            self._edits.assume_left(self._theta)
            usual_steps = max_steps
        edit = self._edits.find_edit(w.comm, w.params, max(usual_steps, _JUMP_STEPS))
        if edit is not Edit.SMALL:
            self._num_jumps += 1
            weights = HostCopy(w.params.clone() if w.params.is_cpu else w.params)
            self._jump = Jump(step, self._num_jumps, weights, edit is Edit.PRUNING)

    def _hand_over(self, share: float) -> None:
        self._steps += 1
        self._work += share
        self._share = share
        if self._steps == 1:
            self._speed_of_all = 1 / share
        if self._task is None:
            self._connect()
        self._w.comm.now()  # in a simulation, this lets the step's time pass for the task too
        self._merge()
        # Coding is wasted on a fragment that the next step will change before the task takes it.
        taken, self._taken_at_step = self._taken - self._taken_at_step, self._taken
        if taken or not self._is_idle:
            self._ahead = max(taken + taken // 4 + 1, self._ahead - 1, self._group_size)
        since_round = self._steps - self._round_began
        # Another worker may ask for the round up to a step sooner than this one.
        is_due = since_round + 1 >= self._min_steps or not self._is_idle
        if is_due:
            self._offer(self._ahead)
        if since_round >= self._min_steps:
            self._ask()

    def _wait_until_within(self, max_steps: int) -> None:
        """Wait until fewer than so many steps of each fragment are without an average. Blocks."""
        comm, task = self._w.comm, self._task
        began = None
        while task is not None and self._oldest() >= max_steps:
            began = comm.now() if began is None else began
            self._offer(len(self._fragments))
            if self._is_idle:  # the round under way may be all that is needed
                self._ask()
            pause = min(max((comm.now() - began) / 16, _SHORTEST_PAUSE), _LONGEST_PAUSE)
            with contextlib.suppress(DeadlineError):
                task.wait(pause)  # unlike a sleep, that counts as waiting for the other ranks
            if task.done:
                task.wait()  # raises what has ended it
            self._merge()

    def keep_near(self, lead: int) -> None:
        """Wait until no worker is more than `lead` steps behind. All workers call it after each
        step. Blocks."""
        comm, stride = self._w.comm, max(lead // 4, 1)
        if self._steps % stride:
            return
        tag = ("place", self._name)
        for rank in self._others:
            comm.post(rank, _packet(self._steps), tag)
        for rank in self._others:
            while self._places[rank] < self._steps + stride - lead:
                arrival = comm.wait(rank, tag)
                self._places[rank] = math.inf if arrival.departed else _numbers_in(arrival)[0]

    def flush(self) -> None:
        """Average the last updates, and give all workers the common model. Blocks."""
        task = self._task or self._connect()
        self._is_ending = True
        self._wait_until_within(1)
        self._has_ended = True
        self._ask()
        task.wait()
        if self._steering.has_thinned and self._have_all_flushed:
            self._send_the_rest()
        for fragment in self._fragments:
            fragment.absorb()
        self._w.params.copy_(self._theta)

    def _send_the_rest(self) -> None:
        """Signs have left much of the workers' steps unsent. One dense round carries it. Blocks."""
        self._merge()
        self._steering.form = RoundForm()
        for fragment in self._fragments:
            fragment.offer_again()
        self._offer(len(self._fragments))
        self._w.comm.start(self._sum_densely, f"{self._name} ends").wait()

    def theta_on_host(self) -> torch.Tensor:
        """θ, or a copy that follows it. A task mustn't wait for the GPU, where a collective of the
        script may be waiting for that task."""
        if not on_accelerator(self._theta):
            return self._theta
        if (mirror_P := self._mirror()) is None:
            with torch.inference_mode(False):
                mirror_P = torch.empty_like(self._theta, device="cpu")
                for fragment in self._fragments:
                    fragment.mirror_in(mirror_P)
            self._mirror = weakref.ref(mirror_P)
        return mirror_P

    def copy_common_model(
        self, theta_P: torch.Tensor, since: _Settled, comm: Comm
    ) -> torch.Tensor | None:
        """A copy of `theta_on_host`, after a round on which the ranks agree. Copies that they
        took by themselves would differ. All ranks call, from any of their programs. Blocks.

        Returns:
            None if the model has jumped `since`, or the ranks ask different streams.
        """
        task = self._task
        assert task is not None
        self._last_allowed = 0  # before the round is read, or the task could pass it meanwhile
        try:
            own = torch.tensor([self._number, self._round], device="cpu")
            numbers, rounds = torch.stack(collectives.all_gather(comm, own, tag="round")).T.tolist()
            if len(set(numbers)) > 1:
                return None
            self._last_allowed = last = max(rounds)
            _until(comm, lambda: self._rounds_done >= last or task.done)
            return theta_P.clone() if self._settled == since else None
        finally:
            self._last_allowed = math.inf

    @property
    def _group_size(self) -> int:
        """The fragments that the task takes at once."""
        form = self._steering.form
        return -(-len(self._fragments) // form.num_groups) if form.density else 1

    def _oldest(self) -> float:
        return self._steps - min(fragment.averaged for fragment in self._fragments)

    def _merge(self) -> None:
        with self._jump_lock:
            settled = self._settled
            if self._jump is not None and self._jump.number > settled.number:
                return
            self._merge_fragments()
        self._jump = None
        self._is_overdue = False
        self._merged = settled
        if settled.warning and settled.warning not in self._warnings and not self._w.rank:
            self._warnings.add(settled.warning)
            tell(f"after step {settled.step - 1:.0f} {settled.warning}")

    def _merge_fragments(self) -> None:
        w = self._w
        arrived = [fragment for fragment in self._fragments if fragment.has_news]
        frozen = w.frozen if arrived else []
        with w.phase("merge"):
            for fragment in arrived:
                fragment.merge(w.params, list(outside(fragment.part, frozen)))

    def _offer(self, count: int) -> None:
        if self._jump is not None:
            return
        w, first = self._w, self._taken
        density = self._steering.form.density
        with w.phase("encode"):
            for number in range(first, first + min(count, len(self._fragments))):
                fragment = self._fragments[number % len(self._fragments)]
                fragment.offer(w.params, self._steps, self._share, w.plan.shares, density)

    def _ask(self) -> None:
        """Wake the other ranks' tasks, whose news then wake this rank's."""
        if self._asked <= self._round:
            self._asked = self._round + 1
            assert self._line is not None
            request = _News(self._asked, is_request=True)
            self._post(self._line, request)
            if len(living_ranks(self._line)) == 1:  # no other task is left
                cast("SocketComm", self._line).post_to_self(request.packet, "news")

    def _post(self, comm: Comm, news: _News) -> None:
        post_to_all(comm, self._others, news.packet, "news")

    def _connect(self) -> Task:
        """Agree on the common model, and start the task. All workers call. Blocks."""
        w = self._w
        last = w.under_way.get(_KEY)
        if last is not None and last._task is not None:
            last._task.wait()  # it writes the same common model
        parts = parts_of(len(self._theta), self._num_fragments)
        serial = next(_serial)
        # One host may have to compile the kernels while the others have them. These wait for it
        # here, where their clocks stand still too, and not in a later step.
        with contextlib.nullcontext() if w.comm.simulated else clock.setting_up():
            # Also with a GPU, the task adds up its part of each sum in main memory.
            prepare_few_bits(self._theta, _COMPILED_FROM)
            number = among_survivors(w.comm, lambda comm: self._agree(comm, parts, serial))
        if has_room(w.params, parts):
            self._theta = self._theta.to(w.params.device)
            w.state.theta = self._theta
        self._fragments = [Fragment(self._theta, part) for part in parts]
        self._ahead = len(parts)
        self._number = number
        self._name = f"stream {number}"
        # The communicator of a program that has ended keeps the program's tags.
        self._line = w.comm.start(lambda comm: comm, self._name).wait()
        self._task = w.comm.start(self._run, self._name)
        w.under_way[_KEY] = self
        return self._task

    def _agree(self, comm: Comm, parts: Sequence[slice], serial: int) -> int:
        """Give all workers rank 0's common model, and return its serial number. Blocks."""
        # A checkpoint or unfrozen layers may have caught the ranks at different fragments. Any
        # common model will do, since a worker sends its whole difference from it.
        compares = self._w.steps > 0 and not self._theta.is_meta
        digests = [int(digest(self._theta[part]), 16) >> 1 if compares else 0 for part in parts]
        own = torch.tensor([serial, *digests], device="cpu")
        with self._w.phase("merge"):
            numbers, *versions = torch.stack(collectives.all_gather(comm, own)).T.tolist()
        for index, part in enumerate(parts):
            if len(set(versions[index])) > 1:
                collectives.broadcast(comm, self._theta[part], 0, tag=("stream", index))
        return numbers[0]

    # The task.

    def _run(self, comm: Comm) -> None:
        steering = self._steering
        if self._may_thin:
            timer = steering.timer_for(0)
            among_survivors(comm, lambda living: time_wire(living, steering.probe_bytes, timer))
            steering.note_wire(timer)
        while True:
            news = self._meet(comm)
            if all(each.has_ended for each in news.values()):
                self._have_all_flushed = all(each.is_ending for each in news.values())
                return
            if _is_jump_due(list(news.values())):
                self._settle_jump(comm)
            else:
                self._average(comm, news)
            self._rounds_done = self._round
            self._is_idle = True

    def _average(self, comm: Comm, news: dict[int, _News]) -> None:
        began = time.thread_time()
        form = self._steering.choose([each.reading for each in news.values()])
        self._num_averages += min(form.bits / AVERAGE_BITS, 1.0)
        if form.density:
            self._sum_sparsely(comm)
        else:
            self._sum_densely(comm)
        self._steering.note_round(comm.now() - self._round_time)
        if not comm.simulated:
            comm.meter.coded += time.thread_time() - began
        lost = lost_ranks(comm)
        self._averaged_steps |= {r: each.step for r, each in news.items() if r not in lost}

    def _sum_densely(self, comm: Comm) -> None:
        for (fragment,), timer in self._groups(comm, len(self._fragments)):
            fragment.sum(comm, fragment.take(is_sparse=False), timer)

    def _sum_sparsely(self, comm: Comm) -> None:
        form = self._steering.form
        kernels()
        for group, timer in self._groups(comm, form.num_groups):
            # After the last step, the last round is what bounds the drift.
            worth = math.inf if self._is_ending else self._max_steps * form.bits / AVERAGE_BITS
            sum_signs(comm, group, form.density, worth, timer)

    def _groups(self, comm: Comm, count: int) -> Iterator[tuple[list[Fragment], WireTimer | None]]:
        """The fragments in so many groups. One of them has a timer."""
        total = len(self._fragments)
        count = min(count, total)
        for number in range(count):
            if self._held_until:
                comm.until(lambda: comm.now() >= self._held_until)
            group = self._fragments[total * number // count : total * (number + 1) // count]
            timer = None
            # In turn, since some fragments may be frozen, or a rank's offers always be missing.
            if self._may_thin and number == self._round % count:
                timer = self._steering.timer_for(group[-1].part.stop - group[0].part.start)
            self._taken += len(group)
            yield group, timer
            if timer is not None:
                self._steering.note_wire(timer)

    @property
    def _unsettled_jump(self) -> Jump | None:
        jump = self._jump
        return jump if jump is not None and jump.number > self._settled.number else None

    def _settle_jump(self, comm: Comm) -> None:
        """Make the loaded weights the common model. All tasks call. Blocks."""
        jump = self._unsettled_jump
        agreement = agree_on_jump(comm, jump, self._theta, self._dtype)
        if agreement is None:
            return
        number = self._settled.number if jump is None else jump.number
        with self._jump_lock:
            for fragment in self._fragments:
                fragment.jump(agreement.weights_P, agreement.own_P)
            self._settled = _Settled(agreement.step, number, agreement.warning)

    def _own_news(self, number: int) -> _News:
        news = _News(number, False, self._work, self._global_step, self._has_ended, self._is_ending)
        news = news._replace(reading=self._steering.reading)
        if (jump := self._unsettled_jump) is None:
            return news
        return news._replace(jumped_at=jump.step, is_overdue=self._is_overdue)

    def _meet(self, comm: Comm) -> dict[int, _News]:
        """Wait until a worker asks for the next round, and return all tasks' news. Blocks."""
        number = self._round + 1
        news: dict[int, _News] = {}
        while len(news.keys() | self._lost) < comm.size:
            if comm.rank not in news and max(self._asked, self._heard) >= number:
                # If another worker has asked, this one is inside a step, which doesn't count.
                self._round_began = self._steps + (self._asked < number)
                self._round_time = comm.now()
                self._is_idle = False
                # Before the news are read, so that a worker which ends later asks for a round.
                self._round = number
                if self._last_allowed < number:
                    _until(comm, lambda: self._last_allowed >= number)
                news[comm.rank] = self._own_news(number)
                self._post(comm, news[comm.rank])
                continue
            is_awaited = comm.rank in news or comm.simulated
            arrival = comm.wait(ANY, "news", None if is_awaited else math.inf)
            if arrival.departed:
                self._lost.add(arrival.src)
                continue
            message = _News.of(_numbers_in(arrival))
            self._heard = max(self._heard, message.round)
            if not message.is_request:
                news[arrival.src] = message
        if own_work := news[comm.rank].work:
            self._speed_of_all = sum(each.work for each in news.values()) / own_work
        return news
