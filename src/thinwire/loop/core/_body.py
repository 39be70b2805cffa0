"""The model and the optimizer of a script's own loop, as a method sees them.

Shape suffixes: P all parameters.
"""

from __future__ import annotations

import contextlib
import copy
import inspect
import logging
import math
import warnings
from collections import defaultdict
from collections.abc import Callable, Mapping
from dataclasses import replace
from typing import Any

import torch
from torch import nn

from thinwire._base.advice import worded
from thinwire._base.fibers import pause
from thinwire._base.flat import Flat, Layer
from thinwire._base.phases import Phases
from thinwire._base.scattered import Scattered
from thinwire._base.torch_internals import mark_stepped
from thinwire.errors import NonFiniteError
from thinwire.loop.base._optimizer import state_tensors
from thinwire.loop.core._backward import BackwardWatch
from thinwire.loop.core._overlap import Overlap
from thinwire.loop.core._states import Request, State
from thinwire.loop.observer._steps import OptimizerPatch
from thinwire.loop.record._journal import Journal, Values, say
from thinwire.methods import Method
from thinwire.methods.continuous.interface import Backward
from thinwire.methods.meetings import Place
from thinwire.methods.serving import Served
from thinwire.wire.base import Comm
from thinwire.wire.staging import on_accelerator
from thinwire.worker import Batch, Plan, Server, step_work
from thinwire.worker.parts import Samples
from thinwire.worker.second_moment import Share
from thinwire.worker.stepping import on_trial, rates_times
from thinwire.worker.trainee import check_direction

logger = logging.getLogger("thinwire.loop")


