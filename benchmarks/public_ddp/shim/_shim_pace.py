"""The sleeps that stand for GPUs, and the record of what a rank has computed.

Each event is a line of JSON in the rank's file. The clock is the same for all processes.
"""

from __future__ import annotations

import json
import os
import time
from collections.abc import Callable
from typing import Any

from _shim_patching import wrap

SETTINGS = json.loads(os.environ["SHIM"])
SLOWDOWNS = (1, 3)
FIXED = 0.1
"""The part of an equal batch's sleep that doesn't shrink with the batch, like a GPU's launches."""


def rank() -> int:
    """A worker that the program itself has started has no variable RANK."""
    import torch.distributed as dist

    return dist.get_rank() if dist.is_initialized() else int(os.environ.get("RANK", 0))


def note(kind: str, **values: float) -> None:
    event = {"kind": kind, "time": time.monotonic(), "process": os.getpid(), **values}
    with open(f"{SETTINGS['events']}/rank{rank()}.jsonl", "a", encoding="utf-8") as file:
        file.write(json.dumps(event) + "\n")


def pace(model_class: type, method: str = "forward", count: Callable[[Any], int] = len) -> None:
    """Let each training pass of such a model sleep by the `count` of its first argument."""
    import torch

    has_begun = False

    def forward(plain: Any, model: Any, batch: Any, *args: Any, **kwargs: Any) -> Any:
        nonlocal has_begun
        if model.training and torch.is_grad_enabled():
            if not has_begun:
                has_begun = True
                # This sum tells a resumed run from one that has begun anew.
                total = sum(param.detach().abs().sum().item() for param in model.parameters())
                note("start", weights=total)
            size = FIXED + (1 - FIXED) * count(batch) / SETTINGS["batch"]
            seconds = SETTINGS["sleep"] * SLOWDOWNS[rank()] * size
            note("pass", samples=count(batch), sleep=seconds, cpu=time.thread_time())
            time.sleep(seconds)
        return plain(model, batch, *args, **kwargs)

    wrap(model_class, method, forward)


def pace_by_keyword(model_class: type, keyword: str) -> None:
    """As `pace`, for a model that may get its batch by this name."""

    def forward(plain: Any, model: Any, *args: Any, **options: Any) -> Any:
        return plain(model, *(args or [options.pop(keyword)]), **options)

    pace(model_class)
    wrap(model_class, "forward", forward)


def note_steps(_: Any) -> None:
    from torch.optim.optimizer import register_optimizer_step_post_hook

    register_optimizer_step_post_hook(lambda optimizer, *_: note("step", optimizer=id(optimizer)))


def note_loss(loss: Any, num_samples: int) -> None:
    """Call it where the program computes its loss, since a launcher may weight `backward`'s."""
    if loss.requires_grad:
        note("loss", loss=loss.detach().mean().item(), samples=num_samples)
