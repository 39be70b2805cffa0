"""Steps by speed in the Trainer of transformers.

A step of the Trainer stays what it is under DDP: one batch for each rank, and one step of the
scheduler. So logs, evaluations, checkpoints and epochs come alike on all ranks. But its batches are
dealt out by speed: a rank takes an optimizer step for each one that it gets, which may be none or
several. Every sample is still trained on once an epoch.

The Trainer's loader would load one batch a step on every rank. So it rests, and a loader with the
same settings loads what this rank is dealt.
"""

from __future__ import annotations

from collections.abc import Generator, Iterator, Mapping, Sequence
from functools import partial
from typing import Any

import torch

from thinwire._base.advice import worded
from thinwire._base.patching import substitute
from thinwire._base.torch_internals import STEP_SCHEDULED
from thinwire.errors import InputError
from thinwire.integrations.transformers._internals import (
    divides_whole_batches,
    steps_per_epoch,
    wrap,
    wrap_step,
)
from thinwire.loop.interface import (
    ByRounds,
    Dealer,
    LoopHook,
    Obstacle,
    OnDemand,
    Pacer,
    Peers,
    order_digest,
)


def step_obstacle(loader: Any) -> Obstacle | None:
    """What keeps a Trainer's batches from being assigned by index."""
    if divides_whole_batches(loader):
        return None
    if not type(loader).__module__.startswith("accelerate."):
        return Obstacle("the Trainer has a loader of its own, which Accelerate doesn't divide")
    remedy = "use a dataset with a length, without dispatch_batches and split_batches"
    return Obstacle(f"the Trainer would have to {remedy}", remedy=remedy)


def _no_step(closure: Any = None) -> None:
    """In place of the Trainer's own optimizer step."""


_no_step.__dict__[STEP_SCHEDULED] = True  # or the scheduler warns that the step was replaced


class _RecordingSampler:
    """The batch sampler that Accelerate divides among the ranks, noting what it gives."""

    def __init__(self, batches: Any):
        self._batches = batches
        self.indices: list[list[int]] = []

    def __iter__(self) -> Iterator[list[int]]:
        self.indices = [list(indices) for indices in self._batches]
        return map(list, self.indices)  # copies, because Accelerate fills the last one up

    def __len__(self) -> int:
        return len(self._batches)

    def __getattr__(self, name: str) -> Any:
        if name == "_batches":  # of a copy that is being made
            raise AttributeError(name)
        return getattr(self._batches, name)


