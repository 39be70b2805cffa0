"""The Trainers whose evaluations are shared: those that train, or have trained, in this run."""

from __future__ import annotations

import weakref
from collections import defaultdict
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Any

import torch
from torch.utils.data import DataLoader

from thinwire._base.patching import Patch, patch, this_thread
from thinwire.share._evaluation.loop import Experience, SharedLoop
from thinwire.share._pool.replicas import Replicas
from thinwire.share._script.state import State


@dataclass
class _Trained:
    """What lasts from one of a Trainer's evaluations to the next. It keeps no Trainer alive.

    Attributes:
        reading: The seconds that reading the model's state has taken.
        dtypes: The types of the model's weights in the training.
        thread: The one that trains, to which the joiners' connections belong.
    """

    replicas: Replicas
    reading: float
    dtypes: set[torch.dtype]
    thread: tuple[int, int] = field(default_factory=this_thread)
    experiences: dict[str, Experience] = field(default_factory=lambda: defaultdict(Experience))


class Evaluations:
    """Hands each evaluation of such a Trainer to a `SharedLoop`, also after `train` has returned.

    Joiners stop at the script's first training step, so they have no other Trainer's model.
    """

    def __init__(self) -> None:
        self._trained: dict[int, _Trained] = {}
        self._is_running = False

    def add(self, trainer: Any, replicas: Replicas, state: State) -> None:
        """Note a training's first step."""
        weakref.finalize(trainer, self._trained.pop, id(trainer), None)
        self._trained[id(trainer)] = _Trained(replicas, state.seconds, _dtypes_of(trainer))

    def watching(self, trainer_class: type) -> Patch:
        """Share evaluations, until the patch is undone. A subclass's own loop stays as it is."""
        return patch("transformers.Trainer.evaluation_loop", self._loop, on=trainer_class)

    def _loop(
        self, plain: Callable[..., Any], trainer: Any, dataloader: Any, *args: Any, **kwargs: Any
    ) -> Any:
        def run(loader: Any) -> Any:
            return plain(trainer, loader, *args, **kwargs)

        trained = self._trained.get(id(trainer))
        if trained is None or trained.thread != this_thread() or self._is_running:
            return run(dataloader)
        pool = trained.replicas.pool
        if trainer.is_in_train:  # a callback's `model.train()` would hide it from the next step
            pool.scheduler.note_evaluation()
        # Another kind of loader may reuse its buffers, so it can't be read ahead.
        if not isinstance(dataloader, DataLoader) or not _is_as_trained(trainer, trained):
            return run(dataloader)
        experience_of = trained.experiences.__getitem__
        loop = SharedLoop(trainer, trained.replicas, dataloader, trained.reading, experience_of)
        self._is_running = True
        try:
            return loop.run(run)
        finally:
            self._is_running = False


def _dtypes_of(trainer: Any) -> set[torch.dtype]:
    return {param.dtype for param in trainer.model.parameters()}


def _is_as_trained(trainer: Any, trained: _Trained) -> bool:
    """Joiners keep the types in which they have loaded the weights."""
    args = trainer.args
    types = {torch.float16: args.fp16_full_eval, torch.bfloat16: args.bf16_full_eval}
    if not trainer.is_in_train and any(x and trained.dtypes != {t} for t, x in types.items()):
        return False
    return _dtypes_of(trainer) == trained.dtypes
