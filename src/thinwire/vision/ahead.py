"""Images decoded in threads before they are needed, so that the model doesn't wait for one core."""

from __future__ import annotations

import os
from collections.abc import Iterable
from concurrent.futures import Future, ThreadPoolExecutor
from functools import cache

from PIL import Image
from torch import Tensor

from thinwire.vision.decode import Source, image_size, load_image, worth_a_thread
from thinwire.vision.images import Levels, Record
from thinwire.vision.networks import Spec, input_size, to_pixels

_MAX_WAITING = 1024


@cache
def _threads(process: int) -> ThreadPoolExecutor:
    """One pool for each process, since a forked child has none of its parent's threads."""
    return ThreadPoolExecutor(min(8, os.cpu_count() or 1), "thinwire-decode")


def input_image(spec: Spec, source: Source, levels: Levels | None = None) -> Image.Image:
    """An image at the size at which this network sees it."""
    shaped = input_size(spec, 2, 1) != input_size(spec, 1, 1)  # only then is the header needed
    size = input_size(spec, *image_size(source)) if shaped else spec["size"]
    return load_image(source, size, levels=levels)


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
