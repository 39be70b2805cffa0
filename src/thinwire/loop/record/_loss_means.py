"""Averages every training loss of one rank over stretches of steps, and never waits for a GPU."""

from __future__ import annotations

import math
from collections import defaultdict, deque
from collections.abc import Callable, Sequence
from typing import NamedTuple, TypeAlias

import torch

from thinwire.wire.staging import HostCopy, on_accelerator

Number: TypeAlias = float | torch.Tensor

_STRETCHES = 128
"""So many steps are a stretch each. Whenever the steps have doubled, the stretches get twice as
long. The last tenth of any training then has at least six, and a million steps have a thousand."""


class Readback:
    """Hands on numbers as floats, in order, once an accelerator has delivered them."""

    def __init__(self) -> None:
        self._queue: deque[_Request] = deque()

    def put(self, numbers: Sequence[Number], use: Callable[[list[float]], None]) -> None:
        """Begin to read the numbers. A later `poll` calls `use` with them."""
        values = [math.nan] * len(numbers)
        groups: defaultdict[object, dict[int, torch.Tensor]] = defaultdict(dict)
        for index, number in enumerate(numbers):
            if isinstance(number, torch.Tensor) and on_accelerator(number):
                scalar = number.as_subclass(torch.Tensor).reshape(())
                groups[number.device, number.dtype][index] = scalar
            else:
                values[index] = float(number)
        copies = [(list(x), HostCopy(torch.stack(list(x.values())))) for x in groups.values()]
        self._queue.append(_Request(values, copies, use))

    def poll(self, wait: bool) -> None:
        """Hand on what has arrived, or with `wait` everything."""
        while self._queue and (wait or all(x.has_arrived() for _, x in self._queue[0].copies)):
            values, copies, use = self._queue.popleft()
            for indices, copy in copies:
                for index, value in zip(indices, copy.wait()[0].tolist(), strict=True):
                    values[index] = float(value)
            use(values)


class _Request(NamedTuple):
    values: list[float]
    copies: list[tuple[list[int], HostCopy]]
    use: Callable[[list[float]], None]


class Stretch(NamedTuple):
    """The mean `loss` of so many `samples`, up to and with a `step`. NaN if none was finite."""

    step: int
    samples: float
    loss: float


class _Batch(NamedTuple):
    step: int
    samples: float
    divisor: float


class LossMeans:
    """Weights each loss by the samples that the rank has trained on since the loss before.

    Args:
        readback: reads the losses.
        write: takes each stretch when it is complete.
        show: takes each loss when it has been read.
    """

    def __init__(
        self, readback: Readback, write: Callable[[Stretch], None], show: Callable[[float], None]
    ):
        self._show = show
        self._readback = readback
        self._write = write
        self._batches: list[_Batch] = []
        self._losses: list[Number] = []
        self._last = _Batch(step=-1, samples=1.0, divisor=1.0)
        self._samples_before = 0.0
        self._num_steps = 0
        self._stretch: list[tuple[_Batch, float]] = []

    def add(self, step: int, loss: Number, samples: float, divisor: float = 1.0) -> None:
        """Take a loss, which the script may overwrite afterwards.

        Args:
            step: the step that it belongs to.
            loss: one number.
            samples: all that the rank has trained on so far.
            divisor: of the loss.
        """
        new_samples = samples - self._samples_before
        self._samples_before = samples
        if new_samples <= 0 and step == self._last.step:
            return  # the same batch again, or one that has only been evaluated
        # Not every model has an input that counts the samples.
        self._last = _Batch(step, new_samples if new_samples > 0 else self._last.samples, divisor)
        self._batches.append(self._last)
        if isinstance(loss, torch.Tensor) and on_accelerator(loss):
            self._losses.append(loss.clone())
        else:
            self._losses.append(float(loss))

    def read(self) -> None:
        """Begin to read the losses so far, with one copy from the device."""
        batches, self._batches = self._batches, []
        losses, self._losses = self._losses, []
        self._readback.put(losses, lambda values: self._take(batches, values))

    def end(self) -> None:
        """Write the rest. Waits for the device."""
        self.read()
        self._readback.poll(wait=True)
        self._close_stretch()

    def _take(self, batches: Sequence[_Batch], losses: Sequence[float]) -> None:
        for batch, loss in zip(batches, losses, strict=True):
            if not self._stretch or batch.step != self._stretch[-1][0].step:
                length = 1 << (max(self._num_steps - 1, 0) // _STRETCHES).bit_length()
                if self._num_steps % length == 0:
                    self._close_stretch()
                self._num_steps += 1
            self._stretch.append((batch, loss / batch.divisor))
            self._show(loss / batch.divisor)

    def _close_stretch(self) -> None:
        stretch, self._stretch = self._stretch, []
        if not stretch:
            return
        # Scripts skip a batch whose loss has overflowed, and go on.
        counted = [(batch, loss) for batch, loss in stretch if math.isfinite(loss)] or stretch
        samples = sum(batch.samples for batch, _ in counted)
        mean = sum(batch.samples * loss for batch, loss in counted) / samples
        self._write(Stretch(stretch[-1][0].step, samples, mean))
