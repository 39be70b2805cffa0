"""`ThinwireCallback`: has a Trainer train by a method."""

from __future__ import annotations

import contextlib
import copy
import functools
import math
import warnings
from collections.abc import Callable
from pathlib import Path
from typing import Any

from thinwire._base.patching import substitute, unpatched
from thinwire._process_groups import watch_process_groups
from thinwire.errors import InputError
from thinwire.integrations.transformers import _checkpoints as checkpoints
from thinwire.integrations.transformers import _internals as internals
from thinwire.integrations.transformers._batches import batch_settings, check_batches
from thinwire.integrations.transformers._evaluation import AVERAGE_TOKENS, evaluate, predict
from thinwire.integrations.transformers._paced import PacedTrainer, step_obstacle
from thinwire.integrations.transformers._steps import TrainerSteps
from thinwire.loop.interface import (
    AbstractHook,
    Control,
    HookSettings,
    LoopHook,
    Schedule,
    alive,
    ddp_in,
    end_with_one_model,
    read_parts,
    tell_of_equal_steps,
    tell_schedule,
    unless_stale,
    write_part,
)
from thinwire.loop.launch import current_launch
from thinwire.methods import Method
from thinwire.units import format_size

try:
    import accelerate  # noqa: F401
    from transformers import TrainerCallback, __version__
except ImportError as error:
    raise ImportError("thinwire's callback needs: pip install 'transformers[torch]'") from error

_PREPARED = "_thinwire_prepared"


