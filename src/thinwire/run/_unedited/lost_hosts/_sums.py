"""Keeps a script's sums and gathers true after a rank is lost, or lets them end the run.

A survivor's total already holds the samples that it has taken over, so the lost rank adds zero. A
mean hasn't grown, and the script divides the sum by the world's size, so the lost rank must add a
mean too. A wrong choice is wrong by a factor of up to two, and a number's size doesn't tell which
kind it is. So only three kinds are answered, each known from the earlier calls of the same line:

    the training loss   equals what the backward passes have got      the survivors' mean
    a count of a step   is whole, and comes in every step             zero
    a flag              is 0 or 1, and has never changed              the lost rank's last value

Anything else, such as an evaluation's sum or an epoch's total, needs the lost rank's own value.
"""

from __future__ import annotations

import sys
import weakref
from collections import Counter
from collections.abc import Callable, Collection
from dataclasses import dataclass
from typing import Any, NamedTuple

import torch

from thinwire._base.ring import Ring
from thinwire.collectives._backend import estimates
from thinwire.collectives._backend.estimates import GATHER, Parts, Repeats, StandIn
from thinwire.loop.interface import (
    AbstractHook,
    Collective,
    Forward,
    Listener,
    UnequalBatches,
    grown_losses,
    hook_of,
    observer,
)
from thinwire.wire._survivors import lost_ranks

_MOST_NUMBERS = 256
"""In one rank's part. Diffusers' scripts gather the loss once for each sample of a batch."""

_MOST_COUNTS = 8
"""In one sum. More whole numbers are more likely data, such as labels."""

_LEAST_STEPS = 3
"""Steps in a row that a line must be reached in, before it is taken to belong to every step."""

_KEPT_LOSSES = 4096
"""A logged mean of more backward passes isn't recognised."""

_TOLERANCE = 2e-5
"""A script adds its losses up in another order, or in another precision."""

_PASSING_ON = ("torch.", "accelerate.", "contextlib", "transformers.trainer_pt_utils")
"""Modules that call a collective only because their caller asks for it."""

_TRAINERS_MEANS = frozenset({"get_batch_samples", "nested_gather", "distributed_concat"})
"""The functions in which Transformers' Trainer gathers its loss's divisor, and its mean loss. Its
other gathers add up the tokens and the operations."""

_EQUAL_ON_RANKS = frozenset({"reduce_boolean_decision", "has_len_all_ranks"})
"""The functions in which Lightning makes sure that the ranks agree."""


class _Losses(NamedTuple):
    """The losses of the backward passes between two calls of a line.

    Attributes:
        values: the first, the last and their sum. They may still be on their way from a GPU.
        number: how many there were.
    """

    values: torch.Tensor
    number: int


class Line:
    """A place from which the script calls a collective, with all the callers that lead to it.

    Attributes:
        module: the name of the module that asks for the collective.
        functions: the names of all those callers.
        num_losses: the backward passes before its last call.
        numbers: what the ranks have sent from here; None before that.
    """

    def __init__(self, module: str, functions: frozenset[str]):
        self.module = module
        self.functions = functions
        self.num_losses = 0
        self.numbers: _Numbers | None = None
        self._step = 0
        self._steps_in_a_row = 0

    @property
    def is_in_every_step(self) -> bool:
        """Whether it belongs to the training's steps, and so to no evaluation or epoch."""
        return self._steps_in_a_row >= _LEAST_STEPS

    def reach(self, step: int, has_evaluated: bool) -> None:
        """The script is here. One that trains on all data at once may evaluate in every step."""
        if step > self._step + 1:
            self._steps_in_a_row = 0
        if step != self._step and not has_evaluated:
            self._steps_in_a_row += 1
        self._step = step


