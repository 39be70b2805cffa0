"""How thinwire gets inside Transformers' Trainer. No other file has a private name of it."""

from __future__ import annotations

import functools
import re
import sys
import warnings
from collections.abc import Callable, Container
from pathlib import Path
from typing import Any

from thinwire._base.patches import Row, register
from thinwire._base.patching import Patch, patch
from thinwire.errors import InputError
from thinwire.loop.interface import REMEDIES

SPLIT_METHODS = dict(
    save_weights="_save", save_checkpoint="_save_checkpoint", load_weights="_load_from_checkpoint",
    save_optimizer="_save_optimizer_and_scheduler", load_optimizer="_load_optimizer_and_scheduler",
    load_best="_load_best_model", make_loader="_get_dataloader", end_training="_finalize_training",
)  # fmt: skip
"""The private methods that a split model wraps, by their roles."""

_SPLIT = Row(
    "transformers.Trainer", " ".join(SPLIT_METHODS.values()), "to save and resume a split model"
)
_SERVE = Row("transformers.Trainer", "_run_epoch", "to keep the server from training")
register("In the ranks of a split model", _SPLIT)
register("Under `thinwire serve` and `join`", _SERVE)
REMEDIES["_maybe_log_save_evaluate"] = "Set logging_steps to {interval}"
REMEDIES["_track_num_input_tokens"] = 'Set include_num_input_tokens_seen="no"'


def wrap(trainer: Any, name: str, around: Callable[..., Any]) -> Patch:
    """Patch the method with this public name or this role, in one Trainer or with None in all."""
    return patch(f"transformers.Trainer.{SPLIT_METHODS.get(name, name)}", around, on=trainer)


def wrap_train(trainer: Any, around: Callable[..., Any]) -> None:
    """Make `train` call `around(trainer, train, checkpoint)`, whose `train` takes a checkpoint."""

    def wrapper(plain: Any, *args: Any, **kwargs: Any) -> Any:
        owner = trainer
        if owner is None:  # the class is patched, so the call begins with `self`
            owner, plain, args = args[0], functools.partial(plain, args[0]), args[1:]
        if args:
            return around(owner, lambda folder: plain(folder, *args[1:], **kwargs), args[0])
        asked = kwargs.pop("resume_from_checkpoint", None)

        def train(folder: Any) -> Any:  # a subclass may not know the keyword
            return plain(**kwargs | ({"resume_from_checkpoint": folder} if folder or asked else {}))

        return around(owner, train, asked)

    wrap(trainer, "train", wrapper)


def wrap_step(trainer: Any, around: Any = None, on_loss: Any = None) -> Patch:
    """Patch `training_step`. `on_loss` gets each batch's loss, which callbacks get only seldom."""

    def step(plain: Any, *args: Any, **kwargs: Any) -> Any:
        share = around(plain, *args, **kwargs) if around else plain(*args, **kwargs)
        if on_loss:
            on_loss(share * trainer.current_gradient_accumulation_steps)
        return share

    return wrap(trainer, "training_step", step)


def release() -> tuple[int, ...]:
    """The major and minor version of transformers."""
    return tuple(map(int, re.findall(r"\d+", sys.modules["transformers"].__version__)[:2]))


def _has(names: Container[str], name: str, loss: str) -> bool:
    """Whether the Trainer has a private name. If not, warn of what goes wrong without it."""
    if name not in names:
        warnings.warn(
            f"thinwire: the Trainer of transformers {sys.modules['transformers'].__version__} has "
            f"no {name}, so {loss}. Update thinwire, or install the release that it pins",
            stacklevel=3,
        )
    return name in names


def caller() -> dict[str, Any]:
    """The variables of the Trainer's method that is calling: callbacks aren't given the Trainer,
    its wrapped model, or the checkpoint that it resumes from."""
    from transformers import Trainer

    frame = sys._getframe(1)  # reading the own variables would make a cycle of this frame
    while frame is not None:
        if isinstance(frame.f_locals.get("self"), Trainer):
            return dict(frame.f_locals)
        frame = frame.f_back
    raise InputError("ThinwireCallback works in the callbacks of a Trainer only")


def begin_training(callback: Any) -> tuple[Any, Any, Path]:
    """In `on_train_begin`: return the Trainer, the checkpoint that it resumes, and its folder."""
    variables = caller()
    trainer, checkpoint = variables["self"], variables.get("resume_from_checkpoint")
    handler = trainer.callback_handler  # ours goes last, to see what the others have asked for
    handler.callbacks = [*(other for other in handler.callbacks if other is not callback), callback]
    _has(variables, "resume_from_checkpoint", "a resumed run starts the method anew")
    if _has(dir(trainer), "_get_output_dir", "the method's state is saved in output_dir itself"):
        return trainer, checkpoint, Path(trainer._get_output_dir(variables.get("trial")))
    return trainer, checkpoint, Path(trainer.args.output_dir)


def steps_per_epoch(args: Any, loader: Any) -> int:
    """Return 0 for a stream."""
    try:
        return -(-len(loader) // args.gradient_accumulation_steps)
    except TypeError:
        return 0


def skip_epochs(trainer: Any) -> Patch:
    """Keep a Trainer from taking any step."""
    return wrap(trainer, "_run_epoch", lambda *_, **__: None)


def set_mean_loss(trainer: Any, loss: float) -> None:
    """The server's Trainer has taken no step; it divides this sum by the run's steps."""
    if _has(vars(trainer), "_total_loss_scalar", "the server reports a wrong train_loss"):
        trainer._total_loss_scalar = loss * trainer.state.max_steps


def jump_to_step(trainer: Any, step: int) -> None:
    """The Trainer divides its losses by differences of steps, which must stay this worker's."""
    names = ["_globalstep_last_logged"]
    if "_initial_global_step" in vars(trainer) or release() >= (5, 27):  # 5.15 does without it
        names.append("_initial_global_step")
    for name in names:
        if _has(vars(trainer), name, "this worker logs wrong losses"):
            vars(trainer)[name] += step - trainer.state.global_step
    trainer.state.global_step = step


def set_only_device(args: Any, device: Any) -> None:
    """Give TrainingArguments one device, whatever others the machine has."""
    args.distributed_state.device = device
    for name, value in ("_setup_devices", device), ("_n_gpu", 1):
        if _has(dir(args), name, "a rank may use other GPUs than its own"):
            vars(args)[name] = value


def divides_whole_batches(loader: Any) -> bool:
    """Whether Accelerate gives each rank whole batches of a loader, which it takes by index."""
    from accelerate.data_loader import BatchSamplerShard

    shard = getattr(loader, "batch_sampler", None)
    return isinstance(shard, BatchSamplerShard) and not shard.split_batches
