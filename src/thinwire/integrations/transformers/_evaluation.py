"""The Trainer's evaluations: each loss as one process computes it, and few round trips."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import torch

from thinwire._base.patching import substitute
from thinwire.integrations.transformers._internals import wrap
from thinwire.integrations.transformers._survivors import evaluate_among_survivors

AVERAGE_TOKENS = "transformers.TrainingArguments.average_tokens_across_devices"


def predict(trainer: Any, step: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
    """Score as one process would. With `average_tokens_across_devices` the Trainer multiplies a
    classifier's loss by the number of ranks."""
    with substitute(AVERAGE_TOKENS, False, on=trainer.args):
        return step(*args, **kwargs)


def evaluate(trainer: Any, loop: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
    """Run `evaluation_loop`, also if a rank is lost."""
    loader: Any = args[0] if args else kwargs.get("dataloader")
    return evaluate_among_survivors(
        trainer, loader, lambda: _evaluate(trainer, loader, lambda: loop(*args, **kwargs))
    )


def _evaluate(trainer: Any, loader: Any, loop: Callable[[], Any]) -> Any:
    """The loop gathers after every batch. Where it gathers nothing but losses, they travel together
    after the last batch, and the Trainer gets them in the same order."""
    settings, accelerator = trainer.args, trainer.accelerator
    if (
        settings.world_size == 1
        or not type(trainer).evaluation_loop.__module__.startswith("transformers.")
        or not hasattr(loader, "end_of_dataloader")
        or trainer.compute_metrics is not None
        or settings.include_for_metrics
        or settings.eval_use_gather_object
        or not settings.eval_do_concat_batches
    ):
        return loop()
    held: list[torch.Tensor] = []
    only_losses = True

    def step(plain: Any, *args: Any, **kwargs: Any) -> Any:
        nonlocal only_losses
        loss, logits, labels = plain(*args, **kwargs)
        only_losses &= logits is None and labels is None
        if loss is None and held:  # the Trainer would not gather, and this may be the last batch
            loss = held[0][:0]
        return loss, logits, labels

    def gather(plain: Any, losses: Any) -> Any:
        alike = only_losses and (not held or held[0].shape == losses.shape)
        if alike and not loader.end_of_dataloader:
            held.append(losses)
            return losses[:0]
        if not held:
            return plain(losses)
        by_rank = accelerator.gather(torch.stack(held)[None])
        held.clear()
        # `plain` drops the samples that fill the last batch up.
        last = plain(losses) if len(losses) else losses
        return torch.cat([by_rank.transpose(0, 1).flatten(0, 2), last])

    with wrap(trainer, "prediction_step", step), wrap(trainer, "gather_function", gather):
        return loop()