class PacedTrainer:
    """Takes a Trainer's optimizer steps, once the method goes by speed, until the hook is closed.

    Args:
        periods: the steps between the Trainer's own meetings of all ranks, for each kind.

    Raises:
        InputError: data of which a rank can't read the others' batches.
    """

    def __init__(self, trainer: Any, hook: LoopHook, loader: Any, periods: Sequence[int]):
        if (obstacle := hook.division.step_obstacle) is not None:
            remedy = obstacle.remedy
            change = worded(code=remedy, flags=f"leave :pace=speed out of --method, or {remedy}")
            raise InputError(f"steps by speed assign the batches by index: {change}")
        shard, self._undo, self._active = loader.batch_sampler, hook.undo, False
        self._trainer, self._loader, self._loop = trainer, loader, hook.loops[0]
        self._pacer = Pacer(hook.loops)
        self._sampler = _RecordingSampler(shard.batch_sampler)
        self._periods = periods
        self._fetched: list[Any] = []
        self._epoch: Any = None
        self._position = self._stretch_end = 0
        self._passes = trainer.args.gradient_accumulation_steps
        self._dealer = Dealer(loader.base_dataloader, hook.comm.rank, hook.comm.size)
        self._steps: OnDemand | ByRounds
        self._peers: Peers | None = None
        if not hook.method.paced:
            self._steps = OnDemand(hook.loops)
            self._peers = Peers(hook.loops, meets=False)
            self._peers.watch()
        else:
            early = any(self._loop.control.share(loader.num_workers, "loader's workers"))
            self._steps = ByRounds(self._pacer, early)
        hook.undo.callback(self._dealer.close)
        self._loss = self._norm = torch.zeros((), device=trainer.args.device)
        self._get_batches = trainer.get_batch_samples
        self._clip, self._step = trainer.accelerator.clip_grad_norm_, trainer.optimizer.step
        sampler = "accelerate.data_loader.BatchSamplerShard.batch_sampler"
        hook.undo.callback(substitute(sampler, self._sampler, on=shard))
        hook.undo.callback(wrap(trainer, "get_batch_samples", self._fetch))
        hook.undo.callback(wrap_step(trainer, on_loss=self._note_loss))
        self.take_over()

    def _note_loss(self, loss: torch.Tensor) -> None:
        """A slow rank reports its last loss until it is dealt its first batch."""
        self._loss = loss

    def take_over(self) -> None:
        """Start between two steps, if the method goes by speed by now."""
        if self._active or not self._loop.method.follows_speed:
            return
        trainer, self._active = self._trainer, True
        if isinstance(self._epoch, Generator):
            self._epoch.close()  # its workers end
        clip, step = "accelerate.Accelerator.clip_grad_norm_", "torch.optim.Optimizer.step"
        self._undo.callback(wrap_step(trainer, self._train))
        self._undo.callback(substitute(clip, lambda *_, **__: self._norm, on=trainer.accelerator))
        self._undo.callback(substitute(step, _no_step, on=trainer.optimizer))

    def leave(self) -> None:
        """The training ends, maybe inside a round."""
        self._steps.leave()
        if self._peers is not None:
            self._peers.step_away()

    def _fetch(self, _: Any, epoch: Any, num_batches: int, device: torch.device) -> Any:
        if epoch is not self._epoch:
            args, resumes = self._trainer.args, self._epoch is None
            passes = args.gradient_accumulation_steps
            done = self._trainer.state.global_step % steps_per_epoch(args, self._loader)
            self._epoch = epoch
            self._position = done * passes if resumes and not args.ignore_data_skip else 0
            if self._active:
                self._begin_epoch()
        else:
            self._position += len(self._fetched)
        if self._active:  # the Trainer reads its inputs only to count tokens and operations
            nothing = {self._main_input: torch.zeros(0, dtype=torch.long)}
            self._fetched = [dict(nothing) for _ in range(num_batches)]
            return self._fetched, None
        self._fetched, num_items = self._get_batches(epoch, num_batches, device)
        return self._fetched, num_items

    @property
    def _main_input(self) -> str:
        return getattr(self._trainer.model, "main_input_name", "input_ids")

    def _begin_epoch(self) -> None:
        """Draw the epoch's order as the Trainer's loader would. All ranks call. Blocks."""
        from accelerate.utils import synchronize_rng_states

        loader = self._loader
        if loader.rng_types is not None:
            synchronize_rng_states(loader.rng_types, loader.synchronized_generator)
        iter(self._sampler)
        self._agree_on_order()
        self._dealer.end_epoch()
        self._stretch_end = 0

    def _agree_on_order(self) -> None:
        """Take rank 0's order. A sampler may draw from a generator that the model uses too, and the
        ranks have taken different numbers of steps. All ranks call. Blocks."""
        control, batches = self._loop.control, self._sampler.indices
        if self._peers is not None:
            self._peers.step_away()
        with self._loop.aside():
            if len(set(control.share(order_digest(batches), "digest of the order"))) > 1:
                own = None if self._loop.comm.rank else batches
                self._sampler.indices = control.share(own, "order")[0]

    def _train(self, backward: Any, model: Any, *_: Any, **__: Any) -> torch.Tensor:
        """In the Trainer's last pass of a step, train on this rank's share of all batches."""
        trainer = self._trainer
        if not trainer.accelerator.sync_gradients:
            return torch.zeros_like(self._loss)
        done = trainer.state.global_step + 1
        if done > self._stretch_end:
            self._begin_stretch()
        trained = []
        for owner in self._steps.owners():
            batches: list[Any] = []
            for _try in self._pacer.tries(done):
                batches = batches or list(self._dealer.take(self._position, self._passes, owner))
                self._local_step(backward, model, batches)
            trained += batches
        self._count_inputs(trained)
        self._loop.global_step.jump_to(done)
        if self._loop.journal is not None:
            self._loop.journal.steps = done
        self._steps.end_global_step()
        return self._loss

    def _begin_stretch(self) -> None:
        """Deal the steps up to the epoch's end. On demand, the ranks also end together wherever
        the Trainer makes them meet."""
        state, dealer, passes = self._trainer.state, self._dealer, self._passes
        done = state.global_step
        lengths = [state.max_steps - done, -((self._position - dealer.num_batches) // passes)]
        if isinstance(self._steps, OnDemand):
            lengths += [period - done % period for period in self._periods]
        length = max(1, min(lengths))
        self._stretch_end = done + length
        dealer.order = self._sampler.indices
        load = partial(dealer.request, self._position, passes)
        self._steps.begin(length, load, dealer.read_ahead(passes))

    def _count_inputs(self, batches: list[Any]) -> None:
        """Show the Trainer the tokens that this rank has trained on, as those of its last pass."""
        for key in (self._main_input, "attention_mask"):
            values = [batch.get(key) if isinstance(batch, Mapping) else None for batch in batches]
            if tensors := [value.flatten() for value in values if isinstance(value, torch.Tensor)]:
                self._fetched[-1][key] = torch.cat(tensors)

    def _local_step(self, backward: Any, model: Any, batches: list[Any]) -> None:
        trainer = self._trainer
        _, num_items = self._get_batches(iter(batches), len(batches), trainer.args.device)
        self._loss = torch.stack([backward(model, x, num_items) for x in batches]).sum()
        self._norm = self._clip(model.parameters(), trainer.args.max_grad_norm or float("inf"))
        self._step()
        self._loop.optimizer.zero_grad()
