"""Questions between a joiner's ranks and the first host, through the launcher's store.

Both sides poll, because a thread that waits inside torch can abort the process at its exit.
"""

from __future__ import annotations

import json
import threading
import time
from collections.abc import Callable
from typing import Any

_MAX_PAUSE = 0.05


def ask(store: Any, topic: str, question: Any, patience: float) -> bytes | None:
    """Return the answer, or None if the topic has ended. Blocks.

    Raises:
        TimeoutError: No answer has come in `patience` seconds.
        RuntimeError: The launcher has gone.
    """
    until = time.monotonic() + patience
    number = store.add(f"{topic}/count", 1)
    store.set(f"{topic}/question/{number}", json.dumps(question))
    key = f"{topic}/answer/{number}"
    while not store.check([key]):
        if store.check([f"{topic}/ended"]):
            return None
        if time.monotonic() >= until:
            raise TimeoutError
        time.sleep(0.005)
    reply = store.get(key)
    store.delete_key(key)  # the pieces of a file would fill the first host's memory
    return reply


def answer(
    store: Any,
    topic: str,
    reply: Callable[[Any], bytes | str],
    ending: threading.Event,
    max_pause: float = _MAX_PAUSE,
) -> None:
    """Answer a topic's questions in their order, until `ending` is set. Blocks.

    Raises:
        RuntimeError: The launcher has gone.
    """
    number = 1
    pause = 0.0
    while not ending.wait(pause):
        pause = min(1.2 * pause + 0.001, max_pause)
        if store.check([key := f"{topic}/question/{number}"]):
            store.set(f"{topic}/answer/{number}", reply(json.loads(store.get(key))))
            number += 1
            pause = 0.0


def end(store: Any, topic: str) -> None:
    """Tell those who ask that nobody will answer."""
    store.set(f"{topic}/ended", "")
