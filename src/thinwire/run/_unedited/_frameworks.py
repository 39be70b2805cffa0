"""Tells Lightning and Accelerate of the run's ranks, whatever machines a script was for."""

from __future__ import annotations

import contextlib
import functools
import importlib.util
import os
import re
from collections.abc import Callable
from pathlib import Path
from types import ModuleType
from typing import Any

import torch

from thinwire._base.importing import when_imported
from thinwire._base.patching import patch, substitute
from thinwire.errors import InputError
from thinwire.loop import size
from thinwire.loop.interface import open_hooks
from thinwire.wire._place import is_invited

LIGHTNINGS = ("lightning.pytorch", "pytorch_lightning")
_FABRICS = ("lightning.fabric", "lightning_fabric")
_TRAINER, _FABRIC = "lightning.pytorch.Trainer.__init__", "lightning.fabric.Fabric.__init__"
_SPAWNING = re.compile("^(auto|ddp_spawn|ddp_fork|ddp_notebook)")
_ONE_DEVICE = "_thinwire_one_device"


def when_trainer_imported(change: Callable[[Any], None]) -> None:
    """Call `change` with the module that wraps Trainers, once a script has imported that class."""
    if importlib.util.find_spec("accelerate"):  # no Trainer can be made without it
        name = "thinwire.integrations.transformers._internals"
        when_imported("transformers.trainer", lambda _: change(importlib.import_module(name)))


def place_frameworks(may_spawn: Callable[[], bool] = bool) -> None:
    """Have frameworks in this process train with DDP, as one of the run's ranks.

    Args:
        may_spawn: Called when Lightning is to spawn its ranks. It says whether the run can follow.
    """
    when_imported("accelerate.state", _place_accelerate)
    when_imported("accelerate.utils.memory", _refuse_smaller_batches)
    for name in LIGHTNINGS:
        when_imported(f"{name}.trainer.trainer", functools.partial(_place_trainer, name, may_spawn))
    for name in _FABRICS:
        when_imported(f"{name}.fabric", lambda module: _place(_FABRIC, module.Fabric, may_spawn))


def _place_accelerate(module: ModuleType) -> None:
    if not torch.accelerator.is_available():  # otherwise each rank would train by itself
        os.environ.setdefault("ACCELERATE_USE_CPU", "true")


def allow_any_device() -> None:
    """Let TrainingArguments that were written for another host's GPU work on this host."""

    def fitted(post_init: Any, args: Any) -> None:
        utils = importlib.import_module("transformers.utils")
        has_device = torch.accelerator.is_available() or utils.is_torch_xla_available()
        if (args.bf16 or args.bf16_full_eval) and not has_device:
            args.use_cpu = True
        if args.tf32 and not utils.is_torch_tf32_available():
            args.tf32 = None
        post_init(args)

    def change(module: Any) -> None:
        patch("transformers.TrainingArguments.__post_init__", fitted, on=module.TrainingArguments)

    when_imported("transformers.training_args", change)


def _refuse_smaller_batches(module: ModuleType) -> None:
    def refuse(is_out_of_memory: Any, error: Exception) -> bool:
        if is_out_of_memory(error) and open_hooks and size() > 1:
            raise InputError(
                "this rank has run out of memory, and find_executable_batch_size would start "
                "again without the others. Begin with a batch that fits the smallest GPU"
            ) from error
        return is_out_of_memory(error)

    patch("accelerate.utils.memory.should_reduce_batch_size", refuse, on=module)


def _place_trainer(package: str, may_spawn: Callable[[], bool], module: Any) -> None:
    _place(_TRAINER, module.Trainer, may_spawn)
    for name in ("predict", "test", "validate") if is_invited() else ():
        around = functools.partial(_on_one_device, package)
        patch(f"lightning.pytorch.Trainer.{name}", around, on=module.Trainer)


def _on_one_device(package: str, plain: Any, trainer: Any, /, *args: Any, **kwargs: Any) -> Any:
    """Predict or test without the other ranks, in a script that expects whole results."""
    if not vars(trainer).get(_ONE_DEVICE) or open_hooks:
        return plain(trainer, *args, **kwargs)
    shared = trainer.strategy
    alone = importlib.import_module(f"{package}.strategies").SingleDeviceStrategy(
        shared.root_device, shared.accelerator, shared.checkpoint_io, shared.precision_plugin
    )
    # Lightning refuses a metric that an earlier call has logged through another strategy.
    alone = vars(trainer).setdefault("_thinwire_alone", alone)
    model = args[0] if args else kwargs.get("model")
    model = shared.lightning_module if model is None else model
    with contextlib.ExitStack() as undo:
        if isinstance(model, torch.nn.Module):
            alone.connect(model)
            for metric in model.modules():  # torchmetrics would add all ranks' counts up
                if (asks := vars(metric).get("distributed_available_fn")) is not None:
                    undo.callback(vars(metric).update, distributed_available_fn=asks)
                    vars(metric).update(distributed_available_fn=bool)
        connector = vars(trainer).get("_accelerator_connector", alone)
        undo.callback(substitute("lightning.pytorch.Trainer.strategy", alone, on=connector))
        return plain(trainer, *args, **kwargs)


def _place(target: str, cls: Any, may_spawn: Callable[[], bool]) -> None:
    placed_before = False

    def placed(init: Any, self: Any, *args: Any, **given: Any) -> None:
        nonlocal placed_before
        strategy = given.get("strategy", "auto")
        devices = given.get("devices", "auto")
        one_device = devices in ("auto", 1, "1", -1) or (
            isinstance(devices, list) and len(devices) == 1
        )
        vars(self)[_ONE_DEVICE] = (
            one_device and strategy == "auto" and given.get("num_nodes", 1) == 1
        )
        if _spawns(strategy) and may_spawn():
            # As `ddp`, a second training would find what the first has left in its callbacks.
            given |= {"devices": size(), "num_nodes": 1}
        # Lightning advises a second Trainer with one device for the test, often on rank 0 only.
        elif not (placed_before and given.get("devices") == 1 and strategy == "auto"):
            given |= _lightning_ranks()
            if isinstance(strategy, str):
                given["strategy"] = _SPAWNING.sub("ddp", strategy)
        placed_before = True
        init(self, *args, **given)

    patch(target, placed, on=cls)


def _spawns(strategy: Any) -> bool:
    if isinstance(strategy, str):
        return strategy.startswith("ddp_spawn")
    return getattr(strategy, "_start_method", "") == "spawn"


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
