"""For the Trainer of Lightning."""

from __future__ import annotations

import contextlib
import math
import re
import sys
from typing import TYPE_CHECKING, Any

from thinwire._base.advice import method_words, worded
from thinwire._base.patching import patch
from thinwire._process_groups import watch_process_groups
from thinwire.errors import InputError
from thinwire.loop.interface import (
    KEY,
    AbstractHook,
    HookSettings,
    Obstacle,
    Part,
    Schedule,
    between_rounds,
    complete_file,
    end_with_one_model,
    gather_parts,
    keep_frozen,
    release_frozen,
    tell_schedule,
)
from thinwire.methods import Method

try:
    # It comes under two names, each with classes of its own and seconds of importing.
    if TYPE_CHECKING or "pytorch_lightning" not in sys.modules:
        from lightning.pytorch import Callback  # pyright: ignore[reportMissingImports]
    else:
        from pytorch_lightning import Callback
except ImportError as error:
    raise ImportError("thinwire's callback needs: pip install lightning") from error

__all__ = ["ThinwireCallback"]

_ASK_TO_STOP = "lightning.pytorch.loops._TrainingEpochLoop._broadcast_sigterm_tensor"
_BEGIN_EVALUATION = "lightning.pytorch.loops._EvaluationLoop._on_evaluation_epoch_start"
_RESTORE = (
    "lightning.pytorch.trainer.connectors.checkpoint_connector._CheckpointConnector"
    "._restore_modules_and_callbacks"
)


