"""Which run of `python` a run with `--devices` equals: the one that sees only the first GPU.

Trainers and some scripts multiply their batch by the visible GPUs. Their users must hear that this
run has another batch than the one they know.
"""

from __future__ import annotations

import contextlib
import functools
import linecache
import os
from collections.abc import Callable, Mapping
from typing import Any

from thinwire._base.importing import when_imported
from thinwire._base.own_code import is_scripts_own
from thinwire._base.patching import patch
from thinwire.hosts._cards import Device
from thinwire.share._joiner.place import script_frames

_LIGHTNINGS = ("lightning.pytorch", "pytorch_lightning")


class Baseline:
    """Watches a script from before its first line until `finish`.

    Args:
        device: The script's GPU.
        ignored: Gets the values that the script gives the variables which choose GPUs.
    """

    def __init__(self, device: Device, ignored: Mapping[str, str]):
        self._device = device
        self._ignored = ignored
        self._hooks = contextlib.ExitStack()
        self._is_over = False
        self._trainer_args: Any = None
        self._lightning: Any = None
        self._loader_batch: int | None = None
        self._watch("transformers.trainer", "transformers.Trainer.train", self._on_train)
        self._watch("torch.utils.data", "torch.utils.data.DataLoader.__iter__", self._on_loader)
        for package in _LIGHTNINGS:
            self._watch(package, f"{package}.Trainer.__init__", self._on_lightning)

    def finish(self) -> str:
        """Call this in the first training pass. Returns the line for the user, or ""."""
        self._is_over = True
        self._hooks.close()
        chosen = [len(value.split(",")) for value in self._ignored.values()]
        count = min([self._device.num_visible, *chosen])
        is_rank = "LOCAL_RANK" in os.environ  # under `python` too, a rank has a single GPU
        if count < 2 or is_rank or not (difference := self._difference(count)):
            return ""
        return f"thinwire: this is the run of `python` on {self._device.name} alone{difference}"

    def _difference(self, count: int) -> str:
        if self._trainer_args is not None:
            if not self._device.name.startswith("cuda"):  # the Trainer counts no other kind
                return ""
            batch = self._trainer_args.per_device_train_batch_size
            return (
                f", with a batch of {batch}. With {count} visible GPUs, the Trainer would take "
                f"{count * batch}, unless device_map spreads the model over them. For that batch, "
                f"set per_device_train_batch_size to {count * batch}"
            )
        if self._lightning is not None:
            batch = getattr(self._lightning.train_dataloader, "batch_size", None)
            return (
                f"{_with_batch(batch)}. With {count} visible GPUs, Lightning would take such a "
                f"batch on each. For the same steps, multiply the batch by {count}"
            )
        if _script_counts_gpus():
            return (
                f"{_with_batch(self._loader_batch)}. The script's device_count() is 1 here, and "
                f"{count} with all GPUs visible. A batch or learning rate that follows it differs"
            )
        return ""

    def _watch(self, module: str, target: str, around: Callable[..., Any]) -> None:
        when_imported(module, functools.partial(self._patch, target, around))

    def _patch(self, target: str, around: Callable[..., Any], module: Any) -> None:
        owner = getattr(module, target.split(".")[-2], None)
        if owner is not None and not self._is_over:
            self._hooks.enter_context(patch(target, around, on=owner))

    def _on_train(self, plain: Callable[..., Any], trainer: Any, *args: Any, **kwargs: Any) -> Any:
        self._trainer_args = trainer.args
        return plain(trainer, *args, **kwargs)

    def _on_lightning(
        self, plain: Callable[..., Any], trainer: Any, *args: Any, **options: Any
    ) -> None:
        plain(trainer, *args, **options)
        takes_all = options.get("devices", "auto") in ("auto", -1, "-1")
        is_on_gpu = options.get("accelerator") != "cpu"
        self._lightning = trainer if takes_all and is_on_gpu else None

    def _on_loader(self, plain: Callable[..., Any], loader: Any) -> Any:
        self._loader_batch = loader.batch_size
        return plain(loader)


def _with_batch(batch: int | None) -> str:
    return f", with a batch of {batch}" if batch else ""


def _script_counts_gpus() -> bool:
    """Judged by the text of the user's files that lead to the training."""
    files = {frame.f_code.co_filename for frame in script_frames() if is_scripts_own(frame)}
    return any("device_count(" in line for file in files for line in linecache.getlines(file))
