"""A model's training steps on this machine: passes, layers and the optimizer, many times."""

from __future__ import annotations

import statistics
import time
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any, TypeAlias

import torch
from torch import nn
from torch.utils import _pytree

from thinwire._base.flat import Flat
from thinwire.errors import InputError
from thinwire.models import describe
from thinwire.models._subject import Sizes, runnable
from thinwire.planner.of_task import model_of
from thinwire.run.probe.cores import Clock, clock_of, waited_for_cores
from thinwire.run.probe.report import Computing
from thinwire.run.probe.stats import drift_of, spread_of
from thinwire.run.probe.whole import whole_step
from thinwire.tasks import load_task

__all__ = ["StepTimer", "Subject", "load_subject", "load_task_subject"]

_MOST = 400
_LEAST = 5
_WARM = 2


@dataclass(frozen=True, kw_only=True)
class Subject:
    """What is timed.

    Args:
        model: its name, of a task's own model `model_of` the task.
        batch: samples of a step.
        flops: operations of a training step, as the cost model counts them: three forward passes.
        build: the model and a call of it, which gives a scalar.
        whole: seconds of a run's whole step, of so many by a clock; None where no run is known.
    """

    model: str
    batch: int
    flops: float
    build: Callable[[], tuple[nn.Module, Callable[[], torch.Tensor]]]
    whole: Callable[[int, Clock], float] | None = None


def load_subject(model: str, batch: int) -> Subject:
    """A model by name, or `module:function`, as `thinwire model` takes it.

    Raises:
        InputError: no such model, or one whose inputs cannot be guessed.
    """
    table = describe(model, batch=batch)
    if not table.forward_flops:
        raise InputError(
            f"model = {model!r}: no matrix product or convolution in it, so it has no FLOP/s"
        )

    def build() -> tuple[nn.Module, Callable[[], torch.Tensor]]:
        torch.manual_seed(0)
        made, args, kwargs = runnable(model, Sizes(batch))
        return made, lambda: _scalar(made(*args, **kwargs))

    return Subject(model=model, batch=batch, flops=3.0 * table.forward_flops, build=build)


def load_task_subject(name: str, data: str | None, batch: int) -> Subject:
    """A task's own model on the task's own samples: what `thinwire run` computes in a step.

    Raises:
        InputError: no such task, no data, or a model without matrix products.
    """
    task = load_task(name, data)
    samples, targets = task.train_data()
    if not task.flops_per_sample:
        raise InputError(
            f"task = {name!r}: no matrix product or convolution in its model, so it has no FLOP/s"
        )

    def build() -> tuple[nn.Module, Callable[[], torch.Tensor]]:
        torch.manual_seed(0)
        made, chance = task.model(), torch.Generator().manual_seed(0)

        def call() -> torch.Tensor:
            chosen = torch.randint(len(targets), (batch,), generator=chance)
            return task.loss(made, samples[chosen], targets[chosen])

        return made, call

    flops = 3.0 * task.flops_per_sample * batch
    return Subject(
        model=model_of(name),
        batch=batch,
        flops=flops,
        build=build,
        whole=lambda count, clock: whole_step(task, batch, count, clock),
    )


def _scalar(outputs: Any) -> torch.Tensor:
    """The outputs' squares, summed: every output gets a gradient, as a loss would give it."""
    leaves = [x for x in _pytree.tree_leaves(outputs) if torch.is_tensor(x) and x.requires_grad]
    return torch.stack([leaf.float().square().mean() for leaf in leaves]).sum()


