"""Whether a call is divided, and into which rows."""

from __future__ import annotations

import contextlib
import dataclasses
import functools
import itertools
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Any

import torch

from thinwire._base.printing import printable
from thinwire.seeds import seed_for
from thinwire.share._by_rows.autograd import DividedCall, Tally
from thinwire.share._by_rows.batch_norm import why_local
from thinwire.share._by_rows.division import CallPlan, Division, Outputs
from thinwire.share._by_rows.kinds import PassKinds
from thinwire.share._by_rows.norm_exchange import JoinerLostError, OutOfStepError
from thinwire.share._by_rows.record import Recording
from thinwire.share._by_rows.task import RowsTask
from thinwire.share._by_rows.trials import CheckedCall
from thinwire.share._calls.deferred import Deferred, Withheld
from thinwire.share._calls.metadata import source_of
from thinwire.share._calls.probe import CallPass, random_grad_outputs
from thinwire.share._calls.task import CallTask, Inputs, autocast_type
from thinwire.share._checking.consumption import guarding_consumables
from thinwire.share._dealing.dealer import MIN_GAIN, Speed, deal_rows, duration, for_lockstep
from thinwire.share._errors import (
    DoubtError,
    LocalNormError,
    NotFiniteError,
    RepeatError,
    SmallBatchError,
    UndividableError,
)
from thinwire.share._joiner.trials import fitting_rows
from thinwire.share._pool.checks import Check
from thinwire.share._pool.replicas import Replica
from thinwire.share._pool.workload import Workload
from thinwire.share._pool.writes import stopping_writes
from thinwire.share._script.random import Draws, Generators, GpuDraws, python_generators
from thinwire.share._script.rows import NORM_ROWS, cost_of, cuts_of, trial_parts
from thinwire.share._script.state import State
from thinwire.share._script.trees import dense_tensors, detached, tensors_of, with_tensors
from thinwire.share._script.watcher import Pause


class RowSplitter:
    """The calls of one workload. The first of them stays undivided, to see what the script does."""

    def __init__(self, workload: Workload, pause: Pause):
        self.workload = workload
        self.plan = CallPlan()
        self.outputs = Outputs()
        self.kinds = PassKinds()
        self.draws = Draws()
        self.gpu_draws = GpuDraws()
        self._pause = pause
        self._counts: list[int] = []
        self._used: set[tuple[int, ...]] = set()
        self._num_small = 0
        self._needed = 2
        self._withheld = Withheld()

    def adopt(self, plan: CallPlan) -> None:
        """Take a joiner's plan."""
        why_local = self.plan.why_local
        self.plan = plan
        self.plan.why_local = why_local or printable(self.plan.why_local[:200], lines=False)

    def needs_lockstep(self, state: State) -> bool:
        """Whether batch norm is to see all rows. This also tells the user."""
        if not state.norms:
            return False
        self.workload.announce_norms()
        return not self.workload.pool.settings.local_norm

    def require_whole_norms(self, state: State) -> None:
        """Raise a LocalNormError if batch norm can't see all rows, unless the user accepts that."""
        if not state.norms or self.workload.pool.settings.local_norm:
            return
        if cause := self.plan.why_local or why_local(state):
            raise LocalNormError(cause)

    def has_enough_rows(self, state: State, inputs: Inputs) -> bool:
        """Whether a batch is large enough to be cut. If none is, this says so."""
        needed = self._needed = 2 * NORM_ROWS if state.norms else 2
        if not self._is_small(inputs):
            self._num_small = 0
            return True
        self._num_small += 1
        self.workload.note_unsuited(self._num_small)
        if self._num_small == 2:  # one may be an epoch's last
            why = (
                f"Batch norm needs {NORM_ROWS} samples on each machine, so a"
                if state.norms
                else "A"
            )
            advice = f"{why} batch of {needed} or more would help"
            error = SmallBatchError("its batch is too small to divide", advice)
            self.workload.on_alone(error, False)
        return False

    def is_usually_small(self, inputs: Inputs) -> bool:
        """Whether a batch is too small to be cut, as the last ones have been."""
        return self._num_small >= 2 and self._is_small(inputs)

    def _is_small(self, inputs: Inputs) -> bool:
        cuts = [self.plan.cut] if self.plan.cut else cuts_of(inputs, in_trainer=False)
        return all(cut.count(inputs) < self._needed for cut in cuts)

    def deal(self, rows: int, work: float, speeds: list[Speed]) -> list[int]:
        """New shares must be clearly better, since a new shape may need a new compile."""
        counts = deal_rows(rows, work, speeds, self.workload.replicas.least_rows)
        before = self._counts
        is_alike = sum(before) == rows and len(before) == len(counts)
        if is_alike and tuple(counts) not in self._used and not self.workload.pool.fixed:
            old, new = (duration(speeds, [n * work / rows for n in x]) for x in (before, counts))
            fits = all(n <= speed.max_rows for n, speed in zip(before, speeds, strict=True))
            if fits and new > (1 - MIN_GAIN) * old:
                return before
        self._counts = counts
        self._used.add(tuple(counts))
        return counts

    def defer(
        self, call: DividedCall, own: list[torch.Tensor], joined: list[torch.Tensor]
    ) -> list[torch.Tensor]:
        """A divided call's outputs, with a stand-in for each that hasn't travelled."""

        def compute(index: int, mine: torch.Tensor) -> torch.Tensor:
            with self._pause():
                return call.compute_withheld(index, mine)

        deferred = {
            index: Deferred.of(
                joined[index], functools.partial(compute, index, own[index].detach())
            )
            for index in call.withheld
        }
        self._withheld.add(deferred.values())
        return [deferred.get(index, tensor) for index, tensor in enumerate(joined)]


