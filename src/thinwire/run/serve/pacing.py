"""Keeps a worker's loop at the run's progress, so that all workers together do it once.

The first steps of a loop change nothing. They show which loader it trains on, how many batches make
a step, and which schedulers follow each step. From then on the server deals out that loader's
batches, a pass ends when the run has finished the epoch, and those schedulers follow the run.
"""

from __future__ import annotations

import contextlib
import itertools
import math
import random
import secrets
import sys
import time
from collections import Counter
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field, replace
from functools import partial
from typing import Any, NoReturn

import numpy as np
import torch
from torch.utils.data import DataLoader, IterableDataset

from thinwire._base.patching import patch, substitute
from thinwire._base.torch_internals import CLIP, mark_stepped
from thinwire.errors import InputError, NonFiniteError
from thinwire.loop.interface import (
    Forward,
    Listener,
    Loop,
    OptimizerPatch,
    Reader,
    ShardedLoader,
    batch_indices,
    may_train,
    observer,
    optimized,
    order_generators,
    route_steps,
    schedule_length,
    schedulers_of,
    steps_of,
    tell_epoch,
)
from thinwire.loop.runtime import Runner
from thinwire.loop.runtime.frozen import listed
from thinwire.run.serve.client import Client, without_samples
from thinwire.run.serve.facts import clipping_in_progress, group_facts, schedule_facts
from thinwire.run.serve.link import RunOver
from thinwire.run.serve.outliers import Outlier, Update, UsualSize, gradient_norm, norm
from thinwire.run.serve.protocol import DIVERGED, ENDLESS, Draw, Poll
from thinwire.seeds import seed_for
from thinwire.tasks.fingerprint import data_fingerprint, sample_digest

_TRIALS = 3  # two intervals, since a GradScaler may skip a step in one
_RESERVE = 5.0  # seconds of batches that a worker reserves at a time
_IDLE = 60.0  # seconds for which a loop that can't be shortened may outlast the run


@dataclass(frozen=True, kw_only=True)
class Training:
    """What a Trainer knows before its first step; the defaults are those of a user's loop."""

    steps: int = ENDLESS
    batch: int = 1
    eval_every: int = ENDLESS
    evaluate: Callable[[], tuple[float, float] | None] = lambda: None
    facts: dict[str, str] = field(default_factory=dict)
    remarks: dict[str, str] = field(default_factory=dict)
    report_loss: Callable[[float], None] = lambda loss: None