class LoopBody:
    """A model and its optimizer; batches and gradients are what the loop around them makes.

    The method's program runs in a fibre: `next_batch` and `gradient` pause it until the loop has
    come so far.

    Args:
        model: the script's model.
        flat: the model's parameters that the optimizer steps.
        plan: the steps and shares of the training; its length becomes known at the end.
        comm: this rank's endpoint, which error messages name.
        optimizer: the script's optimizer, with its original `step`.
        overlap: gives gradients away during backward; None where the method works at the step.

    Attributes:
        state: where the program is paused; IN_METHOD while it isn't.
        place: where the script is, for a server that must not block the script's barriers.
        backward: follows the backward passes, for a method that needs that.
        in_step: whether all ranks of a method by speed are known to pass this step number.
        journal: the loop's journal, if it has one.
        weighs_updates: whether the method takes local steps, and so gets `weigh_updates`' sizes.
        served: the copies of the model that the servers in this process train.
        timed: whether anybody reads where the program's time goes.
        after_exchange: called before each step of the optimizer.
        on_discarded: called in its place, where only this rank's gradient may have overflowed.
        around_step: returns the block within which the optimizer steps the flat vector.
        is_probed: says whether that block may read or write the vector.
        sums_non_finite: whether an early exchange takes a gradient that isn't finite, as DDP does.
        non_finite: the error that was put off for such a gradient in the step under way.
    """

    def __init__(
        self,
        model: nn.Module,
        flat: Flat,
        plan: Plan,
        comm: Comm,
        optimizer: OptimizerPatch,
        overlap: Overlap | None = None,
    ):
        self.model = model
        self.flat = flat
        self.served: list[ServedBody] = []
        self.plan = plan
        self.done = 0
        self.place = Place(0)
        self.backward = BackwardWatch(flat)
        self.in_step = False
        self.weighs_updates = False
        self._sizes: tuple[int, ...] = ()
        self._next_sizes: tuple[int, tuple[int, ...]] | None = None
        self._loss: Any = math.nan
        self.comm = comm
        self.overlap = overlap
        self.state = State.IN_METHOD
        self._request: Request | None = None
        self._gradient_ready = False
        self.timed = comm.size > 1
        self.after_exchange: list[Callable[[], None]] = []
        self.around_step: Callable[[], contextlib.AbstractContextManager] = contextlib.nullcontext
        self.on_discarded: Callable[[], None] = lambda: None
        self.is_probed: Callable[[], bool] = lambda: False
        self.sums_non_finite = False
        self.non_finite: NonFiniteError | None = None
        self.journal: Journal | None = None
        self.optimizer = optimizer.optimizer
        self._optimizer_patch = optimizer
        nothing = torch.empty(0, device="cpu")
        self._work = step_work(flat.grad_P)
        self._batch = Batch(
            torch.zeros(1, dtype=torch.int64, device="cpu"), nothing, nothing, 1 / comm.size
        )

    @property
    def loss(self) -> float:
        """The loss that was logged last. Reading it may wait for an accelerator."""
        return float(self._loss)

    @property
    def lr(self) -> float:
        """See `Trainee`: of the first parameter group."""
        return float(self.optimizer.param_groups[0]["lr"])

    @property
    def plain_step(self) -> Callable[..., Any]:
        """The optimizer's original `step`."""
        return self._optimizer_patch.plain_step

    @property
    def params(self) -> torch.Tensor:
        """All parameters as one vector (P,), shared with the model; written in place."""
        return self.flat.params_P.data

    @property
    def layers(self) -> tuple[Layer, ...]:
        """The layer table of `params`."""
        return self.flat.layers

    def next_batch(self, step: int, stream: Samples | None) -> Batch | None:
        """Pause until the loop begins its next step; None once it has ended.

        The batch is a stand-in without data that counts as one sample.
        """
        if self._next_sizes is not None or self._sizes:
            self._follow_sizes(step)
        request = self._pause(State.BETWEEN_STEPS)
        self._gradient_ready = request not in (Request.FORWARD, Request.END)
        if request is not Request.END:
            return self._batch
        self.plan = replace(self.plan, steps=step)
        return None

    def weigh_updates(self, sizes: tuple[int, ...], step: int) -> None:
        """Let the ranks' local steps count by their batches' sizes, or without sizes alike.

        All ranks give the same arguments, or the weights of an average wouldn't add up to 1.

        Args:
            sizes: each rank's samples.
            step: the first step for which that holds, counted from 0. It hasn't begun.
        """
        self._next_sizes = step, sizes

    def _follow_sizes(self, step: int) -> None:
        if self._next_sizes is not None and step >= self._next_sizes[0]:
            self._sizes = self._next_sizes[1]
            self._next_sizes = None
        sizes = (self._sizes if self.weighs_updates else ()) or (1,) * self.comm.size
        if self.comm.num_servers:  # whose count of samples stays one for each step
            weights = tuple(size * len(sizes) / sum(sizes) for size in sizes)
            for served in self.served:
                served.update_weights = weights
        elif sizes != self.plan.shares:
            self.plan = replace(self.plan, shares=sizes)
            self._batch = replace(self._batch, weight=sizes[self.comm.rank] / sum(sizes))

    @property
    def _phases(self) -> Phases | None:
        return self.comm.phases if self.timed else None

    def _pause(self, state: State) -> Request | None:
        """Hand control to the script's loop, and return the request that resumes the program."""
        self.state, self._request = state, None
        phase, phases = "compute" if state is State.COMPUTING else "other", self._phases
        if phases is None or phases.current == phase:  # a clock is read at each change
            self._request = pause()
        else:
            before = phases.enter(phase)
            self._request = pause()
            phases.enter(before)
        self.state = State.IN_METHOD
        return self._request

    def gradient(
        self,
        batch: Batch,
        before_layer: Callable[[int], None] | None = None,
        on_layer: Callable[[int, torch.Tensor], None] | None = None,
    ) -> torch.Tensor:
        """The gradient (P,) that the loop has accumulated when it calls the optimizer.

        With a method that works at the step the callbacks come all at once, before the forward pass
        and after the backward passes, so that accumulation and clipping stay the loop's own. With
        one that sends during backward, `on_layer` comes as each gradient is complete.

        Raises:
            NonFiniteError: it is NaN or infinite somewhere. A world of one is spared the look, for
                which an accelerator would be waited for: the loop sees it, as in plain training.
                So is a method with loose gradients, which finds it in the update that it codes.
        """
        if before_layer is not None:
            for index in range(len(self.layers)):
                before_layer(index)
        if self.overlap is not None:
            self.overlap.arm(on_layer)
            self._pause(State.COMPUTING)
            self.overlap.complete()
            return self.flat.grad_P
        if self._gradient_ready:
            self._gradient_ready = False
        else:
            self._pause(State.COMPUTING)
        bad = None if self.comm.size == 1 or self.flat.is_loose else self.flat.non_finite_layer()
        self.non_finite = None
        if bad is not None:
            self.non_finite = NonFiniteError(
                f"rank {self.comm.rank}, step {self.comm.step}: the gradient of {bad!r} is not "
                "finite. Lower the learning rate, or "
                + worded(
                    code="clip the gradient before optimizer.step()",
                    flags="turn on the script's gradient clipping",
                )
            )
            if not (self.sums_non_finite and self._request is Request.EXCHANGE):
                raise self.non_finite
        if on_layer is not None:
            for index in reversed(range(len(self.layers))):
                on_layer(index, self.flat.layer_grad(index))
        return self.flat.grad_P

    def apply(
        self, direction: torch.Tensor, lr_scale: float = 1.0, share: Share | None = None
    ) -> None:
        """Write the direction (P,) where the gradients are and take the optimizer's own step, at a
        multiple of its learning rates and with the β₂ of a share.

        Raises:
            InputError: a vector of another size.
        """
        grad_P = self.flat.grad_P  # the parameters' own gradients since the last collect or clear
        if direction is not grad_P:
            check_direction(direction, grad_P)
            grad_P.copy_(direction)
        # Momentum would turn a step along zero into a real one.
        if (self._request is Request.FLUSH or self.flat.discarded) and not self._has_gradient():
            if self.flat.discarded and self._request is not Request.FLUSH:
                self.on_discarded()
            return
        for call in self.after_exchange:
            call()
        self.flat.offer_grad()
        if self._request is Request.EXCHANGE and self._pause(State.EXCHANGED) is Request.SKIP:
            return
        if self.non_finite is not None and self.flat.non_finite_layer():
            raise self.non_finite
        if self.overlap is not None and not self.overlap.may_apply():
            return
        self._step(lr_scale, share)

    def _has_gradient(self) -> bool:
        return any(bool(part.any()) for part in self.flat.scattered_grad().parts.values())

    def guess(self, direction: torch.Tensor) -> None:
        """See `Guessing`."""
        self.flat.grad_P.copy_(direction)
        self.flat.offer_grad()
        with on_trial(self.optimizer):
            self._step(1.0, is_trial=True)

    def _step(self, lr_scale: float, share: Share | None = None, is_trial: bool = False) -> None:
        phases = self._phases
        before = "" if phases is None else phases.enter("apply")
        with self.around_step():
            self.flat.push()  # the program may have written them
            with rates_times(self.optimizer, lr_scale, share):
                self._optimizer_patch.update(is_trial)
            self.flat.pull()
        if phases is not None:
            phases.enter(before)
        self.comm.spend(self._work)

    def evaluate(self, steps: int, samples: int, *, final: bool = False) -> None:
        """Do nothing, because the script evaluates its model itself."""

    def see(self, values: Values) -> None:
        """Take note of the loss, if it is among what the loop has logged."""
        if "loss" in values and "accuracy" not in values:  # with one it is a test's
            loss = values["loss"]
            self._loss = loss.detach() if isinstance(loss, torch.Tensor) else loss

    def scattered_gradient(self) -> Scattered:
        """See `Script`."""
        return self.flat.scattered_grad()

    def misses_loss(self) -> bool:
        """See `Script`."""
        return self.backward.misses_loss

    def take_backward(self, has_slope: bool) -> Backward:
        """See `Script`."""
        return self.backward.take(self.optimizer, has_slope)

    def say(self, text: str) -> None:
        """Print a line on each host, and record it. All ranks call."""
        say(text, self.comm, self.journal)

    def log(self, values: dict[str, float]) -> None:
        """To the journal, if there is one, and to the logger "thinwire.loop", at level DEBUG."""
        logger.debug("rank %d, step %d: %s", self.comm.rank, self.comm.step, values)
        if self.journal is not None:
            self.journal.log(self.comm.step, values)

    def state_dict(self) -> dict[str, Any]:
        """See `StatefulBody`."""
        self.flat.pull()
        return {
            "trained": {"params": self.params, "optimizers": [self.optimizer.state_dict()]},
            "own": {"servers": [served.state_dict() for served in self.served]},
        }

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        """See `StatefulBody`."""
        self.params.copy_(state["trained"]["params"])
        self.flat.push()
        self.optimizer.load_state_dict(state["trained"]["optimizers"][0])
        mark_stepped(self.optimizer)
        for served, saved in zip(self.served, state["own"]["servers"], strict=False):
            served.load_state_dict(saved)


