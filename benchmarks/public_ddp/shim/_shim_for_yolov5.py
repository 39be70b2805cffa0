"""Fits YOLOv5 to a CPU without a network, and scores its file."""

from __future__ import annotations

import importlib
import os
from types import SimpleNamespace
from typing import Any

from _shim_cuda import _answer_program, pretend_cuda
from _shim_pace import pace
from _shim_patching import add_module, after_import, ignore_argument, wrap


def _pretend_more_cuda(torch: Any) -> None:
    def zeros(plain: Any, *args: Any, **options: Any) -> Any:
        if str(options.get("device")).startswith("cuda"):
            options["device"] = "cpu"
        return plain(*args, **options)

    pretend_cuda(torch)  # it uses DDP only on CUDA
    _answer_program(torch.cuda, "get_device_properties", SimpleNamespace(name="", total_memory=0))
    wrap(torch, "zeros", zeros)
    ignore_argument(torch.distributed, "barrier", "device_ids")
    ignore_argument(torch.nn.parallel.DistributedDataParallel, "__init__", "output_device")


def _pace_model(yolo: Any) -> None:
    def init(plain: Any, *args: Any, **options: Any) -> None:
        """The model finds its strides by a forward pass, which must not count as training."""
        with yolo.torch.no_grad():
            plain(*args, **options)

    wrap(yolo.DetectionModel, "__init__", init)
    # `thinwire run` has wrapped that function since, and so hides from the shim who calls it.
    _answer_program(yolo.torch.cuda, "device_count", 2)
    pace(yolo.DetectionModel)


def prepare() -> None:
    os.environ |= {"YOLO_OFFLINE": "true", "YOLO_AUTOINSTALL": "false"}
    after_import("torch", _pretend_more_cuda)
    after_import("models.yolo", _pace_model)
    # It would download a font for its plots.
    after_import("utils.general", lambda x: wrap(x, "check_font", lambda *_, **__: None))
    add_module("seaborn")  # only for plots


def score(file: str) -> float:
    options = {"imgsz": 64, "device": "cpu", "half": False, "workers": 0, "plots": False}
    metrics = importlib.import_module("val").run("data/boxes.yaml", file, **options)[0]
    return 100 * metrics[3]
