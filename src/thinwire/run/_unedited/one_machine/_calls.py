"""Carries a worker's function and arguments from rank 0 to the rank that is to run them.

As under `spawn`, each worker gets a copy. But a program also gives its workers objects that they
share with it, such as a queue for the results. Those stay in the program's process, and the
workers call their methods there. For another rank, a tensor in shared memory is copied, and what
the worker changes in it goes back at its end.
"""

from __future__ import annotations

import functools
import hashlib
import io
import os
import pickle
import threading
import time
from collections.abc import Callable
from multiprocessing.reduction import ForkingPickler
from typing import Any

import torch

from thinwire.errors import InputError
from thinwire.wire.keys import TOKEN, Keys

_PIECE = 1 << 22
"""Bytes of one value in the store, which refuses more than 8 MiB."""

_TURN = 0.02

_SHARED = tuple(
    f"multiprocessing.{name}"
    for name in ("queues", "synchronize", "managers", "sharedctypes", "connection")
)
"""The modules of the objects that processes share."""


class Line:
    """Numbered messages from one rank to another, through the launcher's store.

    Args:
        store: A connection to it.
        name: The same on both ranks.
    """

    def __init__(self, store: Any, name: str):
        self._store = store
        self._name = f"thinwire/workers/{name}"
        # Any user of the first host can reach the store, and a pickle can run code.
        self._keys = Keys(os.environ[TOKEN])

    def send(self, data: bytes) -> None:
        """Never blocks for the receiver. Any of the sender's processes may call."""
        key = f"{self._name}/{self._store.add(f'{self._name}/sent', 1)}"
        starts = range(0, len(data), _PIECE)
        for number, start in enumerate(starts):
            self._store.set(f"{key}/{number}", data[start : start + _PIECE])
        self._store.set(key, f"{len(starts)} {self._keys.sign(key, _digest(data))}")

    def receive(self) -> bytes:
        """The next message. It polls, since a wait inside the store ignores Ctrl-C. Blocks."""
        key = f"{self._name}/{self._store.add(f'{self._name}/received', 1)}"
        while not self._store.check([key]):
            time.sleep(_TURN)
        count, signature = self._store.get(key).decode().split()
        pieces = [f"{key}/{number}" for number in range(int(count))]
        data = b"".join(map(self._store.get, pieces))
        if not self._keys.verify(signature, key, _digest(data)):
            raise InputError("a message in the run's store doesn't come from one of its ranks")
        for piece in pieces:
            self._store.delete_key(piece)
        return data


def _digest(data: bytes) -> str:
    return hashlib.sha256(data).hexdigest()


def is_shared(value: object) -> bool:
    """Whether the processes of one machine would all use this very object."""
    if type(value) is torch.Tensor:
        return value.is_cpu and value.is_shared() and not value.requires_grad
    return any(kind.__module__ in _SHARED for kind in type(value).__mro__)


def copy_of(shared: object) -> torch.Tensor | None:
    """The values of a shared tensor; None for any other shared object."""
    return shared.clone() if isinstance(shared, torch.Tensor) else None


def pack(value: object, shared: list[Any], for_child: bool = False) -> bytes:
    """Pickle a value. The shared objects in it are appended to the list instead.

    Args:
        value: A function with its arguments.
        shared: Those of earlier calls, which keep their positions.
        for_child: Whether a child of this process gets it. That shares all tensors' memory, as
            under `spawn`.
    """

    base: Any = ForkingPickler if for_child else pickle.Pickler

    class Pickler(base):
        def persistent_id(self, obj: Any) -> tuple[int, torch.Tensor | None] | None:
            if not is_shared(obj) or (for_child and isinstance(obj, torch.Tensor)):
                return None
            shared.append(obj)
            return len(shared) - 1, copy_of(obj)

    buffer = io.BytesIO()
    Pickler(buffer).dump(value)
    return buffer.getvalue()


