"""Tells Lightning and Accelerate of the simulated cluster, whatever machines a script was for."""

from __future__ import annotations

import functools
import os
import sys
from collections.abc import Callable
from importlib.machinery import ModuleSpec, PathFinder
from pathlib import Path
from types import ModuleType
from typing import Any

import torch

LIGHTNINGS = ("lightning.pytorch", "pytorch_lightning")
_FABRICS = ("lightning.fabric", "lightning_fabric")
_SPAWNING = ("ddp_spawn", "ddp_fork", "ddp_notebook")


class _AfterImport:
    """A finder that patches modules as they load: importing them unasked would take seconds."""

    def __init__(self) -> None:
        self.patches: dict[str, list[Callable[[Any], None]]] = {}

    def find_spec(self, name: str, path: Any, target: Any = None) -> ModuleSpec | None:
        spec = PathFinder.find_spec(name, path) if name in self.patches else None
        if spec is None or spec.loader is None:
            return None
        execute = spec.loader.exec_module

        def execute_and_patch(module: ModuleType) -> None:
            execute(module)
            for patch in self.patches[name]:
                patch(module)

        spec.loader.exec_module = execute_and_patch
        return spec


_finder = _AfterImport()


def when_imported(name: str, patch: Callable[[Any], None]) -> None:
    """Call `patch` with this module as soon as it is loaded, which may be now or never."""
    if name in sys.modules:
        patch(sys.modules[name])
        return
    if _finder not in sys.meta_path:
        sys.meta_path.insert(0, _finder)
    _finder.patches.setdefault(name, []).append(patch)


def place_frameworks() -> None:
    """Have frameworks in this process train with DDP, as one of the simulated ranks."""
    when_imported("accelerate.state", _place_accelerate)
    for name in LIGHTNINGS:
        when_imported(f"{name}.trainer.trainer", lambda module: _place(module.Trainer))
    for name in _FABRICS:
        when_imported(f"{name}.fabric", lambda module: _place(module.Fabric))


def _place_accelerate(module: ModuleType) -> None:
    if not torch.accelerator.is_available():  # otherwise each rank would train by itself
        os.environ.setdefault("ACCELERATE_USE_CPU", "true")


def _place(cls: Any) -> None:
    init = cls.__init__

    @functools.wraps(init)
    def placed(self: Any, *args: Any, **given: Any) -> None:
        devices = int(os.environ["LOCAL_WORLD_SIZE"])
        given |= {"devices": devices, "num_nodes": int(os.environ["WORLD_SIZE"]) // devices}
        if given.get("strategy", "auto") in ("auto", *_SPAWNING):
            given["strategy"] = "ddp"
        init(self, *args, **given)

    cls.__init__ = placed


def redirect_outputs(folder: Path) -> None:
    """Have trainers save in this folder, so that a compared run neither resumes another one nor
    overwrites or publishes the user's model."""

    def transformers(module: Any) -> None:
        post_init = module.TrainingArguments.__post_init__

        def redirected(args: Any) -> None:
            args.output_dir, args.push_to_hub, args.report_to = str(folder), False, "none"
            post_init(args)

        module.TrainingArguments.__post_init__ = redirected

    def lightning(module: Any) -> None:
        init = module.Trainer.__init__

        @functools.wraps(init)
        def redirected(trainer: Any, **given: Any) -> None:
            init(trainer, **given | {"default_root_dir": folder})
            for index, callback in enumerate(trainer.checkpoint_callbacks):
                callback.dirpath = str(folder / f"checkpoints-{index}")

        module.Trainer.__init__ = redirected

    when_imported("transformers.training_args", transformers)
    for name in LIGHTNINGS:
        when_imported(f"{name}.trainer.trainer", lightning)
