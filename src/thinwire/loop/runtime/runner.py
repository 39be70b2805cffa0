"""Runs any method on any body over any communicator, and takes snapshots of it between steps."""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass
from functools import partial
from typing import Any, Protocol

import torch
from torch import nn

from thinwire._base.fibers import Fiber
from thinwire._base.flat import Flat
from thinwire.loop.runtime.frozen import FrozenWeights
from thinwire.methods import Method
from thinwire.methods.rounds import scales_beta2
from thinwire.wire.base import Comm
from thinwire.worker import Body, Group, Worker
from thinwire.worker.parts import Samples
from thinwire.worker.trainee import OverRanks


@dataclass(kw_only=True)
class MethodState:
    """All that a method's program needs to restart.

    Args:
        steps: done.
        state: the tensors of `Worker.remember`, by name.
        ranks: how each of them is merged when the ranks change.
        rng: state of this rank's generator.
        shared_rng: state of the generator that is equal on all ranks.
    """

    steps: int
    state: Mapping[str, torch.Tensor]
    ranks: Mapping[str, OverRanks | None]
    rng: torch.Tensor
    shared_rng: torch.Tensor

    def only(self, *kinds: OverRanks) -> dict[str, torch.Tensor]:
        """The tensors with one of these merge rules."""
        return {name: x for name, x in self.state.items() if self.ranks.get(name) in kinds}


@dataclass(kw_only=True)
class Snapshot:
    """A runner's state, without frozen weights.

    Args:
        params: the trained parameters, as the flat vector or as entries of the model's state dict.
        optimizers: their state dicts.
        own: what else the body keeps on this rank.
        method: the method's state.
    """

    params: torch.Tensor | Mapping[str, Any]
    optimizers: list[dict[str, Any]]
    own: dict[str, Any]
    method: MethodState


class StatefulBody(Body, Protocol):
    """A `Body` that can be saved and restored: a task's replica, or a user's loop."""

    flat: Flat
    optimizer: torch.optim.Optimizer
    comm: Comm

    @property
    def model(self) -> nn.Module:
        """The module that is trained."""
        ...

    def state_dict(self) -> dict[str, Any]:
        """`{"trained": {"params": flat vector, "optimizers": [...]}, "own": {...}}`, not copied."""
        ...

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        """Restore what `state_dict` returned."""
        ...


