"""The first host in Transformers' Trainer.

Only two public methods of the one instance are wrapped, and only while it trains. So it doesn't
matter what a subclass, or a library such as Unsloth, has put in their place.
"""

from __future__ import annotations

import functools
import weakref
from collections import deque
from collections.abc import Callable
from typing import Any

import torch

from thinwire._base.patching import patch
from thinwire.share._dealing.timeline import EndedPass
from thinwire.share._errors import SEPARATE_STAGES, UndividableError, log_error
from thinwire.share._pool.largest import BatchSize
from thinwire.share._pool.pool import Pool
from thinwire.share._pool.replicas import Replicas
from thinwire.share._pool.scheduler import StepState
from thinwire.share._pool.workload import Workload
from thinwire.share._script.devices import Moment
from thinwire.share._script.modules import read_modules, unwrapped
from thinwire.share._script.names import model_name
from thinwire.share._script.obstacles import refuse_unfit_step
from thinwire.share._script.placement import Placement
from thinwire.share._script.rows import cost_of
from thinwire.share._script.state import State
from thinwire.share._script.trainers import trainer_state
from thinwire.share._script.writes import FrozenWrites
from thinwire.share._trainer.effects import apply_record
from thinwire.share._trainer.strategy import MicroBatches, Training
from thinwire.share._trainer.task import Step, StepTask


