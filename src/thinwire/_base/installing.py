"""Advice on installing: a command that keeps this machine's torch, and when that is too old."""

from __future__ import annotations

import re
import sys
from importlib import metadata

from thinwire._base.system.shell import command_line
from thinwire.errors import InputError

BUILT_FOR_TORCH = frozenset({"torch", "torchvision", "torchaudio", "torchcodec", "xformers"})
"""Each release of these fits one release of torch."""

TESTED_TORCH = ("2.14", "2.15", "2.16")
"""The releases on which `run` has been tested, as docs/guides/install.md describes."""


def install_command(*requirements: str) -> str:
    """pip's command for this Python.

    pip replaces torch if a package or any of its dependencies asks for another release, and on
    Windows the replacement can't use a card. Naming the installed build forbids that.
    """
    words = [sys.executable, "-m", "pip", "install", *requirements]
    try:
        torch = metadata.version("torch")
    except metadata.PackageNotFoundError:
        return command_line(words)
    build = torch.partition("+")[2]
    if build not in ("", "cpu") or not BUILT_FOR_TORCH.isdisjoint(requirements):
        words.append(f"torch=={torch}")
        if re.fullmatch(r"cu\d+|rocm[\d.]+|xpu|cpu", build):
            words += ["--extra-index-url", f"https://download.pytorch.org/whl/{build}"]
    return command_line(words)


def refuse_old_torch(what: str) -> None:
    """Raise an `InputError` under a torch that the package admits only for the sake of `share`."""
    try:
        version = metadata.version("torch")  # importing it would take seconds
    except metadata.PackageNotFoundError:
        return
    if tuple(map(int, re.findall(r"\d+", version)[:2])) < (2, 9):
        raise InputError(
            f"{what} needs torch 2.9 or newer, and this environment has {version}, which is "
            "enough for thinwire share. To keep this torch for your other programs, install "
            "thinwire in a new environment too (docs/guides/install.md)"
        )
