"""Which of a library's objects a reading of the model looks into, and what it finds there.

Settings, a noise scheduler or a distribution decide a gradient as the model's own attributes do. A
*service* doesn't: it runs the training, loads its data or records it. Each host has its own, and
threads change it at any time.
"""

from __future__ import annotations

import contextlib
import functools
import io
import queue
import socket
import sys
import threading
import types
from dataclasses import dataclass
from typing import Any

import numpy as np
import torch

from thinwire.share._script.marks import SMALL, Path

MAX_OBJECTS = 1024
"""The objects, lists and dicts that a reading enters below one library's object."""

FRAMEWORKS = ("torch.", "transformers.", "accelerate.", "lightning.", "pytorch_lightning.")

_SERVICES = (
    *FRAMEWORKS,
    *("thinwire.", "lightning_fabric.", "datasets.", "tokenizers.", "triton.", "numba."),
    *("threading.", "multiprocessing.", "concurrent.", "logging.", "loguru.", "tqdm.", "rich."),
    *("tensorboard.", "tensorboardX.", "wandb.", "mlflow.", "comet_ml.", "neptune.", "clearml."),
    *("aim.", "trackio.", "swanlab.", "dvclive."),
    "omegaconf.base.Metadata",  # each value's type, which would take most of the time
)
"""How the full names of their classes begin, or those of a base class."""

_NO_SERVICES = ("torch.distributions.", "torch.optim.")
_STANDARD_HOLDERS = ("collections", "configparser")
"""The standard library's other objects are values that can't change, or services."""

_PARTS_OF_SERVICES = (threading.Thread, queue.Queue, socket.socket, io.IOBase)
_SIZED = (list, tuple, set, dict)


@dataclass(frozen=True)
class Alias:
    """The identity of an object whose contents have their marks under another path.

    Attributes:
        kind: The name of its class, which may be one that can't be pickled.
    """

    kind: str
    path: Path


def attributes_of(value: Any) -> dict[str, Any]:
    """An object's own attributes, also those in slots. This runs none of its class's code."""
    kind = type(value)
    table = object.__getattribute__(value, "__dict__") if kind.__dictoffset__ else {}
    if slots := slots_of(kind):
        table = dict(table)
        for name, slot in slots.items():
            with contextlib.suppress(AttributeError):  # it has no value yet
                table[name] = slot.__get__(value)
    return table


@functools.cache
def slots_of(kind: type) -> dict[str, types.MemberDescriptorType]:
    """The slots that a class and its bases have declared in Python."""
    return {
        name: member
        for base in kind.__mro__
        if "__slots__" in vars(base)
        for name, member in vars(base).items()
        if type(member) is types.MemberDescriptorType
    }


def followed_attributes(value: Any) -> dict[str, Any]:
    """Those of `attributes_of` that joiners follow. They have no use for an optimizer's moments."""
    attributes = attributes_of(value)
    if issubclass(type(value), torch.optim.Optimizer):
        return {name: item for name, item in attributes.items() if name != "state"}
    return attributes


def may_enter(value: Any) -> bool:
    """Whether a library's object keeps its values in attributes, and is no service."""
    if not _may_hold_values(type(value)):
        return False
    kinds = set(map(type, attributes_of(value).values()))
    return not any(issubclass(kind, _PARTS_OF_SERVICES) for kind in kinds)


@functools.cache
def is_service(kind: type) -> bool:
    """Whether the class is known as that of a service."""
    names = (f"{base.__module__}.{base.__qualname__}" for base in kind.__mro__)
    return any(name.startswith(_SERVICES) and not name.startswith(_NO_SERVICES) for name in names)


@functools.cache
def _may_hold_values(kind: type) -> bool:
    package = str(kind.__module__).partition(".")[0]
    if package in sys.stdlib_module_names and package not in _STANDARD_HOLDERS:
        return False
    return bool(kind.__dictoffset__ or slots_of(kind)) and not is_service(kind)


def is_bulky(value: Any) -> bool:
    """Whether a value inside a library's object is its data, such as a buffer or a vocabulary."""
    if isinstance(value, torch.Tensor):
        return not torch.nn.parameter.is_lazy(value) and value.numel() > SMALL
    if isinstance(value, np.ndarray):
        return value.size > SMALL
    return isinstance(value, _SIZED) and len(value) > SMALL