class StepTimer:
    """Times training steps with momentum SGD; what it has by now can be asked from any thread.

    The parameters are flat, as in a run. Every fourth step has hooks that note when layers begin
    and gradients are complete; the passes' times come from the others.

    Args:
        subject: what is timed.
    """

    def __init__(self, subject: Subject):
        self._subject = subject
        self._steps: _Steps | None = None
        self._waited = self._beside = 0.0

    def run(self, seconds: float, alone: bool = False) -> None:
        """Time 5 to 400 steps, in about so many seconds.

        Args:
            seconds: about.
            alone: see `clock_of`.
        """
        model, call = self._subject.build()
        self._waited = self._beside = 0.0
        with clock_of(alone) as clock:
            steps = self._steps = _Steps(model, Flat(model), call, clock)
            began, waited = time.perf_counter(), waited_for_cores()
            for _ in range(_WARM):
                steps.plain()
            until, count = time.perf_counter() + seconds, 0
            while count < _MOST and (count < _LEAST or time.perf_counter() < until):
                steps.hooked() if count % 4 == 3 else steps.plain(keep=True)
                count += 1
            if self._subject.whole is not None:
                parts = statistics.median(sum(each) for each in steps.times)
                count = max(_LEAST, min(_MOST // 4, int(seconds / 4 / parts)))
                self._beside = max(0.0, self._subject.whole(count, clock) - parts)
            if not alone:
                spent = steps.threads * (time.perf_counter() - began)
                self._waited = (waited_for_cores() - waited) / spent

    def found(self) -> Computing:
        """Of the steps that have ended; layers have moments after the first step with hooks."""
        subject, steps = self._subject, self._steps
        times = list(steps.times) if steps is not None else []
        if steps is None or not times:
            return Computing(model=subject.model, batch=subject.batch)
        forward, backward, update = (list(part) for part in zip(*times, strict=True))
        forward = [seconds + self._beside for seconds in forward]
        total = [f + b for f, b in zip(forward, backward, strict=True)]
        moments = list(steps.moments)
        layers = steps.flat.layers if moments else ()
        return Computing(
            model=subject.model,
            batch=subject.batch,
            threads=steps.threads,
            flops=subject.flops,
            num_params=steps.flat.params_P.numel(),
            total=spread_of(total),
            forward=spread_of(forward),
            backward=spread_of(backward),
            update=spread_of(update),
            drift=drift_of(total),
            names=[layer.name for layer in layers],
            sizes=[layer.numel for layer in layers],
            needed=[_median(i, [needed for needed, _ in moments]) for i in range(len(layers))],
            ready=[_median(i, [ready for _, ready in moments]) for i in range(len(layers))],
            waited=self._waited,
        )


_Moments: TypeAlias = dict[int, float]
"""By place of a tensor, seconds into a pass."""


def _median(index: int, moments: list[_Moments]) -> float | None:
    times = [each[index] for each in moments if index in each]
    return statistics.median(times) if times else None


def _since(start: float, moments: _Moments) -> _Moments:
    return {index: max(0.0, moment - start) for index, moment in moments.items()}


class _Steps:
    """Training steps of one model, and what they took.

    Attributes:
        times: of each plain step: forward pass, backward pass, optimizer.
        moments: of each step with hooks: when layers began, when gradients were complete.
    """

    def __init__(
        self, model: nn.Module, flat: Flat, call: Callable[[], torch.Tensor], clock: Clock
    ):
        self._model = model
        self._call = call
        self._clock = clock
        self._optimizer = torch.optim.SGD([flat.params_P], lr=1e-4, momentum=0.9)
        flat.params_P.grad = flat.grad_P
        self.flat = flat
        self.threads = torch.get_num_threads()
        self.times: list[tuple[float, float, float]] = []
        self.moments: list[tuple[_Moments, _Moments]] = []

    def plain(self, keep: bool = False) -> None:
        """A step without hooks."""
        began, turned, ended = self._passes()
        self._optimizer.step()
        if keep:
            self.times.append((turned - began, ended - turned, self._clock() - ended))

    def hooked(self) -> None:
        """A step that notes the moments of the layers."""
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
        self.moments.append((_since(began, begun), _since(turned, ready)))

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
        self.flat.non_finite_layer()  # a run looks, too
        return began, turned, self._clock()
