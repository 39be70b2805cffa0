"""The command that installs packages and leaves this machine's build of torch in place."""

from __future__ import annotations

import re
import sys
from importlib import metadata

from thinwire._base.system.shell import command_line

BUILT_FOR_TORCH = frozenset({"torch", "torchvision", "torchaudio", "torchcodec", "xformers"})
"""Each release of these fits one release of torch."""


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
