"""A model under training on one worker.

Shape suffixes: P all parameters.
"""

from __future__ import annotations

import contextlib
import math
import random
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Any, ClassVar, Protocol

import numpy as np
import torch
from torch import nn

from thinwire._base.flat import FiniteLayers, Flat, Layer, digest
from thinwire._base.operations import Inputs, layer_shares
from thinwire._base.torch_internals import tree_leaves
from thinwire.errors import InputError, NonFiniteError
from thinwire.optim import FlatMuon
from thinwire.seeds import seed_for
from thinwire.wire.base import Comm, Work
from thinwire.worker.batch_norm import estimate_statistics
from thinwire.worker.parts import Samples
from thinwire.worker.plan import Batch, Plan
from thinwire.worker.second_moment import Share
from thinwire.worker.stepping import on_trial, rates_times, step_work
from thinwire.worker.trainee import check_direction


class Learner(Protocol):
    """What a replica needs of a task; `thinwire.tasks.Task` is one."""

    uses_rngs: ClassVar[tuple[str, ...]]
    timing_only: ClassVar[bool]

    def model(self) -> nn.Module:
        """A fresh model, initialised from torch's global generator."""
        ...

    def train_data(self) -> tuple[torch.Tensor, torch.Tensor]:
        """Inputs and targets of the training samples; the same tensors at each call."""
        ...

    def loss(self, model: nn.Module, x: torch.Tensor, y: torch.Tensor) -> torch.Tensor:
        """Mean loss over a batch, a scalar."""
        ...

    def evaluate(self, model: nn.Module) -> tuple[float, float]:
        """Accuracy in 0..1 and mean loss on the test split."""
        ...

    @property
    def num_train(self) -> int:
        """Number of training samples."""
        ...

    @property
    def flops_per_sample(self) -> float:
        """Floating-point operations of one sample's forward pass."""
        ...


class DeviceGenerator:
    """The global random generator of an accelerator; does nothing for other devices."""

    def __init__(self, device: torch.device | None):
        self._device = device = device or torch.device("cpu")
        module = None if device.type in ("cpu", "meta") else torch.get_device_module(device)
        self._module: Any = module if hasattr(module, "get_rng_state") else None

    def state_dict(self) -> dict[str, torch.Tensor]:
        """Its state, under the device's type."""
        return {self._device.type: self._module.get_rng_state(self._device)} if self._module else {}

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        """Restore a state, if it is of this type of device."""
        if self._module and self._device.type in state:
            self._module.set_rng_state(state[self._device.type].cpu(), self._device)

    def seed(self, seed: int) -> None:
        """Seed it, whichever device is the current one."""
        if self._module:
            (getattr(self._module, "manual_seed_all", None) or self._module.manual_seed)(seed)


class _Generators:
    """torch's, numpy's and Python's global random state as this replica's own code sees it.

    On the virtual cluster all replicas share one process; each must draw what it would draw in a
    process of its own. Only the generators that the task says it uses are swapped.
    """

    def __init__(self, seed: int, uses: Sequence[str], device: torch.device | None = None):
        self._seed = seed
        self._device = DeviceGenerator(device if "torch" in uses else None)
        self.on_device: dict[str, torch.Tensor] = {}
        self._uses = tuple(uses)
        self.states: tuple[Any, Any, Any] = (
            torch.Generator().manual_seed(seed).get_state() if "torch" in uses else None,
            np.random.RandomState(seed & 0xFFFFFFFF).get_state() if "numpy" in uses else None,
            random.Random(seed).getstate() if "random" in uses else None,
        )

    def active(self) -> contextlib.AbstractContextManager[None]:
        """Within: the global generators are this replica's."""
        return self._swapped() if self._uses else contextlib.nullcontext()

    @contextlib.contextmanager
    def _swapped(self) -> Iterator[None]:
        outer = self._swap(self.states)
        outer_device = self._device.state_dict()
        if self.on_device.keys() == outer_device.keys():
            self._device.load_state_dict(self.on_device)
        else:
            self._device.seed(self._seed)
        try:
            yield
        finally:
            self.on_device = self._device.state_dict()
            self._device.load_state_dict(outer_device)
            self.states = self._swap(outer)

    def _swap(self, new: tuple[Any, Any, Any]) -> tuple[Any, Any, Any]:
        old = list(new)
        if "torch" in self._uses:
            old[0] = torch.get_rng_state()
            torch.set_rng_state(new[0])
        if "numpy" in self._uses:
            old[1] = np.random.get_state()
            np.random.set_state(new[1])
        if "random" in self._uses:
            old[2] = random.getstate()
            random.setstate(new[2])
        return old[0], old[1], old[2]