class ServedBody:
    """A server's copy of the parameters, stepped by a copy of the optimizer.

    It lies in main memory. On a GPU it would queue behind a collective of rank 0's script, which
    waits for ranks that wait for the server.

    Args:
        flat: the parameters of the rank in whose process the server runs.
        plan: the steps and shares of the training.
        optimizer: its settings, such as the learning rate, are followed at each step; its state is
            copied here once.
        method: whose server this is.

    Attributes:
        comm: the server's endpoint, which is charged with the steps.
        journal: the loop's journal, if it has one.
        update_weights, committed_steps: see `WeighsUpdates`.
    """

    comm: Comm
    update_weights: tuple[float, ...] = ()
    journal: Journal | None = None

    def __init__(self, flat: Flat, plan: Plan, optimizer: torch.optim.Optimizer, method: Method):
        self.plan = plan
        self.done = 0
        self.committed_steps: dict[int, float] = {}
        params_P = flat.params_P.data
        only_adds = isinstance(method, Served) and method.local_steps
        only_adds = only_adds and getattr(method, "local", "") != "accumulate"
        moves = on_accelerator(params_P) and (only_adds or _steps_on_cpu(optimizer, params_P.dtype))
        self.params = params_P.to("cpu" if moves else params_P.device, copy=True)
        self._grad_P = torch.zeros_like(self.params)
        self._leader = optimizer
        copies: dict[int, Any] = {}
        for param, layer in zip(flat.params, flat.layers, strict=True):
            part = slice(layer.start, layer.stop)
            twin = nn.Parameter(self.params[part].view(param.shape))
            twin.grad = self._grad_P[part].view(param.shape)
            copies[id(param)] = twin
        for x in state_tensors(optimizer).values() if moves else ():
            copies[id(x)] = x.to("cpu", copy=True)
        self._optimizer = copy.deepcopy(optimizer, copies)
        self._has_moved = moves

    @property
    def lr(self) -> float:
        """See `Trainee`."""
        return float(self._leader.param_groups[0]["lr"])

    def apply(self, direction: torch.Tensor) -> None:
        """One step of the copied optimizer along (P,)."""
        check_direction(direction, self.params)
        self._grad_P.copy_(direction)
        for own, theirs in zip(
            self._optimizer.param_groups, self._leader.param_groups, strict=True
        ):
            settings = {k: v for k, v in theirs.items() if k != "params"}
            own.update(_for_cpu(settings) if self._has_moved else settings)
        self._optimizer.step()
        self.comm.spend(step_work(self._grad_P))

    def evaluate(self, steps: int, samples: int, *, final: bool = False) -> None:
        """Do nothing, because the script evaluates its model itself."""

    def log(self, values: dict[str, float]) -> None:
        """See `LoopBody.log`."""
        logger.debug("server %d, step %d: %s", self.comm.rank, self.comm.step, values)
        if self.journal is not None:
            self.journal.served(self.comm.rank, self.comm.step, values)

    def serve(self, method: Method, comm: Comm) -> None:
        """Run a server's program."""
        self.comm = comm
        method.server(Server(comm, self))

    def state_dict(self) -> dict[str, Any]:
        """Return the parameters and the optimizer's state, without a copy."""
        return {"params": self.params, "optimizer": self._optimizer.state_dict()}

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        """Restore that state, before any worker has sent anything."""
        self.params.copy_(state["params"])
        self._optimizer.load_state_dict(state["optimizer"])


def _for_cpu(settings: Mapping[str, Any]) -> dict[str, Any]:
    """An optimizer's settings, without what only an accelerator has."""
    moved = {key: x.cpu() if isinstance(x, torch.Tensor) else x for key, x in settings.items()}
    return moved | ({"capturable": False} if "capturable" in settings else {})


def _steps_on_cpu(optimizer: torch.optim.Optimizer, dtype: torch.dtype) -> bool:
    """Whether a copy of an optimizer can step a weight in main memory. Some have only a GPU's
    kernels, and some of those use them only from 4,096 values on."""
    weight = nn.Parameter(torch.ones(64, 64, dtype=dtype, device="cpu"))
    weight.grad = torch.ones_like(weight)
    group = _for_cpu(optimizer.param_groups[0]) | {"params": [weight]}
    try:
        twin = copy.copy(optimizer)
        twin.param_groups, twin.state = [group], defaultdict(dict)
        with warnings.catch_warnings(action="ignore"), torch.no_grad():
            inspect.unwrap(type(twin).step)(twin)  # no hook may take this for a training's step
    except Exception:
        return False
    return True
