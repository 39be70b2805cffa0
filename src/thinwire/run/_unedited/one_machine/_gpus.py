"""Lets a script name its GPU by a number that this host doesn't have.

CUDA can't renumber GPUs, so the number is changed wherever a script passes it to torch. A tensor
still shows its true device. Passing that on must do no harm, so `true_index` must keep the
numbers that it returns.
"""

from __future__ import annotations

import importlib
import sys
import threading
from collections.abc import Callable
from types import FrameType
from typing import Any

import torch
from torch.overrides import TorchFunctionMode

from thinwire._base.own_code import package_of
from thinwire._base.patching import patch, substitute

_RESOLVERS = (
    "torch.cuda",
    "torch.cuda._utils",
    "torch.cuda.memory",
    "torch.accelerator",
    "torch.accelerator.memory",
    "torch.accelerator.random",
    "torch.nn.parallel.distributed",
)
"""The modules whose functions pass each device through their own name `_get_device_index`."""

_MOVES = ("to", "cuda", "_parse_to")
"""The functions that take a device without the keyword. `Module.to` calls the last."""

_CLASSES = ("Generator", "Stream", "Event")
"""torch's classes in C++ that take a device first, and ask no mode."""

_WRAPPERS = ("thinwire._base.patching", "thinwire.run._unedited.one_machine._machine", __name__)


def caller() -> FrameType:
    """The frame that has called a patched function."""
    frame = sys._getframe(1)
    while frame.f_back is not None and frame.f_globals.get("__name__") in _WRAPPERS:
        frame = frame.f_back
    return frame


def renumber_functions(true_index: Callable[[int], int]) -> None:
    """Have `set_device`, DDP, `torch.load` and their like take the script's numbers."""

    def resolve(plain: Any, *args: Any, **kwargs: Any) -> int | None:
        index = plain(*args, **kwargs)
        return index if index is None or index < 0 else true_index(index)

    def barrier(plain: Any, *args: Any, **kwargs: Any) -> Any:
        if isinstance(kwargs.get("device_ids"), list):
            kwargs["device_ids"] = [true_index(index) for index in kwargs["device_ids"]]
        return plain(*args, **kwargs)

    def enter(plain: Any, block: Any, index: int | None) -> None:
        plain(block, index if index is None or index < 0 else true_index(index))

    for name in _RESOLVERS:
        if name in sys.modules:  # `import torch` has loaded those that its release has
            patch(f"{name}._get_device_index", resolve, on=importlib.import_module(name))
    patch("torch.distributed.barrier", barrier)
    patch("torch.accelerator.device_index.__init__", enter)


def renumber_tensors(true_index: Callable[[int], int]) -> None:
    """The same for `torch.device`, `.to`, `.cuda` and `device=`. That costs each operator about a
    microsecond."""

    def start(plain: Any, thread: threading.Thread) -> None:
        """A mode holds only in its own thread, and a script may load its batches in another."""
        if package_of(caller()) not in ("thinwire", "torch"):
            run = thread.run

            def renumbered() -> None:
                del vars(thread)["run"]
                with _Renumbering(true_index):
                    run()

            vars(thread)["run"] = renumbered
        plain(thread)

    mode = _Renumbering(true_index)
    mode.__enter__()
    patch("threading.Thread.start", start)
    for name in _CLASSES:
        substitute(f"torch.{name}", _renumbered_class(getattr(torch, name), mode.true_device))


def _renumbered_class(plain: type, true_device: Callable[[Any], Any]) -> type:
    """Stands for a class whose constructor can't be patched. It makes objects of that class, and
    is equal to it. Its own subclasses are ordinary."""

    class Renumbered(type(plain)):
        def __call__(cls, *args: Any, **kwargs: Any) -> Any:
            if cls is not stand_in:
                return super().__call__(*args, **kwargs)
            if "device" in kwargs:
                kwargs["device"] = true_device(kwargs["device"])
            elif args and (len(args) == 1 or type(args[0]) is not int):  # or it is a stream's id
                args = (true_device(args[0]), *args[1:])
            return plain(*args, **kwargs)

        def __instancecheck__(cls, value: Any) -> bool:
            return type.__instancecheck__(plain if cls is stand_in else cls, value)

        def __subclasscheck__(cls, other: type) -> bool:
            return type.__subclasscheck__(plain if cls is stand_in else cls, other)

        def __eq__(cls, other: object) -> bool:
            return cls is other or (cls is stand_in and other is plain)

        def __hash__(cls) -> int:
            return type.__hash__(plain if cls is stand_in else cls)

    stand_in = None  # making the class asks for its hash
    stand_in = Renumbered(plain.__name__, (plain,), {"__module__": "torch"})
    return stand_in


class _Renumbering(TorchFunctionMode):
    def __init__(self, true_index: Callable[[int], int]):
        super().__init__()
        self._true_index = true_index

    def __torch_function__(
        self, func: Any, types: Any, args: tuple[Any, ...] = (), kwargs: Any = None
    ) -> Any:
        kwargs = kwargs or {}
        if func is torch.device:
            return self.true_device(func(*args, **kwargs))
        if "device" in kwargs:
            kwargs = {**kwargs, "device": self.true_device(kwargs["device"])}
        elif (name := getattr(func, "__name__", "")) in _MOVES:
            position = 0 if name == "_parse_to" else 1
            args = tuple(self.true_device(x) if i == position else x for i, x in enumerate(args))
        return func(*args, **kwargs)

    def true_device(self, device: Any) -> Any:
        """A number, name or device as this host knows it; anything else as it is."""
        if type(device) is int and device >= 0:
            return self._true_index(device)
        if isinstance(device, str) and device.startswith("cuda:"):
            device = torch.device(device)
        if isinstance(device, torch.device) and device.type == "cuda" and device.index is not None:
            return torch.device("cuda", self._true_index(device.index))
        return device
