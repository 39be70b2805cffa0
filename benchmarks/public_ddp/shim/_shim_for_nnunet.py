"""Gives nnU-Net its variables and three short epochs, and scores its checkpoint."""

from __future__ import annotations

import os
from typing import Any

from _shim_pace import pace
from _shim_patching import after_import, wrap

VARIABLES = {
    "nnUNet_preprocessed": "data",
    "nnUNet_results": "results",
    "nnUNet_compile": "false",  # the CUDA stand-in lacks Inductor
    "nnUNet_n_proc_DA": "0",
    "nnUNet_def_n_proc": "1",
}


def _shorten(module: Any) -> None:
    def initialize(plain: Any, trainer: Any) -> None:
        trainer.num_epochs = 3
        trainer.num_iterations_per_epoch = 55
        trainer.num_val_iterations_per_epoch = 2
        trainer.save_every = 1
        plain(trainer)

    wrap(module.nnUNetTrainer, "initialize", initialize)
    wrap(module.MetaLogger, "plot_progress_png", lambda *_: None)


def prepare() -> None:
    os.environ |= VARIABLES
    after_import("nnunetv2.training.nnUNetTrainer.nnUNetTrainer", _shorten)
    unet = "dynamic_network_architectures.architectures.unet"
    after_import(unet, lambda module: pace(module.PlainConvUNet))


def score(file: str) -> Any:
    """The cross-entropy of the pixels."""
    import numpy as np
    import torch
    from nnunetv2.utilities.checkpoints import load_checkpoint_file
    from nnunetv2.utilities.get_network_from_plans import get_network_from_plans

    checkpoint = load_checkpoint_file(file, map_location="cpu")
    plans = checkpoint["init_args"]["plans"]["configurations"]["2d"]["architecture"]
    shape = (plans[key] for key in ("network_class_name", "arch_kwargs", "_kw_requires_import"))
    model = get_network_from_plans(*shape, 1, 3, deep_supervision=False)
    model.load_state_dict(checkpoint["network_weights"])
    held_out = np.load("data/held_out.npz")
    scores = model.eval()(torch.from_numpy(held_out["pixels"])[:, None])
    return torch.nn.functional.cross_entropy(scores, torch.from_numpy(held_out["labels"]).long())
