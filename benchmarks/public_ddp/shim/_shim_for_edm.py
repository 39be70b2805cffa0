"""EDM on a CPU, with one block and a short warm-up."""

from __future__ import annotations

import importlib
import pickle
from pathlib import Path
from typing import Any

from _shim_cuda import _answer_program, pretend_cuda
from _shim_pace import pace
from _shim_patching import after_import, wrap
from _shim_programs import _load_as_older_torch


def _fit_to_cpu(torch: Any) -> None:
    pretend_cuda(torch)
    _answer_program(torch.cuda, "max_memory_reserved", 0)
    _answer_program(torch.cuda, "reset_peak_memory_stats", None)
    torch.utils.data.Sampler.__init__ = lambda *_: None


def _shrink(module: Any) -> None:
    def train(plain: Any, **options: Any) -> None:
        options["network_kwargs"].update(num_blocks=1, attn_resolutions=[])
        plain(**options, lr_rampup_kimg=0.4, device=module.torch.device("cpu"))

    def synchronize_on_cpu(plain: Any, rank: int, sync_device: Any) -> None:
        plain(rank, module.torch.device("cpu"))

    wrap(module, "training_loop", train)
    wrap(module.training_stats, "init_multiprocessing", synchronize_on_cpu)


def prepare() -> None:
    _load_as_older_torch()
    after_import("torch", _fit_to_cpu)
    after_import("training.training_loop", _shrink)
    after_import("training.networks", lambda networks: pace(networks.EDMPrecond))


def score(file: str) -> Any:
    from _shim_scores import CENTRED, _photos

    importlib.import_module("torch_utils.persistence")
    snapshot = pickle.loads(Path(file).read_bytes())
    return snapshot["loss_fn"](snapshot["ema"], _photos(CENTRED)[0].repeat(2, 1, 1, 1)).mean()
