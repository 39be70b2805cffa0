"""How a method's state gets into a framework's checkpoint, and back.

A checkpoint that is a folder (Trainer, Accelerate) gets a file from each rank, so nothing crosses
the link. One that is a single file (Lightning, Fabric) gets all ranks' states from rank 0. A plain
DDP script saves what it likes, but always its optimizer: that state dict carries the rank's.
"""

from __future__ import annotations

import contextlib
import os
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import torch
import torch.distributed as dist
from torch import nn
from torch.optim import Optimizer

from thinwire._base.observing import tell
from thinwire._base.torch_internals import tree_map_only
from thinwire.checkpoints._files import read_file, write_file
from thinwire.loop._ddp_base import AbstractHook, Part
from thinwire.loop._wrappers import alive, asked_by_thinwire, replaced

KEY = "thinwire"


def part_file(folder: str | os.PathLike[str], rank: int) -> Path:
    """Where a rank's state lies in a checkpoint's folder."""
    return Path(folder, f"thinwire_{rank}.pt")


def write_part(hook: AbstractHook, folder: str | os.PathLike[str]) -> None:
    """Add this rank's state to a checkpoint's folder."""
    part = hook.part()
    if part is not None:
        Path(folder).mkdir(parents=True, exist_ok=True)
        write_file(part_file(folder, hook.comm.rank), {"part": part})


def read_parts(hook: AbstractHook, folder: str | os.PathLike[str]) -> dict[int, Part]:
    """This rank's state in a checkpoint's folder, or else rank 0's."""
    for rank in (hook.comm.rank, 0):
        if part_file(folder, rank).exists():
            return {rank: read_file(part_file(folder, rank))["part"]}
    return {}


def gather_parts(hook: AbstractHook) -> dict[int, Part]:
    """All ranks' states, on rank 0. All ranks call. Blocks.

    They go by the framework's process group, which also serves saves after the training's end.
    """
    own = hook.part()
    if own is None:
        return {}
    comm = hook.comm
    sent = None
    if comm.rank:
        lean = [state | {"alike": {}} for state in own["state"]]
        sent = own | {"state": tree_map_only(torch.Tensor, torch.Tensor.cpu, lean)}
    parts: list[Any] = [None] * comm.size
    if comm.simulated:
        dist.all_gather_object(parts, sent)
    else:
        dist.gather_object(sent, None if comm.rank else parts)
    return {} if comm.rank else dict(enumerate([own, *parts[1:]]))


class ScriptCheckpoints:
    """Carries a hook's state in the checkpoints of a script that owns its loop.

    Args:
        hook: whose state.
        wrapped: the model as Accelerate, Fabric or the script has wrapped it.
        optimizers: of the model; at least one.
    """

    def __init__(self, hook: AbstractHook, wrapped: nn.Module, optimizers: Sequence[Optimizer]):
        self._hook, self._optimizer = hook, optimizers[0]
        self._loaded: dict[int, Part] | None = None
        self._saving: dict[int, Part] | None = None
        self._trained = self._by_thinwire = False
        handles = [
            self._optimizer.register_state_dict_post_hook(self._embed),
            self._optimizer.register_load_state_dict_post_hook(self._on_load),
        ]
        for accelerator in alive("accelerate.accelerator", "Accelerator", hook.model):
            models = vars(accelerator).get("_models", ())
            if any(part is hook.model for model in models for part in model.modules()):
                handles.append(accelerator.register_save_state_pre_hook(self._write))
                handles.append(accelerator.register_load_state_pre_hook(self._read))
        for handle in handles:
            hook.undo.callback(handle.remove)
        strategy = vars(wrapped).get("_strategy")  # Fabric's
        if strategy is not None:
            self._save = strategy.save_checkpoint
            hook.undo.enter_context(replaced(strategy, save_checkpoint=self._save_gathered))

    def _write(self, models: Any, weights: Any, folder: str) -> None:
        write_part(self._hook, folder)
        self._saving = {}

    def _read(self, models: Any, folder: str) -> None:
        self._loaded = read_parts(self._hook, folder)

    def _save_gathered(self, *args: Any, **kwargs: Any) -> None:
        with self._hook.shared(), contextlib.ExitStack() as undo:
            self._saving = gather_parts(self._hook)
            undo.callback(setattr, self, "_saving", None)
            self._save(*args, **kwargs)

    def _embed(self, optimizer: Optimizer, state: dict[str, Any]) -> None:
        """In the first parameter group, whose keys `load_state_dict` keeps: so it doesn't matter
        whether a script loads before or after its `ddp_hook`."""
        if self._trained and not asked_by_thinwire():
            parts, self._saving = self._saving, None
            if parts is None:
                parts = {self._hook.comm.rank: self._hook.part()}
            if parts:
                state["param_groups"][0].setdefault(KEY, parts)

    def _on_load(self, optimizer: Optimizer) -> None:
        self._by_thinwire = asked_by_thinwire()

    def before_training(self) -> None:
        """Resume from what was loaded since the last step: by now the model is loaded, too."""
        parts = self._optimizer.param_groups[0].pop(KEY, self._loaded)
        lacks = not (self._trained or self._by_thinwire) and self._optimizer.state
        self._loaded, self._trained = None, True
        if parts is not None:
            self._hook.resume(parts)
        elif lacks and self._hook.comm.rank == 0:
            tell(
                f"the optimizer has a state, but {type(self._hook.method).__name__} starts without "
                "one. If this run resumes, load its checkpoint after tw.ddp_hook()"
            )
