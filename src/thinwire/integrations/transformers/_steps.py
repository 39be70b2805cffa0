"""What the callback puts around each step of Transformers' Trainer.

It takes the loss for the record, in the scale that one process would report. With local steps it
also keeps the Trainer's metrics from making the ranks wait for each other between rounds.
"""

from __future__ import annotations

import contextlib
import functools
from collections.abc import Iterator
from typing import Any

import torch

from thinwire._base.patching import patch
from thinwire._base.torch_internals import may_be_compiled, tree_leaves, tree_map_only
from thinwire.collectives._backend.estimates import Repeats, current_stand_in, repeating_for_lost
from thinwire.integrations.transformers._internals import wrap, wrap_step
from thinwire.loop.interface import (
    AbstractHook,
    LoopHook,
    between_rounds,
    grown_losses,
    single_numbers,
)
from thinwire.methods import Continuous, StreamingDiLoCo
from thinwire.wire._survivors import lost_ranks

_ONLY_LOGGING = ("transformers.", "trl.", "thinwire.")
"""Packages whose callbacks decide nothing by the training loss."""


class _TokenCount(torch.Tensor):
    """The Trainer's number of labels in a step, which notes whether anything computes with it."""

    used = False

    @classmethod
    def __torch_function__(cls, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        if getattr(func, "__name__", "") in ("__get__", "to"):
            return super().__torch_function__(func, types, args, kwargs)
        cls.used = True
        args, kwargs = tree_map_only(cls, lambda x: x.as_subclass(torch.Tensor), (args, kwargs))
        return func(*args, **kwargs or {})


class TrainerSteps:
    """Wraps a Trainer's `training_step` until the hook is closed."""

    def __init__(self, trainer: Any, hook: AbstractHook, may_deal: bool):
        self._trainer, self._hook, self._may_deal = trainer, hook, may_deal
        self._loss_factor: int | None = None
        self._only_metrics: bool | None = None
        self._counted_at = -1  # the step up to which all ranks' operations are added up
        hook.undo.callback(wrap(trainer, "store_flos", self._store_flos))
        self._logging = hook.undo.enter_context(contextlib.ExitStack())
        hook.undo.callback(wrap_step(trainer, self._step, lambda loss: hook.log({"loss": loss})))

    def _step(self, plain: Any, model: Any, inputs: Any, count: Any = None, **more: Any) -> Any:
        trainer, count = self._trainer, more.pop("num_items_in_batch", count)
        averaged = trainer.args.average_tokens_across_devices and self._hook.comm.size > 1
        if not (averaged and isinstance(count, torch.Tensor)):
            averaged = False
        elif self._loss_factor is None and any(map(may_be_compiled, model.modules())):
            # A compiler would trace `_TokenCount`, so here the name must tell.
            classifies = any("Classification" in type(m).__name__ for m in model.modules())
            self._loss_factor = self._hook.comm.size if classifies else 1
        elif self._loss_factor is None:
            count, _TokenCount.used = count.as_subclass(_TokenCount), False
        with self._local_metrics():
            loss = plain(model, inputs, count, **more)
        if averaged:
            # The Trainer multiplies the loss by the number of ranks, to make up for dividing by all
            # ranks' labels. A classifier never divides by them.
            self._loss_factor = self._loss_factor or (
                1 if _TokenCount.used else self._hook.comm.size
            )
            loss = loss / self._loss_factor
            if grown_loss := grown_losses.get(self._hook.model):
                grown_loss.has_trainers_divisor = self._loss_factor == 1
        return loss

    @contextlib.contextmanager
    def _local_metrics(self) -> Iterator[None]:
        """Within, with local steps, numbers that are gathered stay on their rank.

        That is safe where a step gathers nothing but numbers and vectors through its accelerator.
        One that gathers more, such as embeddings for a contrastive loss, may need all of it to fit
        together, and waits anyway. So the first step gathers for real, and shows which kind it is.
        Steps by speed don't meet at all, so there whatever TRL's trainers gather stays on its rank.
        """
        hook = self._hook
        if not isinstance(hook, LoopHook) or hook.sharing is None or hook.waits is None:
            yield
            return
        waits, paced = hook.waits, self._may_deal and hook.method.follows_speed
        accelerator = self._trainer.accelerator
        local = bool(self._only_metrics) and not hook.method.traits.lockstep
        before, for_metrics, size = waits.entered, 0, hook.comm.size

        def standing_in(own: Any, plain: Any, tensor: Any, *args: Any, **kwargs: Any) -> Any:
            nonlocal for_metrics
            small = all(torch.is_tensor(x) and x.dim() < 2 for x in tree_leaves(tensor))
            if paced or (small and local and waits.entered == before):
                return tree_map_only(torch.Tensor, lambda x: own(x, *args, **kwargs), tensor)
            entered, result = waits.entered, plain(tensor, *args, **kwargs)
            for_metrics += small * (waits.entered - entered)
            return result

        # As if every rank had this rank's batch: shapes, means and sums keep their meaning.
        def gathered(x: torch.Tensor, *_: Any, **__: Any) -> torch.Tensor:
            if isinstance(repeats := current_stand_in(), Repeats):  # whose owner drops these rows
                repeats.ranks.update(lost_ranks(hook.comm))
            return torch.cat([torch.atleast_1d(x.detach())] * size)

        def reduced(x: torch.Tensor, reduction: str = "sum", scale: float = 1.0) -> torch.Tensor:
            return x.clone() if reduction in ("mean", "max") else x * size

        stand_ins: dict[str, Any] = {"gather": gathered, "reduce": reduced}
        if paced:
            stand_ins.update(gather_for_metrics=gathered, pad_across_processes=lambda x, *_, **k: x)
        with contextlib.ExitStack() as undo:
            for name, own in stand_ins.items():
                around = functools.partial(standing_in, own)
                undo.callback(patch(f"accelerate.Accelerator.{name}", around, on=accelerator))
            undo.enter_context(hook.sharing.stepping())
            yield
        if self._only_metrics is not False:
            self._only_metrics = waits.entered - before == for_metrics

    def begin_log(self, meeting: bool) -> None:
        """Until `end_log`, have the Trainer log this rank's own loss if a round is under way,
        as one always is under `streaming`, `continuous` or on demand, and the ranks aren't meeting.

        A callback of the script's might stop the training for that loss, on one rank only. With
        such a callback the ranks' losses are gathered as ever.
        """
        hook, trainer = self._hook, self._trainer
        if hook.closed or hook.comm.size == 1:
            return
        self.end_log()
        on_demand = self._may_deal and hook.method.num_servers
        streams = on_demand or isinstance(hook.method, StreamingDiLoCo | Continuous)
        apart = not meeting and (streams or between_rounds(hook.method, trainer.state.global_step))
        if apart and self._only_logs():
            self._logging.callback(patch("transformers.trainer.nested_gather", lambda _, x, *a: x))
            # Operations are counted on, and added up at the next log that gathers.
            self._logging.callback(wrap(trainer, "store_flos", lambda _: None))
        else:
            self._logging.callback(patch("transformers.trainer.nested_gather", self._gather_both))

    def _only_logs(self) -> bool:
        handlers = (type(callback).on_log for callback in self._trainer.callback_handler.callbacks)
        return all(handler.__module__.startswith(_ONLY_LOGGING) for handler in handlers)

    def gather_periods(self) -> list[int]:
        """The steps between the gathers that the Trainer still makes, of tokens and of losses."""
        args, every = self._trainer.args, self._trainer.state.logging_steps
        if args.include_num_input_tokens_seen not in ("no", False, None):
            return [1]
        return [int(every)] if args.logging_strategy == "steps" and not self._only_logs() else []

    def _gather_both(self, plain: Any, loss: Any, *args: Any, **kwargs: Any) -> Any:
        """Gather the count of operations with the loss. The log and a checkpoint of this step
        would each make a collective for it."""
        trainer = self._trainer
        if not (torch.is_tensor(loss) and loss.dim() == 0 and loss.dtype == torch.float32):
            return plain(loss, *args, **kwargs)
        own = torch.stack([loss, loss.new_tensor(float(trainer.current_flos))])
        with single_numbers(), repeating_for_lost() as repeats:
            losses, operations = plain(own, *args, **kwargs).view(-1, 2).unbind(1)
        living = [rank for rank in range(len(losses)) if rank not in repeats.ranks]
        trainer.state.total_flos += operations[living].sum().item()
        trainer.current_flos, self._counted_at = 0, trainer.state.global_step
        return losses[living]

    def _store_flos(self, plain: Any) -> None:
        if self._counted_at != self._trainer.state.global_step:
            plain()

    def end_log(self) -> None:
        """The Trainer has logged."""
        self._logging.close()
