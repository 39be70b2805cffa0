"""This machine's graphics cards, as a launcher without torch finds them, and who uses which."""

from __future__ import annotations

import contextlib
import ctypes
import importlib.util
import os
import re
import subprocess
import sys
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import BinaryIO

from thinwire._base.cores import threads_per_process
from thinwire._base.importing import when_imported
from thinwire._base.patching import patch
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

_NO_CARD = {VISIBLE[0]: "-1"}  # Windows drops an empty variable

_NO_GPU = {
    "torch.backends.mps.is_available": False,
    "torch.mps.device_count": 0,
    "torch.xpu.device_count": 0,
}
"""What torch says where there is no GPU of Apple's or Intel's. Its other answers follow these."""

_CARD = re.compile(r"(?:cuda|xpu|mps)(?::(\d+))?")


@dataclass(frozen=True, kw_only=True)
class Device:
    """What one process of `--devices` computes on.

    Args:
        name: As messages call it, such as "cuda:1".
        card: Its word in CUDA_VISIBLE_DEVICES. None for the processor.
        model: The card's product name.
        threads: The processor's threads.
    """

    name: str
    card: str | None = None
    model: str = ""
    threads: int = 0

    @property
    def variables(self) -> dict[str, str]:
        """Those with which a script sees this device alone."""
        if self.card is not None:
            return dict.fromkeys(VISIBLE, self.card)
        threads = dict.fromkeys(("OMP_NUM_THREADS", "MKL_NUM_THREADS"), str(self.threads))
        return {**_NO_CARD, **threads}

    @property
    def description(self) -> str:
        """Its name and its kind."""
        return f"{self.name} ({self.model or f'{self.threads} thread' + 's' * (self.threads > 1)})"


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


def visible_card(index: int) -> str:
    """What other processes call the card that has this number here."""
    visible = next(filter(None, map(os.environ.get, VISIBLE)), "").split(",")
    return visible[index].strip() if visible[0] and index < len(visible) else str(index)


def all_cards() -> list[Device]:
    """The cards that torch can use, in its order. Blocks."""
    return [
        Device(name=f"{_kind_of(model)}:{index}", card=visible_card(index), model=model)
        for index, model in enumerate(card_names())
    ]


def read_devices(text: str) -> tuple[Device, ...]:
    """Read the value of `--devices`. The first device is the script's. Blocks.

    Raises:
        InputError: this machine has no such devices.
    """
    words = [word.lower() for word in re.split(r"[,\s]+", text) if word]
    cards = all_cards() if {*words} - {"cpu"} else []
    has = ", ".join(card.description for card in cards) or "no card"
    if words == ["all"] and cards:
        return tuple(cards)
    advice = "give all, or cards as in cuda:0,cuda:1. To try it without cards, give cpu,cpu"
    if not words or "all" in words:
        raise InputError(f"--devices {text}: torch finds {has} on this PC; {advice}")
    devices: list[Device] = []
    for position, word in enumerate(words):
        named = _CARD.fullmatch(f"cuda:{word}" if word.isdecimal() else word)
        if word == "cpu":
            devices.append(Device(name=f"cpu:{position}", threads=threads_per_process(len(words))))
        elif not named or (index := int(named[1] or 0)) >= len(cards):
            raise InputError(
                f"--devices {text}: {word} is no device here, where torch finds {has}; {advice}"
            )
        elif cards[index] in devices:
            raise InputError(f"--devices {text} names {cards[index].name} twice; {advice}")
        else:
            devices.append(cards[index])
    return tuple(devices)


def claim_card(card: str) -> BinaryIO | None:
    """Have joins on this PC avoid a card until the file is closed. None if another has it."""
    with contextlib.suppress(OSError, RuntimeError):  # there may be no home folder
        return claim(state_folder() / "cards" / re.sub(r"\W", "", card))
    return None


@contextlib.contextmanager
def one_card(device: str | None) -> Iterator[dict[str, str]]:
    """The variables with which a script sees a single card, which other joins avoid meanwhile.

    Args:
        device: As `--device` gives it; None for the first card that no first host or join has.

    Raises:
        InputError: this machine has no such device.
    """
    if device == "cpu":
        yield _NO_CARD
        return
    cards = [visible_card(index) for index in range(len(card_names()))]
    if device is not None:
        named = _CARD.fullmatch(device)
        if not named or int(named[1] or 0) >= len(cards):
            raise InputError(
                f"--device {device}: give cpu or a card, such as cuda:0. The number of cards that "
                f"torch finds on this machine is {len(cards)}"
            )
        cards = [cards[int(named[1])]] if named[1] else cards
    with contextlib.ExitStack() as stack:
        chosen = cards[:1]
        for card in cards:
            if held := claim_card(card):
                stack.enter_context(held)
                chosen = [card]
                break
        yield dict.fromkeys(VISIBLE, chosen[0]) if chosen else {}


def hide_gpus_if_on_cpu() -> None:
    """In a script's process, do for Apple's and Intel's GPUs what its variables do for CUDA."""

    def hide(_: object) -> None:
        for name, answer in _NO_GPU.items():
            patch(name, lambda _, answer=answer: answer)

    if _NO_CARD.items() <= os.environ.items():
        when_imported("torch", hide)


def _kind_of(model: str) -> str:
    """Torch's word for a card. AMD's are "cuda" too."""
    return "xpu" if model.startswith("Intel") else "mps" if model.startswith("Apple") else "cuda"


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
