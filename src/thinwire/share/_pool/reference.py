"""Records what the first host's real pass adds to the gradients, as the reference of a check."""

from __future__ import annotations

import contextlib
import dataclasses
import functools
from collections.abc import Callable, Iterator

import torch

from thinwire.share._checking.sketch import Sketch, SketchBuilder, gradient_name
from thinwire.share._pool.checks import Check
from thinwire.share._script.gradients import tap
from thinwire.share._script.state import State


class AddedGradients:
    """What a pass adds to the weights' gradients, for a way that runs the backward pass itself.

    The pass runs inside `watching`, and `sketch` is read afterwards. An error of the recording only
    cancels the check.

    Args:
        check: The check that needs the sketch.
        state: The model's, before the pass.
        is_tapped: Whether a weight's gradient is taken as autograd delivers it, before the script's
            hooks change it. For any other weight, `.grad` is compared before and after the pass.
    """

    def __init__(self, check: Check, state: State, is_tapped: Callable[[torch.Tensor], object]):
        self._check = check
        self._params = {gradient_name(path): param for path, param in state.trained.items()}
        tapped = {name: x.numel() for name, x in self._params.items() if is_tapped(x)}
        self._tapped = SketchBuilder(tapped)
        self._before = Sketch.of({})

    @property
    def reached(self) -> set[int]:
        """The positions of the tapped weights that have got a gradient."""
        names = set(self._tapped.reached)
        return {position for position, name in enumerate(self._params) if name in names}

    @contextlib.contextmanager
    def watching(self) -> Iterator[None]:
        """Around the pass."""
        with contextlib.ExitStack() as hooks:
            with self._check.recording():
                for name in self._tapped.counts:
                    hooks.enter_context(tap(self._params[name], functools.partial(self._add, name)))
                self._before = self._sketch_untapped()
            yield

    def sketch(self, scale: float = 1.0) -> Sketch:
        """What the pass has added, divided by a GradScaler's factor. Blocks."""
        before = self._before
        rows = self._sketch_untapped().rows - before.rows + self._tapped.sketch().rows_for(before)
        return dataclasses.replace(before, rows=rows / scale)

    def _add(self, name: str, gradient: torch.Tensor) -> None:
        with self._check.recording():
            self._tapped.add(name, gradient)

    def _sketch_untapped(self) -> Sketch:
        sums = SketchBuilder({name: param.numel() for name, param in self._params.items()})
        for name, param in self._params.items():
            if name not in self._tapped.counts:
                sums.add(name, param.grad, may_change=False)
        return sums.sketch()