@dataclass
class CallByRows:
    """A `Strategy` for one call. It gives the script's output, and that output's tensors.

    Attributes:
        model: Calls the model plainly.
        is_checked: Whether a check has begun with this call.
        recording: Set if the real call is that check's reference.
    """

    splitter: RowSplitter
    model: Callable[..., Any]
    inputs: Inputs
    tally: Tally
    is_checked: bool = False
    recording: Recording | None = None
    includes_backward = False
    needs_whole_batch = False

    @property
    def plan(self) -> CallPlan:
        """What the trials have found for calls of this kind."""
        return self.splitter.plan

    def has_sample(self, state: State) -> bool:
        """Two samples can stand for the call, unless batch norm needs more."""
        return self.plan.cut is not None and not state.norms

    def check(self, state: State, check: Check) -> None:
        """Send the call to the tested joiners, and prepare to record the real one."""
        splitter = self.splitter
        used = splitter.outputs.used
        scale = splitter.workload.pool.scale
        cut = self.plan.cut or cuts_of(self.inputs, in_trainer=False)[0]
        inputs = fitting_rows(cut, self.inputs, 2) if check.terms.is_brief else self.inputs
        task = CallTask(inputs=inputs, autocast=autocast_type(state.device))
        generators = Generators(state.device)
        subject = CheckedCall(
            task=task, plan=self.plan, used=used, scale=scale, generators=generators
        )
        extra_pass = functools.partial(subject.probe, self.model)
        check.begin(state, subject, cut.count(inputs), cost_of(inputs), splitter.adopt, extra_pass)
        if check.terms.is_brief:
            random = functools.partial(random_grad_outputs, used=used, scale=scale)
            return check.run_sample(CallPass(self.model, state, task), random)
        self.is_checked = True
        if not check.terms.is_deterministic:
            self.recording = Recording(check, state, self.inputs)

    def deal(self, state: State, replicas: Sequence[Replica]) -> DividedCall | None:
        """Each host's rows, or None if the call is better left whole."""
        splitter = self.splitter
        workload = splitter.workload
        outputs = splitter.outputs
        inputs = self.inputs
        plan = self.plan
        splitter.require_whole_norms(state)  # the verdict that has just come may have a cause
        if not plan.cut or (plan.draws_by_rows and splitter.draws.wants(inputs)):
            return None
        if splitter.gpu_draws.wants(inputs):
            return None
        work = cost_of(inputs)
        rows = plan.cut.count(inputs)
        in_lockstep = splitter.needs_lockstep(state)

        def seconds(_: object, speeds: list[Speed], __: object) -> float:
            dealt_by = for_lockstep(speeds, work) if in_lockstep else speeds
            counts = deal_rows(rows, work, dealt_by, workload.replicas.least_rows)
            return duration(speeds, [work * count / rows for count in counts])

        piece = 0.0 if in_lockstep else work
        replicas, speeds = workload.planning.hosts_for(replicas, work, piece, seconds)
        counts = splitter.deal(rows, work, for_lockstep(speeds, work) if in_lockstep else speeds)
        if not workload.pays(speeds, [work * count / rows for count in counts], work):
            return None
        edges = [0, *itertools.accumulate(filter(None, counts))]
        division = Division(plan.cut, inputs, list(map(range, edges, edges[1:])))
        if plan.is_ambiguous(division, outputs.used):
            if plan.is_ambiguous(Division(plan.cut, inputs, trial_parts(rows)), outputs.used):
                raise DoubtError
            return None
        task = RowsTask(
            inputs=inputs,
            autocast=autocast_type(state.device),
            in_lockstep=in_lockstep,
            withheld=outputs.withheld(plan.merges),
            numbers=list(plan.numbers),
            effects=plan.effects,
            choices=python_generators() if plan.chooses else None,
            pins=plan.pins,
        )
        tasks = {}
        for replica in itertools.compress(replicas, counts[1:]):
            part = detached(division.parts[1 + len(tasks)])
            seed = seed_for(torch.initial_seed(), "share", next(workload.pool.piece_numbers))
            tasks[replica] = dataclasses.replace(task, inputs=part, seed=seed)
        return DividedCall(workload, plan, outputs, self.model, state, division, tasks, self.tally)

    def compute(self, state: State, deal: DividedCall) -> tuple[Any, list[torch.Tensor]]:
        """Compute all hosts' rows, and join their outputs. Blocks."""
        splitter = self.splitter
        generators = Generators(state.device)
        own_rows = len(deal.division.rows[0])
        skipping = contextlib.nullcontext()
        if self.plan.has_noise and not generators.is_of_cpu:
            skipping = splitter.gpu_draws.skipping(state.device, self.inputs, own_rows)
        try:
            with skipping, stopping_writes(state), guarding_consumables(state):
                output, joined = deal.run()
        except OutOfStepError as error:
            self.plan.why_local = str(error)
            raise RepeatError from None
        except (NotFiniteError, JoinerLostError):
            raise RepeatError from None
        whole = with_tensors(output, splitter.defer(deal, tensors_of(output), joined))
        if self.plan.draws_by_rows:
            splitter.draws.skip(generators, self.inputs, own_rows / deal.division.total)
        if not splitter.gpu_draws.is_exact:
            splitter.workload.announce_draws(state.device)
        return whole, joined

    def run_whole(self, device: torch.device) -> Any:
        """The plain call."""
        splitter = self.splitter
        is_counted = self.plan.draws_by_rows and splitter.draws.wants(self.inputs)
        generators = Generators(device) if is_counted else None
        counting = contextlib.nullcontext()
        if self.is_checked or self.plan.has_noise:
            counting = splitter.gpu_draws.counting(device, self.inputs)
        with counting:
            output = self.model(*self.inputs[0], **self.inputs[1])
        if generators:
            with splitter.workload.pool.clock.checking():  # the first count loads numba
                splitter.draws.note(generators, self.inputs)
        if self.is_checked:
            outputs = splitter.outputs
            outputs.note(output, cost_of(self.inputs))
            sizes = [tensor.nbytes for tensor in dense_tensors(tensors_of(self.inputs))]
            sizes += [2 * size for index, size in enumerate(outputs.sizes) if index in outputs.used]
            splitter.workload.speeds.traffic = sum(sizes) / outputs.work
            try:
                for tensor in tensors_of(output):
                    source_of(tensor, tensors_of(self.inputs))
            except UndividableError as error:
                splitter.workload.refuse(error)
        return output
