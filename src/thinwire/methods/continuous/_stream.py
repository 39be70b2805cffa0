"""The worker's side of `continuous`: what it does after each step, and when it waits.

It merges the sums that have arrived, and begins a round with its own change (`_round_tasks.py`). It
waits in three cases:

* The gap between the ranks' losses and that of their mean is large (`_gap.py`). Each step then
  waits for its own round. So does a step without a loss by which to measure the gap.
* The link hasn't carried an average for `max_steps`. While the gap stays calm, any round is one.
* It is several steps ahead of a slower rank. Such a lead would last, and gain no time.

A script may load other weights, which the ranks then do at the same step but at different times. An
average in between would pull the first rank back for good. So a rank that finds such a jump stays
out of the averages, and says so in its news. When all ranks have passed that step, they agree on
the loaded weights (`_jumps.py`).

Shape suffixes: P all parameters.
"""

from __future__ import annotations

import contextlib
import enum
import functools
import itertools
import math
from collections.abc import Callable, Iterator, Sequence
from types import TracebackType
from typing import Protocol, runtime_checkable

import torch

from thinwire import collectives
from thinwire._base import clock
from thinwire._base.advice import worded
from thinwire._base.flat import digest
from thinwire._base.observing import explain, tell
from thinwire._base.scattered import Scattered
from thinwire._base.thin_rounds import AVERAGE_BITS, COMPILED_FROM
from thinwire.compress.changes import prepare_device
from thinwire.errors import DeadlineError, NonFiniteError, ThinwireError
from thinwire.methods._coded_sums import share_added_up
from thinwire.methods.base import Method
from thinwire.methods.continuous._coded_changes import Rests, prepare_changes
from thinwire.methods.continuous._common_model import CommonModel, Offer, has_room, parts_of
from thinwire.methods.continuous._edits import Edit, EditWatch
from thinwire.methods.continuous._gap import Gap, Wait
from thinwire.methods.continuous._jumps import Jump, KeptZeros
from thinwire.methods.continuous._rest import Rest
from thinwire.methods.continuous._round_tasks import (
    Rounds,
    Settled,
    Status,
    numbers_in,
    numbers_packet,
)
from thinwire.methods.continuous._steering import Limits, Reading, RoundForm, Steering
from thinwire.methods.continuous.interface import KEY, Backward, Script
from thinwire.methods.meetings import HasPlace
from thinwire.units import format_time
from thinwire.wire._survivors import among_survivors
from thinwire.wire.base import Comm
from thinwire.wire.hosts import ranks_by_host
from thinwire.wire.staging import HostCopy, on_accelerator
from thinwire.worker import Worker

_LONGEST_HOLD = 0.05
"""Seconds. A longer collective waits for another rank, which may be waiting for an average."""

_PACED_STEPS = 16
"""For so many steps after a collective of the script, the rounds leave in slices."""

_LEAD = 4
"""Steps by which a rank may be ahead of a slower one, beyond the latency. That evens out steps
which vary by a third. A larger lead would give rank 0's batch norm the statistics of old
weights."""

_PAUSE = 2
"""A rank whose step takes so many times as long as usual is saving or evaluating."""

_WAITING_GAIN = 0.8
"""Signs are larger than their entries, which grow on until the merge. While the steps wait, they
get so much of that size. With all of it, a linear model diverged at a rate that DDP bears."""

_MEASURED_EVERY = 4
"""While the steps wait for thin rounds, one in so many doesn't, so that the gap is measured."""

_JUMP_STEPS = 10
"""An edit is a jump from so many times a step's change, or from as many as a round has steps. A
smaller one is rounded no worse than the steps are."""

_TIMED_FROM = 5
"""The step from which all ranks' times are of whole steps. A script's first is timed in part."""

_serial = itertools.count()
"""Names the streams of a process. After a restart, the last one may still be ending its round."""


@runtime_checkable
class Settings(Limits, Protocol):
    """Those of `Continuous` that a stream needs."""

    @property
    def fragments(self) -> int: ...
    @property
    def lr_scale(self) -> float: ...
    @property
    def follows_speed(self) -> bool: ...


class Stage(enum.Enum):
    """Where a stream is.

    UNCONNECTED ──► OVERLAPPING ◄──► WAITING ──► ENDING
                         └─────────────────────────▲
    """

    UNCONNECTED = enum.auto()
    """Before the end of the first step."""
    OVERLAPPING = enum.auto()
    """The rounds run beside the following steps, and are merged late."""
    WAITING = enum.auto()
    """Each step waits for its own round; see `_gap.py`."""
    ENDING = enum.auto()
    """The worker has taken its last step."""


