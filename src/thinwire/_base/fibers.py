"""Suspend and resume blocking programs, with torch's hidden state kept apart.

A fibre runs a plain function until it calls `pause()`; whoever called `resume` then goes on. The
virtual cluster runs each worker in one, the real wire runs started tasks in them. greenlets are
used because a program that waits must read the same here and on a real network; generators would
colour every helper between the program and its wait.

Two facts of torch are handled here and nowhere else. Grad mode and autocast belong to the thread,
so all fibres of a thread share them: each fibre keeps its own and they are swapped at each switch.
And suspending inside an autograd hook hangs the engine, so `pause` refuses there.
"""

from __future__ import annotations

import sys
import threading
from collections.abc import Callable
from functools import partial
from types import FrameType
from typing import Any

import torch
from greenlet import GreenletExit, getcurrent, greenlet

from thinwire._base.devices import current_accelerator
from thinwire._base.torch_internals import any_autocast, graph_task_id, set_grad_enabled
from thinwire.errors import WaitInBackwardError

FiberExit = GreenletExit


def inside_backward() -> bool:
    """Whether the caller runs inside an autograd hook of this thread."""
    return graph_task_id() != -1


def refuse_in_backward(what: str, in_hook: bool = False) -> None:
    """Raise `WaitInBackwardError` when called inside an autograd hook.

    Args:
        what: was called.
        in_hook: the caller stands for a hook although no backward runs now.
    """
    if in_hook or graph_task_id() != -1:
        raise WaitInBackwardError(
            f"{what} was called inside backward (in an autograd hook). Hooks may only post, start "
            "and spend; wait before gradient(), after it, or in a task begun with comm.start()."
        )


def stack_reader() -> Callable[[], list[FrameType]]:
    """Return a function by which any thread reads the caller's frames, innermost first. While a
    fibre runs in the caller's thread, they are the frames that have resumed it.

    A reader in the caller's own thread doesn't get its own frame. It would then hold a list of
    itself, and that cycle would keep the variables of all outer frames after they have returned.
    """
    caller, thread = getcurrent(), threading.get_ident()

    def read() -> list[FrameType]:
        frames = []
        if getcurrent() is caller:
            frame = sys._getframe(1).f_back
        else:
            frame = caller.gr_frame or sys._current_frames().get(thread)
        while frame is not None:
            frames.append(frame)
            frame = frame.f_back
        return frames

    return read


def _device_types() -> tuple[str, ...]:
    # Asking whether it is available would bar CUDA in every process forked from this one.
    accelerator = current_accelerator()
    return ("cpu",) if accelerator is None else ("cpu", accelerator.type)


_DEVICES = _device_types()
_grad_enabled = torch.is_grad_enabled


def _torch_state() -> tuple[bool, tuple[tuple[bool, torch.dtype], ...] | None]:
    """Grad mode, and autocast per device type (None: nowhere on). Asked at every switch."""
    if not any_autocast():
        return (True, None) if _grad_enabled() else (False, None)
    autocast = tuple((torch.is_autocast_enabled(d), torch.get_autocast_dtype(d)) for d in _DEVICES)
    return _grad_enabled(), autocast


def _set_torch_state(new: tuple[bool, Any], now: tuple[bool, Any]) -> None:
    if new[0] != now[0]:
        set_grad_enabled(new[0])
    if new[1] != now[1]:
        off = tuple((False, torch.get_autocast_dtype(d)) for d in _DEVICES)
        for device, (enabled, dtype) in zip(_DEVICES, new[1] or off, strict=True):
            torch.set_autocast_enabled(device, enabled)
            torch.set_autocast_dtype(device, dtype)


_PADDING = 22
"""Calls of three C frames each. With every error torch walks up 64 frames for a backtrace. Above a
fibre that was resumed from another depth the stack is stale, and walking into it crashes. Even one
line of Python resumes from several depths, as the interpreter specialises it. Costs 1 µs."""


def _below(depth: int, function: Callable[[], Any]) -> Any:
    # Through `map`, because a call from Python to Python takes no C frame.
    return next(map(_below, [depth - 1], [function])) if depth else function()


class Fiber:
    """A program that can pause.

    Args:
        function: called without arguments at the first `resume`.
    """

    def __init__(self, function: Callable[[], Any]):
        self._greenlet = greenlet(partial(_below, _PADDING, function))
        self._state: tuple[bool, Any] | None = None
        self._outer: tuple[bool, Any] = (True, None)

    @property
    def alive(self) -> bool:
        """Whether the program has neither returned nor raised (true before the first resume)."""
        return not self._greenlet.dead

    @property
    def running(self) -> bool:
        """Whether the caller is this program."""
        return getcurrent() is self._greenlet

    def resume(self, value: Any = None) -> Any:
        """Run until the next `pause` or the end; an exception of the program comes out here.

        Always to be called from the same place, with the same grad mode and autocast: the fibre's
        first resumer is where it pauses to.

        Args:
            value: what `pause` returns inside; ignored by the first resume.
        """
        fiber = self._greenlet
        if self._state is None:
            fiber.parent = getcurrent()
            self._outer = _torch_state()
        elif self._state != self._outer:
            _set_torch_state(self._state, self._outer)
        try:
            return fiber.switch() if self._state is None else fiber.switch(value)
        finally:
            self._state = _torch_state()
            if self._state != self._outer:
                _set_torch_state(self._outer, self._state)

    def resume_anywhere(self, value: Any = None) -> Any:
        """As `resume`, for a resumer that may be another one, or in another grad mode and autocast:
        the fibre pauses to the one that resumed it last."""
        self._outer = _torch_state()
        self._greenlet.parent = getcurrent()
        return self.resume(value)

    def kill(self) -> None:
        """End a paused program by raising `FiberExit` in it; its `finally` blocks run."""
        if self._greenlet and not self._greenlet.dead:
            self._greenlet.parent = getcurrent()  # where the program's end leads to
            self._greenlet.throw(FiberExit)


def pause() -> Any:
    """Inside a fibre: go back to whoever resumed it; returns what the next resume is given."""
    if graph_task_id() != -1:
        refuse_in_backward("a wait")
    parent = getcurrent().parent
    assert parent is not None, "pause() outside a fibre"
    return parent.switch()
