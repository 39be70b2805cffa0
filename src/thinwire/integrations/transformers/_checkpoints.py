"""The checkpoints of Transformers' Trainer on hosts that share no folder."""

from __future__ import annotations

import functools
import math
import os
from collections.abc import Callable, Mapping
from pathlib import Path, PurePosixPath
from typing import Any

import torch

from thinwire._base.observing import tell
from thinwire.errors import InputError
from thinwire.integrations.transformers._internals import steps_per_epoch
from thinwire.loop.interface import (
    complete_folder,
    ddp_in,
    group_rank,
    is_complete,
    part_name,
    readable_files,
    share,
)

STATE_FILE = "trainer_state.json"

_WEIGHTS = {
    "model.safetensors", "model.safetensors.index.json", "adapter_model.safetensors",
    "pytorch_model.bin", "pytorch_model.bin.index.json", "adapter_model.bin",
}  # fmt: skip
"""The Trainer loads one of these, from the checkpoint's folder or from an adapter's below it."""


def last_checkpoint(folder: str | os.PathLike[str]) -> str | None:
    """The newest checkpoint that a run can resume from, for `resume_from_checkpoint`.

    A host that was killed may have only half of the last one, and without `save_on_each_node` only
    rank 0 writes the model. A host that lacks files of the checkpoint gets them from one that has
    them. All ranks call, after `TrainingArguments`.

    Returns:
        Its path; None where no host has one.

    Raises:
        InputError: checkpoints were completed, but no host can read the weights of any.
    """
    files = {step: readable_files(path) for step, path in checkpoints_in(Path(folder)).items()}
    whole = sorted(set().union(*share({s for s in files if _resumable(files[s])})))
    if not whole:
        if saved := sorted(set().union(*share({s for s in files if STATE_FILE in files[s]}))):
            raise InputError(
                f"{folder}: no host can read the weights of the checkpoints at steps {saved}. "
                "Restore one of them, or remove them to start over"
            )
        return None
    # A rank's own state is written last, and only with all of them does a run resume exactly.
    with_state = {step for step in whole[-2:] if part_name(group_rank()) in files.get(step, ())}
    exact = set.intersection(*share(with_state))
    path = Path(folder, f"checkpoint-{max(exact or whole)}")
    complete_folder(path, _resumable)
    return str(path)


def train_from_agreed(trainer: Any, train: Callable[..., Any], checkpoint: Any) -> Any:
    """Call a Trainer's `train` so that all ranks resume from one checkpoint that each host has."""
    if trainer.args.world_size > 1 and not ddp_in(trainer.model_wrapped):
        # After an `evaluate` or `predict`, Accelerate takes the model for prepared and would never
        # wrap it in DDP.
        vars(trainer.model).pop("_is_accelerate_prepared", None)
        trainer.model_wrapped = trainer.model
    _load_onto_numbered_cpus()
    return train(_agreed_checkpoint(trainer.args.output_dir, checkpoint))


@functools.cache
def _load_onto_numbered_cpus() -> None:
    """With several ranks, transformers 5.15 and earlier load the optimizer onto the device "cpu:0",
    which `torch.load` doesn't know."""
    torch.serialization.register_package(
        11,  # after torch's own entry for "cpu"
        lambda storage: None,
        lambda storage, location: storage if location.startswith("cpu:") else None,
    )


def _agreed_checkpoint(output_dir: str, asked: Any) -> Any:
    """What `Trainer.train` is to resume from, after every host has got it. All ranks call. Blocks.

    Args:
        output_dir: the folder in which the Trainer saves its checkpoints.
        asked: this rank's `resume_from_checkpoint`. Scripts find it by `get_last_checkpoint`, which
            gives each host its newest folder, whatever is in it, or None.
    """
    path = Path(asked) if isinstance(asked, str | os.PathLike) else None
    is_last = path is None or [path] == list(checkpoints_in(path.parent).values())[-1:]
    resumes, by_rank, newest = zip(*share((bool(asked), path and path.name, is_last)), strict=True)
    if len(resumes) == 1 or not any(resumes):
        return asked
    folder, names = path.parent if path else Path(output_dir), set(filter(None, by_rank))
    if len(names) == 1 and complete_folder(named := path or folder / min(names), _resumable):
        return str(named)
    if not all(newest):  # the ranks' steps are compared later
        return asked
    whole = last_checkpoint(folder)
    if whole and names and not group_rank():
        tell(f"{max(names)} is not whole on all hosts, so the run resumes from {whole}")
    return whole or asked


def is_whole(checkpoint: Path) -> bool:
    """Whether this host could resume from a checkpoint by itself."""
    return _resumable(readable_files(checkpoint))


def _resumable(files: Mapping[str, int]) -> bool:
    """The Trainer writes its state last."""
    return STATE_FILE in files and any(PurePosixPath(name).name in _WEIGHTS for name in files)


def checkpoints_in(folder: Path) -> dict[int, Path]:
    """By step, in ascending order."""
    paths = {path.name.removeprefix("checkpoint-"): path for path in folder.glob("checkpoint-*")}
    return dict(sorted((int(step), path) for step, path in paths.items() if step.isdecimal()))


def remove_orphans(folder: Path, keep: int | None) -> None:
    """On a host where the Trainer neither saves nor removes checkpoints, remove our old files."""
    for old in list(checkpoints_in(folder).values())[:-keep] if keep else ():
        if not is_complete(old / STATE_FILE):
            for file in old.glob("thinwire_*.pt"):
                file.unlink(missing_ok=True)


def report_shifted_epoch(trainer: Any, loader: Any) -> None:
    """Say what a resumed Trainer skips or repeats. It takes the checkpoint's steps for steps of
    today's size, as under DDP, also where the number of ranks or the batch has changed."""
    args, state = trainer.args, trainer.state
    if not (steps := steps_per_epoch(args, loader)):
        return
    # The last step of an epoch may have fewer batches than the others.
    epochs, done = divmod(state.global_step, steps)
    place = epochs + done * args.gradient_accumulation_steps / len(loader)
    if state.epoch is None or math.isclose(place, state.epoch, abs_tol=1e-6) or group_rank():
        return
    tell(
        f"the checkpoint had trained {state.epoch:.2f} epochs in its {state.global_step} steps, "
        f"but with {args.world_size} ranks and today's batch the Trainer resumes at epoch "
        f"{place:.2f}. It {'skips' if place > state.epoch else 'repeats'} "
        f"{abs(place - state.epoch):.2f} epochs. To keep the place in the data, keep the product "
        "of ranks, per_device_train_batch_size and gradient_accumulation_steps as it was"
    )