class _Numbers:
    """What is known of each number that a line sends. `R` counts the ranks, and `K` the numbers.

    Attributes:
        last_RK: each rank's last values, which stay when it is lost.
        is_whole_K: whether all values have been whole.
        is_flag_K: whether all have been 0 or 1.
        is_constant_K: whether no rank's value has changed.
        num_calls: the calls so far.
        losses: those that came before the last call.
    """

    def __init__(self, values_RK: torch.Tensor):
        self.last_RK = values_RK
        self.is_whole_K = torch.ones_like(values_RK[0], dtype=torch.bool)
        self.is_flag_K = self.is_whole_K.clone()
        self.is_constant_K = self.is_whole_K.clone()
        self.num_calls = 0
        self.losses: _Losses | None = None
        self._rises_K = torch.zeros_like(values_RK[0])
        self._falls_K = torch.zeros_like(values_RK[0])

    @property
    def is_running_K(self) -> torch.Tensor:
        """Whether it grows from step to step, as an epoch's total so far does. That would lack
        what the lost rank has added earlier."""
        return self._rises_K > 3 * self._falls_K

    def add(self, values_RK: torch.Tensor, has_all_ranks: bool, losses: _Losses | None) -> None:
        """Take in one call."""
        self.is_whole_K &= (values_RK == values_RK.round()).all(0)
        self.is_flag_K &= ((values_RK == 0) | (values_RK == 1)).all(0)
        self.is_constant_K &= (values_RK == self.last_RK).all(0)
        if has_all_ranks:  # a takeover would pass for a rise
            change_K = values_RK.sum(0) - self.last_RK.sum(0)
            self._rises_K += change_K > 0
            self._falls_K += change_K < 0
        self.last_RK = values_RK
        self.num_calls += 1
        self.losses = losses


@dataclass(frozen=True, kw_only=True)
class _KnownKind:
    """A framework's own collective, as the backend's `StandIn`.

    Args:
        is_total: whether a lost rank adds zero, and not the survivors' mean.
    """

    is_total: bool

    is_agreed = True

    def complete(self, parts: Parts, rank: int, op: str) -> list[torch.Tensor]:
        """See `StandIn`."""
        present = [part for part in parts if part is not None]
        stand_in = torch.zeros_like(present[0])
        if not self.is_total:
            mean = torch.stack(present).double().mean(0)
            stand_in.copy_(mean if stand_in.is_floating_point() else mean.round())
        return [stand_in if part is None else part for part in parts]