@dataclass(frozen=True)
class _Late:
    """An update that is taken layer by layer.

    Args:
        direction: (P,).
        wait: blocks until a layer of it is there.
        left: layers that have not been stepped yet, in the order of the table.
    """

    direction: torch.Tensor
    wait: Callable[[int], None]
    left: dict[int, None]


class Replica:
    """A model under training: parameters, gradient, optimizer, random state.

    Args:
        learner: the task.
        plan: the run's plan.
        comm: charged with the computation.
        log: called with ("step" | "eval", values) for the run record.
        device: where the model is trained; the task's data are in main memory and come batch by
            batch.

    Attributes:
        updates: optimizer steps taken.
        done: steps of the plan that are done, by which the learning rate falls.
        loss: of the last batch; NaN before the first.
        before_batch: called with the steps done before each batch; may block.
    """

    before_batch: Callable[[int], None] | None = None

    def __init__(
        self,
        learner: Learner,
        plan: Plan,
        comm: Comm,
        log: Callable[[str, dict[str, Any]], None],
        device: torch.device | None = None,
    ):
        self.learner = learner
        self.plan = plan
        self.comm = comm
        self.updates = self.done = 0
        self.loss = math.nan
        self._log = log
        seed = seed_for(plan.seed, "replica", comm.rank)
        self._generators = _Generators(seed, learner.uses_rngs, device)
        # All replicas begin with the same model: it is drawn from the run's seed, not the rank's.
        drawn = () if learner.timing_only else ("torch", "numpy", "random")
        with _Generators(seed_for(plan.seed, "model"), drawn).active():
            self._model = learner.model()
            self._flops = float(learner.flops_per_sample)  # counting may draw, too
        self._device = device
        if device is not None:
            self._model.to(device)
        self.flat = Flat(self._model, keep_layout=True)
        self.optimizer = plan.optimizer.build(self.flat.params_P, self.flat.layers)
        self._last_eval = 0
        self._tested = ""
        self._order: list[int] | None = None
        self._inputs: Inputs | None = None
        self._shares: Sequence[float] = ()
        self._late: _Late | None = None
        self._by_layer: list[tuple[nn.Parameter, torch.optim.Optimizer]] = []

    @property
    def model(self) -> nn.Module:
        """The module, with the weights that `params` holds now. Ask again after writing those."""
        self.flat.attach(pull=False)  # an RNN's `flatten_parameters` gives them other memory
        self.flat.push()
        return self._model

    @property
    def params(self) -> torch.Tensor:
        """All parameters as one vector (P,), shared with the model; written in place. Waits for
        what `apply_late` has not done yet."""
        self.wait_applied()
        return self.flat.params_P.data

    @property
    def layers(self) -> tuple[Layer, ...]:
        """The layer table of `params`."""
        return self.flat.layers

    def next_batch(self, step: int, stream: Samples | None) -> Batch | None:
        """This rank's part of the global batch; there always is one.

        Args:
            step: counted from 0.
            stream: the run's order of samples.
        """
        if self.before_batch is not None:
            self.before_batch(step)
        return self.batch_of(self.comm.rank, step, stream)

    def batch_of(self, rank: int, step: int, stream: Samples | None) -> Batch:
        """Any rank's part of any step."""
        assert stream is not None
        plan = self.plan
        index_B = stream.batch(step, rank, plan.shares)
        x, y = self.learner.train_data()
        x, y = x[index_B], y[index_B]
        if self._device is not None:
            x, y = x.to(self._device), y.to(self._device)
        return Batch(index_B, x, y, plan.shares[rank] / plan.global_batch)

    def gradient(
        self,
        batch: Batch,
        before_layer: Callable[[int], None] | None = None,
        on_layer: Callable[[int, torch.Tensor], None] | None = None,
    ) -> torch.Tensor:
        """The mean gradient of a batch, (P,): the own buffer, overwritten by the next call.

        Args:
            batch: what to learn from.
            before_layer: called with each layer's index before the forward pass uses it; may wait.
                On the virtual cluster in the order of `layers`.
            on_layer: called with a layer's index and gradient (1-D view of what is returned) once
                it exists, in backward order; may post, start and spend, never wait. It may write
                into the view. It is given finite gradients only: who has been called for every
                layer knows that the whole gradient is finite.

        Raises:
            NonFiniteError: the loss or a gradient is NaN or infinite.
        """
        with self.comm.phase("compute"):
            return self._gradient(batch, before_layer, on_layer)

    def _gradient(
        self,
        batch: Batch,
        before_layer: Callable[[int], None] | None,
        on_layer: Callable[[int, torch.Tensor], None] | None,
    ) -> torch.Tensor:
        simulated, num_layers = self.comm.simulated, len(self.flat.layers)
        forward = self._flops * batch.size
        begin = self._begin_layer(forward, before_layer)
        if begin is None:
            self.comm.spend(Work(flops=forward))
        elif simulated or self.learner.timing_only:
            for layer in range(num_layers):
                begin(layer)
            begin = None
        order: list[int] = []
        finite = None if simulated or on_layer is None else self._checked(on_layer)

        def notify(layer: int) -> None:
            order.append(layer)
            if finite is not None:
                self.flat.collect_layer(layer)
                finite.add(layer)

        first = simulated and self._order is None
        stops: list[Callable[[], None]] = []
        if on_layer is not None and (first or not simulated):
            stops.append(self.flat.watch(notify))
        if on_layer is not None and first:
            hook = self.model.register_forward_pre_hook(self._called, with_kwargs=True)
            stops.append(hook.remove)
        try:
            in_hooks = on_layer is not None and not simulated
            if not self.learner.timing_only:
                self.loss = self._backward(batch, in_hooks, begin)
        finally:
            for stop in stops:
                stop()
        if simulated:
            self._spend_backward(2 * forward, on_layer, order)
        elif on_layer is not None and finite is not None:
            finite.finish()
            for layer in sorted(set(range(num_layers)) - set(order), reverse=True):
                on_layer(layer, self.flat.layer_grad(layer))  # unused: its gradient is zero
        due = self.comm.step % self.plan.log_every == 0 or self.comm.step == 1
        if due and not self.learner.timing_only:
            self._log("step", {"loss": self.loss})
        return self.flat.grad_P

    def _called(self, model: nn.Module, args: Any, kwargs: Any) -> None:
        if self._inputs is None:
            self._inputs = Inputs.of(args, kwargs)

    def _backward(self, batch: Batch, in_hooks: bool, begin: Callable[[int], None] | None) -> float:
        """The loss.

        Args:
            batch: what to learn from.
            in_hooks: the gradients are looked at there, before they are given away.
            begin: called before the forward pass uses a layer.
        """
        model = self.model
        if begin is None:
            self.flat.clear_grad()
        with self._generators.active(), torch.enable_grad():
            if begin is None:
                loss = self.learner.loss(model, batch.x, batch.y)
            else:
                with self.flat.before_use(model, begin):
                    loss = self.learner.loss(model, batch.x, batch.y)
                self.flat.clear_grad()  # until here, an update may have waited in it
            self.flat.pull()  # a forward pass may write weights, as `max_norm` does
            if in_hooks:
                self._check_loss(float(loss.detach()))
            loss.backward()
        value = float(loss.detach())
        if not in_hooks:
            self._check_loss(value)
            self.flat.collect_apart()
            bad = self.flat.non_finite_layer()
            if bad is not None:
                raise self._bad_gradient(bad)
        return value

    def _check_loss(self, value: float) -> None:
        if not math.isfinite(value):
            raise self._non_finite(f"the loss is {value}")

    def _checked(self, on_layer: Callable[[int, torch.Tensor], None]) -> FiniteLayers:
        return FiniteLayers(
            self.flat,
            lambda layer: on_layer(layer, self.flat.layer_grad(layer)),
            self._bad_gradient,
        )

    def _bad_gradient(self, name: str) -> NonFiniteError:
        return self._non_finite(f"the gradient of {name!r} is not finite")

    def _begin_layer(
        self, total: float, before_layer: Callable[[int], None] | None
    ) -> Callable[[int], None] | None:
        """What comes before a layer, then its part of the forward pass's time: that of the
        operations, as far as they have been counted, or else of the parameters. None where nothing
        comes before any."""
        if before_layer is None and self._late is None:
            return None
        numel = self.flat.params_P.numel()
        shares = self._shares or [layer.numel / numel for layer in self.flat.layers]

        def begin(layer: int) -> None:
            self._catch_up(layer)
            if before_layer is not None:
                before_layer(layer)
            self.flat.push(layer)
            self.comm.spend(Work(flops=total * shares[layer]))

        return begin

    def _spend_backward(
        self,
        total: float,
        on_layer: Callable[[int, torch.Tensor], None] | None,
        order: list[int],
    ) -> None:
        """Backward takes twice the forward pass; each layer's part of it is the share of the
        operations that complete its gradient, or where they can't be counted, of its parameters."""
        if on_layer is None:
            self.comm.spend(Work(flops=total))
            return
        if self._order is None:
            rest = sorted(set(range(len(self.flat.layers))) - set(order), reverse=True)
            self._order = order + rest
            self._shares = self._count_shares()
        for layer in self._order:
            self.comm.spend(Work(flops=total * self._shares[layer]))
            self.comm.in_hook = True
            try:
                on_layer(layer, self.flat.layer_grad(layer))
            finally:
                self.comm.in_hook = False

    def _count_shares(self) -> Sequence[float]:
        """Counted once for all workers that share memory and inputs of a shape."""
        inputs, known = self._inputs, self.comm.meetings
        leaves = () if inputs is None else tree_leaves(tuple(inputs))
        shapes = tuple(tuple(x.shape) for x in leaves if isinstance(x, torch.Tensor))
        key = "backward shares", shapes
        if known is not None and key in known:
            return known[key]
        shares = layer_shares(self.model, self.flat.layers, inputs)
        if known is not None:
            known[key] = shares
        return shares

    def _non_finite(self, what: str) -> NonFiniteError:
        return NonFiniteError(
            f"rank {self.comm.rank}, step {self.comm.step}, {self.comm.now():.3f} s: {what}. "
            f"A smaller learning rate is the usual remedy (train.lr is {self.plan.optimizer.lr:g})."
        )

    def apply(
        self, direction: torch.Tensor, lr_scale: float = 1.0, share: Share | None = None
    ) -> None:
        """One optimizer step along a gradient-like vector (P,), which is not written to, at a
        multiple of the learning rate and with the β₂ of a share.

        Raises:
            InputError: a vector of another size.
        """
        check_direction(direction, self.flat.params_P)
        if self._by_layer:
            raise InputError(
                "apply() after wait_and_apply(): a method must use only one of the two"
            )
        with self.comm.phase("apply"):
            self._set_rate([self.optimizer])
            self.updates += 1
            with rates_times(self.optimizer, lr_scale, share):
                self._step(self.flat.params_P, self.optimizer, direction)

    def guess(self, direction: torch.Tensor) -> None:
        """See `Guessing`."""
        with on_trial(self.optimizer):
            self.apply(direction)
        self.updates -= 1

    def _step(
        self, param: nn.Parameter, optimizer: torch.optim.Optimizer, direction: torch.Tensor
    ) -> None:
        if not self.learner.timing_only:
            param.grad = direction
            optimizer.step()
            param.grad = None
        self.comm.spend(step_work(param))
        if isinstance(optimizer, FlatMuon):
            self.comm.spend(Work(flops=optimizer.flops))

    @property
    def lr(self) -> float:
        """See `Trainee`."""
        # With a server, updates differ in size and number: warm-up counts samples, as decay does.
        updates = self.done if self.comm.num_servers else self.updates
        return self.plan.optimizer.rate(updates, min(1.0, self.done / self.plan.steps))

    def _set_rate(self, optimizers: Sequence[torch.optim.Optimizer]) -> None:
        rule = self.plan.optimizer
        if rule.warmup or rule.decay != "none":
            rate = self.lr
            for optimizer in optimizers:
                for group in optimizer.param_groups:
                    group["lr"] = rate

    def apply_late(self, direction: torch.Tensor, wait: Callable[[int], None]) -> None:
        """See `Layered`. Each layer has an optimizer of its own, with its part of the state."""
        check_direction(direction, self.flat.params_P)
        self.wait_applied()
        if not self._by_layer:
            if self.updates:
                raise InputError(
                    "wait_and_apply() after apply(): a method must use only one of the two"
                )
            self._by_layer = [self._optimizer_of(layer) for layer in self.flat.layers]
        self._set_rate([optimizer for _, optimizer in self._by_layer])
        self._late = _Late(direction, wait, dict.fromkeys(range(len(self.flat.layers))))
        self.updates += 1

    def _optimizer_of(self, layer: Layer) -> tuple[nn.Parameter, torch.optim.Optimizer]:
        param = nn.Parameter(self.flat.params_P.data[layer.start : layer.stop])
        place = Layer(layer.name, 0, layer.numel, layer.shape)
        return param, self.plan.optimizer.build(param, [place])

    def wait_applied(self) -> None:
        """See `Layered`."""
        while self._late is not None:
            self._catch_up(next(iter(self._late.left)))

    def _catch_up(self, layer: int) -> None:
        """Wait for a layer's part of the update, and take it, unless that has been done."""
        late = self._late
        if late is None or layer not in late.left:
            return
        late.wait(layer)
        place, (param, optimizer) = self.flat.layers[layer], self._by_layer[layer]
        with self.comm.phase("apply"):
            self._step(param, optimizer, late.direction[place.start : place.stop])
        del late.left[layer]
        if not late.left:
            self._late = None

    def evaluate(
        self, steps: int, samples: int, *, final: bool = False, of: torch.Tensor | None = None
    ) -> None:
        """Test the model if an evaluation is due; costs no virtual time.

        Args:
            steps: steps done.
            samples: training samples that the whole cluster has used.
            final: it is due anyway, unless just done.
            of: parameters (P,) to be tested in the place of the model's own.
        """
        due = steps - self._last_eval >= self.plan.eval_every or (steps == 0 and not final)
        if self.learner.timing_only or not (due or final):
            return
        params_P = self.flat.params_P.data if of is not None else self.params
        now = digest(params_P if of is None else of)  # a method may write them without a step
        if self._tested == now:
            return
        self._last_eval, self._tested = steps, now
        own = [] if of is None else [(x, x.clone()) for x in (params_P, *self.model.buffers())]
        with self.comm.phase("evaluate"), self._generators.active(), torch.no_grad():
            if of is not None:
                params_P.copy_(of)
            # Neither a mean of models nor a server's model has seen a batch.
            if of is not None or self.comm.rank >= self.comm.size:
                self._estimate_statistics()
            accuracy, loss = self.learner.evaluate(self.model)
            for tensor, before in own:
                tensor.copy_(before)
        self._log(
            "eval",
            {"step": steps, "samples": samples, "accuracy": accuracy, "loss": loss},
        )

    def renew_statistics(self) -> None:
        """Fit batch norm's statistics to parameters that training has not led to, such as the mean
        of models that differ. Costs no virtual time."""
        if not self.learner.timing_only:
            with self._generators.active():
                self._estimate_statistics()

    def _estimate_statistics(self) -> None:
        task = self.learner
        estimate_statistics(self.model, task.loss, task.train_data, max(self.plan.shares))

    def log(self, values: dict[str, float]) -> None:
        """See `Worker.log`."""
        self._log("values", values)

    @property
    def digest(self) -> str:
        """See `thinwire._base.flat.digest`."""
        return digest(self.params)

    def state_dict(self) -> dict[str, Any]:
        """All that it takes to go on, in tensors that training writes: "trained", which many
        methods keep alike on all ranks, and "own". Waits for what `apply_late` has not done yet."""
        self.wait_applied()
        late = [optimizer for _, optimizer in self._by_layer]
        optimizers = [each.state_dict() for each in late or [self.optimizer]]
        return {
            "trained": {"params": self.flat.params_P.data, "optimizers": optimizers},
            "own": {
                "late": bool(late),
                "updates": self.updates,
                "evaluated": (self._last_eval, self._tested),
                "buffers": dict(self._model.named_buffers()),
                "draws": self._generators.states,
                "device_draws": self._generators.on_device,
            },
        }

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        """Go on where `state_dict` was called; before the first step."""
        trained, own = state["trained"], state["own"]
        self.flat.params_P.data.copy_(trained["params"])
        if own["late"]:
            self._by_layer = [self._optimizer_of(layer) for layer in self.flat.layers]
        optimizers = [each for _, each in self._by_layer] or [self.optimizer]
        for optimizer, saved in zip(optimizers, trained["optimizers"], strict=True):
            optimizer.load_state_dict(saved)
        self.updates = own["updates"]
        self._last_eval, self._tested = own["evaluated"]
        for name, buffer in self._model.named_buffers():
            buffer.copy_(own["buffers"][name])
        of_torch, of_numpy, of_python = own["draws"]
        # A checkpoint has made a tensor of numpy's array.
        of_numpy = of_numpy and tuple(np.asarray(x) if torch.is_tensor(x) else x for x in of_numpy)
        self._generators.states = of_torch, of_numpy, of_python
        self._generators.on_device = own.get("device_draws", {})