class ThinwireCallback(TrainerCallback):
    """Has a Trainer train by a method, in place of DDP's all-reduce.

        Trainer(model, args, train_dataset=data, callbacks=[ThinwireCallback()])

    The Trainer evaluates and saves one model that all ranks share, and its checkpoints carry the
    method's state. Weights that are equal on all hosts are never sent. In one process it changes
    nothing.

    Args:
        method: "auto" or another method, as for `tw.ddp_hook`. The default is "auto". A
            launcher's `--method` takes its place.
        deadline: seconds that a wait for another rank may take.
        interface: name or address of the network to use.
        settings: the method's own, such as `every=20`.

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
            self._events = _RankEvents(self, HookSettings.of(method, **arguments))
            watch_process_groups(interface)

    @property
    def hook(self) -> AbstractHook | None:
        """The hook of the last training; None before the first, and in a served run."""
        return self._events.hook if isinstance(self._events, _RankEvents) else None


def _forwarding(event: str) -> Callable[..., Any]:
    def method(self: ThinwireCallback, args: Any, state: Any, control: Any, **kwargs: Any) -> Any:
        return getattr(self._events, event)(args, state, control, **kwargs)

    return method


for _event in vars(TrainerCallback):
    if _event.startswith("on_"):
        setattr(ThinwireCallback, _event, _forwarding(_event))


class _RankEvents(TrainerCallback):
    """What a `ThinwireCallback` does at the Trainer's events, in a rank of a distributed run."""

    def __init__(self, callback: ThinwireCallback, settings: HookSettings):
        self._callback, self._settings = callback, settings
        self.hook: AbstractHook | None = None
        self._paced: PacedTrainer | None = None
        self._steps: TrainerSteps | None = None
        self._sharing = contextlib.ExitStack()
        # `add_callback` tells a callback nothing before the model is wrapped.
        for trainer in alive("transformers.trainer", "Trainer", frozen=True):
            _prepare(trainer)

    def on_init_end(self, args: Any, state: Any, control: Any, **kwargs: Any) -> None:
        """Prepare the Trainer for what happens before and after the training."""
        _prepare(internals.caller()["self"])

    def on_train_begin(self, args: Any, state: Any, control: Any, **kwargs: Any) -> None:
        """Start the method on the model that the Trainer has just wrapped, or resume it."""
        trainer, checkpoint, self._folder = internals.begin_training(self._callback)
        self._sharing.close()
        if self.hook is not None:  # the Trainer tells callbacks of no exception
            self.hook.leave(InputError("the Trainer has started again after an error"))
        wrapped = trainer.model_wrapped if ddp_in(trainer.model_wrapped) else trainer.model
        hook = self.hook = self._settings.begin(wrapped, [trainer.optimizer])
        self._paced = None
        loader = kwargs["train_dataloader"]
        own = [state.global_step, batch_settings(trainer, loader)]
        reports = Control(hook.comm).share(own, "first step")
        check_batches([settings for _, settings in reports])
        steps = [step for step, _ in reports]
        if len(set(steps)) > 1:
            raise InputError(
                f"the ranks resume at different steps, by rank: {steps}. Name the same checkpoint "
                "on all ranks, or pass resume_from_checkpoint=True for the newest"
            )
        schedule = Schedule(
            loader=loader,
            passes=args.gradient_accumulation_steps,
            steps=state.max_steps,
            fixed_steps=args.max_steps > 0,
        )
        tell_schedule(schedule)
        if checkpoint and state.global_step:
            hook = self.hook = _resume(trainer, hook, Path(checkpoint), loader)
        if hook.comm.size > 1 and not hook.comm.rank:
            _warn_of_broadcast(trainer)
            _warn_of_double_division(trainer)
        periods = _eval_save_periods(args, state, loader)
        hook.expect(state.max_steps)
        obstacle = step_obstacle(loader)
        hook.division.keep_steps_equal(obstacle)
        auto = bool(hook.loops) and hook.loops[0].chooser is not None
        if auto or not hook.method.traits.lockstep:  # or local steps would wait for token counts
            hook.undo.callback(substitute(AVERAGE_TOKENS, False, on=args))
        may_deal = (auto or hook.method.follows_speed) and obstacle is None
        may_deal = may_deal and not current_launch().fixes_shares
        self._steps = TrainerSteps(trainer, hook, may_deal)
        if isinstance(hook, LoopHook) and (hook.method.paced or may_deal):
            self._paced = PacedTrainer(
                trainer, hook, loader, periods + self._steps.gather_periods()
            )
        elif obstacle and hook.method.follows_speed and not hook.comm.rank:
            tell_of_equal_steps(hook.method, obstacle.reason)
        if args.eval_on_start:
            self._sharing.enter_context(hook.shared())

    def on_step_begin(self, args: Any, state: Any, control: Any, **kwargs: Any) -> None:
        """Give each rank its own model back, and have backward write into the flat vector."""
        self._sharing.close()
        if self._steps is not None:
            self._steps.end_log()
        for loop in self.hook.loops if self.hook and not self.hook.closed else ():
            # The Trainer calls the model's `zero_grad`, after which backward allocates anew.
            if all(param.grad is None for param in loop.flat.params):
                loop.optimizer.zero_grad()

    def on_step_end(self, args: Any, state: Any, control: Any, **kwargs: Any) -> None:
        """Give all ranks one model if the Trainer is about to evaluate, save or stop."""
        if self._paced is not None:
            self._paced.take_over()
        if control.should_training_stop:
            self._close(keep_state=control.should_save or args.save_strategy != "no")
        elif self.hook is not None and (control.should_evaluate or control.should_save):
            if control.should_evaluate and hasattr(kwargs.get("optimizer"), "eval"):
                kwargs["optimizer"].eval()  # a schedule-free one: its weights for evaluating count
            self._sharing.enter_context(self.hook.shared())
        if self._steps is not None and control.should_log:
            self._steps.begin_log(meeting=control.should_evaluate or control.should_save)

    def on_epoch_end(self, args: Any, state: Any, control: Any, **kwargs: Any) -> None:
        """As after a step."""
        self.on_step_end(args, state, control, **kwargs)

    def on_save(self, args: Any, state: Any, control: Any, **kwargs: Any) -> None:
        """Add this rank's state to the checkpoint."""
        if self.hook is not None and not args.save_only_model:
            write_part(self.hook, self._folder / f"checkpoint-{state.global_step}")
            if not args.should_save and args.local_process_index == 0:
                checkpoints.remove_orphans(self._folder, args.save_total_limit)

    def on_log(self, args: Any, state: Any, control: Any, **kwargs: Any) -> None:
        """Put the Trainer's evaluation loss into thinwire's record."""
        logs = kwargs.get("logs") or {}
        if self._steps is not None:
            self._steps.end_log()
        loss_key = next((k for k in logs if k.startswith("eval_") and k.endswith("_loss")), None)
        # With include_num_input_tokens_seen, every log has a "train_runtime".
        if "train_runtime" in logs and "train_loss" in logs:  # just before the best model is loaded
            self._close()
        elif self.hook is not None and loss_key:
            loss = logs.get("eval_loss", logs[loss_key])
            self.hook.log({"loss": loss, "accuracy": math.nan})

    def on_train_end(self, args: Any, state: Any, control: Any, **kwargs: Any) -> None:
        """Say goodbye to the other ranks, and check that all of them end with one model."""
        self._close()
        if self.hook is not None and self.hook.comm.size > 1:
            end_with_one_model(self.hook.model)

    def _close(self, keep_state: bool = False) -> None:
        self._sharing.close()
        if self._paced is not None:
            self._paced.leave()
        if self.hook is not None:
            self.hook.close(keep_state=keep_state)