class Stream:
    """One worker's part in the averaging. It connects at the first step, and ends with the block.

    Args:
        w: the worker, which is one of several.
        method: has the settings.
        is_by_speed: whether faster workers take more steps.
    """

    _model: CommonModel
    _rounds: Rounds

    def __init__(self, w: Worker, method: Settings, is_by_speed: bool):
        self._w = w
        self._method = method
        self._is_by_speed = is_by_speed
        self._theta = w.remember_model("theta", on_host=True)
        # As a matrix, since any vector that is as long as the model would count as one of weights.
        nothing_found = torch.tensor([Wait()], dtype=torch.float64, device="cpu")
        self._found = w.remember("wait", nothing_found, ranks="alike")[0]
        self._gap = Gap(self._found)
        self._steering = Steering(len(self._theta), method, w.comm.simulated)
        self._rest = Rest()
        self._script = w.replica if isinstance(w.replica, Script) else None
        # Only a script can edit the weights.
        self._placed = w.replica if isinstance(w.replica, HasPlace) else None
        self._edits = EditWatch(w.layers, w.params.device) if self._placed else None
        self._stage = Stage.UNCONNECTED
        self._number = 0
        self._first_step = w.steps
        self._steps = 0
        self._offered = 0  # the step of the last offer
        self._told = 0  # the last step of which the other ranks have heard
        self._paced_until = 0
        self._step_began: float | None = None
        self._work = 0.0
        self._share = 1 / w.size
        self._global_step = 0.0
        self._grad_P: torch.Tensor | None = None  # during `end_step`
        self._slope: torch.Tensor | float = 0.0
        self._jump: Jump | None = None
        self._num_jumps = 0
        self._zeros = KeptZeros()
        self._merged = Settled()
        self._is_overdue = False
        self._misses_loss = False  # in the last step
        self._has_sent_signs = False
        self._told_bits = 0.0  # of the waiting rounds whose cost the user knows
        self._is_measuring = False  # whether the last step has left its round for that
        self._has_rest = True
        self._is_saved = False
        self._warnings: set[str] = set()
        self._places = {rank: 0.0 for rank in range(w.size) if rank != w.rank}
        self._paused: set[int] = set()

    def __enter__(self) -> Stream:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, _: BaseException | None, __: TracebackType | None
    ) -> None:
        """A restart or an error ends the program here. It mustn't block, so the rounds go on."""
        if self._stage is not Stage.UNCONNECTED and not self._rounds.has_ended:
            with contextlib.suppress(ThinwireError):  # the connections may be what has failed
                self._rounds.begin(None, is_last=True)

    @property
    def _is_waiting(self) -> bool:
        return self._stage is Stage.WAITING

    @property
    def _may_soar(self) -> bool:
        """Whether the drift may outgrow a round of signs. Only a loss would show that."""
        return self._misses_loss or bool(self._gap.wait.has_soared)

    @property
    def _stays_calm(self) -> bool:
        """Thin rounds measure the gap with much noise, so one calm step shows nothing."""
        return self._gap.calm_steps >= self._method.max_steps

    @property
    def global_steps(self) -> float:
        """An estimate of all workers' samples so far, in steps of the plan."""
        return self._work * (self._rounds.speed_of_all or 1 / self._share)

    @property
    def rate_factor(self) -> float:
        """For this worker's learning rate. A small batch has more noise, which becomes drift. So
        the rates go with the root of the batches, and their mean by samples stays the same."""
        shares = self._w.plan.shares
        if self._is_waiting or len(set(shares)) == 1:
            return self._method.lr_scale
        factor = shares[self._w.rank] ** 0.5 * sum(shares) / sum(share**1.5 for share in shares)
        return self._method.lr_scale * factor

    def begin_step(self) -> None:
        """A step's forward pass begins."""
        if self._step_began is None:
            self._step_began = self._w.comm.now()
        if self._edits is not None:
            self._edits.begin_step(self._w.params)
        self._zeros.begin_step(self._w.params)

    def end_step(self, share: float, grad_P: torch.Tensor) -> None:
        """Merge what has arrived, and offer the step's update. Blocks.

        Args:
            share: this worker's part of a step's samples.
            grad_P: the step's gradient. A script's has no data.
        """
        w, max_steps = self._w, self._method.max_steps
        assert self._step_began is not None
        self._steering.note_step(w.comm.now() - self._step_began)
        self._zeros.end_step(w.params)
        if self._placed is not None:
            self._look_for_jump(self._placed.place.step)
            self._global_step = self._placed.place.step
        self._steps += 1
        self._work += share
        self._share = share
        if self._stage is Stage.UNCONNECTED:
            self._connect()
        self._grad_P = grad_P
        self._follow_gap()
        if self._is_waiting:
            with w.phase("compute"):  # or a GPU's queue would count as a wait for the link
                w.params[:1].to(self._theta.device if w.params.is_meta else "cpu")
            self._rounds.wait()
        self._merge()
        # What the waits below add to the slope counts for the next step.
        if self._script is None:
            backward = Backward(w.loss, w.replica.lr)
        else:
            backward = self._script.take_backward(has_slope=isinstance(self._slope, torch.Tensor))
        slope = self._slope * _MEASURED_EVERY if self._is_measuring else self._slope
        self._gap.note_step(share, slope, backward)
        self._slope = 0.0
        is_thin = self._is_waiting and self._gap.thin_bits > 0 and not self._may_soar
        self._is_measuring = is_thin and self._steps % _MEASURED_EVERY == 0
        if self._is_measuring:
            self._begin_round()
        elif self._is_waiting:
            self._take_own_round()
            # One rank's second round may have met another's first. So they all go on to a round
            # without a new step, or they would take their steps in turns from then on.
            for _ in range(w.size if self._rounds_in_step > 1 else 0):
                if self._rounds.has_carried_steps and self._jump is None:
                    self._take_own_round()
        elif self._is_round_due:
            self._begin_round()
        # After a jump, the slowest rank may need `max_steps` to get there.
        if self._jump is None or self._oldest() >= 2 * max_steps:
            self._is_overdue = self._jump is not None
            self._wait_until_within(max_steps)
        if not self._is_by_speed:
            self._keep_near()
            self._merge()
        self._grad_P = None
        self._refuse_non_finite()
        if self._has_sent_signs:
            self._rest.note(w.params, self._theta, None if self._is_waiting else self._gap.size)
        if self._edits is not None:
            self._edits.end_step(w.params)
        self._step_began = w.comm.now()
        self._publish()

    def _refuse_non_finite(self) -> None:
        """A look at each gradient would take a pass over it, and wait for a GPU."""
        if (offer := self._model.spoilt) is None:
            return
        w = self._w
        w.params.copy_(self._theta)  # whoever saves the model now gets the last one that is whole
        raise NonFiniteError(
            f"rank {w.rank}, step {w.comm.step - self._steps + offer.step}: the update is not "
            "finite. Lower the learning rate, or "
            + worded(
                code="clip the gradient before optimizer.step()",
                flags="turn on the script's gradient clipping",
            )
        )

    def _publish(self) -> None:
        self._rounds.status = Status(
            work=self._work,
            step=self._global_step,
            jump=self._jump,
            is_overdue=self._is_overdue,
            is_ending=self._stage is Stage.ENDING,
            has_rest=self._has_rest,
            is_saved=self._is_saved,
            is_by_speed=self._is_by_speed,
            is_waiting=self._is_waiting,
            is_paced=self._steps <= self._paced_until and not self._is_waiting,
            began=self._w.comm.now(),  # in a simulation, the time of the coding passes here
        )

    def _look_for_jump(self, step: float) -> None:
        w = self._w
        assert self._edits is not None
        if self._steps:
            usual_steps = self._oldest()
        else:
            # A script may load weights where the program restarts, as when it unfreezes layers.
            # All that is known then is how far they are from the common model.
            self._edits.assume_left(self._theta)
            usual_steps = self._method.max_steps
        edit = self._edits.find_edit(w.comm, w.params, max(usual_steps, _JUMP_STEPS))
        if edit is not Edit.SMALL:
            self._num_jumps += 1
            weights = HostCopy(w.params.clone() if w.params.is_cpu else w.params)
            self._jump = Jump(step, self._num_jumps, weights, edit is Edit.PRUNING)

    # What a script's loop asks; see `Averaging`.

    def follow(self, method: Method) -> bool:
        if not isinstance(method, Settings) or self._rounds.has_ended:
            return False
        if method.fragments != self._method.fragments:
            return False
        self._method = self._steering.settings = method
        self._is_by_speed = method.follows_speed
        self._publish()
        return True

    def note_last_save(self) -> None:
        self._is_saved = True

    def has_caught_up(self) -> bool:
        return self._jump is None and self._rest.is_negligible(self._w.params, self._theta)

    def averaged_step(self, rank: int) -> float:
        return self._rounds.steps.get(rank, self._first_step)

    def last_jump(self) -> tuple[float, bool]:
        return (self._merged.step, True) if self._jump is None else (self._jump.step, False)

    def common_model(self) -> Callable[[Comm], torch.Tensor | None]:
        rounds, theta_P = self._rounds, self._model.on_host(self._w.comm)
        return functools.partial(rounds.copy_common_model, self._number, theta_P, rounds.settled)

    @contextlib.contextmanager
    def giving_way(self) -> Iterator[None]:
        self._rounds.held_until = self._w.comm.now() + _LONGEST_HOLD
        self._paced_until = self._steps + _PACED_STEPS
        try:
            yield
        finally:
            self._rounds.held_until = 0.0

    # Rounds.

    @property
    def _is_round_due(self) -> bool:
        if self._jump is not None:  # a round only carries news then
            return not self._rounds.num_under_way
        has_room = (
            self._model.num_offers < self._steering.form.most_rounds and self._rounds.has_room
        )
        # A rank that asks has ended its spacing sooner, and shouldn't wait for this one's.
        spacing = self._method.min_steps if self._rounds.is_asked else self._spacing
        return has_room and self._steps - self._offered >= spacing

    @property
    def _spacing(self) -> int:
        """The steps from one offer to the next."""
        return self._steering.spacing(self._step_time, self._gap.calm_steps)

    @property
    def _step_time(self) -> float:
        """Of the rank that sets the rounds' pace."""
        times = self._steering.step_times
        return min(times) if self._is_by_speed and not self._is_waiting else max(times)

    @property
    def _rounds_in_step(self) -> int:
        """While the steps wait. A sum of over two terms is rounded again, and what that leaves out
        is late for all ranks. Near the highest rate that DDP bears, it can't wait for a step."""
        return 2 if self._may_soar and self._w.size > 2 else 1

    def _choose(self) -> RoundForm:
        w, gap = self._w, self._gap
        # Bytes cost the processor, which a GPU's steps don't miss.
        is_thrifty = gap.is_calm and w.params.is_cpu and not w.comm.simulated
        return self._steering.choose(
            self._step_time,
            is_waiting=self._is_waiting,
            has_soared=self._may_soar,
            is_thrifty=is_thrifty,
            spacing=self._spacing,
            is_calm=self._stays_calm,
            thin_bits=gap.thin_bits,
        )

    def _oldest(self) -> float:
        return self._steps - self._model.averaged

    def _gradient(self) -> Scattered | None:
        if self._grad_P is None:
            return None
        return self._script.scattered_gradient() if self._script else Scattered.of(self._grad_P)

    def _merge(self) -> None:
        w, rounds = self._w, self._rounds
        with rounds.jump_lock:
            settled = rounds.settled
            if self._jump is not None and self._jump.number > settled.number:
                return
            if self._model.has_news:
                with w.phase("merge"):
                    arguments = w.params, w.frozen, self._gradient(), self._steps
                    self._slope = self._slope + self._model.merge(w.comm, *arguments)
        self._jump = None
        self._is_overdue = False
        if settled is not self._merged:
            self._zeros.add(settled.disputed_K, self._w.params)
        self._merged = settled
        if settled.warning and settled.warning not in self._warnings and not w.rank:
            self._warnings.add(settled.warning)
            tell(f"after step {settled.step - 1:.0f} {settled.warning}")

    def _offer(self, form: RoundForm) -> Offer | None:
        if self._jump is not None:
            return None
        w = self._w
        averages = min(form.bits / AVERAGE_BITS, 1.0)
        is_partial = form.height > 0 and not self._stays_calm
        offer = Offer(
            step=self._steps,
            num_steps=self._steps - self._offered,
            averages=averages,
            worth=self._method.max_steps * averages if is_partial else math.inf,
            height=form.height,
            num_parts=self._rounds.num_parts,
            gain=_WAITING_GAIN if form.height and self._is_waiting else 1.0,
            # No merge shrinks a frozen layer's difference, so it would hold its columns for good.
            frozen=w.frozen if form.height else (),
            share=self._share,
            shares=w.plan.shares,
        )
        with w.phase("encode"):
            if not self._model.offer(w.comm, w.params, offer):
                return None
        self._offered = self._steps
        self._has_sent_signs |= form.height > 0
        return offer

    def _begin_round(self) -> None:
        offer = self._offer(self._choose())
        self._publish()
        self._rounds.begin(offer)

    def _take_own_round(self) -> None:
        """Average all steps so far, as far as one round can. Blocks."""
        self._begin_round()
        if self._jump is None or self._stage is Stage.ENDING:
            self._rounds.wait()
            self._merge()

    def _wait_until_within(self, max_steps: int) -> None:
        """Wait until fewer than so many steps are without an average. Blocks."""
        while self._oldest() >= max_steps:
            if not self._rounds.num_under_way:
                self._merge()  # a round may have ended since the last look
                if self._oldest() < max_steps:
                    return
                self._begin_round()
            self._rounds.wait(for_all=False)
            self._merge()

    def _follow_gap(self) -> None:
        # The first step's backward pass may have come before the method was chosen.
        script = self._script
        self._misses_loss = script is not None and self._steps > 1 and script.misses_loss()
        stage = Stage.WAITING if self._gap.wait.is_on or self._misses_loss else Stage.OVERLAPPING
        has_changed = stage is not self._stage
        self._stage = stage
        step = self._global_step or self._first_step + self._steps
        if self._is_waiting and not self._told_bits:
            self._tell_of_waiting(f"from step {step:.0f} on, {self._why_steps_wait()}")
        elif self._is_waiting and self._steering.form.bits >= 2 * self._told_bits:
            self._tell_of_waiting(f"from step {step:.0f} on, the ranks' drift needs fuller rounds")
        elif has_changed and not self._w.rank:
            explain(f"from step {step:.0f} on, {'each' if self._is_waiting else 'no'} step waits")

    def _why_steps_wait(self) -> str:
        cause = "the ranks' weights drift so far apart that the loss suffers"
        if not self._gap.wait.is_on:
            cause = "thinwire sees no loss by which to measure the ranks' drift"
        return f"each step waits for its own round, since {cause}"

    def _tell_of_waiting(self, opening: str) -> None:
        """Say what a waiting step costs: at the first wait, and once one host would be sooner."""
        w, steering = self._w, self._steering
        step = self._step_time
        is_first = not self._told_bits
        self._told_bits = self._choose().bits
        waiting = step + self._rounds_in_step * steering.round_seconds
        # A host's ranks would each take so many times their samples, without the slow link.
        shares, readings = w.plan.shares, steering.readings
        hosts = ranks_by_host(w.comm.hosts) or [(rank,) for rank in range(w.size)]
        rates = [
            sum(shares[r] / (readings[r].step or step) for r in x if r in readings) for x in hosts
        ]
        alone = sum(shares) / max(rates) if step else math.inf
        end = "the drift has calmed down"
        if not self._gap.wait.is_on:
            end = "its gradients come from backward() or torch.autograd.grad()"
        line = (
            f"{opening}. A step then takes about {format_time(waiting)} in place of "
            f"{format_time(step)}, until {end}"
        )
        if alone < waiting and (self._script is None or self._steps >= _TIMED_FROM):
            line += f". One host alone would be sooner, with at most {format_time(alone)} a step"
            self._told_bits = math.inf
        elif not is_first:
            if not w.rank:
                explain(line)
            return
        if self._script is not None:
            self._script.say(line)
        elif not w.rank:
            tell(line)

    def _keep_near(self) -> None:
        """Wait while this worker is too far ahead of another. Blocks."""
        comm, steering, max_steps = self._w.comm, self._steering, self._method.max_steps
        tag = ("place", self._number)
        # Steps that are too short for a round each are too short for a message each.
        spacing = self._spacing
        untold = min(spacing, _LEAD) - 1 if spacing > self._method.min_steps else 0
        if self._steps - self._told <= untold:
            return
        self._told = self._steps
        for rank in self._places:
            comm.post(rank, numbers_packet(self._steps), tag)
        for rank in self._places:
            step = steering.readings.get(rank, Reading()).step
            # A lead over a faster rank comes from that rank's pause, and shrinks by itself.
            lead = max_steps
            if step and step >= steering.reading.step:
                lead = min(_LEAD + untold + steering.round_seconds / step, max_steps)
            while (ahead := self._steps - self._places[rank]) > lead:
                # A rank that pauses may be saving, and then needs this one's next step.
                patience = 0.0 if rank in self._paused else _PAUSE * step + steering.round_seconds
                try:
                    arrival = comm.wait(rank, tag, None if ahead > max_steps else patience)
                except DeadlineError:
                    if ahead > max_steps:
                        raise
                    self._paused.add(rank)
                    break
                self._paused.discard(rank)
                self._places[rank] = math.inf if arrival.departed else numbers_in(arrival)[0]

    # The beginning and the end.

    def flush(self) -> None:
        """Average the last updates, and give all workers the common model. Blocks."""
        if self._stage is Stage.UNCONNECTED:
            self._connect()
        w, rounds = self._w, self._rounds
        self._stage = Stage.ENDING
        self._publish()
        rounds.wait()
        self._merge()
        while self._jump is not None:
            self._take_own_round()
        # Signs leave much unsent. The dense round that then follows has these steps too.
        is_needed = self._offered < self._steps and not self._has_sent_signs
        self._has_rest = self._has_sent_signs and not self.has_caught_up()
        offer = self._offer(RoundForm()) if is_needed else None
        self._publish()
        rounds.begin(offer, is_last=True)
        rounds.wait_for_end()
        if rounds.needs_dense_round:
            self._merge()
            self._steering.form = RoundForm()
            program = functools.partial(rounds.sum_the_rest, offer=self._offer(RoundForm()))
            w.comm.start(program, f"stream {self._number} ends").wait()
        self._merge()
        self._refuse_non_finite()
        w.params.copy_(self._theta)

    def _connect(self) -> None:
        """Agree on the common model, and start the rounds. All workers call. Blocks."""
        w = self._w
        if (last := w.under_way.get(KEY)) is not None:
            last._rounds.wait_for_end()  # it writes the same common model
            # Each worker has merged other sums, and fragments that differ would travel in float32.
            last._model.absorb(w.comm)
            self._told_bits = last._told_bits
        serial = next(_serial)
        # One host may have to compile the kernels while the others have them. These wait for it
        # here, where their clocks stand still too, and not in a later step.
        with contextlib.nullcontext() if w.comm.simulated else clock.setting_up():
            # Also with a GPU, which may lack the room, and whose evaluations need θ on the host.
            prepare_changes(self._theta, COMPILED_FROM)
            self._number, parts = among_survivors(w.comm, lambda comm: self._agree(comm, serial))
        if has_room(w.params, parts):
            if prepare_device(w.params.device):
                self._theta = self._theta.to(w.params.device)
                w.state.theta = self._theta
            else:
                tell(f"{w.params.device} fails a test of the rounds' codes, so the CPU makes them")
        self._model = CommonModel(self._theta, parts, w.params.device)
        rests = Rests(self._device_for_sums(parts))
        self._rounds = Rounds(self._model, self._steering, self._gap, rests, w.params.dtype)
        with w.phase("merge"):
            self._rounds.connect(w.comm, f"stream {self._number}")
        self._publish()
        self._stage = Stage.OVERLAPPING
        w.under_way[KEY] = self

    def _device_for_sums(self, parts: Sequence[slice]) -> torch.device:
        """Where the tasks add up the parts that this rank owns."""
        w = self._w
        # No second thread may use Apple's GPU, and a simulation has no streams.
        may_use_gpu = self._theta.is_cuda and not w.comm.simulated
        if may_use_gpu and has_room(w.params, parts, share_added_up(w.comm)):
            return self._theta.device
        return torch.device("meta" if self._theta.is_meta else "cpu")

    def _agree(self, comm: Comm, serial: int) -> tuple[int, list[slice]]:
        """Give all workers rank 0's state. Returns its serial number, and the fragments. Blocks."""
        w, numel, least = self._w, len(self._theta), self._method.fragments
        small, large = parts_of(numel, least, are_large=False), parts_of(numel, least)
        is_cramped = on_accelerator(w.params) and not has_room(w.params, large)
        # A checkpoint or unfrozen layers may have caught the ranks after different rounds. Any
        # common model will do, since a worker sends its whole difference from it.
        compares = w.steps > 0 and not self._theta.is_meta
        digests = [int(digest(self._theta[part]), 16) >> 1 if compares else 0 for part in small]
        own = torch.tensor([serial, is_cramped, *digests], device="cpu")
        with w.phase("merge"):
            rows = collectives.all_gather(comm, torch.cat([own, self._found.view(torch.int64)]))
        self._found.view(torch.int64).copy_(rows[0][len(own) :])
        serials, are_cramped, *versions = torch.stack(rows).T[: len(own)].tolist()
        for index, (part, part_versions) in enumerate(zip(small, versions, strict=True)):
            if len(set(part_versions)) > 1:
                collectives.broadcast(comm, self._theta[part], 0, tag=("stream", index))
        return serials[0], small if any(are_cramped) else large
