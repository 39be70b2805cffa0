"""Timing a model's training steps: both passes, each layer, and the optimizer."""

from __future__ import annotations

import itertools
import statistics
import time
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any, NoReturn, TypeAlias

import torch
from torch import nn

from thinwire._base.flat import Flat
from thinwire._base.torch_internals import tree_leaves
from thinwire.errors import InputError
from thinwire.methods import build_method
from thinwire.models import describe
from thinwire.models._subject import Sizes, runnable, subject_of
from thinwire.planner.measure.clock import Clock, clock_of, waited_for_cores
from thinwire.planner.measure.results import Computing, drift_of, spread_of
from thinwire.planner.workload import model_of
from thinwire.tasks import Task, load_task
from thinwire.tasks.table import import_named
from thinwire.wire.base import Comm, Work
from thinwire.wire.meter import Meter
from thinwire.worker import Plan, Replica, Worker
from thinwire.worker.batches import SampleStream

_STEPS, _QUICK_STEPS = (5, 400), (3, 30)  # least and most
_WARM_UP = 2

_Built: TypeAlias = tuple[nn.Module, Callable[[], Any]]
_Moments: TypeAlias = dict[int, float]  # seconds, by index of a parameter tensor


@dataclass(frozen=True, kw_only=True)
class Subject:
    """What is timed.

    Args:
        model: its name.
        batch: samples per step.
        build: returns the model, and a function that computes a loss.
        flops: of a training step, which the cost model counts as three forward passes.
        task: if given, the overhead of `thinwire run`'s loop is measured on it and added.
        own_step: the function does a whole training step instead.
    """

    model: str
    batch: int
    build: Callable[[], _Built]
    flops: float = 0.0
    task: Task | None = None
    own_step: bool = False


def model_subject(model: str, batch: int) -> Subject:
    """A model as `thinwire model` names it. The sum of its squared outputs stands in for a loss."""
    batch = subject_of(model, Sizes(batch)).batch  # a function's own inputs may have another

    def build() -> _Built:
        torch.manual_seed(0)
        made, args, kwargs = runnable(model, Sizes(batch))
        return made, lambda: _squares(made(*args, **kwargs))

    flops = _step_flops(describe(model, batch=batch).forward_flops, f"model = {model!r}")
    return Subject(model=model, batch=batch, build=build, flops=flops)


def task_subject(name: str, data: str | None, batch: int, quick: bool = False) -> Subject:
    """A task's model on its samples. `quick` skips counting FLOPs and timing the run's loop."""
    task = load_task(name, data)
    samples, targets = task.train_data()

    def build() -> _Built:
        torch.manual_seed(0)
        made, generator = task.model(), torch.Generator().manual_seed(0)

        def loss() -> torch.Tensor:
            chosen = torch.randint(len(targets), (batch,), generator=generator)
            return task.loss(made, samples[chosen], targets[chosen])

        return made, loss

    if quick:
        return Subject(model=model_of(name), batch=batch, build=build)
    flops = _step_flops(task.flops_per_sample, f"task = {name!r}") * batch
    return Subject(model=model_of(name), batch=batch, build=build, flops=flops, task=task)


def step_subject(name: str, batch: int) -> Subject:
    """A user's `module:function` that returns a model and its training step."""
    if not all(name.rpartition(":")) or not callable(make := import_named("--model", name)):
        raise InputError(f"--model {name}: must be module:function")

    def build() -> _Built:
        match made := make():
            case (nn.Module() as model, step) if callable(step):
                return model, step
        raise InputError(
            f"--model {name}: returned {type(made).__name__}; it must return a model and a "
            "function without arguments that does one training step: return model, step"
        )

    return Subject(model=name, batch=batch, build=build, own_step=True)


def _step_flops(forward: float, what: str) -> float:
    if not forward:
        raise InputError(
            f"{what}: without a matrix product or convolution its FLOP/s can't be measured"
        )
    return 3.0 * forward


def _squares(outputs: Any) -> torch.Tensor:
    leaves = [x for x in tree_leaves(outputs) if torch.is_tensor(x) and x.requires_grad]
    return torch.stack([leaf.float().square().mean() for leaf in leaves]).sum()