def _eval_save_periods(args: Any, state: Any, loader: Any) -> list[int]:
    """Steps between the Trainer's evaluations, and between its checkpoints, where it has them."""
    epoch = internals.steps_per_epoch(args, loader)
    kinds = (args.eval_strategy, state.eval_steps), (args.save_strategy, state.save_steps)
    periods = (steps if how == "steps" else epoch * (how == "epoch") for how, steps in kinds)
    return [int(period) for period in periods if period]


def _resume(trainer: Any, hook: AbstractHook, checkpoint: Path, loader: Any) -> AbstractHook:
    parts = unless_stale(hook, read_parts(hook, checkpoint))
    hook = HookSettings.resume(hook, parts, trainer.state.global_step)
    checkpoints.report_shifted_epoch(trainer, loader)
    return hook


def _prepare(trainer: Any) -> None:
    """Change what a Trainer does outside its callbacks' reach, whenever it has our callback."""
    if "callback_handler" not in vars(trainer) or _PREPARED in vars(trainer):
        return
    vars(trainer)[_PREPARED] = True
    _skip_initial_broadcast(trainer)
    internals.wrap_train(trainer, functools.partial(_if_enabled, checkpoints.train_from_agreed))
    arounds = {"prediction_step": predict, "evaluation_loop": evaluate, "save_model": _save}
    for name, around in arounds.items():
        internals.wrap(trainer, name, functools.partial(_if_enabled, around, trainer))


def _if_enabled(around: Any, trainer: Any, plain: Any, /, *args: Any, **kwargs: Any) -> Any:
    return around(trainer, plain, *args, **kwargs) if _enabled(trainer) else plain(*args, **kwargs)


def _enabled(trainer: Any) -> bool:
    return any(isinstance(x, ThinwireCallback) for x in trainer.callback_handler.callbacks)


def _save(trainer: Any, save: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
    """Honour `save_on_each_node`. Some versions of `save_pretrained` write on rank 0 only."""
    with contextlib.ExitStack() as undo:
        undo.enter_context(unpatched(trainer.args))  # they are stored beside the model
        for module in trainer.model.modules() if trainer.args.save_on_each_node else ():
            if hasattr(type(module), "should_save_on_this_rank"):
                target = "transformers.PreTrainedModel.should_save_on_this_rank"
                undo.callback(substitute(target, bool, on=module))
        return save(*args, **kwargs)


def _warn_of_broadcast(trainer: Any) -> None:
    launch = current_launch()
    if launch.method or launch.default:  # the launcher has replaced DDP's broadcast itself
        return
    if "to_kwargs" not in getattr(trainer.accelerator.ddp_handler, "__dict__", ()):
        size = format_size(sum(param.nbytes for param in trainer.model.parameters()))
        warnings.warn(
            f"thinwire: with transformers {__version__}, DDP sends the whole model ({size}) to "
            "every rank at each start, frozen weights too. With 5.5.4 or later, or under "
            "`thinwire run`, only weights that differ are sent",
            stacklevel=2,
        )


def _warn_of_double_division(trainer: Any) -> None:
    """The Trainer divides the loss by the number of batches, so Accelerate must not."""
    if (batches := trainer.accelerator.gradient_accumulation_steps) > 1:
        warnings.warn(
            f"thinwire: the Trainer of transformers {__version__} divides gradients by "
            f"gradient_accumulation_steps twice, with or without thinwire, so they are {batches} "
            "times too small. Version 5.5.4 has the fix",
            stacklevel=2,
        )


def _skip_initial_broadcast(trainer: Any) -> None:
    """Have a Trainer build DDP with `init_sync=False` whenever it has our callback."""
    handler = getattr(vars(trainer).get("accelerator"), "ddp_handler", None)
    if handler is None:
        return

    def to_kwargs() -> dict[str, Any]:
        plain = copy.copy(handler)
        del plain.to_kwargs  # Accelerate passes on all its attributes
        return plain.to_kwargs() | ({"init_sync": False} if _enabled(trainer) else {})

    substitute("accelerate.DistributedDataParallelKwargs.to_kwargs", to_kwargs, on=handler)
