"""Lets 164,000 trained values on the simulated card stand for 42 million.

The CPU computes for that card, and would be too slow for all values. So each one counts `SCALE`
times: on the card, on the bus, and for the dealer. Buckets shrink alike, which keeps their number.
On the link, each bucket is padded to its real size, so TLS and the link carry the real bytes.

With the variable REAL_BYTES, all 42 million values are real and nothing is scaled. Each copy in
main memory then takes its real time, but the CPU also does what a GPU would do with these values.

The counters are of kinds that thinwire doesn't read, or they would count as the passes' effects.
"""

from __future__ import annotations

import contextlib
import functools
import math
import os
import sys
import threading
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

# A copy of this file on a host gets that folder by PYTHONPATH.
sys.path.append(str(Path(__file__).resolve().parent.parent.parent / "tests/helpers"))

from simulated_accelerator import SimulatedAccelerator
from simulated_card import simulate_card

SCALE = 1 if "REAL_BYTES" in os.environ else 256
RANK = 256 // SCALE

_counters = threading.local()


def begin() -> None:
    """Make the card, and give a run of thinwire its scale."""
    SimulatedAccelerator._call = _timed(SimulatedAccelerator._call)
    simulate_card().run_in_real_time(SCALE)
    simulate_card().queue.guards_copies = False
    take_costs()
    if SCALE == 1 or "thinwire.share" not in sys.modules:
        return
    _shrink_buckets()
    _pad_frames()


def work(seconds: float) -> None:
    """Queue work for the card."""
    simulate_card().work(seconds * float(os.environ.get("SLOWDOWN", 1)))


@contextlib.contextmanager
def uncounted() -> Iterator[None]:
    """Leave the block out of `take_costs`."""
    before = _totals()
    try:
        yield
    finally:
        moved = zip(_counters.start, before, _totals(), strict=True)
        _counters.start = [start + b - a for start, a, b in moved]


def take_costs() -> list[float]:
    """Since the last call: this thread's CPU time, the simulator's part of it, waits, kernels."""
    totals = _totals()
    start = vars(_counters).get("start", totals)
    _counters.start = totals
    return [round(b - a, 4) for a, b in zip(start, totals, strict=True)]


def _totals() -> list[float]:
    card = simulate_card()
    return [time.thread_time(), vars(_counters).get("simulated", 0.0), card.waits, card.kernels]


def _timed(plain: Any) -> Any:
    def call(*args: Any, **kwargs: Any) -> Any:
        counters = vars(_counters)
        before = counters.get("simulated", 0.0) - time.thread_time()
        try:
            return plain(*args, **kwargs)
        finally:  # which also replaces what the calls inside this one have added
            counters["simulated"] = before + time.thread_time()

    return call


def _shrink_buckets() -> None:
    from thinwire.share._transport import buckets, stream

    with contextlib.suppress(ImportError):  # a release before shared memory, measured beside this
        from thinwire.share._memory import heap

        heap.SMALLEST //= SCALE
    buckets._BUCKET //= SCALE
    buckets.GROUP = stream.GROUP = buckets.GROUP // SCALE
    plain = stream.Reference.__init__

    def init(reference: Any, *args: Any, **kwargs: Any) -> None:
        plain(reference, *args, **kwargs)
        reference.count *= SCALE

    stream.Reference.__init__ = init


def _pad_frames() -> None:
    from thinwire.share._transport.link import Frame, Link

    post = Link.post
    receive = Link.receive
    zeros = functools.cache(lambda size: memoryview(bytes(size)))

    def is_bucket(frame: Any) -> bool:
        return b"\xa4type\xa6Bucket" in bytes(frame[:20])

    def post_padded(link: Link, *buffers: Any) -> None:
        if not (buffers and is_bucket(buffers[0])):
            return post(link, *buffers)
        padding = zeros((SCALE - 1) * sum(map(len, buffers[2::2])))
        return post(link, *buffers, padding, sum(map(len, buffers)).to_bytes(8))

    def receive_unpadded(link: Link, timeout: float) -> Frame | None:
        frame = receive(link, timeout)
        if frame is None or not is_bucket(frame.data):
            return frame
        return Frame(frame.data[: int.from_bytes(frame.data[-8:])], frame.arrived)

    Link.post = post_padded
    Link.receive = receive_unpadded
    Link.limit = property(lambda _: math.inf, lambda *_: None)