class StepTimer:
    """Times training steps. Any thread may ask for the `result` so far.

    Every fourth step has hooks that time the layers, and the others time the passes. A `quick`
    timer takes fewer steps and has no hooks.
    """

    def __init__(self, subject: Subject, quick: bool = False):
        self._subject, self._quick = subject, quick
        self._times: list[tuple[float, float, float]] = []  # forward, backward, optimizer
        self._moments: list[tuple[_Moments, _Moments]] = []
        self._layers: list[tuple[str, int]] = []
        self._threads = self._num_params = 0
        self._waited = self._overhead = 0.0

    def run(self, seconds: float, alone: bool = False) -> None:
        """Time steps for about `seconds`. Call it once. For `alone` see `clock_of`."""
        subject, (least, most) = self._subject, _QUICK_STEPS if self._quick else _STEPS
        model, call = subject.build()
        self._threads = torch.get_num_threads()
        self._num_params = sum(param.numel() for param in model.parameters())
        with clock_of(alone) as clock:
            sgd = None if subject.own_step else _FlatSGD(model, call, clock)
            step = sgd.step if sgd else lambda: _own_step(call, clock)
            if sgd and not self._quick:
                self._layers = [(layer.name, layer.numel) for layer in sgd.flat.layers]
                self._num_params = sum(size for _, size in self._layers)
            began, waited = time.perf_counter(), waited_for_cores()
            for _ in range(_WARM_UP):
                step()
            until, count = time.perf_counter() + seconds, 0
            while count < most and (count < least or time.perf_counter() < until):
                if sgd and not self._quick and count % 4 == 3:
                    self._moments.append(sgd.time_layers())
                else:
                    self._times.append(step())
                count += 1
            if subject.task is not None:
                bare = statistics.median(map(sum, self._times))
                count = max(least, min(most // 4, int(seconds / 4 / bare)))
                self._overhead = max(
                    0.0, run_step(subject.task, subject.batch, count, clock) - bare
                )
            if not alone:
                spent = self._threads * (time.perf_counter() - began)
                self._waited = (waited_for_cores() - waited) / spent

    def result(self) -> Computing:
        """The steps finished so far. Layer times appear after the first step with hooks."""
        subject, moments = self._subject, list(self._moments)
        times = [(f + self._overhead, b, update) for f, b, update in list(self._times)]
        total, layers = [f + b for f, b, _ in times], self._layers if moments else []
        forward, backward, update = (spread_of([each[i] for each in times]) for i in range(3))
        return Computing(
            model=subject.model,
            batch=subject.batch,
            threads=self._threads,
            flops=subject.flops,
            num_params=self._num_params,
            total=spread_of(total),
            forward=forward,
            backward=backward,
            update=update,
            step=spread_of([sum(each) for each in times]),
            drift=drift_of(total),
            names=[name for name, _ in layers],
            sizes=[size for _, size in layers],
            needed=[_median(i, [needed for needed, _ in moments]) for i in range(len(layers))],
            ready=[_median(i, [ready for _, ready in moments]) for i in range(len(layers))],
            waited=self._waited,
        )


def _median(index: int, moments: list[_Moments]) -> float | None:
    times = [each[index] for each in moments if index in each]
    return statistics.median(times) if times else None


def _since(start: float, moments: _Moments) -> _Moments:
    return {index: max(0.0, moment - start) for index, moment in moments.items()}


def _own_step(step: Callable[[], object], clock: Clock) -> tuple[float, float, float]:
    """A user's step can't be split, so all of it counts as the first part."""
    began = clock()
    step()
    if torch.cuda.is_initialized():
        torch.cuda.synchronize()
    return clock() - began, 0.0, 0.0


class _FlatSGD:
    """Momentum SGD on flat parameters, as in a run."""

    def __init__(self, model: nn.Module, loss: Callable[[], torch.Tensor], clock: Clock):
        self._model, self._call, self._clock = model, loss, clock
        self.flat = flat = Flat(model)
        self._optimizer = torch.optim.SGD([flat.params_P], lr=1e-4, momentum=0.9)
        flat.params_P.grad = flat.grad_P

    def step(self) -> tuple[float, float, float]:
        """Seconds of the forward pass, the backward pass and the optimizer."""
        began, turned, ended = self._passes()
        self._optimizer.step()
        return turned - began, ended - turned, self._clock() - ended

    def time_layers(self) -> tuple[_Moments, _Moments]:
        """When each tensor is needed in the forward pass, and is ready in the backward pass."""
        ready: _Moments = {}
        stop = self.flat.watch(lambda i: self._note(ready, i))
        begun: _Moments = {}
        handles = [
            module.register_forward_pre_hook(
                lambda *_, own=own: [self._note(begun, i) for i in own] and None
            )
            for module, own in self._owners()
        ]
        try:
            began, turned, _ = self._passes()
        finally:
            stop()
            for handle in handles:
                handle.remove()
        return _since(began, begun), _since(turned, ready)

    def _note(self, moments: _Moments, index: int) -> None:
        moments.setdefault(index, self._clock())

    def _owners(self) -> list[tuple[nn.Module, list[int]]]:
        places = {id(param): i for i, param in enumerate(self.flat.params)}
        owners = []
        for module in self._model.modules():
            own = [places[id(p)] for p in module.parameters(recurse=False) if id(p) in places]
            if own:
                owners.append((module, own))
        return owners

    def _passes(self) -> tuple[float, float, float]:
        self.flat.clear_grad()
        began = self._clock()
        loss = self._call()
        turned = self._clock()
        loss.backward()
        self.flat.non_finite_layer()  # a run checks this too
        return began, turned, self._clock()


def run_step(task: Task, batch: int, count: int, clock: Clock) -> float:
    """Median seconds of `count` steps in `thinwire run`'s own loop.

    Batching and bookkeeping add some hundred microseconds, a fifth of a small model's step.
    """
    ends: list[float] = []

    def log(kind: str, _: Any) -> None:
        if kind == "step":
            ends.append(clock())

    plan = Plan(shares=(batch,), steps=count, speeds=(1.0,), eval_every=count + 1)
    comm = _SoloComm(clock)
    replica = Replica(task, plan, comm, log)
    build_method("alone", {}).worker(Worker(comm, replica, SampleStream(task.num_train, plan.seed)))
    return statistics.median(later - end for end, later in itertools.pairwise(ends))


class _SoloComm(Comm):
    """The communicator of a single worker, on the timer's clock."""

    def __init__(self, clock: Clock):
        self.rank, self.size, self.num_servers, self.step = 0, 1, 0, 0
        self.losses, self.meter, self._clock = "strict", Meter(), clock

    def now(self) -> float:
        return self._clock()

    def spend(self, work: Work) -> None:
        """The work itself takes the time."""

    def _unused(self, *args: Any, **kwargs: Any) -> NoReturn:
        raise AssertionError("a single worker does not communicate")

    post = wait = start = _unused
