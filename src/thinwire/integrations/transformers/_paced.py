"""Steps by speed in the Trainer of transformers.

A step of the Trainer stays what it is under DDP: one batch for each rank, and one step of the
scheduler. So logs, evaluations, checkpoints and epochs come alike on all ranks. But its batches are
dealt out by speed: a rank takes an optimizer step for each one that it gets, which may be none or
several. Every sample is still trained on once an epoch.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from fractions import Fraction
from typing import Any

import torch

from thinwire._base.advice import worded
from thinwire._base.patching import substitute
from thinwire._base.torch_internals import STEP_SCHEDULED
from thinwire.errors import InputError
from thinwire.integrations.transformers._internals import steps_per_epoch, wrap, wrap_step
from thinwire.loop.interface import LoopHook, Pacer


def deal(counts: Sequence[int]) -> list[int]:
    """The rank for each batch of a round, evenly spread. Every rank's last batch is in the round's
    last step, so that no rank waits in the exchange while another waits in the Trainer's log.

    >>> deal([4, 2]), deal([2, 2])
    ([0, 0, 1, 0, 0, 1], [0, 1, 0, 1])
    """
    due = [(Fraction(k + 1, n), rank) for rank, n in enumerate(counts) for k in range(n)]
    return [rank for _, rank in sorted(due)]


def pacing_hint(loader: Any) -> str:
    """What the user must change for batches to be dealt out by index; "" if nothing."""
    shard: Any = getattr(loader, "batch_sampler", None)
    if type(shard).__name__ == "BatchSamplerShard" and not shard.split_batches:
        return ""
    return "use a dataset with a length, without dispatch_batches and split_batches"


def _no_step(closure: Any = None) -> None:
    """In place of the Trainer's own optimizer step."""


_no_step.__dict__[STEP_SCHEDULED] = True  # or the scheduler warns that the step was replaced


class _RecordingSampler:
    """The batch sampler that Accelerate divides among the ranks, noting what it gives."""

    def __init__(self, batches: Any):
        self._batches = batches
        self.indices: list[list[int]] = []

    def __iter__(self) -> Iterator[list[int]]:
        self.indices = []
        for indices in self._batches:
            self.indices.append(indices)
            yield indices

    def __len__(self) -> int:
        return len(self._batches)

    def __getattr__(self, name: str) -> Any:
        return getattr(self._batches, name)


class PacedTrainer:
    """Takes a Trainer's optimizer steps, once the method goes by speed, until the hook is closed.

    Raises:
        InputError: data of which a rank can't read the others' batches.
    """

    def __init__(self, trainer: Any, hook: LoopHook, loader: Any):
        if hint := pacing_hint(loader):
            change = worded(code=hint, flags=f"leave :pace=speed out of --method, or {hint}")
            raise InputError(f"steps by speed deal the batches out by index: {change}")
        shard, self._undo, self._active = loader.batch_sampler, hook.undo, False
        self._trainer, self._loader, self._loop = trainer, loader, hook.loops[0]
        self._pacer = Pacer(hook.loops)
        self._sampler = _RecordingSampler(shard.batch_sampler)
        self._assignment: list[int] = []
        self._fetched: list[Any] = []
        self._epoch: Any = None
        self._position = 0
        self._loss = self._norm = torch.zeros((), device=trainer.args.device)
        self._get_batches = trainer.get_batch_samples
        self._clip, self._step = trainer.accelerator.clip_grad_norm_, trainer.optimizer.step
        sampler = "accelerate.data_loader.BatchSamplerShard.batch_sampler"
        hook.undo.callback(substitute(sampler, self._sampler, on=shard))
        hook.undo.callback(wrap(trainer, "get_batch_samples", self._fetch))
        self.take_over()

    def take_over(self) -> None:
        """Start between two steps, if the method goes by speed by now."""
        if self._active or not self._loop.method.follows_speed:
            return
        trainer, self._active = self._trainer, True
        clip, step = "accelerate.Accelerator.clip_grad_norm_", "torch.optim.Optimizer.step"
        self._undo.callback(wrap_step(trainer, self._train))
        self._undo.callback(substitute(clip, lambda *_, **__: self._norm, on=trainer.accelerator))
        self._undo.callback(substitute(step, _no_step, on=trainer.optimizer))

    def leave(self) -> None:
        """The training ends, maybe inside a round."""
        if self._assignment:
            self._assignment = []
            self._pacer.leave_round()

    def _fetch(self, _: Any, epoch: Any, num_batches: int, device: torch.device) -> Any:
        if epoch is not self._epoch:
            args, resumes = self._trainer.args, self._epoch is None
            passes = args.gradient_accumulation_steps
            done = self._trainer.state.global_step % steps_per_epoch(args, self._loader)
            self._epoch = epoch
            self._position = done * passes if resumes and not args.ignore_data_skip else 0
        else:
            self._position += len(self._fetched)
        self._fetched, num_items = self._get_batches(epoch, num_batches, device)
        return self._fetched, num_items

    def _train(self, backward: Any, model: Any, *_: Any, **__: Any) -> torch.Tensor:
        """In the Trainer's last pass of a step, train on this rank's share of all batches."""
        trainer, comm = self._trainer, self._loop.comm
        if not trainer.accelerator.sync_gradients:
            return torch.zeros_like(self._loss)
        done = trainer.state.global_step + 1
        ranks = self._assignment or deal(self._pacer.begin_round()[1])
        self._assignment = ranks[comm.size :]
        for owner in (i for i, rank in enumerate(ranks[: comm.size]) if rank == comm.rank):
            batches = self._fetched if owner == comm.rank else self._batches_of(owner)
            for _try in self._pacer.tries(done):
                self._local_step(backward, model, batches)
        self._loop.runner.steps = done
        if not self._assignment:
            self._pacer.end_round()
        return self._loss

    def _batches_of(self, rank: int) -> list[Any]:
        batches, size, loader = self._sampler.indices, self._loop.comm.size, self._loader
        # Accelerate fills an epoch's last step up from its beginning, too.
        rows = range(self._position, self._position + len(self._fetched))
        indices = [batches[(row * size + rank) % len(batches)] for row in rows]
        return [loader.collate_fn([loader.dataset[i] for i in batch]) for batch in indices]

    def _local_step(self, backward: Any, model: Any, batches: list[Any]) -> None:
        trainer = self._trainer
        _, num_items = self._get_batches(iter(batches), len(batches), trainer.args.device)
        self._loss = torch.stack([backward(model, x, num_items) for x in batches]).sum()
        self._norm = self._clip(model.parameters(), trainer.args.max_grad_norm or float("inf"))
        self._step()
        self._loop.optimizer.zero_grad()
