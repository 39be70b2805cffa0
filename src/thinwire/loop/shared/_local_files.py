"""Warns each time an own loop writes a file with weights that only this rank has.

A script may copy its best weights in the middle of a round and write them after the training. So
a few values of the last layer are noted after each step, and looked for in what is written.
"""

from __future__ import annotations

import warnings
from collections.abc import Callable, Mapping
from typing import Any

import torch

from thinwire.checkpoints.fingerprints import fingerprint
from thinwire.loop.core._loop import Loop
from thinwire.loop.shared._writes import watch_writes, weights_in
from thinwire.methods import Method

_SAMPLE = 256
"""Values of the last layer by which a copy of the weights is recognised."""

_REMEMBERED = 100_000
"""Steps whose weights are recognised."""

_stop_last: Callable[[], None] | None = None


class LocalModelWarning(UserWarning):
    """A file holds one rank's weights, where the ranks' models differ."""


def holds_shared_model(loop: Loop) -> bool:
    """Whether the method has left the same parameters on all ranks after the last step."""
    if loop.comm.size == 1 or loop.method.traits.lockstep or not loop.steps:
        return True
    between_rounds = loop.stride is None or not (
        loop.method.paced or loop.steps % loop.method.period
    )
    return between_rounds and loop.method.agrees_after_rounds


def when_to_save(method: Method) -> str:
    """Advice: when a loop's weights are those of all ranks."""
    rounds = f", or at multiples of {method.period} steps" if method.agrees_after_rounds else ""
    return f"For the model that all ranks share, save after tw.finish(){rounds}"


def watch_local_files(loop: Loop) -> None:
    """Watch the files that the script writes: while the loop runs, and until another one ends."""
    files = _LocalFiles(loop)
    stop = watch_writes(files.check)
    loop.after_step.append(files.note_step)

    def outlast() -> None:
        global _stop_last
        files.end()
        if _stop_last is not None:
            _stop_last()
        _stop_last = stop
        if not files.local_steps:
            stop()

    loop.stops.append(outlast)


class _LocalFiles:
    """Recognises this rank's local weights.

    Attributes:
        local_steps: the steps after which the ranks' models differed, by the sample's digest.
    """

    def __init__(self, loop: Loop):
        self.local_steps: dict[str, int] = {}
        self._loop: Loop | None = loop
        self._rank, self._method = loop.comm.rank, loop.method
        self._probe = loop.flat.params[-1]
        self._shape = self._probe.shape
        self._shared = _sample(self._probe)

    def note_step(self) -> None:
        loop = self._loop
        if loop is None or loop.method.traits.lockstep:  # `auto` may have chosen ssgd
            return
        self._method, sample = loop.method, _sample(self._probe)
        if holds_shared_model(loop):
            self._shared = sample
        elif sample != self._shared:
            self.local_steps[sample] = loop.steps
            if len(self.local_steps) > _REMEMBERED:
                del self.local_steps[next(iter(self.local_steps))]

    def end(self) -> None:
        self.local_steps.pop(_sample(self._probe), None)
        self._loop = None
        del self._probe

    def check(self, content: Any, file: str) -> Any:
        if not _has_method_state(content) and (step := self._step_of(content)) is not None:
            warnings.warn(
                f"thinwire: {file} gets rank {self._rank}'s own weights of step {step}, which "
                f"under {type(self._method).__name__} differ from the other ranks'. "
                f"{when_to_save(self._method)}",
                LocalModelWarning,
                stacklevel=4,
            )
        return content

    def _step_of(self, content: Any) -> int | None:
        """The step whose local weights are in the content, if there is one."""
        tensors, loop = [x for _, x in weights_in(content) if not x.is_meta], self._loop
        if loop is not None and not holds_shared_model(loop):
            places = {param.data_ptr() for param in loop.flat.params}
            if any(x.data_ptr() in places for x in tensors):
                return loop.steps
        samples = (_sample(x) for x in tensors if x.shape == self._shape)
        return next((self.local_steps[x] for x in samples if x in self.local_steps), None)


def _sample(tensor: torch.Tensor) -> str:
    values = tensor.detach().reshape(-1)
    return fingerprint(values[:: max(1, len(values) // _SAMPLE)])


def _has_method_state(content: Any) -> bool:
    """Whether it holds `tw.state_dict()`: each rank's own weights are what a resume needs."""
    if not isinstance(content, Mapping | list | tuple):
        return False
    if isinstance(content, Mapping):
        return "shared_rng" in content or any(map(_has_method_state, content.values()))
    return any(map(_has_method_state, content))
