"""This machine's graphics cards, as a launcher without torch finds them."""

from __future__ import annotations

import contextlib
import ctypes
import importlib.util
import os
import re
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

from thinwire._base.system.files import claim, state_folder
from thinwire._base.system.kind import is_apple_silicon
from thinwire.errors import InputError

_NAME_CARDS = """
import torch
for index in range(torch.accelerator.device_count()):
    print("card:", torch.get_device_module().get_device_name(index))
"""

VISIBLE = ("CUDA_VISIBLE_DEVICES", "ZE_AFFINITY_MASK")
"""The variables that choose among NVIDIA's or AMD's cards, and among Intel's."""


def card_names() -> list[str]:
    """The name of each card that torch can use. Blocks."""
    if not _may_have_cards():
        return ["Apple silicon"] if is_apple_silicon() else []
    # In a process of its own: the launcher would otherwise hold torch's memory for the whole run.
    answer = subprocess.run(
        [sys.executable, "-P", "-c", _NAME_CARDS],
        capture_output=True,
        encoding="utf-8",
        errors="replace",
        check=False,
    )
    return re.findall(r"^card: (.*)", answer.stdout, re.M)


@contextlib.contextmanager
def one_card(device: str | None) -> Iterator[dict[str, str]]:
    """The variables with which a script sees a single card, which other joins avoid meanwhile.

    Args:
        device: As `--device` gives it; None for the first card that no other join has.

    Raises:
        InputError: this machine has no such device.
    """
    if device == "cpu":
        yield {VISIBLE[0]: "-1"}  # Windows drops an empty variable
        return
    count = len(card_names())
    visible = next(filter(None, map(os.environ.get, VISIBLE)), "")
    cards = visible.split(",")[:count] if visible else list(map(str, range(count)))
    if device is not None:
        named = re.fullmatch(r"(?:cuda|xpu|mps)(?::(\d+))?", device)
        if not named or int(named[1] or 0) >= len(cards):
            raise InputError(
                f"--device {device}: give cpu or a card, such as cuda:0. The number of cards that "
                f"torch finds on this machine is {count}"
            )
        cards = [cards[int(named[1])]] if named[1] else cards
    with contextlib.ExitStack() as stack:
        chosen = cards[:1]
        for card in cards:
            with contextlib.suppress(OSError):
                if held := claim(state_folder() / "cards" / re.sub(r"\W", "", card)):
                    stack.enter_context(held)
                    chosen = [card]
                    break
        yield dict.fromkeys(VISIBLE, chosen[0]) if chosen else {}


def _may_have_cards() -> bool:
    """False for a torch that is built for the processor alone, or for CUDA without its driver."""
    spec = importlib.util.find_spec("torch")
    try:
        text = Path(spec.origin or "").with_name("version.py").read_text("utf-8") if spec else ""
    except OSError:
        return True
    builds = re.findall(r"^(cuda|hip|xpu)\b.*= *['\"]", text, re.M)
    if builds != ["cuda"]:
        return bool(builds)
    for driver in ("libcuda.so.1", "nvcuda.dll"):
        with contextlib.suppress(OSError):
            ctypes.CDLL(driver)
            return os.environ.get("CUDA_VISIBLE_DEVICES") != ""
    return False