def unpack(data: bytes, find: Callable[[int, torch.Tensor | None], Any]) -> Any:
    """The reverse of `pack`. `find` gets a position in that list, and `copy_of` the object."""

    class Unpickler(pickle.Unpickler):
        def persistent_load(self, pid: Any) -> Any:
            return find(*pid)

    return Unpickler(io.BytesIO(data)).load()


def serve_objects(requests: Line, replies: Line, shared: list[Any]) -> None:
    """On rank 0: make one worker's calls, until it sends an empty message. Blocks."""
    while data := requests.receive():
        try:
            position, action, name, args, kwargs = pickle.loads(data)
            result: Any
            if action == "set":
                result = setattr(shared[position], name, *args)
            else:
                result = getattr(shared[position], name)
            if action == "call":
                result = result(*args, **kwargs)
            elif callable(result):
                result = _Method
            is_in_place = isinstance(result, torch.Tensor) and result is shared[position]
            reply = pack((None if is_in_place else result, None), shared)
        except Exception as error:  # such as `queue.Empty`, which belongs to the caller
            reply = pickle.dumps((None, error))
        replies.send(reply)


class _Method:
    """Stands for an attribute that is to be called on rank 0."""


class Remote:
    """In a worker: stands for a shared object.

    Args:
        ask: Has rank 0 get, set or call an attribute of that object, and returns the result.
    """

    def __init__(self, ask: Callable[..., Any]):
        vars(self)["_ask"] = ask

    def __getattr__(self, name: str) -> Any:
        if name.startswith("__") or name == "_ask":  # `copy` and `pickle` look for these
            raise AttributeError(name)
        value = self._ask("get", name)
        return functools.partial(self._ask, "call", name) if value is _Method else value

    def __setattr__(self, name: str, value: Any) -> None:
        self._ask("set", name, value)

    def __getitem__(self, key: Any) -> Any:
        return self._ask("call", "__getitem__", key)

    def __setitem__(self, key: Any, value: Any) -> None:
        self._ask("call", "__setitem__", key, value)

    def __delitem__(self, key: Any) -> None:
        self._ask("call", "__delitem__", key)

    def __contains__(self, key: Any) -> bool:
        return self._ask("call", "__contains__", key)

    def __len__(self) -> int:
        return self._ask("call", "__len__")

    def __bool__(self) -> bool:
        try:
            return len(self) > 0
        except AttributeError:  # as in `if queue:`
            return True

    def __enter__(self) -> Any:
        return self._ask("call", "__enter__")

    def __exit__(self, *_: object) -> None:
        self._ask("call", "__exit__", None, None, None)


class Remotes:
    """Makes the `Remote` objects of one worker.

    Args:
        requests: Leads to `serve_objects`.
        replies: Comes from there.
    """

    def __init__(self, requests: Line, replies: Line):
        self._requests = requests
        self._replies = replies
        self._lock = threading.Lock()
        self._tensors: list[tuple[int, torch.Tensor, torch.Tensor]] = []  # with their first values

    def find(self, position: int, tensor: torch.Tensor | None) -> Remote | torch.Tensor:
        """See `unpack`."""
        if tensor is None:
            return Remote(functools.partial(self._ask, position))
        self._tensors.append((position, tensor, tensor.clone()))
        return tensor

    def write_back(self) -> None:
        """The worker has ended. Give rank 0 what it has written to shared tensors. Blocks."""
        for position, tensor, before in self._tensors:
            changed = (tensor != before) & ~(tensor.isnan() & before.isnan())
            if changed.any():
                self._ask(position, "call", "masked_scatter_", changed, tensor[changed])

    def _ask(self, position: int, action: str, name: str, /, *args: Any, **kwargs: Any) -> Any:
        with self._lock:
            self._requests.send(pickle.dumps((position, action, name, args, kwargs)))
            result, error = unpack(self._replies.receive(), self.find)
        if error is not None:
            raise error
        return result
