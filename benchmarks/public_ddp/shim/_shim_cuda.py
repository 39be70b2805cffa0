"""Lets a program that is written for NVIDIA GPUs compute on the CPU."""

from __future__ import annotations

import os
import sys
from typing import Any

from _shim_pace import SETTINGS
from _shim_patching import ignore_argument, wrap

_PROGRAM_FOLDER = os.getcwd() + os.sep


def use_gloo(torch: Any) -> None:
    """Make process groups and DDP work on the CPU."""
    if SETTINGS.get("has_cuda"):
        return

    def init(plain: Any, backend: str | None = None, *args: Any, **kwargs: Any) -> None:
        plain("gloo" if backend == "nccl" else backend, *args, **kwargs)

    wrap(torch.distributed, "init_process_group", init)
    ignore_argument(torch.nn.parallel.DistributedDataParallel, "__init__", "device_ids")


def pretend_cuda(torch: Any) -> None:
    """Tell the program's own files that there are GPUs, and keep its tensors on the CPU."""
    if SETTINGS.get("has_cuda"):
        return
    for api in (torch.cuda, torch.accelerator):
        _answer_program(api, "is_available", True)
        _answer_program(api, "device_count", 2)
    _answer_program(torch.accelerator, "current_accelerator", torch.device("cuda"))
    # A launcher may stand between the program and these two, so they do nothing for any caller.
    wrap(torch.accelerator, "set_device_index", lambda *_, **__: None)
    wrap(torch.cuda, "set_device", lambda *_, **__: None)
    _answer_program(torch.cuda, "synchronize", None)
    _answer_program(torch.cuda, "max_memory_allocated", 0)

    def on_cpu(device: Any) -> Any:
        if type(device) is int:
            return "cpu"
        if isinstance(device, str | torch.device) and str(device).startswith("cuda"):
            return "cpu"
        return device

    def create(plain: Any, *args: Any, **kwargs: Any) -> Any:
        if "device" in kwargs:
            kwargs["device"] = on_cpu(kwargs["device"])
        return plain(*args, **kwargs)

    def move(plain: Any, owner: Any, *args: Any, **kwargs: Any) -> Any:
        return create(plain, owner, *map(on_cpu, args[:1]), *args[1:], **kwargs)

    def load(plain: Any, file: Any, map_location: Any = None, *args: Any, **kwargs: Any) -> Any:
        return plain(file, on_cpu(map_location), *args, **kwargs)

    wrap(torch, "load", load)
    for kind in (torch.Tensor, torch.nn.Module):
        wrap(kind, "to", move)
        wrap(kind, "cuda", lambda _, owner, *args, **kwargs: owner)
    wrap(torch, "tensor", create)
    wrap(torch, "randint", create)
    # A scaler for CUDA would turn itself off. One for the CPU scales the loss as on a GPU.
    wrap(torch.amp.GradScaler, "__init__", move)


def pretend_two_gpus(torch: Any) -> None:
    """For a program that refuses a host with one GPU, whatever the number of hosts."""
    _answer_program(torch.accelerator, "device_count", 2)


def count_gpus_again(torch: Any) -> None:
    """A launcher may have wrapped `device_count` since, and would then pass for its caller."""
    _answer_program(torch.cuda, "device_count", 2)


def _answer_program(api: Any, name: str, answer: Any) -> None:
    """Libraries, and thinwire among them, still get the true answer."""
    plain = getattr(api, name)

    def function(*args: Any, **kwargs: Any) -> Any:
        caller = sys._getframe(1).f_code.co_filename
        if not caller.startswith("<") and os.path.abspath(caller).startswith(_PROGRAM_FOLDER):
            return answer
        return plain(*args, **kwargs)

    function.__wrapped__ = plain
    function.__name__ = name
    setattr(api, name, function)
