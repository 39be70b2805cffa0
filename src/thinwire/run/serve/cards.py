"""Shows a served script one card. A Trainer that sees several takes them all, by `DataParallel`,
and multiplies its batch, so that workers with unlike numbers of cards would take unlike steps."""

from __future__ import annotations

import os
import re

import torch

from thinwire.errors import InputError

_VARIABLES = {"cuda": "CUDA_VISIBLE_DEVICES", "xpu": "ZE_AFFINITY_MASK"}


def show_one_card(device: str | None) -> None:
    """Hide the other cards from this process. It must not have used any card yet.

    Args:
        device: "cuda:N" or "xpu:N", counted among the cards that are visible now; "cpu" for no
            card; "all" for every card. None and "auto" take the first card, if there is one.

    Raises:
        InputError: this host has no such device.
    """
    if device == "all" or (device == "mps" and torch.backends.mps.is_available()):
        return
    if device == "cpu":
        os.environ[_variable("cuda")] = ""
        os.environ["ACCELERATE_USE_CPU"] = "true"  # Apple's GPU can't be hidden
        return
    if device in (None, "auto"):
        _show("xpu" if getattr(torch.version, "xpu", None) else "cuda", 0)
        return
    if not (found := re.fullmatch(r"(cuda|xpu)(?::(\d{1,4}))?", device)):
        raise InputError(f"--device {device}: this host takes cuda:N, xpu:N, cpu or all")
    kind, index = found[1], int(found[2] or 0)
    if index >= (count := getattr(torch, kind).device_count()):  # which starts no card
        there = f"{kind}:0{f' to {kind}:{count - 1}' * (count > 1)}" if count else f"no {kind} GPU"
        raise InputError(f"--device {device}: this host has {there}; see {_variable(kind)}")
    _show(kind, index)


def _variable(kind: str) -> str:
    amd = kind == "cuda" and "HIP_VISIBLE_DEVICES" in os.environ  # which ROCm reads first
    return "HIP_VISIBLE_DEVICES" if amd else _VARIABLES[kind]


def _show(kind: str, index: int) -> None:
    visible = os.environ.get(name := _variable(kind))
    os.environ[name] = str(index) if visible is None else visible.split(",")[index].strip()
