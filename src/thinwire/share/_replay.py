"""Notices a script that repeats a call's random numbers, as a gradient cache does with dropout.

A divided call draws other numbers than a whole one, so neither of the two calls may be divided.
"""

from __future__ import annotations

import contextlib
import weakref
from collections import OrderedDict
from collections.abc import Iterator

import torch

from thinwire.share._check import UndividableError
from thinwire.share._clock import Clock
from thinwire.share._form import Form
from thinwire.share._random import generator_digests

_MAX_KEPT = 1 << 14


class Replays:
    """Remembers the generators' states from which the script's latest calls have drawn."""

    def __init__(self, clock: Clock):
        self._clock = clock
        self._drawn: OrderedDict[int, tuple[weakref.ref[Form] | None, int]] = OrderedDict()

    @contextlib.contextmanager
    def watching(self, form: Form | None, device: torch.device) -> Iterator[None]:
        """Around an outermost call. `form` is None for a call that has no gradients."""
        before = generator_digests(device)
        for reference, passes in filter(None, map(self._drawn.get, before)):
            # A training call from long ago is that of another fold or epoch with the same seed.
            if reference is None or self._clock.passes - passes <= 1:
                _refuse(form)
                _refuse(reference and reference())
        yield
        for digest, later in zip(before, generator_digests(device), strict=False):
            if digest != later:
                self._drawn[digest] = form and weakref.ref(form), self._clock.passes
                self._drawn.move_to_end(digest)
        while len(self._drawn) > _MAX_KEPT:
            self._drawn.popitem(last=False)


def _refuse(form: Form | None) -> None:
    if form is not None and not form.is_refused:
        reason = "the script repeats a call's random numbers, and a joiner would draw others"
        form.refuse(UndividableError(reason, "A model without dropout would help"))
