"""The master's side: backward passes through coded layers, their updates and their repair."""

from __future__ import annotations

import itertools
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from types import TracebackType
from typing import NoReturn

import torch

from thinwire.coded._messages import Request
from thinwire.coded._operators import LayerOperator
from thinwire.coded._parts import summing_parts
from thinwire.coded._pool import Pool, Status
from thinwire.coded._remote import Remote, RemoteWeight
from thinwire.coded._weights import CodedWeights, CodeOptions
from thinwire.coded.code import NotEnoughAnswersError
from thinwire.errors import InputError
from thinwire.wire.base import Comm


@dataclass(eq=False)
class Call:
    """One forward pass of one layer.

    Args:
        number: by which the workers know it.
        x: the input, with its graph.
        product: what came back, a leaf of the graph; its gradient is the error.
        backward: from the error and `workers_update` to the input's error, if that is wanted.
        workers_update: whether the workers keep the input for an update.
        weight: the layer's weight, if the master updates it.
        stale: whether `zero_grad` came since; the next forward pass then drops it.
    """

    number: int
    x: torch.Tensor
    product: torch.Tensor
    backward: Callable[[torch.Tensor, bool], torch.Tensor | None]
    workers_update: bool
    weight: torch.Tensor | None = None
    stale: bool = False


