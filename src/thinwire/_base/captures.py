"""Knows of the process's CUDA graphs, and keeps thinwire's threads off the GPU during a capture.

While one thread captures a graph, CUDA forbids all others to query an event, to wait, or to
allocate. Such a call fails, and spoils the capture too. So a thread beside the script's does its
work on a GPU within `outside_captures()`, and a capture begins only when no such block is open.

torch is imported only where it is needed, since `import thinwire` loads this file.
"""

from __future__ import annotations

import contextlib
import functools
import threading
import weakref
from collections import Counter
from collections.abc import Callable, Iterable, Iterator
from types import ModuleType
from typing import Any

from thinwire._base.autograd_graph import nodes_behind
from thinwire._base.importing import when_imported
from thinwire._base.patches import GRAPHS
from thinwire._base.patching import patch

_LONGEST = 60.0
"""Seconds for which either side waits. A script that has failed may never end its capture."""

_changed = threading.Condition()

_users: Counter[int] = Counter()
"""By thread: its open blocks of `outside_captures`."""

under_way: dict[int, int] = {}
"""By the `id` of a graph: the thread that captures it, or is about to. Nearly always empty."""

_graphs: weakref.WeakKeyDictionary[Any, dict[int, Any]] = weakref.WeakKeyDictionary()
"""By each graph that is alive: the tensors that it steps or whose `grad` it adds to, by `id`."""

_watching: dict[int, contextlib.ExitStack] = {}
"""By the `id` of a graph that is being captured: ends `_watch_training`."""

on_training: list[Callable[[], None]] = []
"""Called before a backward pass or an optimizer's step goes into a graph. They may raise."""


def watch_captures() -> None:
    """Notice every capture from now on, also those of `torch.compile`."""
    for kind in GRAPHS:
        module, _, name = kind.rpartition(".")
        when_imported(module, functools.partial(_watch, name))


def _watch(name: str, module: ModuleType) -> None:
    if (kind := getattr(module, name, None)) is not None:
        patch(f"{module.__name__}.{name}.capture_begin", _begin, on=kind)
        patch(f"{module.__name__}.{name}.capture_end", _end, on=kind)


def _begin(plain: Callable[..., None], graph: Any, /, *args: Any, **kwargs: Any) -> None:
    thread = threading.get_ident()
    with _changed:
        under_way[id(graph)] = thread
        _changed.wait_for(lambda: _users.keys() <= {thread}, _LONGEST)
    try:
        _graphs[graph] = trained = {}
        _watching[id(graph)] = _watch_training(trained)
        plain(graph, *args, **kwargs)
    except BaseException:
        _release(graph)
        raise


def _watch_training(trained: dict[int, Any]) -> contextlib.ExitStack:
    from torch.optim.optimizer import register_optimizer_step_pre_hook

    from thinwire._base.torch_internals import never_compile, tree_leaves

    def note(tensors: Iterable[Any]) -> None:
        if is_capturing():
            trained.update((id(tensor), tensor) for tensor in tensors)
            for call in on_training:
                call()

    def on_backward(plain: Callable[..., None], tensors: Any, *args: Any, **kwargs: Any) -> None:
        if kwargs.get("inputs") is not None:
            note(tree_leaves(kwargs["inputs"]))
        else:
            nodes = nodes_behind(tree_leaves(tensors))
            note(node.variable for node in nodes if hasattr(node, "variable"))
        plain(tensors, *args, **kwargs)

    def on_step(optimizer: Any, *_: Any) -> None:
        note(param for group in optimizer.param_groups for param in group["params"])

    never_compile(on_step)
    undo = contextlib.ExitStack()
    undo.callback(patch("torch.autograd.backward", on_backward))
    undo.callback(register_optimizer_step_pre_hook(on_step).remove)
    return undo


def _end(plain: Callable[..., None], graph: Any, /, *args: Any, **kwargs: Any) -> None:
    try:
        plain(graph, *args, **kwargs)
    finally:
        _release(graph)


def _release(graph: Any) -> None:
    if (watching := _watching.pop(id(graph), None)) is not None:
        watching.close()
    with _changed:
        under_way.pop(id(graph), None)
        _changed.notify_all()


def has_graphs() -> bool:
    """Whether a captured graph is alive. It reads and writes the addresses that it has seen."""
    return bool(_graphs)


def are_trained_by_graph(params: Iterable[Any]) -> bool:
    """Whether a graph that is alive steps any of these, or adds to its gradient."""
    return any(id(param) in trained for param in params for trained in _graphs.values())


def is_capturing() -> bool:
    """Whether what the caller launches goes into a graph. Nothing is computed then."""
    if not under_way:
        return False
    from thinwire._base.fibers import inside_backward

    # autograd's thread works for the one that waits for it.
    return threading.get_ident() in tuple(under_way.values()) or inside_backward()


@contextlib.contextmanager
def outside_captures(wait: bool = True) -> Iterator[bool]:
    """Within, no other thread captures a graph. Blocks nest.

    Enter it before any lock that the script's thread takes, and don't wait for other ranks within.

    Args:
        wait: whether to wait for the end of a capture that is under way.

    Yields:
        Whether the GPU may be used, which is always so with `wait`.
    """
    thread = threading.get_ident()
    with _changed:
        is_free = not under_way or thread in _users or is_capturing()
        if wait and not is_free:
            if not _changed.wait_for(lambda: not under_way, _LONGEST):
                under_way.clear()
            is_free = True
        if is_free:
            _users[thread] += 1
    if not is_free:
        yield False
        return
    try:
        yield True
    finally:
        with _changed:
            _users[thread] -= 1
            if not _users[thread]:
                del _users[thread]
                if under_way:
                    _changed.notify_all()
