"""Lets a rank that has skipped steps catch up before it waits in a collective of the script.

Under DDP all ranks see one gradient, so they skip a step together. Here one rank may skip alone,
and is then a step behind. That harms nothing while it trains on: it joins each exchange one batch
later. But it would enter the script's next collective while the others wait for it in an exchange.

Skipping can't be told from accumulating, so nothing is guessed. Before each collective the ranks
tell each other their numbers of steps, and a rank that is behind takes empty steps:

    rank 1 ── "collective 3, after 39 steps" ──►  rank 0, which waits in the exchange of step 40
    rank 1 ◄────────────── "step 40 has begun" ──  rank 0's listener
    rank 1 takes an empty step, and the exchange ends
    rank 1 ◄── "collective 3, after 40 steps" ──  rank 0

A rank that waits here can also be woken, by one that needs its weights before it comes to the
collective. A script without collectives sends nothing else. On the real wire only.
"""

from __future__ import annotations

import contextlib
import math
import time
from collections.abc import Callable, Iterator
from typing import Any

import msgspec
import torch
import torch.distributed as dist

from thinwire._base.observing import tell
from thinwire.loop.base._optimizer import state_tensors
from thinwire.loop.core._loop import Loop
from thinwire.loop.core._states import State
from thinwire.loop.core._unequal_lengths import ANSWER, WireJoin
from thinwire.loop.observer._calls import Collective
from thinwire.loop.observer._listeners import Listener
from thinwire.loop.observer._observer import observer
from thinwire.loop.runtime.control import packed, unpacked
from thinwire.methods.continuous.interface import averaging_of
from thinwire.wire._survivors import post_to_all

_SPARE_STEPS, _PATIENCE = 16, 15.0
"""Beyond the steps that a rank's forward passes show as skipped, it takes so many empty steps, or
takes them for so many seconds. If the others still go on, they won't come to this collective. The
rank then only waits, and the run ends as a deadlock."""


class _Notice(msgspec.Struct, array_like=True):
    """How far a rank is, on its way to a collective.

    Attributes:
        collective: the collective's number, from 1.
        arrived: whether the rank has reached it.
        steps: the steps that each loop has completed, or is sure to complete.
        current: the index of the loop that has begun a step last. The rank may wait there.
        wakes: whether the rank only asks for the calls of `when_woken`.
    """

    collective: int
    arrived: bool
    steps: list[int]
    current: int = 0
    wakes: bool = False


