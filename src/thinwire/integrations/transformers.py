"""For the Trainer of Hugging Face's transformers, and so for TRL and PEFT."""

from __future__ import annotations

import contextlib
import inspect
import json
import math
import os
from collections.abc import Callable
from pathlib import Path
from typing import Any

from thinwire.errors import InputError
from thinwire.integrations._paced_trainer import PacedTrainer, pacing_hint
from thinwire.loop._ddp_base import AbstractHook
from thinwire.loop._ddp_checkpoints import part_file, read_parts, write_part
from thinwire.loop._ddp_loop import LoopHook
from thinwire.loop._talk import Talk
from thinwire.loop._wrappers import alive, ddp_in, replaced
from thinwire.loop.ddp import HookSettings
from thinwire.loop.launch import current_launch
from thinwire.methods import Method

try:
    from accelerate import PartialState
    from accelerate.utils import gather_object
    from transformers import Trainer, TrainerCallback
except ImportError as error:
    raise ImportError("thinwire's callback needs: pip install 'transformers[torch]'") from error

__all__ = ["ThinwireCallback", "last_checkpoint"]


class ThinwireCallback(TrainerCallback):
    """Has a Trainer train by a method, in place of DDP's all-reduce.

        Trainer(model, args, train_dataset=data, callbacks=[ThinwireCallback(method="auto")])

    The Trainer evaluates and saves one model that all ranks share, and its checkpoints carry the
    method's state. Weights that are equal on all hosts are never sent. In one process it changes
    nothing.

    Args:
        method: "auto" or another method, as for `tw.ddp_hook`. The default is "gtopk", and
            "auto" under `thinwire serve`. A launcher's `--method` takes its place.
        deadline: seconds that a wait for another rank may take.
        interface: name or address of the network to use.
        settings: of the method.

    Raises:
        InputError: an unknown method or setting.
    """

    def __init__(
        self,
        *,
        method: str | Method | None = None,
        deadline: float = 300.0,
        interface: str | None = None,
        **settings: Any,
    ):
        arguments = {"deadline": deadline, "interface": interface, **settings}
        if (role := current_launch().role) is not None:
            self._events = role.trainer_events(self, {"method": method or "auto", **arguments})
        else:
            self._events = _RankEvents(self, HookSettings.of(method or "gtopk", **arguments))

    @property
    def hook(self) -> AbstractHook | None:
        """The hook of the last training; None before the first, and in a served run."""
        return self._events.hook if isinstance(self._events, _RankEvents) else None


def _passed_on(event: str) -> Callable[..., Any]:
    def method(self: ThinwireCallback, *args: Any, **kwargs: Any) -> Any:
        return getattr(self._events, event)(*args, **kwargs)

    return method


for _event in vars(TrainerCallback):
    if _event.startswith("on_"):
        setattr(ThinwireCallback, _event, _passed_on(_event))


class _RankEvents(TrainerCallback):
    """What a `ThinwireCallback` does at the Trainer's events, in a rank of a distributed run."""

    def __init__(self, callback: ThinwireCallback, settings: HookSettings):
        self._callback, self._settings = callback, settings
        self.hook: AbstractHook | None = None
        self._paced: PacedTrainer | None = None
        self._sharing = contextlib.ExitStack()
        # `add_callback` tells a callback nothing before the model is wrapped.
        for trainer in alive("transformers.trainer", "Trainer"):
            _spare_broadcast(trainer)

    def on_init_end(self, args: Any, state: Any, control: Any, **kwargs: Any) -> None:
        """Keep DDP from broadcasting the model: digests are compared instead."""
        _spare_broadcast(_caller()["self"])

    def on_train_begin(self, args: Any, state: Any, control: Any, **kwargs: Any) -> None:
        """Start the method on the model that the Trainer has just wrapped, or resume it."""
        caller = _caller()
        trainer, checkpoint = caller["self"], caller.get("resume_from_checkpoint")
        self._sharing.close()
        if self.hook is not None:  # the Trainer tells callbacks of no exception
            self.hook.leave(InputError("the Trainer has started again after an error"))
        wrapped = trainer.model_wrapped if ddp_in(trainer.model_wrapped) else trainer.model
        hook = self.hook = self._settings.begin(wrapped, [trainer.optimizer])
        self._paced, self._folder = None, Path(trainer._get_output_dir(caller.get("trial")))
        # Last, to see what the others have asked for.
        handler, ours = trainer.callback_handler, self._callback
        handler.callbacks = [*(each for each in handler.callbacks if each is not ours), ours]
        steps = Talk(hook.comm).share(state.global_step, "first step")
        if len(set(steps)) > 1:
            raise InputError(
                f"the ranks resume at different steps, by rank: {steps}. Pass "
                "resume_from_checkpoint=last_checkpoint(args.output_dir), from "
                "thinwire.integrations.transformers; hosts with folders of their own also need "
                "save_on_each_node=True"
            )
        if checkpoint and state.global_step:
            hook.resume(read_parts(hook, checkpoint), state.global_step)
        loader = kwargs["train_dataloader"]
        hook.expect(state.max_steps, pacing_hint(loader))
        auto = bool(hook.loops) and hook.loops[0].chooser is not None
        if auto or not hook.method.traits.lockstep:  # or local steps would wait for token counts
            hook.undo.enter_context(replaced(args, average_tokens_across_devices=False))
        _log_losses(trainer, hook)
        if isinstance(hook, LoopHook) and (hook.method.paced or (auto and not pacing_hint(loader))):
            self._paced = PacedTrainer(trainer, hook, loader)
        if args.eval_on_start:
            self._sharing.enter_context(hook.shared())

    def on_step_begin(self, args: Any, state: Any, control: Any, **kwargs: Any) -> None:
        """Give each rank its own model back."""
        self._sharing.close()

    def on_step_end(self, args: Any, state: Any, control: Any, **kwargs: Any) -> None:
        """Give all ranks one model if the Trainer is about to evaluate, save or stop."""
        if self._paced is not None:
            self._paced.take_over()
        if control.should_training_stop:
            self._close(keep_state=control.should_save or args.save_strategy != "no")
        elif self.hook is not None and (control.should_evaluate or control.should_save):
            self._sharing.enter_context(self.hook.shared())

    def on_epoch_end(self, args: Any, state: Any, control: Any, **kwargs: Any) -> None:
        """As after a step."""
        self.on_step_end(args, state, control)

    def on_save(self, args: Any, state: Any, control: Any, **kwargs: Any) -> None:
        """Add this rank's state to the checkpoint."""
        if self.hook is not None and not args.save_only_model:
            write_part(self.hook, self._folder / f"checkpoint-{state.global_step}")
            if not args.should_save and args.local_process_index == 0:
                _remove_orphans(self._folder, args.save_total_limit)

    def on_log(self, args: Any, state: Any, control: Any, **kwargs: Any) -> None:
        """Put the Trainer's evaluation loss into thinwire's record."""
        logs = kwargs.get("logs") or {}
        tested = next((k for k in logs if k.startswith("eval_") and k.endswith("_loss")), None)
        if "train_runtime" in logs:  # the last event before the best model is loaded
            self._close()
        elif self.hook is not None and tested:
            loss = logs.get("eval_loss", logs[tested])
            self.hook.log({"loss": loss, "accuracy": math.nan})

    def on_train_end(self, args: Any, state: Any, control: Any, **kwargs: Any) -> None:
        """Say goodbye to the other ranks."""
        self._close()

    def _close(self, keep_state: bool = False) -> None:
        self._sharing.close()
        if self._paced is not None:
            self._paced.leave()
        if self.hook is not None:
            self.hook.close(keep_state=keep_state)


