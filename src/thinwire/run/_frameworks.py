"""Tells Lightning and Accelerate of the run's ranks, whatever machines a script was for."""

from __future__ import annotations

import importlib.util
import os
import re
from collections.abc import Callable
from pathlib import Path
from types import ModuleType
from typing import Any

import torch

from thinwire._base.importing import when_imported
from thinwire._base.patching import patch
from thinwire.errors import InputError
from thinwire.loop import size

LIGHTNINGS = ("lightning.pytorch", "pytorch_lightning")
_FABRICS = ("lightning.fabric", "lightning_fabric")
_TRAINER, _FABRIC = "lightning.pytorch.Trainer.__init__", "lightning.fabric.Fabric.__init__"
_SPAWNING = re.compile("^(auto|ddp_spawn|ddp_fork|ddp_notebook)")


def when_trainer_imported(change: Callable[[Any], None]) -> None:
    """Call `change` with the module that wraps Trainers, once a script has imported that class."""
    if importlib.util.find_spec("accelerate"):  # no Trainer can be made without it
        name = "thinwire.integrations.transformers._internals"
        when_imported("transformers.trainer", lambda _: change(importlib.import_module(name)))


def place_frameworks() -> None:
    """Have frameworks in this process train with DDP, as one of the run's ranks."""
    when_imported("accelerate.state", _place_accelerate)
    for name in LIGHTNINGS:
        when_imported(f"{name}.trainer.trainer", lambda module: _place(_TRAINER, module.Trainer))
    for name in _FABRICS:
        when_imported(f"{name}.fabric", lambda module: _place(_FABRIC, module.Fabric))


def _place_accelerate(module: ModuleType) -> None:
    if not torch.accelerator.is_available():  # otherwise each rank would train by itself
        os.environ.setdefault("ACCELERATE_USE_CPU", "true")


def _place(target: str, cls: Any) -> None:
    placed_before = False

    def placed(init: Any, self: Any, *args: Any, **given: Any) -> None:
        nonlocal placed_before
        strategy = given.get("strategy", "auto")
        # Lightning advises a second Trainer with one device for the test, often on rank 0 only.
        if not (placed_before and given.get("devices") == 1 and strategy == "auto"):
            given |= _lightning_ranks()
            if isinstance(strategy, str):
                given["strategy"] = _SPAWNING.sub("ddp", strategy)
        placed_before = True
        init(self, *args, **given)

    patch(target, placed, on=cls)


def _lightning_ranks() -> dict[str, int]:
    devices = int(os.environ.get("LOCAL_WORLD_SIZE", 1))
    if size() % devices:
        raise InputError(
            f"Lightning needs equally many processes on every host, but this host has {devices} "
            f"of {size()}. Give all hosts the same --nproc-per-node"
        )
    return {"devices": devices, "num_nodes": size() // devices}


def redirect_outputs(folder: Path) -> None:
    """Have trainers save in this folder, so that a compared run neither resumes another one nor
    overwrites or publishes the user's model."""

    def transformers(module: Any) -> None:
        def redirected(post_init: Any, args: Any) -> None:
            args.output_dir, args.push_to_hub, args.report_to = str(folder), False, "none"
            post_init(args)

        patch(
            "transformers.TrainingArguments.__post_init__", redirected, on=module.TrainingArguments
        )

    def lightning(module: Any) -> None:
        def redirected(init: Any, trainer: Any, **given: Any) -> None:
            init(trainer, **given | {"default_root_dir": folder})
            for index, callback in enumerate(trainer.checkpoint_callbacks):
                callback.dirpath = str(folder / f"checkpoints-{index}")

        patch(_TRAINER, redirected, on=module.Trainer)

    when_imported("transformers.training_args", transformers)
    for name in LIGHTNINGS:
        when_imported(f"{name}.trainer.trainer", lightning)
