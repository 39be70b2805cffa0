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
from thinwire._base.printing import say
from thinwire._base.system.files import claim, state_folder
from thinwire._base.system.kind import is_apple_silicon
from thinwire.errors import InputError

_NAME_CARDS = """
import torch
for index in range(torch.accelerator.device_count()):
    print("card:", torch.get_device_module().get_device_name(index))
"""

_START_GPU = """
try:
    import torch
    try:
        kind = torch.accelerator.current_accelerator()
    except RuntimeError:  # torch 2.6 names only one that works
        kind = None
    torch.get_device_module(kind or "cuda").init()
except Exception as error:
    print("reason:", *str(error).split())
"""

_CUDA = "CUDA_VISIBLE_DEVICES"
_HIP = "HIP_VISIBLE_DEVICES"
_ZE = "ZE_AFFINITY_MASK"

VISIBLE = (_CUDA, _HIP, _ZE)
"""The variables that choose among NVIDIA's, AMD's and Intel's GPUs."""

_NO_CARD = {_CUDA: "-1", _HIP: "-1"}  # Windows drops an empty variable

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
        num_visible: The number of GPUs that a script sees without `--devices`.
    """

    name: str
    card: str | None = None
    model: str = ""
    threads: int = 0
    num_visible: int = 0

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
    return re.findall(r"^card: (.*)", _ask_torch(_NAME_CARDS), re.M)


def why_no_gpu() -> str:
    """The reason for which `card_names` is empty, with what would help. Blocks."""
    if variable := _hiding_variable():
        return f"{variable}={os.environ[variable]} hides all GPUs"
    if _may_have_cards():
        reasons = re.findall(r"^reason: (.*)", _ask_torch(_START_GPU), re.M)
        return reasons[0].rstrip(".") if reasons else "torch gives no reason"
    if _torch_builds():
        return "NVIDIA's driver isn't installed, and this torch is built for NVIDIA's GPUs"
    return (
        "this torch is built for the CPU only. https://pytorch.org/get-started has the command "
        "that installs a build for GPUs"
    )


def unused_gpu_line() -> str:
    """Where `card_names` is empty, what to tell a user who seems to have a GPU; or "". Blocks."""
    if _hiding_variable() or not (_has_nvidia_driver() or _may_have_cards()):
        return ""
    return f"torch finds no GPU on this PC, so the CPU computes: {why_no_gpu()}"


def visible_card(index: int, model: str = "") -> str:
    """What other processes call the GPU that has this number here, and this product name."""
    visible = next(filter(None, map(os.environ.get, _variables_for(model))), "").split(",")
    return visible[index].strip() if visible[0] and index < len(visible) else str(index)


def all_cards() -> list[Device]:
    """The cards that torch can use, in its order. Blocks."""
    models = card_names()
    return [
        Device(
            name=f"{_kind_of(model)}:{index}",
            card=visible_card(index, model),
            model=model,
            num_visible=len(models),
        )
        for index, model in enumerate(models)
    ]


def read_devices(text: str) -> tuple[Device, ...]:
    """Read the value of `--devices`. The first device is the script's. Blocks.

    Raises:
        InputError: this machine has no such devices.
    """
    words = [word.lower() for word in re.split(r"[,\s]+", text) if word]
    cards = all_cards() if {*words} - {"cpu"} else []
    if not cards and any(word == "all" or word.isdecimal() or _CARD.match(word) for word in words):
        raise InputError(
            f"--devices {text}: torch finds no GPU on this PC: {why_no_gpu()}. To try it without "
            "GPUs, give cpu,cpu"
        )
    if words == ["all"]:
        return tuple(cards)
    has = ", ".join(card.description for card in cards) or "no GPU"
    advice = "give all, or GPUs as in cuda:0,cuda:1. To try it without GPUs, give cpu,cpu"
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
    cards = [visible_card(index, model) for index, model in enumerate(card_names())]
    if device is None and not cards and (line := unused_gpu_line()):
        say(line)
    if device is not None:
        named = _CARD.fullmatch(device)
        if named and not cards:
            raise InputError(f"--device {device}: torch finds no GPU on this PC: {why_no_gpu()}")
        if not named or int(named[1] or 0) >= len(cards):
            raise InputError(
                f"--device {device}: give cpu or a GPU, such as cuda:0. The number of GPUs that "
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

    if os.environ.get(_CUDA) == "-1":
        when_imported("torch", hide)


def _kind_of(model: str) -> str:
    """Torch's word for a card. AMD's are "cuda" too."""
    return "xpu" if model.startswith("Intel") else "mps" if model.startswith("Apple") else "cuda"


def _variables_for(model: str) -> tuple[str, ...]:
    """Those of `VISIBLE` that count for a GPU, the preferred one first. `model` may be unknown."""
    builds = _torch_builds()
    if "hip" in builds or model.startswith(("AMD", "Radeon")):
        return (_HIP, _CUDA)
    if "xpu" in builds or _kind_of(model) == "xpu":
        return (_ZE,)
    return (_CUDA,)


def _hiding_variable() -> str:
    """The variable by which the user has hidden all GPUs, or ""."""
    return next((name for name in _variables_for("") if os.environ.get(name) in ("", "-1")), "")


def _ask_torch(code: str) -> str:
    # In a process of its own: the launcher would otherwise hold torch's memory for the whole run.
    answer = subprocess.run(
        [sys.executable, "-P", "-c", code],
        capture_output=True,
        encoding="utf-8",
        errors="replace",
        check=False,
    )
    return answer.stdout


def _may_have_cards() -> bool:
    """False for a torch that is built for the processor alone, or for CUDA without its driver."""
    if (builds := _torch_builds()) != ["cuda"]:
        return bool(builds)
    return _has_nvidia_driver() and os.environ.get(_CUDA) != ""


def _torch_builds() -> list[str]:
    """Which of "cuda", "hip" and "xpu" torch is built for, or "unknown". Imports no torch."""
    spec = importlib.util.find_spec("torch")
    try:
        text = Path(spec.origin or "").with_name("version.py").read_text("utf-8") if spec else ""
    except OSError:
        return ["unknown"]
    return re.findall(r"^(cuda|hip|xpu)\b.*= *['\"]", text, re.M)


def _has_nvidia_driver() -> bool:
    for driver in ("libcuda.so.1", "nvcuda.dll"):
        with contextlib.suppress(OSError):
            ctypes.CDLL(driver)
            return True
    return False