class SharedTrainer:
    """One call of a Trainer's `train`. Its first step stays undivided, and fills any caches.

    Args:
        on_begin: Gets the joiners' copies of the model and its state, at that first step.
    """

    def __init__(self, pool: Pool, trainer: Any, on_begin: Callable[[Replicas, State], None]):
        self._pool = pool
        self._on_begin = on_begin
        self._trainer = trainer
        self._training: Training | None = None
        self._placement: Placement | None = None
        self._num_steps = 0
        self._batches: list[Any] = []
        self._sizes: list[BatchSize] = []
        self._position = 0
        self._losses: deque[torch.Tensor] = deque()
        self._loss: Any = 0.0
        self._works: dict[str, float] = {}
        self._is_sent = False
        self._start: Moment | None = None
        self._is_dividing = False
        self._ends_in_training_mode = False
        self._recorded: tuple[int, Callable[[Callable[[], Any]], Any]] | None = None
        # While the last reading is held, the next one needs no walk through the model.
        self._state: State | None = None
        self._writes = FrozenWrites(self._drop_state, is_paused=lambda: False)

    def train(self, plain: Callable[[], Any]) -> Any:
        """Run the plain `train`."""
        with (
            patch("transformers.Trainer.get_batch_samples", self._fetch, on=self._trainer),
            patch("transformers.Trainer.training_step", self._step, on=self._trainer),
        ):
            try:
                return plain()
            finally:
                self._drop_state()
                if self._training is not None:  # later evaluations keep the joiners' copies alive
                    self._training.workload.replicas.drop_stream()

    def _fetch(self, plain: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
        fetched = plain(*args, **kwargs)
        self._batches = list(fetched[0])
        self._position = 0
        self._losses.clear()
        return fetched

    def _step(self, plain: Step, model: Any, inputs: Any, *args: Any, **kwargs: Any) -> Any:
        """The first micro-batch's call computes all, after the callbacks of the step's start."""
        pool = self._pool
        pool.begin(self._trainer.args.device)
        run = functools.partial(plain, model, inputs, *args, **kwargs)
        if self._position >= len(self._batches):
            reason = "its Trainer doesn't take its batches from get_batch_samples"
            pool.keep_alone(model_name(model), UndividableError(reason))
            return run()
        if self._position == 0:
            self._writes.close()
            self._begin_step()
            if not self._is_dividing:
                self._drop_state()
        is_ready = self._is_dividing and (self._position > 0 or self._set_modes(plain, model))
        if self._training and is_ready and not self._losses:
            self._divide(self._training, functools.partial(plain, model), inputs, args, kwargs)
        if self._losses:
            loss = self._losses.popleft()
        elif self._recorded and self._recorded[0] == self._position:
            loss = self._recorded[1](run)
        else:
            loss = run()
        self._position += 1
        self._loss = self._loss + loss.detach().float().sum()
        if self._position == len(self._batches):
            self._end_step()
        return loss

    def _begin_step(self) -> None:
        pool = self._pool
        self._num_steps += 1
        self._loss = 0.0
        self._works = {}
        self._is_sent = False
        self._start = None
        self._is_dividing = False
        self._sizes = []
        if self._num_steps == 1:
            try:
                state = trainer_state(self._trainer)
                workload = Workload(pool, Replicas(pool, state))
                workload.replicas.offer()
                self._on_begin(workload.replicas, state)
                self._training = Training(workload, self._trainer)
                self._placement = Placement(self._trainer.model)
                self._sizes = list(map(BatchSize.of, self._batches))
            except Exception as error:
                log_error("reading the Trainer", error)
                pool.keep_alone(model_name(self._trainer.model), error)
        elif self._training is None or self._training.workload.is_refused:
            pool.scheduler.note(StepState.REFUSED)
        elif pool.poll():
            if not self._trainer.model.training:
                pool.scheduler.note_evaluation()
            works = list(map(cost_of, self._batches))
            self._works = {pool.name: sum(works)}
            self._sizes = list(map(BatchSize.of, self._batches))
            workload = self._training.workload
            workload.replicas.expect(max(works), self._trainer.args.device)
            self._start = self._now()
            fits = map(workload.is_known_to_fit, self._sizes)
            self._is_dividing = workload.may_share() and all(fits)

    def _set_modes(self, plain: Step, model: Any) -> bool:
        """Do what `training_step` begins with, before the model is read and its weights are sent.

        A schedule-free optimizer moves the weights then, and remembers that. The first host may
        also get no micro-batch at all. False means that only the step itself can do it, so its
        first micro-batch stays here.
        """
        if str(getattr(plain, "__module__", "")).startswith(("transformers.", "trl.")):
            if not all(module.training for module in read_modules(unwrapped(model)).modules):
                model.train()
        elif self._ends_in_training_mode and not self._trainer.model.training:
            return False
        if callable(train := getattr(self._trainer.optimizer, "train", None)):
            train()
        return True

    def _divide(
        self, training: Training, step: Step, inputs: Any, args: Any, kwargs: dict[str, Any]
    ) -> None:
        """Compute the next micro-batches together with the joiners, or else leave all as it is."""
        pool = self._pool
        workload = training.workload
        self._is_dividing = False
        try:
            is_loaded = inputs is self._batches[self._position]
            refuse_unfit_step(self._trainer, inputs if is_loaded else None)
            state = self._state = trainer_state(self._trainer)
            if state.structure != workload.replicas.structure:
                raise UndividableError(
                    "its layers have changed during the training", SEPARATE_STAGES
                )
            pool.scaler = self._trainer.accelerator.scaler
        except Exception as error:
            log_error("reading the Trainer", error)
            return workload.refuse(error)
        assert self._start is not None
        self._start.catch_up()
        count = len(self._batches)
        task = StepTask(args=args, kwargs=kwargs, num_batches=count, scale=pool.scale, watched={})
        strategy = MicroBatches(training, step, self._batches, self._position, task)
        divided = workload.run(strategy, state)
        self._recorded = strategy.recorded
        self._is_sent |= strategy.is_sent
        if not self._is_sent:
            self._start = self._now()
        if divided is None:
            return None
        self._is_dividing = True
        self._losses.extend(divided.losses)
        for name, work in divided.works.items():
            self._works[name] = self._works.get(name, 0.0) + work
            self._works[pool.name] -= work
        for record in divided.records:
            apply_record(state, training.plan.watched, training.plan.in_place, record)

    def _end_step(self) -> None:
        if self._training and self._placement and (obstacle := self._placement.obstacle()):
            self._training.workload.refuse(obstacle)
        self._placement = None
        if self._training and not self._is_sent:
            for size in self._sizes:
                self._training.workload.replicas.largest.note(size)
        ended = None
        if self._training and self._start:
            work = sum(self._works.values())
            note = weakref.WeakMethod(self._training.note_whole)
            is_sent = self._is_sent
            if not is_sent:
                self._training.workload.count_whole()

            def on_timed(seconds: float) -> None:
                if not is_sent and (note_whole := note()):
                    note_whole(work, seconds)

            ended = EndedPass(
                kind=self._training.workload.serial,
                work=work,
                start=self._start,
                end=self._now(),
                is_divided=is_sent,
                is_checked=self._recorded is not None,
                pace=self._training.workload.present_pace,
                on_timed=on_timed,
            )
        self._pool.end_pass(self._works, self._loss, ended)
        self._ends_in_training_mode = self._trainer.model.training
        self._batches = []
        self._recorded = None
        if self._state is not None:
            self._writes.watch(self._state)

    def _drop_state(self) -> None:
        """It holds the frozen weights' memory, which a callback may free by `model.cpu()`."""
        self._writes.close()
        self._state = None

    def _now(self) -> Moment:
        return self._pool.timeline.moment(self._trainer.args.device)