class Pacing:
    """Stands before a loop's `optimizer.step()`, its loaders and schedulers until the loop ends.

    Attributes:
        over: whether the run has ended; the model is then the server's last.
    """

    def __init__(self, loop: Loop, client: Client, say: Callable[[str], None]):
        self.loop, self.over = loop, False
        self._client, self._say = client, say
        self._length = ENDLESS  # by tw.rounds() or a Trainer, which then count the steps
        self._calls = self._epochs = self._unfed = 0
        self._seen: list[Counter[Any]] = [Counter()]  # batches and scheduler steps, by trial
        self._schedulers: dict[Any, Callable[..., None]] = {}
        self._per_step: Counter[Any] = Counter()
        self._done: dict[Any, int] = {}
        self._loader: Any = None
        self._batches: Iterator[Any] | None = None
        self._rates: list[Any] | None = None  # None between epochs, where they may change
        self._passed, self._first_batch, self._ended = False, "", math.inf
        self._trained = [p.requires_grad for p in optimized(loop.optimizer)]
        self._undo = undo = contextlib.ExitStack()
        self._optimizer = OptimizerPatch(loop.optimizer)
        self._optimizer.begin(self._step, self._optimizer.plain_zero_grad, True)
        undo.callback(self._optimizer.end)
        undo.callback(observer.loader.listen(Listener.SERVED, self._iterate))
        undo.callback(substitute("thinwire.loop.sharding.ShardedLoader.__iter__", _undivided))
        self._unhook = observer.before_forward(loop.model, Listener.SERVED, self._on_forward)
        undo.callback(self._unhook)
        self._clippings: set[str] = set()
        self._remarks = dict(client.setup.fingerprint.remarks)
        self._unpatch = patch(CLIP, self._on_clipping)
        undo.callback(self._unpatch)
        params_P = client.setup.params
        self._gradients = UsualSize("gradient", norm(params_P), len(params_P))
        undo.callback(observer.before_update.listen(Listener.SERVED, self._on_any_step))
        loop.stops.append(self._close)
        loop.after_last_step = self._finish

    @property
    def place(self) -> int:
        """Steps that all workers have done; between two exchanges an estimate."""
        if not self._client.links:
            return 0
        return min(self.loop.body.done, self._client.setup.plan.steps - 1)

    def count_loss(self, loss: torch.Tensor) -> None:
        """Add a batch's loss to the run's mean training loss."""
        self._client.count_loss(loss)

    def rounds(self, steps: int) -> Iterator[Iterator[int]]:
        """See `thinwire.rounds`."""
        if self._calls or steps < 1:
            raise InputError(
                f"tw.rounds({steps}): a served script must call it once, before its first "
                "optimizer.step(), with 1 or more steps"
            )
        self._length = steps
        while not self.over:
            yield (self.place for _ in range(self._client.setup.method.period) if not self.over)

    def begin(self, loader: DataLoader[Any], training: Training) -> None:
        """Join without trial steps, for a Trainer. Blocks."""
        self._length, self._loader, self._calls = training.steps, loader, _TRIALS
        if isinstance(loader.dataset, IterableDataset):
            self._loader = None
            if not self._client.settings.own_data:
                raise InputError(
                    "an IterableDataset can't be split among workers: give each worker its own "
                    "stream and join with --own-data, or use a data set with a length"
                )
        self._prepare()
        self._per_step = Counter(list(self._schedulers))
        self._join(training.batch, {})

    def _on_forward(self, forward: Forward) -> None:
        if self._calls == _TRIALS - 1 and forward.has_gradients:
            self._first_batch = sample_digest((forward.args, forward.kwargs))
            kind = self._client.setup.params.device.type
            mixed = torch.amp.is_autocast_available(kind) and torch.is_autocast_enabled(kind)
            dtype = str(torch.get_autocast_dtype(kind)).removeprefix("torch.") if mixed else "off"
            self._remarks["autocast"] = dtype

    def _on_clipping(self, plain: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
        self._clippings.add(clipping_in_progress())
        return plain(*args, **kwargs)

    def _on_any_step(self, optimizer: Any, *_: Any) -> None:
        own = self.loop.optimizer
        if optimizer is not own and set(optimized(optimizer)) - set(optimized(own)):
            raise InputError("a second optimizer would only train this worker: use one optimizer")

    def _step(self, closure: Any) -> Any:
        self._calls += 1
        if self._calls > _TRIALS and not (self._passed or self.over):
            self._check()
            if closure is None and self._client.setup.method.local_steps:
                self._screen_gradient()
            loss = self._optimizer.plain_step(closure)
        else:
            loss = closure and torch.enable_grad()(closure)()
            mark_stepped(self.loop.optimizer)
            if self._calls <= _TRIALS:
                self._judge_gradient()
        if self._calls > _TRIALS:
            self._follow()
        elif self._calls == _TRIALS:
            self._end_trials()
        else:
            self._seen.append(Counter())
            if self._calls == 1:
                self._prepare()
        return loss

    def _screen_gradient(self) -> None:
        """The server never sees a local step's gradient, so a glitch is dropped here. It would
        spoil a whole round, and with Adam all later steps of this worker."""
        if (outlier := self._judge_gradient()) is None:
            return
        if outlier.final:
            raise NonFiniteError(f"this worker diverges: {outlier.reason}. Lower the learning rate")
        self._say(f"this worker dropped a step: {outlier.reason}")
        self._client.skipped = outlier.reason
        for param in self.loop.flat.params:
            if param.grad is not None:
                param.grad.zero_()

    def _judge_gradient(self) -> Outlier | None:
        update = Update(gradient_norm(self.loop.flat.params))
        if math.isnan(update.size):  # the method reports it
            return None
        if (outlier := self._gradients.check(0, update, workers=[0])) is None:
            self._gradients.record(0, update)
        return outlier

    def _prepare(self) -> None:
        if any(
            {"exp_avg", "momentum_buffer"} & x.keys() for x in self.loop.optimizer.state.values()
        ):
            raise InputError(
                "the optimizer already has state, as if loaded from a checkpoint. Don't load one: "
                "a served run resumes from the server's --out"
            )
        _reseed()
        for scheduler, _ in schedulers_of([self.loop]):
            self._schedulers[scheduler] = scheduler.step
            self._undo.callback(route_steps(scheduler, partial(self._schedule, scheduler)))

    def _end_trials(self) -> None:
        self._per_step = self._seen[-1] & self._seen[-2]
        loaders = [each for each in self._per_step if isinstance(each, DataLoader)]
        batch, facts = 1, {}
        if loaders:
            self._loader = loader = loaders[0]
            batch = (loader.batch_size or 1) * self._per_step[loader]
            facts = data_fingerprint(loader.dataset)
        if self._client.settings.own_data:
            facts = without_samples(facts)
        facts |= {
            **group_facts(self.loop.optimizer, " at the first step"),
            **schedule_facts(self._schedulers),
            "clipping": ", ".join(sorted(self._clippings - {""})) or "none",
        }
        method = self._client.setup.job.method
        if method in ("adsp", "ashl") and math.isnan(self.loop.body.loss):
            self._say(f"warning: {method} adapts to the loss; call tw.log(loss=loss) at each step")
        self._join(batch, facts)

    def _join(self, batch: int, facts: dict[str, str]) -> None:
        loop, client, setup = self.loop, self._client, self._client.setup
        self._unhook()
        self._unpatch()
        self._done = {s: steps_of(s) for s in self._schedulers if self._per_step[s]}
        steps = min(setup.plan.steps, self._length)
        if steps == ENDLESS:  # a loop that counts its own steps would outrun its scheduler
            ends = [
                schedule_length(scheduler, probe=True, final=True) // self._per_step[scheduler]
                for scheduler in self._done
            ]
            least = 1 if self._loader is None else self._epoch_steps()
            steps = max((end for end in ends if end > least), default=ENDLESS)
        if steps == ENDLESS and self._loader is None:
            self._say(
                "each worker runs this loop in full. To share its steps, iterate over a DataLoader "
                "or tw.rounds(), or give the server --steps"
            )
        loop.body.plan = setup.plan = replace(setup.plan, shares=(batch,), steps=steps)
        facts = {
            "samples of a step": str(batch),
            **facts,
            "steps": str(steps) if steps < ENDLESS else "open",
        }
        differs = self._loader is not None or client.settings.own_data
        first_batch = "" if differs else self._first_batch
        about = {"first_batch": first_batch, "gradient": self._gradients.largest}
        client.connect(batch=batch, steps=steps, facts=facts, remarks=self._remarks, **about)
        loop.runner.kill()
        loop.runner = Runner(setup.method, loop.body, program=client.program)
        self._fresh = loop.runner.method_state()
        loop.runner.advance()
        self._follow()

    def _follow(self) -> None:
        """Prepare the next step."""
        loop, client = self.loop, self._client
        while client.start_again:
            steps = loop.steps
            loop.runner.restart(self._fresh)
            loop.global_step.jump_to(steps)
        if final := client.links[0].final:
            client.setup.load(*final)  # each time, since forward passes change the buffers
            self.over, self._ended = True, min(self._ended, time.monotonic())
            if time.monotonic() - self._ended > _IDLE:
                self._say(
                    f"stopping the script: its loop is still running {_IDLE:g} s after the run "
                    "ended. The server has the model. Use tw.rounds() to end the loop with the run"
                )
                sys.exit()
        for scheduler, done in self._done.items():
            mark_stepped(scheduler.optimizer)
            for _ in range(done, self.place * self._per_step[scheduler]):
                self._schedulers[scheduler]()
                self._done[scheduler] += 1
        self._rates = self._learning_rates()

    def _learning_rates(self) -> list[float]:
        return [float(group.get("lr") or 0) for group in self.loop.optimizer.param_groups]

    def _check(self) -> None:
        if self._trained != [p.requires_grad for p in optimized(self.loop.optimizer)]:
            raise InputError(
                "layers can't be frozen or unfrozen during a served run: serve each stage as a "
                "separate run"
            )
        if self._length == ENDLESS:
            if self._rates not in (None, self._learning_rates()):
                _refuse_schedule("the loop sets its learning rate from this worker's step count")
            self._unfed += self._loader is not None
            if self._unfed > _TRIALS:
                raise InputError(
                    "the loop repeats stored batches, as itertools.cycle does, or has changed its "
                    "loader: iterate over one DataLoader in every epoch"
                )

    def _schedule(self, scheduler: Any, _: Any, /, *args: Any, **kwargs: Any) -> None:
        """Takes the place of `scheduler.step`."""
        if isinstance(scheduler, torch.optim.lr_scheduler.ReduceLROnPlateau):
            _refuse_schedule("ReduceLROnPlateau would see only this worker's metrics")
        if args or kwargs or (self._calls >= _TRIALS and self._rates is None):
            if not self._per_step[scheduler]:
                self._schedulers[scheduler](*args, **kwargs)
        elif self._calls < _TRIALS:
            self._seen[-1][scheduler] += 1
        elif not self._per_step[scheduler]:
            _refuse_schedule(f"{type(scheduler).__name__} is stepped by this worker's step count")

    def _epoch_steps(self) -> float:
        return len(self._loader) / self._per_step[self._loader]

    def _iterate(self, plain: Callable[..., Any], loader: DataLoader[Any]) -> Iterator[Any]:
        other = self._calls >= _TRIALS and loader is not self._loader
        if other or isinstance(loader.dataset, IterableDataset) or not may_train():
            return plain(loader)
        return self._pass(plain, loader)

    def _pass(self, plain: Callable[..., Any], loader: DataLoader[Any]) -> Iterator[Any]:
        while self._calls < _TRIALS:
            calls = self._calls
            for batch in plain(loader):
                self._seen[-1][loader] += 1
                yield batch
                if loader is self._loader:
                    break
            if self._calls == calls or (self._calls >= _TRIALS and loader is not self._loader):
                return
        if self._batches is None:  # one reader for all passes, so no prefetched batch is dropped
            dealt = self._dealt(batch_indices(loader))
            self._batches = (batch for batch, _ in Reader(loader).read(dealt))
        batches = itertools.islice(self._batches, len(loader))
        yield from self._epoch(batches) if self._length == ENDLESS else batches

    def _epoch(self, batches: Iterator[Any]) -> Iterator[Any]:
        """An epoch that the run has finished gets one idle step, as scripts expect a loss of it."""
        end, first = (self._epochs + 1) * self._epoch_steps(), self._calls
        self._passed = self.place >= end
        try:
            for batch in batches:
                calls, self._unfed = self._calls, 0
                yield batch
                if self._calls > calls and (self.over or self._passed or self.place >= end):
                    break
        finally:
            self._epochs += self._calls > first
            self._passed, self._rates = False, None

    def _dealt(self, sampler: Any) -> Iterator[tuple[Any, int]]:
        """This worker's part of the sampler's epochs, which all workers draw alike."""
        generators, size = order_generators(self._loader), len(sampler)
        own = self._client.settings.own_data
        seed, epoch, order, end, count = own * self._client.links[0].worker, -1, [], 0, 1
        while True:
            began, end = time.monotonic(), end + count
            if not (own or self._passed):
                with contextlib.suppress(RunOver):
                    end = self._client.links[0].ask(Draw(count, end - count)).drawn
            for ticket in range(end - count, end):
                if ticket // size != epoch:
                    tell_epoch(self._loader, epoch := ticket // size)
                    with generators.at(generators.seeded(seed_for(seed, "order", epoch))):
                        order = list(sampler)
                yield order[ticket % size % len(order)], ticket
            if time.monotonic() - began < _RESERVE / 2 and not self._passed:
                count = min(2 * count, 1 + max(size, end) // 16, 2**20)

    def _finish(self, loop: Loop) -> None:
        """Wait for the end of the run and take its model."""
        error, client = sys.exception(), self._client
        if error is not None and not isinstance(error, SystemExit):  # tw.finish() in a `finally`
            return
        if not client.links:
            raise InputError(f"the loop ended before it could join, which takes {_TRIALS} steps")
        (link,) = client.links
        with contextlib.suppress(RunOver):
            for polls in itertools.count():
                link.ask(Poll(done=True))
                if polls == 5:
                    self._say("this loop has ended; waiting for the end of the run")
        if not self.over:
            client.setup.load(*link.final)
        if changed := client.setup.changed_frozen():
            self._say(
                "warning: weights outside the optimizer changed and are not synchronized: "
                + listed(changed)
            )
        self._say(f"the run is over; this worker made {link.applied} commits and has the model")

    def _close(self) -> None:
        self._undo.close()
        self._batches, error = None, sys.exception()
        self._client.close(DIVERGED if isinstance(error, NonFiniteError) else str(error or ""))


def _undivided(loader: ShardedLoader[Any]) -> Iterator[Any]:
    yield from loader.whole
    loader.set_epoch(loader.epoch + 1)


def _refuse_schedule(cause: str) -> NoReturn:
    raise InputError(
        f"{cause}, so the workers' learning rates would differ. Step a scheduler after every "
        "optimizer.step() or after each pass over a DataLoader, or compute the rate from the step "
        "that tw.rounds() yields"
    )


def _reseed() -> None:
    """Give this worker its own random numbers, also from generators in the script's variables."""
    for seed in (torch.manual_seed, np.random.seed, random.seed):
        seed(secrets.randbits(32))
    frame = sys._getframe(1)
    while frame is not None:
        for value in list(frame.f_locals.values()):
            if type(value) is torch.Generator:
                value.seed()
        frame = frame.f_back
