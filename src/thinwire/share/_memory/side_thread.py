"""A thread that is to a CPU what the side stream is to a GPU: it moves tensors beside the passes.

A core copies 44 MB in about 10 ms, and the exchange of one step reads or copies all weights a dozen
times. Its jobs only touch plain tensors, and never run the script's code.
"""

from __future__ import annotations

import contextlib
import functools
from collections import deque
from collections.abc import Callable, Iterable, Iterator, Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from typing import TypeVar

import torch

Item = TypeVar("Item")
Result = TypeVar("Result")

LEAST = 1 << 22
"""The values from which a model's copies take longer than handing them to a thread does."""


def suits(params: Sequence[torch.Tensor]) -> bool:
    """Whether these weights and their gradients are worth the thread."""
    are_plain = all(type(param) is torch.nn.Parameter and param.is_cpu for param in params)
    return are_plain and sum(param.numel() for param in params) >= LEAST


def start(job: Callable[[], Result], beside: bool) -> Future[Result]:
    """Run a job on the side thread, after the earlier ones. Without `beside`, run it now."""
    if beside:
        with contextlib.suppress(RuntimeError):  # a script may train after its main thread's end
            return _executor().submit(job)
    done: Future[Result] = Future()
    done.set_result(job())
    return done


def map_together(
    function: Callable[[Item], Result], items: Iterable[Item], beside: bool
) -> Iterator[Result]:
    """As `map`. With `beside`, all items are done at once, each by the thread that is free first.

    This is for work that the other hosts of the PC wait for, so that their cores are idle. The
    items are made first. `function` should call torch rarely, since each call hands the GIL over.
    """
    if not beside:
        return map(function, items)
    waiting = deque(enumerate(items))
    results: dict[int, Result] = {}

    def work() -> None:
        while True:
            try:
                index, item = waiting.popleft()
            except IndexError:
                return
            results[index] = function(item)

    other = start(work, beside)
    try:
        work()
    finally:
        other.result()
    return map(results.pop, range(len(results)))


@functools.cache
def _executor() -> ThreadPoolExecutor:
    return ThreadPoolExecutor(1, "thinwire-copies", torch.set_grad_enabled, (False,))