@dataclass(frozen=True, kw_only=True)
class _Call:
    """One collective of a line, as the backend's `StandIn`.

    Args:
        line: its place in the script.
        is_in_every_step: as the line had it at the call.
        has_evaluated: whether an evaluation has come since the last training pass.
        losses: since the line's last call; None if there are none.
        has_summed_loss: whether the loss grows with the batch.
        taken_over: the lost ranks whose samples the survivors have in this step.
        can_take_over: says whether they get those of any lost rank within a few steps.
    """

    line: Line
    is_in_every_step: bool
    has_evaluated: bool
    losses: _Losses | None
    has_summed_loss: bool
    taken_over: Collection[int]
    can_take_over: Callable[[], bool]

    is_agreed = False  # the survivors may begin a takeover in different steps

    def complete(self, parts: Parts, rank: int, op: str) -> list[torch.Tensor] | None:
        """See `StandIn`."""
        lost = estimates.missing(parts)
        present = [part for part in parts if part is not None]
        own = present[0]
        if len(own) > _MOST_NUMBERS or own.is_complex():
            return None if lost else present
        values_RK = torch.stack([own if part is None else part for part in parts]).double()
        numbers = self.line.numbers
        if numbers is None or numbers.last_RK.shape != values_RK.shape:
            numbers = self.line.numbers = _Numbers(values_RK)
        values_RK[lost] = numbers.last_RK[lost]
        if not lost:
            numbers.add(values_RK, True, self.losses)
            return present

        is_loss_K = self._is_loss(values_RK[rank], numbers.last_RK[rank], numbers)
        numbers.add(values_RK, False, self.losses)
        if op not in ("SUM", "AVG", GATHER) or (op == "SUM" and own.dtype == torch.bool):
            # A value that comes twice changes no maximum, and no product of flags.
            is_extreme = op in ("MIN", "MAX", "SUM", "BAND", "BOR") and self.is_in_every_step
            if is_extreme or (op != "BXOR" and numbers.is_flag_K.all()):
                return Repeats().complete(parts, rank, op)
            return None

        is_kept_K = numbers.is_flag_K & numbers.is_constant_K & (numbers.num_calls > 1)
        is_count_K = self._is_count(numbers, op) & ~is_loss_K
        if not (is_loss_K | is_kept_K | is_count_K).all():
            return None
        if is_count_K.any():
            for call in estimates.on_count:
                call()
        # Until a takeover begins, the method lets the survivors' gradient count for all ranks. A
        # count by which the loss is divided must do the same.
        mean_K = torch.stack(present).double().mean(0)
        mean_K = torch.where(is_count_K, mean_K.round(), mean_K)
        completed = []
        for other, part in enumerate(parts):
            if part is not None:
                completed.append(part)
                continue
            stand_in_K = torch.where(is_kept_K, values_RK[other], mean_K)
            if other in self.taken_over:
                # A whole number that a larger batch hasn't changed is a setting, and no count.
                stand_in_K[is_count_K & ~numbers.is_constant_K] = 0
                if self.has_summed_loss:
                    stand_in_K[is_loss_K] = 0
            completed.append(stand_in_K.to(own.dtype))
        return completed

    def _is_count(self, numbers: _Numbers, op: str) -> torch.Tensor:
        is_few = len(numbers.is_whole_K) <= (1 if op == GATHER else _MOST_COUNTS)
        # Where the samples stay left out, a log would need zero, and a loss's divisor a mean.
        may_count = is_few and self.is_in_every_step and self.can_take_over()
        may_count = may_count and numbers.num_calls >= _LEAST_STEPS
        return numbers.is_whole_K & ~numbers.is_flag_K & ~numbers.is_running_K & may_count

    def _is_loss(self, own_K: torch.Tensor, last_K: torch.Tensor, known: _Numbers) -> torch.Tensor:
        """Whether each of this rank's numbers is its last loss, or the mean or the sum of its
        losses since the line's last call. `last_K` has the numbers of that call."""
        is_loss_K = torch.zeros_like(own_K, dtype=torch.bool)
        if self.losses is None or self.has_evaluated:
            return is_loss_K
        first, last, total = self.losses.values.tolist()
        # Summed losses from before and after a takeover would need different stand-ins.
        may_add_up = self.is_in_every_step or not self.has_summed_loss
        is_loss_K |= _is_close(own_K, last)
        if may_add_up:
            is_loss_K |= _is_close(own_K, total) | _is_close(own_K, total / self.losses.number)
        if known.num_calls:  # a line before the backward pass shows its loss only afterwards
            is_loss_K |= _is_close(last_K, first)
        if known.losses is not None:  # a constant factor, as for gradient accumulation
            _, earlier_last, earlier_total = known.losses.values.tolist()
            is_loss_K |= _is_close(own_K * earlier_last, last_K * last) & (last_K != 0)
            if may_add_up:
                is_loss_K |= _is_close(own_K * earlier_total, last_K * total) & (last_K != 0)
        return is_loss_K


def _is_close(values: torch.Tensor, other: torch.Tensor | float) -> torch.Tensor:
    """A loss may overflow now and then, and is logged all the same."""
    other = torch.as_tensor(other, dtype=values.dtype, device="cpu")
    return torch.isclose(values, other, rtol=_TOLERANCE, atol=0, equal_nan=True)


