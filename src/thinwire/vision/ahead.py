"""Images decoded in threads before they are needed, so that the model doesn't wait for one core."""

from __future__ import annotations

import os
from collections.abc import Callable, Iterable, Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from functools import cache
from typing import Generic, TypeVar

from PIL import Image
from torch import Tensor

from thinwire.vision.decode import Source, image_size, load_image, worth_a_thread
from thinwire.vision.images import Levels, Record
from thinwire.vision.networks import Spec, input_size, to_pixels

_MAX_WAITING = 1024
_T = TypeVar("_T")


@cache
def _threads(process: int) -> ThreadPoolExecutor:
    """One pool for each process, since a forked child has none of its parent's threads."""
    return ThreadPoolExecutor(min(8, os.cpu_count() or 1), "thinwire-decode")


def input_image(spec: Spec, source: Source, levels: Levels | None = None) -> Image.Image:
    """An image at the size at which this network sees it."""
    shaped = input_size(spec, 2, 1) != input_size(spec, 1, 1)  # only then is the header needed
    size = input_size(spec, *image_size(source)) if shaped else spec["size"]
    return load_image(source, size, levels=levels)


class InOrder(Generic[_T]):
    """For images that are mostly needed in order: taking one starts those that follow it.

    Nothing is decoded before the first `take`, so a pass over cached features decodes nothing.

    Args:
        load: decodes the image with this number.
        paths: the files; "" for an image that isn't in one.
        window: how many to decode ahead.
    """

    def __init__(self, load: Callable[[int], _T], paths: Sequence[str], window: int):
        self._load, self._paths, self._window = load, paths, window
        self._started: dict[int, Future[_T]] = {}
        self._next = 0

    def take(self, i: int) -> _T:
        """Waits for the image, or decodes it now. Raises what `load` raises for this image."""
        stop = min(i + 1 + self._window, len(self._paths))
        for j in range(max(i + 1, self._next), stop):
            if worth_a_thread(self._paths[j]):
                self._started[j] = _threads(os.getpid()).submit(self._load, j)
        self._next = max(self._next, stop)
        for j in [j for j in self._started if j < i - self._window]:  # they were never needed
            self._started.pop(j).cancel()
        started = self._started.pop(i, None)
        return started.result() if started else self._load(i)


class DecodeAhead:
    """Gives the same pixels, whether or not an image was started. `spec` is the network's."""

    def __init__(self, spec: Spec):
        self._spec = spec
        self._started: dict[tuple[int, str], Future[Tensor]] = {}

    def start(self, records: Iterable[Record]) -> None:
        """Returns at once."""
        process = os.getpid()
        for record in records:
            if (process, record.path) not in self._started and worth_a_thread(record.path):
                self._started[process, record.path] = _threads(process).submit(self._load, record)
        while len(self._started) > _MAX_WAITING:  # started for batches that never came
            self._started.pop(next(iter(self._started))).cancel()

    def take(self, record: Record) -> Tensor:
        """Waits for the image, or decodes it now. Raises `ImageError` either way."""
        started = self._started.pop((os.getpid(), record.path), None)
        return started.result() if started else self._load(record)

    def _load(self, record: Record) -> Tensor:
        image = input_image(self._spec, record)
        return to_pixels(image, image.size).contiguous()