class Master:
    """The program that trains, with workers who hold its coded layers.

    Rank 0 makes one and the model; all other ranks call `serve_coded`. Losses must be "elastic", so
    that a worker that dies is a worker less and no more.

    Args:
        comm: of rank 0.
        timeout: seconds for which a product waits for enough answers.
        max_backlog: bytes of requests that may pile up for a late worker. Beyond that it counts
            as lost, and gets new blocks when it answers again.
        backup_every: steps after which the master fetches weights and momentum. It keeps them, and
            the inputs and errors since, so that it can restore the exact state when more than s
            workers are lost at once. 0: no backup.
        announce: gets a line about each layer's code (its cost and error) and about each repair.

    Attributes:
        late: for each worker, products that were decoded without its answer.
        updates_applied: set by `CodedSGD`, which tells the workers to update.
        weights: the parameters of the layers that workers update.
        optimized: those that a `CodedSGD` has; None before the first is made.

    Example:
        >>> from thinwire.coded import CodedLinear, CodedSGD, serve_coded
        >>> from thinwire.cluster import load_cluster
        >>> from thinwire.wire.virtual import World
        >>> def program(comm):
        ...     if comm.rank:
        ...         return serve_coded(comm)
        ...     with Master(comm, announce=lambda line: None) as master:
        ...         layer = CodedLinear(master, 32, 64, k=4, s=2)
        ...         optimizer = CodedSGD(master, layer.parameters(), lr=0.1)
        ...         master.backward(layer(torch.ones(8, 32)).square().mean())
        ...         optimizer.step()
        ...         return layer.gather_weight().shape
        >>> World(load_cluster("gigabit"), losses="elastic").run(program)[0]
        torch.Size([64, 32])
    """

    def __init__(
        self,
        comm: Comm,
        *,
        timeout: float = 30.0,
        max_backlog: float = 2**28,
        backup_every: int = 0,
        announce: Callable[[str], object] = print,
    ):
        if comm.rank:
            raise InputError(f"rank {comm.rank}: the master is rank 0; others call serve_coded")
        if comm.losses != "elastic":
            raise InputError(
                f"losses = {comm.losses!r}: coded layers need 'elastic', or the first death would "
                "end the training"
            )
        if not timeout > 0:
            raise InputError(f"timeout = {timeout!r} s: more than 0 is needed")
        if not max_backlog > 0:
            raise InputError(f"max_backlog = {max_backlog!r} bytes: more than 0 is needed")
        if backup_every < 0:
            raise InputError(f"backup_every = {backup_every!r}: steps, or 0 for no backup")
        self.comm = comm
        self.backup_every = backup_every
        self.announce = announce
        self.pool = Pool(comm, timeout, max_backlog)
        self.late = self.pool.late
        self.updates_applied = False
        self.weights: list[RemoteWeight] = []
        self.optimized: set[RemoteWeight] | None = None
        self.calls: list[Call] = []
        self.call_numbers = itertools.count()
        self._layers: list[CodedWeights] = []
        self._running = False

    @property
    def ranks(self) -> list[int]:
        """The worker that is each machine of the layers' codes; the rest are spare."""
        return list(self.pool.ranks)

    @property
    def status(self) -> dict[int, Status]:
        """By rank: "ready", "behind" (too far), "returned" (to be repaired) or "gone"."""
        return {rank: peer.status for rank, peer in self.pool.peers.items()}

    def __reduce__(self) -> NoReturn:
        raise InputError(
            "a Master and its int8 layers can't be copied or pickled: use state_dict()"
        )

    def __enter__(self) -> Master:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, _: TracebackType | None
    ) -> None:
        self.pool.post(range(self.comm.size - 1), [Request.END])

    def add(
        self, name: str, like: torch.Tensor, operator: LayerOperator, k: int, options: CodeOptions
    ) -> CodedWeights:
        """Make and announce the code of a new layer, which then loads its weights."""
        coded = CodedWeights(self.pool, like, operator, k=k, **options)
        self._layers.append(coded)
        self.announce(
            f"{name}({coded.inputs}, {coded.outputs}), {coded.by_row.describe(like.dtype)}"
        )
        return coded

    def parameter(self, coded: CodedWeights) -> RemoteWeight:
        """The parameter that stands in for weights that the workers update."""
        weight = RemoteWeight.of(
            coded, lambda: coded.wait_state()[0], lambda new: self._write(weight, new)
        )
        weight.coded, weight.requires_grad = coded, True
        self.weights.append(weight)
        return weight

    def _write(self, weight: RemoteWeight, new: torch.Tensor) -> None:
        """Replace the weights, and keep their momentum unless the workers have lost it."""
        if weight.momentum is not None and new.shape == weight.shape:
            try:
                return self._write_part(weight.coded, 0, new)
            except NotEnoughAnswersError:
                self.announce("the workers lost a layer's momentum: load the optimizer's state too")
        self.release()
        weight.coded.load(new, keep=bool(self.backup_every))

    def _write_part(self, coded: CodedWeights, index: int, new: torch.Tensor) -> None:
        state = list(coded.wait_state())
        state[index] = new.detach().to(state[0])
        self.release()
        coded.restore(state, keep=bool(self.backup_every))

    def hold_momentum(self, weight: RemoteWeight, buffer: torch.Tensor | None) -> Remote:
        """Move an optimizer's momentum buffer to the workers, and return its stand-in."""
        coded, old = weight.coded, weight.momentum
        if old is not None:
            if buffer is old:
                return old
            kept = old.value()  # another optimizer may still use it
            old.read, old.write = lambda: kept, partial(kept.__setitem__, ...)
            buffer = torch.zeros_like(kept) if buffer is None else buffer
        if buffer is not None:
            self._write_part(coded, 1, buffer.clone())

        def read() -> torch.Tensor:
            whole, momentum = coded.wait_state()
            return momentum if len(momentum) else torch.zeros_like(whole)

        weight.momentum = Remote.of(weight, read, partial(self._write_part, coded, 1))
        weight.momentum.recall = weight.recall
        return weight.momentum

    def backward(self, loss: torch.Tensor) -> None:
        """What `loss.backward()` does, through the coded layers too.

        The graph ends at each coded layer, since a program may not wait for others inside a
        backward pass. So this runs it in parts, from the last coded layer to the first.

        Args:
            loss: a scalar.

        Raises:
            NotEnoughAnswersError: the gradients are incomplete; repeat the step from `zero_grad`.
        """
        if not self.updates_applied and any(call.workers_update for call in self.calls):
            raise InputError(
                "the workers would never update their weights: make a CodedSGD before the first "
                "backward pass. Adam and other rules that are not linear in the gradient would "
                "break the code: for those, make the layers with update='master'"
            )
        roots = [x for call in self.calls for x in (call.x, call.weight) if x is not None]
        self._running = True
        try:
            with summing_parts([loss, *roots]):
                self._backward_in_parts(loss)
        finally:
            self._running = False

    def _backward_in_parts(self, loss: torch.Tensor) -> None:
        # Parts of the graph that lead round a layer are needed again for what goes through it.
        loss.backward(retain_graph=bool(self.calls))
        for call in reversed(self.calls):
            error = call.product.grad
            if error is None:
                continue  # of another loss
            self.calls.remove(call)
            before = call.backward(error, call.workers_update)
            if before is not None:
                call.x.backward(before, retain_graph=bool(self.calls))

    def check(self, number: int, _: torch.Tensor) -> None:
        """Called when a gradient has come to a coded layer's product.

        Args:
            number: of the call.
        """
        if not self._running:
            raise InputError(
                "loss.backward() ends at a coded layer, and what comes before it would not learn: "
                "call master.backward(loss)"
            )
        if all(call.number != number for call in self.calls):
            raise InputError(
                "a coded layer's input has been dropped before this backward pass. Each forward "
                "pass allows one backward pass, before the next step(). Call zero_grad() before "
                "the forward passes"
            )

    def update(self, settings: Sequence[float]) -> None:
        """Have the workers update their blocks and drop the gradients.

        Args:
            settings: of `sgd_step`.
        """
        self.step(dict.fromkeys(self.weights, settings))
        self.forget()

    def step(self, settings: Mapping[RemoteWeight, Sequence[float]]) -> None:
        """Apply the gradients of these weights, each with its settings of `sgd_step`.

        The workers usually hold the factors already, and one message does it. Where the loop has
        made a gradient differ from what they hold, its factors are sent again.
        """
        steps = []
        for weight, (lr, momentum, decay, factor, nesterov) in settings.items():
            if (grad := weight.gradient) is not None:
                layer, values = weight.coded, (lr, momentum, decay, factor * grad.scale, nesterov)
                held = [*map(id, grad.factors)] == [*map(id, layer.factors)]
                steps.append((layer, values, None if held and layer.factors else grad.factors))
                grad.applied = bool(grad.factors)
                if self.backup_every:
                    layer.updates.append((list(grad.factors), values))
                else:
                    layer.backup = []
        pack = partial(torch.tensor, dtype=torch.float64, device="cpu")
        common = steps[0][1] if steps else [0.0] * 5
        alike = all(values == common and resent is None for _, values, resent in steps)
        if alike and len(steps) == sum(bool(each.factors) for each in self._layers):
            self.pool.post(self.pool.machines("ready"), [Request.UPDATE], [pack(common)])
            self._drop()
        else:
            for layer, values, resent in steps:
                tensors = itertools.chain(*resent or ())
                layer.post([Request.UPDATE_ONE, resent is not None], pack(values), *tensors)
            self.release()
        self.calls.clear()

    def forget(self) -> None:
        """Drop gradients, and calls that no backward pass has reached."""
        self.release()
        self.calls.clear()
        for weight in self.weights:
            weight.grad = None

    def release(self) -> None:
        """Have the workers drop their inputs and errors. The master keeps the gradients."""
        if self._within_step:
            self.pool.post(self.pool.machines("ready"), [Request.FORGET])
        self._drop()

    def _drop(self) -> None:
        for call in self.calls:
            call.workers_update, call.stale = False, True
        for layer in self._layers:
            layer.factors = []

    @property
    def _within_step(self) -> bool:
        """Whether the workers hold inputs or gradients, which a new worker would lack."""
        return any(c.workers_update for c in self.calls) or any(w.factors for w in self._layers)

    def prepare(self) -> None:
        """Called before each forward pass. Between steps it renews backups and repairs."""
        if self._running:
            raise InputError(
                "a coded layer was called during the backward pass, as activation checkpointing "
                "does: turn checkpointing off for the parts of the model that have coded layers"
            )
        self.calls[:] = [call for call in self.calls if not call.stale]
        if self._within_step:
            return
        for layer in self._layers:
            if layer.updates and len(layer.updates) >= self.backup_every:
                layer.backup, layer.updates = layer.wait_state(), []
        self.repair()

    def repair(self) -> list[int]:
        """Give new blocks to workers that have returned, and those of lost workers to spare ones,
        so that s may be lost again. The first forward pass of each step does it.

        Returns:
            The workers that got blocks.

        Raises:
            InputError: called in the middle of a step.
            NotEnoughAnswersError: fewer than k workers have their blocks, and there is no backup.
        """
        if self._within_step:
            raise InputError("repair() in the middle of a step: call step() or zero_grad() first")
        replacements = self.pool.replacements()
        if not replacements:
            return []
        states = [layer.wait_state() for layer in self._layers]
        replacements = self.pool.replacements()  # more may have died or returned meanwhile
        ranks = [self.pool.replace(machine, by) for machine, by in replacements.items()]
        for layer, state in zip(self._layers, states, strict=True):
            layer.hold(state, [machine for machine in replacements if machine < layer.by_row.n])
        self.announce(f"repair: workers {ranks} got new blocks")
        return ranks

    def audit(self) -> list[int]:
        """Find workers whose blocks don't fit the others' any more, and do without them from now
        on. Waits for all workers; `k + 2` answers are needed to tell who is wrong.

        Returns:
            Their ranks.

        Raises:
            ThinwireError: blocks contradict each other, and it can't be told whose are wrong.
        """
        found: dict[int, None] = {}
        for layer in self._layers:
            for machine in layer.wait_audit():
                found[self.ranks[machine]] = None
        for rank in found:
            self.pool.peers[rank].status = "gone"
        return list(found)

    def squared_norm(self) -> float:
        """Of the gradients of all coded layers, which no machine has."""
        return sum(w.gradient.length() ** 2 for w in self.weights if w.gradient is not None)
