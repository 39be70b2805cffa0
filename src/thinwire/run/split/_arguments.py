"""The script's TrainingArguments, which often exist before the model and tell how it will train."""

from __future__ import annotations

import functools
import gc
import sys
from collections.abc import Callable
from typing import Any

import torch

from thinwire._base.patching import patch
from thinwire.integrations.transformers import _internals as internals

newest_arguments: list[Any] = []
"""The TrainingArguments that the script has made last, if any."""


@functools.cache
def watch_arguments(cls: type) -> None:
    """Note the objects of this class, TrainingArguments, that exist or will be made."""
    accelerate = sys.modules.get("accelerate.state")
    if accelerate and accelerate.PartialState._shared_state:  # which any such object has set up
        newest_arguments[:] = [x for x in gc.get_objects() if issubclass(type(x), cls)][-1:]
    patch("transformers.TrainingArguments.__post_init__", _note, on=cls)


def _note(plain: Callable[..., None], args: Any) -> None:
    cards = torch.accelerator.device_count()
    index = torch.accelerator.current_device_index() if cards > 1 else 0
    # Choosing a GPU opens it, which takes some hundred MB from the rank that computes there.
    with (
        patch("torch.cuda.set_device", lambda *_: None),
        patch("torch.xpu.set_device", lambda *_: None),
    ):
        plain(args)
    newest_arguments[:] = [args]
    use_one_card(args, index)


def use_one_card(args: Any, index: int) -> None:
    """By themselves, TrainingArguments choose card 0, and count a batch for every card."""
    if torch.accelerator.device_count() > 1 and args.device.type != "cpu":
        if torch.accelerator.current_device_index() != index:
            torch.accelerator.set_device_index(index)
        internals.set_only_device(args, torch.device(args.device.type, index))