def last_checkpoint(folder: str | os.PathLike[str]) -> str | None:
    """The newest checkpoint that is whole on every host, for `resume_from_checkpoint`. A host that
    was killed may have only half of the last one. All ranks call, after `TrainingArguments`.

    Returns:
        Its path; None where no host has one.

    Raises:
        InputError: the hosts have checkpoints, but none in common.
    """
    rank, found = PartialState().process_index, _checkpoints(Path(folder))
    whole = [step for step, path in found.items() if _has_trainer_state(path)]
    # A rank's own state is written last.
    told = gather_object([(whole, [s for s in whole if part_file(found[s], rank).exists()])])
    common, exact = (set.intersection(*(set(each[i]) for each in told)) for i in (0, 1))
    if not common and any(steps for steps, _ in told):
        raise InputError(
            f"{folder}: the ranks have no checkpoint in common; their steps are "
            f"{[steps for steps, _ in told]}. Copy one to every host, or remove them to start "
            "over. Hosts with folders of their own need save_on_each_node=True"
        )
    return str(found[max(exact.intersection(sorted(common)[-2:]) or common)]) if common else None


def _checkpoints(folder: Path) -> dict[int, Path]:
    paths = {path.name.removeprefix("checkpoint-"): path for path in folder.glob("checkpoint-*")}
    return dict(sorted((int(step), path) for step, path in paths.items() if step.isdecimal()))


def _has_trainer_state(checkpoint: Path) -> bool:
    try:
        return bool(json.loads((checkpoint / "trainer_state.json").read_bytes()))
    except (OSError, ValueError):
        return False


def _remove_orphans(folder: Path, keep: int | None) -> None:
    """On a host where the Trainer neither saves nor removes checkpoints, remove our old files."""
    for old in list(_checkpoints(folder).values())[:-keep] if keep else ():
        if not _has_trainer_state(old):
            for file in old.glob("thinwire_*.pt"):
                file.unlink(missing_ok=True)


def _log_losses(trainer: Any, hook: AbstractHook) -> None:
    """Give the record and the method each batch's loss; callbacks get it only now and then."""
    plain = trainer.training_step

    def training_step(*args: Any, **kwargs: Any) -> Any:
        loss = plain(*args, **kwargs)
        hook.log({"loss": loss * trainer.current_gradient_accumulation_steps})
        return loss

    hook.undo.enter_context(replaced(trainer, training_step=training_step))


def _spare_broadcast(trainer: Any) -> None:
    """Have a Trainer build DDP with `init_sync=False` whenever it has our callback."""
    handler = getattr(vars(trainer).get("accelerator"), "ddp_handler", None)
    if handler is None or "callback_handler" not in vars(trainer):
        return

    def to_kwargs() -> dict[str, Any]:
        with replaced(handler, to_kwargs=None):  # Accelerate passes on all its attributes
            del handler.to_kwargs
            plain = handler.to_kwargs()
        ours = any(isinstance(c, ThinwireCallback) for c in trainer.callback_handler.callbacks)
        return plain | ({"init_sync": False} if ours else {})

    handler.to_kwargs = to_kwargs


def _caller() -> dict[str, Any]:
    """The variables of the Trainer's method that is calling: callbacks aren't given the Trainer,
    its wrapped model, or the checkpoint that it resumes from."""
    frame = inspect.currentframe()
    while frame is not None:
        if isinstance(frame.f_locals.get("self"), Trainer):
            return dict(frame.f_locals)
        frame = frame.f_back
    raise InputError("ThinwireCallback works in the callbacks of a Trainer only")
