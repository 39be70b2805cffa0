"""Shrinks StyleGAN2-ADA, fits it to today's torch, and scores its generator."""

from __future__ import annotations

import pickle
import warnings
from pathlib import Path
from typing import Any

from _shim_pace import pace
from _shim_patching import after_import, wrap

WIDTH = 16
GRID = 8
"""The images of its sample sheet, in the place of 1,024."""


def _shrink(module: Any) -> None:
    def train(plain: Any, **options: Any) -> None:
        options["G_kwargs"].update(z_dim=WIDTH, w_dim=WIDTH)
        options["G_kwargs"].synthesis_kwargs.channel_max = WIDTH
        options["D_kwargs"].channel_max = WIDTH
        for name in ("G_opt_kwargs", "D_opt_kwargs"):
            options[name].lr = 0.01  # at its own rate, it would learn little in so few steps
        plain(**options, kimg_per_tick=1)

    def sheet(plain: Any, **options: Any) -> Any:
        _, images, labels = plain(**options)
        return (GRID, 1), images[:GRID], labels[:GRID]

    wrap(module, "training_loop", train)
    wrap(module, "setup_snapshot_image_grid", sheet)


def _pace_main_phase(module: Any) -> None:
    """The generator runs in three phases of a step, and only the first one counts."""
    from training.networks import SynthesisNetwork

    unpaced = SynthesisNetwork.forward
    pace(SynthesisNetwork)
    is_main = False

    def accumulate(plain: Any, loss: Any, phase: str, **options: Any) -> None:
        nonlocal is_main
        is_main = phase == "Gmain"
        plain(loss, phase, **options)

    def forward(paced: Any, *args: Any, **options: Any) -> Any:
        return (paced if is_main else unpaced)(*args, **options)

    wrap(module.StyleGAN2Loss, "accumulate_gradients", accumulate)
    wrap(SynthesisNetwork, "forward", forward)


def _act_as_older_torch(torch: Any) -> None:
    def init(plain: Any, ddp: Any, module: Any, **options: Any) -> None:
        """DDP once sent the buffers at its start, also with `broadcast_buffers=False`."""
        for buffer in module.buffers():
            torch.distributed.broadcast(buffer, 0)
        plain(ddp, module, **options)

    wrap(torch.nn.parallel.DistributedDataParallel, "__init__", init)
    torch.utils.data.Sampler.__init__ = lambda *_: None  # it took the data set


def prepare() -> None:
    warnings.filterwarnings("ignore", "conv2d_gradfix")  # it would warn at each call
    after_import("torch", _act_as_older_torch)
    for name in ("bias_act", "upfirdn2d"):
        after_import(f"torch_utils.ops.{name}", lambda x: wrap(x, "_init", lambda _: False))
    after_import("training.training_loop", _shrink)
    after_import("training.loss", _pace_main_phase)


def score(file: str) -> Any:
    import numpy as np
    import torch
    from PIL import Image

    generator = pickle.loads(Path(file).read_bytes())["G_ema"]
    fakes = generator(torch.randn(1024, WIDTH), None).flatten(1).double()
    pixels = np.stack([Image.open(file) for file in Path("data").glob("*.png")])
    reals = torch.from_numpy(pixels / 127.5 - 1).permute(0, 3, 1, 2).flatten(1)
    roots = torch.linalg.eigvals(fakes.T.cov() @ reals.T.cov()).real.clamp(min=0).sqrt()
    spread = fakes.var(0).sum() + reals.var(0).sum() - 2 * roots.sum()
    return (fakes.mean(0) - reals.mean(0)).square().sum() + spread
