"""`ThinwireCallback` under `serve` and `join`: workers train, the server evaluates and saves."""

from __future__ import annotations

import contextlib
import math
from collections.abc import Callable, Mapping
from typing import Any

import transformers
from transformers import EarlyStoppingCallback, PrinterCallback, ProgressCallback, TrainerCallback

from thinwire._base.patching import substitute
from thinwire.errors import InputError
from thinwire.integrations.transformers import _internals as internals
from thinwire.loop.interface import end_loops, refresh_scaled_steps, unwrapped
from thinwire.run.serve.facts import trainer_facts
from thinwire.run.serve.pacing import Pacing, Training
from thinwire.run.serve.protocol import ENDLESS
from thinwire.tasks.fingerprint import data_fingerprint


def check_version() -> None:
    """Raise an InputError if a server could not keep this version's Trainer from training."""
    if internals.release() < (5, 3):
        raise InputError(
            f"thinwire serve needs transformers 5.3 or newer for a Trainer, and this is "
            f"{transformers.__version__}: pip install -U 'transformers>=5.3'"
        )


class ServedCallback(TrainerCallback):
    """`Trainer.train` returns when the run is over, with its model on server and workers.

    Args:
        callback: the Trainer's `ThinwireCallback`, which passes its events on to this one.
        arguments: the keyword arguments with which the script made that callback.
        begin: serves the run or joins it; see `ServedRole.begin`.
    """

    def __init__(
        self, callback: Any, arguments: Mapping[str, Any], begin: Callable[..., Pacing | None]
    ):
        self._callback, self._arguments, self.begin = callback, arguments, begin
        self._pacing: Pacing | None = None
        self.undo = contextlib.ExitStack()

    def on_train_begin(self, args: Any, state: Any, control: Any, **kwargs: Any) -> None:
        """Join the run, or serve all of it."""
        trainer, checkpoint, _ = internals.begin_training(self._callback)
        _check(trainer, checkpoint)
        self._trainer, optimizer = trainer, unwrapped(trainer.optimizer)
        batch = args.train_batch_size * args.gradient_accumulation_steps
        loader = kwargs["train_dataloader"]
        self._epoch_steps = internals.steps_per_epoch(args, loader) or state.max_steps
        every = {"steps": state.eval_steps, "epoch": self._epoch_steps}
        facts = {"samples of a step": str(batch), "steps": str(state.max_steps)}
        training = Training(
            steps=state.max_steps,
            batch=batch,
            eval_every=every.get(args.eval_strategy) or ENDLESS,
            evaluate=self._evaluate,
            facts=facts | trainer_facts(args) | data_fingerprint(trainer.train_dataset),
            remarks={"autocast": "bfloat16" if args.bf16 else "float16" if args.fp16 else "off"},
            report_loss=lambda loss: internals.set_mean_loss(trainer, loss),
        )
        self._pacing = self.begin(trainer.model, optimizer, self._arguments, training)
        eval_on_start = "transformers.TrainingArguments.eval_on_start"
        self.undo.callback(substitute(eval_on_start, False, on=args))
        if self._pacing is None:
            self.undo.callback(internals.skip_epochs(trainer))
            state.global_step, control.should_training_stop = state.max_steps, True
            state.epoch = state.max_steps / self._epoch_steps
            return
        refresh_scaled_steps(optimizer)
        self.undo.callback(internals.wrap_step(trainer, on_loss=self._count_loss))
        plain: Any = getattr(loader, "base_dataloader", loader)
        self._pacing.begin(plain, training)
        internals.jump_to_step(trainer, self._pacing.place)

    def _count_loss(self, loss: Any) -> None:
        """Give the method and the server each batch's loss."""
        assert self._pacing is not None
        self._pacing.loop.log({"loss": loss})
        self._pacing.count_loss(loss)

    def _evaluate(self) -> tuple[float, float] | None:
        trainer = self._trainer
        if (bar := trainer.pop_callback(ProgressCallback)) and bar.training_bar is not None:
            bar.training_bar.leave = False  # the server draws its own
            bar.training_bar.close()
        trainer.pop_callback(PrinterCallback)
        if trainer.args.eval_strategy == "no":
            return None
        metrics = trainer.evaluate()
        loss = next((value for key, value in metrics.items() if key.endswith("_loss")), math.nan)
        return metrics.get("eval_accuracy", math.nan), metrics.get("eval_loss", loss)

    def on_step_end(self, args: Any, state: Any, control: Any, **kwargs: Any) -> None:
        """Take the run's step for the Trainer's."""
        pacing, before = self._pacing, state.global_step - 1
        if pacing is None:
            raise InputError("a server can't skip this Trainer's own training loop")
        stopped = control.should_training_stop and state.global_step < state.max_steps
        internals.jump_to_step(self._trainer, state.max_steps if pacing.over else pacing.place)
        state.epoch = state.global_step / self._epoch_steps
        if args.logging_strategy == "steps":
            every = state.logging_steps
            control.should_log = state.global_step // every > before // every
        control.should_training_stop = stopped or pacing.over
        self.on_epoch_end(args, state, control)

    def on_epoch_end(self, args: Any, state: Any, control: Any, **kwargs: Any) -> None:
        """Leave evaluating and saving to the server."""
        control.should_evaluate = control.should_save = False

    def on_train_end(self, args: Any, state: Any, control: Any, **kwargs: Any) -> None:
        """Wait for the run's model."""
        self.undo.close()
        if self._pacing is not None:
            end_loops([self._pacing.loop])


def _check(trainer: Any, checkpoint: Any) -> None:
    args, callbacks = trainer.args, trainer.callback_handler.callbacks
    if checkpoint:
        raise InputError(
            f"the Trainer resumes {checkpoint}, but a served run resumes from the server's --out: "
            "give another output_dir, or leave out resume_from_checkpoint"
        )
    for name, used in {
        "load_best_model_at_end": args.load_best_model_at_end,
        "EarlyStoppingCallback": any(isinstance(x, EarlyStoppingCallback) for x in callbacks),
        "this lr_scheduler_type": args.lr_scheduler_type in ("reduce_lr_on_plateau", "greedy"),
    }.items():
        if used:
            raise InputError(f"{name} needs evaluation, which only the server runs: remove it")
