"""A worker whose program is restarted whenever the members change."""

from __future__ import annotations

import copy
from collections.abc import Callable, Sequence
from dataclasses import replace
from typing import Any

import torch

from thinwire._base.torch_internals import tree_leaves
from thinwire.errors import PeerDiedError
from thinwire.loop.runtime import MethodState, Runner, Snapshot
from thinwire.loop.runtime.frozen import frozen_digests, replaceable
from thinwire.methods import Method
from thinwire.run.elastic.handover import receive_tree, send_tree
from thinwire.run.elastic.roll_call import Decision, RollCall
from thinwire.wire.among import Among
from thinwire.wire.base import Tag, Work
from thinwire.worker import Replica, Worker
from thinwire.worker.batches import split_batch
from thinwire.worker.parts import OwnSamples, Samples
from thinwire.worker.plan import Plan


class _Regrouped(Exception):
    """Ends a program at a roll call."""


class Member:
    """Runs a method among changing workers.

    The global batch stays the plan's and the members share it, so that steps, samples and the
    learning rate's schedule are those of a run that nobody leaves. At each roll call a member
    copies its state. When one dies in between, the others return to that copy: nothing is applied
    twice or on some ranks only.

    Args:
        replica: this rank's, made with the communicator and the plan of the whole run.
        stream: who learns from what.
        roll: this rank's side of the roll calls.
        every: steps between them, rounded up to whole periods of the method.

    Attributes:
        begun: batches that this rank has been given, repeated ones included.
        agreed: called with the worker and the steps done after a roll call that changed nothing.
    """

    agreed: Callable[[Worker, int], None] | None = None

    def __init__(self, replica: Replica, stream: Samples, roll: RollCall, every: int):
        self.begun = 0
        self._replica, self._stream, self._roll, self._every = replica, stream, roll, every
        self._comm, self._plan = replica.comm, replica.plan

    def train(self, method: Method, first: Worker) -> bool:
        """Until the training ends or this rank quits; whether it has the final model. Blocks.

        Args:
            method: resumable, with nothing under way between its periods.
            first: has the state to begin with.
        """
        runner = Runner(method, self._replica, self._stream)
        runner.worker, runner.steps = first, first.steps
        return self.drive(runner)

    def drive(self, runner: Runner) -> bool:
        """As `train`, for a runner of this replica."""
        rank, roll = self._comm.rank, self._roll
        self._runner = runner
        self._save()
        roll.attend(runner.steps)
        while not roll.last.over:
            self._hand_over(roll.last)
            if rank in roll.last.members:
                self._run(roll.last)
            elif rank in roll.last.living:
                roll.attend()
            else:
                break
        return rank in roll.last.members

    def _run(self, decision: Decision) -> None:
        """The program, until a roll call ends it."""
        self._restore(decision)
        runner = self._runner
        worker, first, period = runner.worker, runner.steps, runner.method.period
        every = -(-self._every // period) * period

        def between_steps() -> None:
            steps = runner.steps
            if steps == first:  # by now the program has said what it remembers
                self._saved.method.ranks = dict(worker.over_ranks)
            if steps == first or steps % every:
                return
            new = self._roll.attend(steps)
            if not new.back:
                self._save()
            if new.number != decision.number:
                raise _Regrouped
            if self.agreed is not None:
                self.agreed(worker, steps)
            self._comm.depend_on(new.members)

        self._comm.depend_on(decision.members)
        try:
            runner.run(between_steps)
        except _Regrouped:
            pass
        except PeerDiedError as error:
            self._roll.attend(lost=error.rank)
        else:
            if self._roll.attend(self._plan.steps, ended=True).over:
                worker.finish()
        self.begun += worker.begun

    def _save(self) -> None:
        self._saved = saved = copy.deepcopy(self._runner.snapshot())
        del saved.own["evaluated"]  # the record keeps its tests when steps are repeated
        copied = tree_leaves((saved.params, saved.optimizers, saved.own, saved.method.state))
        nbytes = sum(x.nbytes for x in copied if torch.is_tensor(x))
        self._comm.spend(Work(memory_bytes=2.0 * nbytes))

    def _restore(self, decision: Decision) -> None:
        saved, runner, replica, members = self._saved, self._runner, self._replica, decision.members
        replica.comm = Among(self._comm, members, decision.number)
        replica.plan = _plan_of(self._plan, members)
        if isinstance(self._stream, OwnSamples):
            runner.stream = self._stream.among(members)
        now = runner.snapshot()
        method = replace(saved.method, state=saved.method.only("alike", "sum"), rng=now.method.rng)
        optimizers = copy.deepcopy(saved.optimizers)  # the snapshot may be needed again
        own = now.own | saved.own
        runner.restore(replace(saved, optimizers=optimizers, own=own, method=method))

    def _hand_over(self, decision: Decision) -> None:
        """Memories go from those who leave to rank 0, and its state to those who join. Blocks."""
        comm, method, tag = self._comm, self._saved.method, ("state", decision.number)
        if comm.rank in decision.leaving:
            send_tree(comm, 0, method.only("sum"), tag)
        elif comm.rank in decision.joining:
            self._join(tag)
        elif comm.rank == 0:
            for rank in decision.joining:
                self._welcome(rank, tag)
            for rank in decision.leaving:
                for name, memory in (receive_tree(comm, rank, tag) or {}).items():
                    method.state[name].add_(memory.to(method.state[name].device))

    def _welcome(self, rank: int, tag: Tag) -> None:
        """Send the snapshot's shared part, and the frozen weights that the rank lacks."""
        saved, method = self._saved, self._saved.method
        given = {
            "steps": method.steps,
            "replica": {
                "trained": {"params": saved.params, "optimizers": saved.optimizers},
                "own": {key: saved.own[key] for key in ("updates", "buffers")},
            },
            "state": method.only("alike"),
            "ranks": method.ranks,
            "shared_rng": method.shared_rng,
        }
        if ours := self._frozen():
            theirs = receive_tree(self._comm, rank, tag) or ours
            differ = [name for name in ours if theirs.get(name) != ours[name]]
            given["frozen"] = {name: self._replica.model.get_parameter(name) for name in differ}
        send_tree(self._comm, rank, given, tag)

    def _join(self, tag: Tag) -> None:
        if ours := self._frozen():
            send_tree(self._comm, 0, ours, tag)
        if (came := receive_tree(self._comm, 0, tag)) is None:
            raise PeerDiedError(0, f"rank 0 ended while rank {self._comm.rank} was joining")
        for name, x in came.pop("frozen", {}).items():
            replaceable(self._replica.model, name).copy_(x)
        body = came.pop("replica")
        method = MethodState(**came, rng=self._saved.method.rng)
        self._saved = Snapshot(**body["trained"], own=body["own"], method=method)

    def _frozen(self) -> dict[str, str]:
        """Digests to compare; simulated ranks build their models in one process."""
        return {} if self._comm.simulated else frozen_digests(self._replica.model)


def _plan_of(plan: Plan, members: Sequence[int]) -> Plan:
    """The same work for these ranks."""

    def theirs(values: Sequence[Any]) -> tuple[Any, ...]:
        return tuple(values[rank] for rank in members)

    return replace(
        plan,
        shares=split_batch(plan.global_batch, theirs(plan.shares), len(members)),
        speeds=theirs(plan.speeds),
        rates=plan.rates and tuple(map(theirs, theirs(plan.rates))),
        sites=plan.sites and theirs(plan.sites),
    )