class _Member:
    """A loop that can take empty steps. The first member's connections carry all notices."""

    def __init__(self, loop: Loop, join: WireJoin):
        self.loop, self.join = loop, join
        self.begun = self.collectives = 0
        self.caught_up = False
        self.num_ended = 0
        self.others = [rank for rank in range(loop.comm.size) if rank != loop.comm.rank]
        self._passes, self._passes_per_step, self._steps = 0, math.inf, 0

    def before_step(self) -> None:
        if self.loop.state is not State.STEP_TAKEN and self.loop.decisions.steps_for_sure:
            self.begun = self.loop.steps + 1
            if _members[0].join.notices:
                _answer_waiting()

    def after_step(self) -> None:
        self.begun, self._steps = 0, self._steps + 1
        passes, self._passes = self.loop.passes - self._passes, self.loop.passes
        if 0 < passes < self._passes_per_step:
            self._passes_per_step = passes

    @property
    def may_step(self) -> bool:
        """Whether an empty step can be taken now."""
        is_busy = self.loop.state in (State.EXCHANGED, State.IN_METHOD)
        return not (is_busy or self.loop.steps_differ or self.loop.body.overlap)

    @property
    def skipped(self) -> float:
        """An estimate of the steps that the script has skipped, or has counted before others."""
        return max(self.loop.passes // self._passes_per_step - self._steps, 0)


before_waiting: list[Callable[[bool], None]] = []
"""Called when the script is about to wait for all ranks, with whether it can be woken there."""

when_woken: list[Callable[[], None]] = []
"""Called during that wait, when another rank calls `wake_waiting`."""

_members: list[_Member] = []
_stop_listening: list[Callable[[], None]] = []
_paused: list[None] = []


def allow_skipping(loop: Loop) -> None:
    """Let a loop that has just begun catch up at the script's collectives, until it closes."""
    if not isinstance(loop.join, WireJoin) or loop.method.traits.kind != "at-step":
        return
    member = _Member(loop, loop.join)
    _members.append(member)
    loop.events.before_step.listen(Listener.CATCHING_UP, member.before_step)
    loop.events.after_step.listen(Listener.CATCHING_UP, member.after_step)
    loop.join.on_notice = _answer_waiting
    if not _stop_listening and dist.is_available() and dist.is_initialized():
        _stop_listening.append(observer.collective.listen(Listener.CATCHING_UP, _on_collective))

    def stop() -> None:
        _members.remove(member)
        if _stop_listening and not _members:
            _stop_listening.pop()()

    loop.stops.append(stop)


def can_be_woken(call: Collective) -> bool:
    """Whether this collective of all ranks first waits for them in `catch_up`."""
    return bool(_stop_listening) and not _paused and call.blocks


def wake_waiting() -> None:
    """Wake the ranks that wait for this one before the next collective, or soon will."""
    if _members:
        first = _members[0]
        notice = _Notice(first.collectives + 1, False, [], wakes=True)
        post_to_all(first.join.task_comm(), list(first.others), packed(notice), ANSWER)


def _on_collective(make_call: Callable[[Collective], Any], call: Collective) -> Any:
    if not (call.blocks and call.spans(_members[0].loop.num_ranks)):
        return make_call(call)
    with contextlib.ExitStack() as stack:
        for member in _members:
            stack.enter_context(averaging_of(member.loop.worker).giving_way())
        catch_up()
        return make_call(call)


@contextlib.contextmanager
def caught_up() -> Iterator[None]:
    """Catch up once for a block in which no rank takes a step, such as an evaluation. That spares
    each of its collectives a round trip. All ranks enter. Blocks."""
    catch_up()
    _paused.append(None)
    try:
        yield
    finally:
        _paused.pop()


def catch_up() -> None:
    """Bring all ranks to the same number of steps. All ranks call. Blocks."""
    compares_steps = bool(_members) and not _paused
    for call in before_waiting:
        call(compares_steps)
    if not compares_steps:
        return
    first = _members[0]
    first.collectives += 1
    comm = first.join.task_comm()
    steps = [m.loop.steps + (m.loop.state is State.EXCHANGED) for m in _members]
    others = list(first.others)
    packet, arrivals = packed(_Notice(first.collectives, True, steps)), {comm.rank: steps}
    for rank in others:
        first.join.notify(rank, packet)
    post_to_all(comm, others, packet, ANSWER)
    limits, until = [m.loop.steps + m.skipped + _SPARE_STEPS for m in _members], math.inf
    for rank in others:
        while rank not in arrivals:
            with first.loop.comm.phase("wait"):
                answer = comm.wait(rank, ANSWER).packet
            if answer is None or not answer.buffers:  # it is lost, or its loop has ended
                first.others.remove(rank)
                first.num_ended += answer is not None
                break
            notice = _Notice(*unpacked(answer))
            if notice.collective != first.collectives:
                continue  # a late answer
            if notice.wakes:
                for call in when_woken:
                    call()
                continue
            if notice.arrived:
                arrivals[rank] = notice.steps
            elif any(step > limit for step, limit in zip(notice.steps, limits, strict=False)):
                until = min(until, time.monotonic() + _PATIENCE)
            if notice.arrived or time.monotonic() < until:
                _take_empty_steps(notice)
    for index, member in enumerate(() if first.num_ended else _members):
        counts = {rank: arrivals[rank][index] for rank in sorted(arrivals)}
        if member.loop.method.traits.lockstep and len(set(counts.values())) > 1:
            _adopt_replica(member.loop, max(counts, key=counts.__getitem__))


def _answer_waiting() -> None:
    """Tell the ranks that wait at the next collective if this one has gone further. Called by the
    script's thread and by the listener."""
    if not (members := list(_members)):
        return
    first, begun = members[0], [member.begun for member in members]
    steps = [max(step, member.loop.steps) for step, member in zip(begun, members, strict=True)]
    for rank, value in list(first.join.notices.items()):
        theirs = _Notice(*value)
        behind = any(own > other for own, other in zip(steps, theirs.steps, strict=False))
        if behind and theirs.collective > first.collectives:
            notice = _Notice(theirs.collective, False, steps, begun.index(max(begun)))
            post_to_all(first.join.task_comm(), [rank], packed(notice), ANSWER)


def _take_empty_steps(notice: _Notice) -> None:
    for index in sorted(range(len(_members)), key=lambda index: index == notice.current):
        member = _members[index]
        loop = member.loop
        while loop.steps < notice.steps[index] and member.may_step:
            if not member.caught_up:
                member.caught_up = True
                tell(
                    f"rank {loop.comm.rank} has taken {loop.steps} optimizer steps, and another "
                    "rank more. It takes empty steps at the script's collectives, so that the "
                    "ranks' exchanges still meet"
                )
            with torch.inference_mode(False):
                loop.take_empty_step()


def _adopt_replica(loop: Loop, root: int) -> None:
    """Give all ranks the root's weights and optimizer state. An empty step lacks what the script
    does to an exchanged gradient, such as clipping. All ranks call. Blocks."""
    state = state_tensors(loop.optimizer)
    names = loop.control.share(list(state), "state of the optimizer")
    common = [state[name] for name in names[root] if all(name in own for own in names)]
    loop.flat.pull()
    for index, tensor in enumerate([loop.flat.params_P.data, *common]):
        dense = tensor.contiguous()
        loop.control.broadcast(dense.view(-1), index, root)
        tensor.copy_(dense)
    loop.flat.push()
