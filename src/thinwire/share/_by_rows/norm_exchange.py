"""The first host's end of batch norm: it gives each joiner the sums of all other hosts.

If a joiner fails in the forward pass, the call is repeated whole. In the backward pass that is too
late, since the later layers have their gradients. A `StandIn` then gives the joiner's sums.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass, field

import torch

from thinwire.share import _time
from thinwire.share._by_rows.batch_norm import END, Tape
from thinwire.share._by_rows.stand_in import StandIn
from thinwire.share._errors import MalformedError, NotFiniteError
from thinwire.share._pool.pending import Pending
from thinwire.share._transport.messages import Done, NormUse
from thinwire.share._transport.stream import verify_tensors


class JoinerLostError(Exception):
    """A joiner has failed in the middle of a forward pass."""


class OutOfStepError(Exception):
    """The hosts' batch norms don't act as one. The text says why."""


@dataclass(eq=False)
class Seat:
    """One joiner in one pass.

    Attributes:
        pending: None once the joiner is out.
        step_in: Begins a backward pass in the joiner's place. None in a forward pass.
        waited: The seconds that the first host has waited for it.
    """

    pending: Pending | None
    step_in: Callable[[Tape], StandIn] | None = None
    tape: Tape = field(default_factory=dict)
    stand_in: StandIn | None = None
    waited: float = 0.0


class Lockstep:
    """The uses of batch norm in one forward or backward pass.

    Attributes:
        skipped: The uses that only a joiner's backward pass has reached. That is
            harmless if the script has asked `autograd.grad` for only some gradients.
        has_joiner_skipped: Whether a joiner has left out one of the first host's.
    """

    def __init__(self, seats: Sequence[Seat]):
        self.seats = seats
        self.skipped: set[NormUse] = set()
        self.has_joiner_skipped = False

    @property
    def waited(self) -> float:
        """The seconds in which the first host hasn't computed its own rows."""
        return sum(seat.waited for seat in self.seats)

    def others(self, use: NormUse, own: torch.Tensor) -> torch.Tensor:
        """Exchange the sums of one use, and return those of all joiners. Blocks."""
        if not self.seats:
            return torch.zeros_like(own)
        *earlier, last = self.seats
        sums = [self._sums_of(seat, use, own) for seat in earlier]
        self._answer(last, use, sum(sums, own))  # so two hosts wait for half a round trip
        sums.append(self._sums_of(last, use, own))
        for index, seat in enumerate(earlier):
            self._answer(seat, use, sum(sums[:index] + sums[index + 1 :], own))
        return sum(sums[1:], sums[0])

    def finish(self) -> None:
        """After the first host's last use, wait until each joiner has answered or is out."""
        for seat in self.seats:
            self._receive(seat, END)

    def _answer(self, seat: Seat, use: NormUse, sums: torch.Tensor) -> None:
        seat.tape[use] = sums
        if seat.pending:
            seat.pending.replica.peer.give_sums(seat.pending.request, use, sums)

    def _sums_of(self, seat: Seat, use: NormUse, own: torch.Tensor) -> torch.Tensor:
        began = _time.now()
        sums = self._receive(seat, use)
        if sums is not None:
            try:
                verify_tensors([sums], [own.shape], [own])
            except (MalformedError, NotFiniteError) as error:
                self._drop(seat, error)
        if seat.pending is None:
            if seat.step_in is None:
                raise JoinerLostError
            seat.stand_in = seat.stand_in or seat.step_in(seat.tape)
            sums = seat.stand_in.sums_in(use)
        seat.waited += _time.now() - began
        return torch.zeros_like(own) if sums is None else sums

    def _receive(self, seat: Seat, use: NormUse) -> torch.Tensor | None:
        """A joiner's sums. Without them it is out, unless it is rightly done."""
        began = _time.now() - seat.waited
        while pending := seat.pending:
            peer = pending.replica.peer
            request = pending.request
            until = began + pending.patience
            peer.wait(request, until, or_sums=True)
            if not (request.sums or isinstance(request.reply, Done)):
                self._drop(seat)
                break
            theirs, sums = request.sums.popleft() if request.sums else (END, None)
            if theirs == use:
                return sums
            if seat.step_in is None:
                raise OutOfStepError("the machines choose different layers")
            if theirs > use:
                self.skipped.add(theirs)
            else:
                self.has_joiner_skipped = True
            if sums is not None and theirs > use and _time.now() < until:
                peer.give_sums(request, theirs, torch.zeros_like(sums))
            else:
                pending.withdraw()
                seat.pending = None
        return None

    def _drop(self, seat: Seat, error: Exception | None = None) -> None:
        assert seat.pending is not None
        seat.pending.give_up(error, in_lockstep=True)
        seat.pending = None
