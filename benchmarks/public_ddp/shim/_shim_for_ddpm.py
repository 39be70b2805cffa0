"""denoising-diffusion-pytorch on a CPU."""

from __future__ import annotations

import os
import runpy
from typing import Any

from _shim_pace import pace
from _shim_patching import after_import, wrap

MODULE = "denoising_diffusion_pytorch.denoising_diffusion_pytorch"


def _change(module: Any) -> None:
    from accelerate import Accelerator, DataLoaderConfiguration

    def accelerator(split_batches: bool, **options: Any) -> Any:
        config = DataLoaderConfiguration(split_batches=split_batches)
        return Accelerator(dataloader_config=config, **options)

    module.Accelerator = accelerator
    pace(module.GaussianDiffusion)
    module.cpu_count = lambda: 1  # its loader has a worker for each core


def _load(plain: Any, *args: Any, **options: Any) -> Any:
    """Accelerate's device is "cpu:0", to which torch can't load."""
    return plain(*args, **options | {"map_location": "cpu"})


def prepare() -> None:
    os.environ["ACCELERATE_USE_CPU"] = "true"  # its Trainer has no argument for it
    after_import("torch", lambda torch: wrap(torch, "load", _load))
    after_import(MODULE, _change)


def score(file: str) -> Any:
    import torch
    from denoising_diffusion_pytorch.denoising_diffusion_pytorch import Dataset

    diffusion = runpy.run_path("data/train_ddpm.py")["diffusion"].eval()
    average = torch.load(file)["ema"]
    diffusion.load_state_dict({x: average[f"ema_model.{x}"] for x in diffusion.state_dict()})
    images = Dataset("data/val", diffusion.image_size)
    images.paths.sort()
    return diffusion(torch.stack(4 * list(images)))