class ThinwireCallback(Callback):
    """Has a Trainer train by a method, in place of DDP's all-reduce.

        L.Trainer(strategy="ddp", callbacks=[ThinwireCallback()])

    The Trainer validates and saves one model that all ranks share, and its checkpoints carry the
    method's state. Weights that are equal on all hosts are never sent. In one process it changes
    nothing. For Fabric, call `tw.ddp_hook` after `setup`.

    Args:
        method: "auto" or another method, as for `tw.ddp_hook`. The default is "auto".
        deadline: seconds that a wait for another rank may take.
        interface: name or address of the network to use.
        settings: the method's own, such as `every=20`.

    Attributes:
        hook: the hook of the last training; None before the first.

    Raises:
        InputError: an unknown method or setting, or steps by speed.
    """

    def __init__(
        self,
        *,
        method: str | Method | None = None,
        deadline: float = 300.0,
        interface: str | None = None,
        **settings: Any,
    ):
        self._settings = HookSettings.of(method, deadline=deadline, interface=interface, **settings)
        if self._settings.method.paced:
            raise InputError(
                "Lightning's Trainer gives all ranks equal numbers of steps: "
                + worded(
                    code='leave out pace="speed", or take Fabric with tw.rounds()',
                    flags=f"take a method that doesn't go by speed, such as {method_words('auto')}",
                )
            )
        self.hook: AbstractHook | None = None
        self._loaded: dict[int, Part] | None = None
        self._sharing = contextlib.ExitStack()
        watch_process_groups(interface)

    def __getstate__(self) -> dict[str, Any]:
        """Without the connections, for a Trainer that is pickled or copied."""
        return vars(self) | {"hook": None, "_sharing": contextlib.ExitStack()}

    def setup(self, trainer: Any, pl_module: Any, stage: str) -> None:
        """Keep DDP from broadcasting the model, and give the checkpoint to hosts that lack it."""
        self._loaded = None
        if stage == "fit":
            vars(trainer.strategy).get("_ddp_kwargs", {}).setdefault("init_sync", False)
            _complete_checkpoint(trainer)
        elif self.hook is not None and self.hook.model is pl_module:
            keep_frozen(pl_module)

    def teardown(self, trainer: Any, pl_module: Any, stage: str) -> None:
        """Leave the module as it was, and check that all ranks end a training with one model."""
        release_frozen(pl_module)
        if stage == "fit" and self.hook is not None and self.hook.comm.size > 1:
            end_with_one_model(pl_module)

    def on_load_checkpoint(self, trainer: Any, pl_module: Any, checkpoint: dict[str, Any]) -> None:
        """Keep the method's state until the training starts."""
        self._loaded = checkpoint.get(KEY, {})

    def on_train_start(self, trainer: Any, pl_module: Any) -> None:
        """Start the method on the model that the strategy has wrapped, or resume it."""
        hook = self.hook = self._settings.begin(trainer.model, trainer.optimizers)
        loaded, self._loaded = self._loaded, None
        if loaded is not None:
            done = trainer.global_step // max(len(trainer.optimizers), 1)
            hook = self.hook = self._settings.resume(hook, loaded, done)
        steps = trainer.estimated_stepping_batches
        remedy = worded(
            code="train with Fabric and tw.rounds()",
            flags="Lightning's Trainer can't take them, and no flag changes that",
        )
        hook.expect(steps)
        hook.division.keep_steps_equal(Obstacle("Lightning counts the batches", remedy=remedy))
        schedule = Schedule(
            loader=trainer.train_dataloader,
            passes=trainer.accumulate_grad_batches,
            steps=max(int(steps), 0) if math.isfinite(steps) else 0,
            fixed_steps=0 < trainer.max_steps <= steps,
        )
        tell_schedule(schedule)

        def save_shared(save: Any, *args: Any, **kwargs: Any) -> None:
            with hook.shared():
                save(*args, **kwargs)

        # No event comes before the weights are taken, and none at all with `weights_only`.
        hook.undo.callback(
            patch("lightning.pytorch.Trainer.save_checkpoint", save_shared, on=trainer)
        )

        def ask_after_rounds(ask: Any) -> None:
            """Lightning asks rank 0 before each batch whether it has been told to stop."""
            steps = trainer.global_step // max(len(trainer.optimizers), 1)
            if not between_rounds(hook.method, steps):
                ask()

        def begin_and_compare(begin: Any) -> None:
            """Other callbacks may have put other weights in, such as a moving average."""
            begin()
            self.on_validation_start(trainer, pl_module)

        epoch_loop = trainer.fit_loop.epoch_loop
        hook.undo.callback(patch(_ASK_TO_STOP, ask_after_rounds, on=epoch_loop))
        hook.undo.callback(patch(_BEGIN_EVALUATION, begin_and_compare, on=epoch_loop.val_loop))

    def on_save_checkpoint(self, trainer: Any, pl_module: Any, checkpoint: dict[str, Any]) -> None:
        """Add all ranks' states."""
        if self.hook is not None and (parts := gather_parts(self.hook)):
            checkpoint[KEY] = parts

    def on_train_batch_start(
        self, trainer: Any, pl_module: Any, batch: Any, batch_idx: int
    ) -> None:
        """Give each rank its own model back."""
        self._sharing.close()

    def on_before_backward(self, trainer: Any, pl_module: Any, loss: Any) -> None:
        """Give the record and the method the loss."""
        scaler = getattr(trainer.precision_plugin, "scaler", None)
        if self.hook is not None and loss.numel() == 1:
            scale = 1.0 if scaler is None else scaler.get_scale()
            self.hook.log({"loss": loss.detach() * (trainer.accumulate_grad_batches / scale)})

    def on_train_batch_end(
        self, trainer: Any, pl_module: Any, outputs: Any, batch: Any, batch_idx: int
    ) -> None:
        """End the method before the last validation and checkpoint."""
        last_epoch = trainer.current_epoch + 1 == trainer.max_epochs
        last_batch = trainer.is_last_batch or batch_idx + 1 == trainer.num_training_batches
        if 0 <= trainer.max_steps <= trainer.global_step or (last_epoch and last_batch):
            self.on_train_end(trainer, pl_module)

    def on_validation_start(self, trainer: Any, pl_module: Any) -> None:
        """Give all ranks one model."""
        if self.hook is not None:
            self._sharing.enter_context(self.hook.shared())

    def on_validation_end(self, trainer: Any, pl_module: Any) -> None:
        """Record the validation loss: the metric named like `val_loss` or `loss/valid`."""
        if self.hook is not None and not trainer.sanity_checking:
            metrics = trainer.callback_metrics
            names = [k for k in metrics if re.search("(?i)(val|dev).*loss|loss.*(val|dev)", k)]
            if names:
                self.hook.log({"loss": metrics[min(names, key=len)], "accuracy": math.nan})

    def on_train_end(self, trainer: Any, pl_module: Any) -> None:
        """Say goodbye to the other ranks."""
        self._sharing.close()
        if self.hook is not None:
            self.hook.close(keep_state=True)

    def on_exception(self, trainer: Any, pl_module: Any, exception: BaseException) -> None:
        """Tell the other ranks what ended this one."""
        self._sharing.close()
        if self.hook is not None:
            self.hook.leave(exception)


def _complete_checkpoint(trainer: Any) -> None:
    """Lightning writes a checkpoint on rank 0 only, and reads it on every rank."""
    if trainer.world_size == 1:
        return

    def complete_and_restore(restore: Any, path: Any = None, *args: Any, **kwargs: Any) -> None:
        undo()
        restore(complete_file(path and str(path)), *args, **kwargs)

    connector = vars(trainer).get("_checkpoint_connector", trainer)
    undo = patch(_RESTORE, complete_and_restore, on=connector)
