"""What a Trainer under FSDP gets of the callback, once `thinwire run` has given it a method.

That method begins at the first forward pass, as in any script that shards its model, and shows the
mean to the Trainer's evaluations and saves by itself. This only keeps the ranks from waiting for
each other's token counts and metrics.
"""

from __future__ import annotations

from typing import Any

from transformers import TrainerCallback

from thinwire._base.patching import substitute
from thinwire.integrations.transformers._evaluation import AVERAGE_TOKENS
from thinwire.integrations.transformers._steps import TrainerSteps
from thinwire.loop.interface import AbstractHook, hook_of


class ShardedSteps(TrainerCallback):
    """Follows one `train()` of a Trainer. It does nothing under the script's own sharding."""

    def __init__(self, trainer: Any):
        self._trainer = trainer
        self._hook: AbstractHook | None = None
        self._steps: TrainerSteps | None = None

    def on_step_begin(self, args: Any, state: Any, control: Any, **kwargs: Any) -> None:
        """See `TrainerSteps.end_log`."""
        if self._steps is not None:
            self._steps.end_log()

    def on_log(self, args: Any, state: Any, control: Any, **kwargs: Any) -> None:
        """See `TrainerSteps.end_log`."""
        self.on_step_begin(args, state, control)

    def on_step_end(self, args: Any, state: Any, control: Any, **kwargs: Any) -> None:
        """Take the steps over after the first, and end the method after the last."""
        if self._hook is None:
            model = self._trainer.model
            self._hook = hook_of(getattr(model, "_orig_mod", model))  # torch.compile
            if self._hook is None:
                return
            self._hook.expect(state.max_steps)
            self._hook.undo.callback(substitute(AVERAGE_TOKENS, False, on=args))
            self._steps = TrainerSteps(self._trainer, self._hook, may_deal=False)
        if control.should_training_stop:
            self._hook.close()
        elif control.should_log and self._steps is not None:
            self._steps.begin_log(meeting=control.should_evaluate or control.should_save)