class Runner:
    """One rank's program of a method.

    A task calls `run`, which returns at the end of the training. A user's loop calls `advance`,
    which returns whenever the body pauses for a batch or a gradient. Resuming, regrouping and
    unfreezing layers all `restart` the program from its state.

    Args:
        method: the training method.
        body: the model, its optimizer and the communicator.
        stream: the order of a task's samples.
        group: collectives to use instead of thinwire's.
        program: replaces `method.worker`.

    Attributes:
        worker: the program's argument; a new one after each restart.
        steps: done. Kept by `run` for its callback, and by whoever calls `advance`.
        error: what ended a program that was advanced.
        frozen: the model's frozen weights.
        own_weights: set while a loop has put the ranks' mean into the parameters. Within that
            context they have the values that the program has left there.
    """

    def __init__(
        self,
        method: Method,
        body: StatefulBody,
        stream: Samples | None = None,
        group: Group | None = None,
        program: Callable[[Worker], None] | None = None,
    ):
        self.method, self.body, self.stream = method, body, stream
        self._group = group
        self.worker = self._new_worker()
        self.steps = 0
        self.error: BaseException | None = None
        self.frozen = FrozenWeights(body.model, body.flat)
        self.own_weights: Callable[[], contextlib.AbstractContextManager[None]] | None = None
        self._program = program or method.worker
        self._fiber: Fiber | None = None

    def _new_worker(self) -> Worker:
        worker = Worker(self.body.comm, self.body, self.stream, self._group)
        worker.scales_beta2 = scales_beta2(self.method)
        return worker

    def run(self, between_steps: Callable[[], None] | None = None) -> None:
        """Run the program to its end, with a callback wherever a snapshot may be taken. Blocks."""
        if between_steps is not None:

            def before_step(steps: int) -> None:
                self.steps = steps
                between_steps()

            self.worker.before_step = before_step
        self._program(self.worker)

    def advance(self, answer: Any = None, *, reads: bool = True, writes: bool = True) -> None:
        """Run the program to the body's next pause. May block.

        Args:
            answer: what the last pause returns.
            reads: whether the program may use the weights before the optimizer has stepped.
            writes: whether it may change them otherwise than by the optimizer. Each of the two
                costs a copy of the parameters that lie outside the flat vector.
        """
        if self.own_weights is None:
            self._advance(answer, reads, writes)
        else:
            with self.own_weights():
                self._advance(answer, reads, writes)

    def _advance(self, answer: Any, reads: bool, writes: bool) -> None:
        if self._fiber is None:
            self._fiber = Fiber(partial(self._program, self.worker))
        flat = self.body.flat
        if reads:
            flat.pull()
        else:
            flat.is_stale = True
        try:
            with self.recording_errors():
                self._fiber.resume_anywhere(answer)
        finally:
            if writes:
                flat.push()
            flat.is_stale = False

    @contextlib.contextmanager
    def recording_errors(self) -> Iterator[None]:
        """Keep an exception raised within as `error`."""
        try:
            yield
        except BaseException as error:
            self.error = error
            raise

    @property
    def paused(self) -> bool:
        """Whether the program waits for `advance`."""
        return self._fiber is not None and self._fiber.alive

    def kill(self) -> None:
        """End a paused program."""
        if self._fiber is not None:
            self._fiber.kill()

    @property
    def global_params(self) -> torch.Tensor | None:
        """The flat model of the last round, where the method keeps one beside the local model."""
        models = self.worker.models
        return self._steady_state()[models[0]] if len(models) == 1 and self.steps else None

    def _steady_state(self) -> dict[str, torch.Tensor]:
        """The method's tensors, with copies of the models that its task may be writing."""
        worker = self.worker
        state = dict(vars(worker.state))
        if worker.under_way and not self.method.traits.synchronous:
            state |= {name: state[name].to("cpu", copy=True) for name in worker.models}
        return state

    def method_state(self) -> MethodState:
        """The method's state between two steps; tensors that rest until then are not copied."""
        worker = self.worker
        return MethodState(
            steps=self.steps,
            state=self._steady_state(),
            ranks=dict(worker.over_ranks),
            rng=worker.rng.get_state(),
            shared_rng=worker.shared_rng.get_state(),
        )

    def restart(self, saved: MethodState) -> None:
        """Make the program start from a state. A paused one runs to its first pause. May block."""
        self.kill()
        self.steps = saved.steps
        in_place = saved.state is vars(self.worker.state)
        under_way = self.worker.under_way if in_place else {}
        self.worker = worker = self._new_worker()
        worker.under_way = under_way
        worker.resume(saved.steps, saved.state, in_place=in_place)
        worker.over_ranks = dict(saved.ranks)
        worker.rng.set_state(saved.rng)
        worker.shared_rng.set_state(saved.shared_rng)
        if self._fiber is not None:
            self._fiber = None
            self.advance()

    def switch(self, method: Method, restarts: bool = True) -> None:
        """Go on with another method, which inherits the state's tensors. May block.

        Args:
            method: the new one.
            restarts: false if the program that is under way has taken its settings.
        """
        self.method, self._program = method, method.worker
        if not restarts:
            self.worker.scales_beta2 = scales_beta2(method)
            return
        saved = self.method_state()
        saved.state, saved.ranks = vars(self.worker.state), {}
        self.restart(saved)

    def snapshot(self) -> Snapshot:
        """The whole state between two steps; its tensors are not copied."""
        state = self.body.state_dict()
        return Snapshot(**state["trained"], own=state["own"], method=self.method_state())

    def restore(self, saved: Snapshot) -> None:
        """Load a snapshot and restart from it. Optimizers adopt its tensors. May block."""
        body, params = self.body, saved.params
        if not isinstance(params, torch.Tensor):
            body.model.load_state_dict(params, strict=False)
            body.flat.pull()
            params = body.params
        trained = {"params": params, "optimizers": saved.optimizers}
        body.load_state_dict({"trained": trained, "own": saved.own})
        self.restart(saved.method)