class Sums:
    """Follows one rank's losses and collectives, and gives each collective its `StandIn`.

    Args:
        unequal: returns what gives a lost rank's samples to the others; None with equal batches.
        has_evaluated: returns whether an evaluation has come since the last training pass.
    """

    def __init__(
        self, unequal: Callable[[], UnequalBatches | None], has_evaluated: Callable[[], bool]
    ):
        self._unequal = unequal
        self._has_evaluated = has_evaluated
        self._hook: Callable[[], AbstractHook | None] = lambda: None
        self._step = 0
        self._has_next_batch = False  # which no forward pass has used yet
        self._losses = Ring(_KEPT_LOSSES)
        self._lines: dict[object, Line] = {}
        self._calls_in_pass: Counter[object] = Counter()
        observer.batch.listen(Listener.GOING_ON, self._on_batch)
        observer.before_wrapper.listen(Listener.GOING_ON, self._before_forward)
        observer.loss.listen(Listener.GOING_ON, self._on_loss)
        observer.collective.listen(Listener.GOING_ON, self._on_collective)

    def reach_line(self) -> Line:
        """The script is about to call a collective. Returns its place."""
        callers = []
        frame: Any = sys._getframe(1)
        while frame is not None:
            module = frame.f_globals.get("__name__", "")
            if not module.startswith("thinwire."):  # its listeners come and go
                callers.append((module, frame.f_code.co_name, frame.f_lineno))
            frame = frame.f_back
        stack = tuple(callers)
        # A loop over a dict of metrics sends different numbers from one line.
        self._calls_in_pass[stack] += 1
        key = stack, self._calls_in_pass[stack]
        if key not in self._lines:
            askers = (module for module, _, _ in stack if not module.startswith(_PASSING_ON))
            self._lines[key] = Line(next(askers, ""), frozenset(name for _, name, _ in stack))
        line = self._lines[key]
        line.reach(self._step, self._has_evaluated())
        return line

    def _on_batch(self, plain: Callable[[Any], Any], iterator: Any) -> Any:
        batch = plain(iterator)
        self._has_next_batch = True
        return batch

    def _before_forward(self, forward: Forward) -> None:
        if not forward.trains:
            return
        self._has_next_batch = False
        self._calls_in_pass.clear()
        hook = hook_of(forward.module.module)
        if hook is not None and hook.loops:
            self._hook = weakref.ref(hook)
            self._step = hook.loops[0].steps + 1

    def _on_loss(self, loss: torch.Tensor) -> None:
        self._losses.add(loss.reshape(()))

    def _on_collective(self, make_call: Callable[[Collective], Any], call: Collective) -> Any:
        sizes = [value.numel() for value in call.arguments if isinstance(value, torch.Tensor)]
        is_small = bool(sizes) and min(sizes) <= _MOST_NUMBERS
        if not is_small or call.name == "broadcast" or estimates.current_stand_in():
            return make_call(call)
        with estimates.standing_in(self._stand_in_for(self.reach_line())):
            return make_call(call)

    def _stand_in_for(self, line: Line) -> StandIn:
        if line.module == "transformers.trainer":
            return _KnownKind(is_total=not line.functions & _TRAINERS_MEANS)
        if line.functions & _EQUAL_ON_RANKS:
            return _KnownKind(is_total=False)
        hook = self._hook()
        grown_loss = None if hook is None else grown_losses.get(hook.model)
        return _Call(
            line=line,
            is_in_every_step=line.is_in_every_step,
            has_evaluated=self._has_evaluated(),
            losses=self._take_losses(line),
            has_summed_loss=grown_loss is not None and grown_loss.is_sum,
            taken_over=self._taken_over(),
            can_take_over=self._can_take_over,
        )

    def _take_losses(self, line: Line) -> _Losses | None:
        number = self._losses.count - line.num_losses
        line.num_losses = self._losses.count
        if not number:
            return None
        losses = self._losses.last(number)
        values = torch.stack([losses[0], losses[-1], losses.sum()])
        # They are read only after the collective's own input, which follows them on the GPU.
        return _Losses(values.to("cpu", non_blocking=True), number)

    def _can_take_over(self) -> bool:
        unequal = self._unequal()
        return unequal is not None and not unequal.why_no_takeover()

    def _taken_over(self) -> list[int]:
        """The lost ranks whose samples are in the batch that the script has got last."""
        unequal = self._unequal()
        hook = self._hook()
        if unequal is None or hook is None or (batch := unequal.global_batch) is None:
            return []
        lost = lost_ranks(hook.comm)
        if not self._has_next_batch:
            return [rank for rank in lost if not batch.sizes[rank]]
        return [rank for rank in lost if not unequal.samples_ahead([rank])]
