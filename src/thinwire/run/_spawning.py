"""Keeps a script that was written for Linux working where a loader's workers are spawned.

A spawned worker imports the script again, and gets the data set by pickle. Without a guard, each
worker would begin the training anew, as a second process of the same rank. Such a loader reads its
batches in the training process instead.
"""

from __future__ import annotations

import ast
import functools
import multiprocessing
import pickle
import sys
import threading
import traceback
from collections.abc import Callable
from pathlib import Path
from types import SimpleNamespace
from typing import Any

from thinwire._base.importing import when_imported
from thinwire._base.observing import tell
from thinwire._base.patching import patch


@functools.cache
def guard_loader_workers() -> None:
    """Watch all loaders of this process, unless its workers are forked."""
    if _start_method() != "fork":
        target = "torch.utils.data.DataLoader._get_iterator"
        when_imported("torch.utils.data", lambda data: patch(target, _begin, on=data.DataLoader))


def _start_method() -> str:
    chosen = multiprocessing.get_start_method(allow_none=True)
    return chosen or multiprocessing.get_all_start_methods()[0]


def _begin(plain: Callable[..., Any], loader: Any) -> Any:
    context = loader.multiprocessing_context
    method = context.get_start_method() if context else _start_method()
    if loader.num_workers and method != "fork" and (reason := _unguarded() or _unpicklable(loader)):
        _say_once(f"loaders run without workers here, since Python doesn't fork them: {reason}")
        vars(loader).update(num_workers=0, persistent_workers=False, timeout=0)
        vars(loader).update(prefetch_factor=None, multiprocessing_context=None)
    return plain(loader)


_say_once = functools.cache(tell)


def _unguarded() -> str:
    """What to change, if importing the main module again would reach the line that now runs."""
    main = sys.modules["__main__"]
    file, name = getattr(main, "__file__", ""), getattr(main.__spec__, "name", "")
    if not file.endswith(".py") or name.rpartition(".")[2] == "__main__":  # never imported again
        return ""
    stack = traceback.walk_stack(sys._current_frames()[threading.main_thread().ident or 0])
    line = [line for frame, line in stack if frame.f_globals is vars(main)][-1:]
    guards = [
        range(node.lineno, (node.end_lineno or 0) + 1)
        for node in ast.walk(ast.parse(Path(file).read_bytes()))
        if isinstance(node, ast.If) and "__name__" in ast.unparse(node.test)
    ]
    if not line or any(line[0] in guard for guard in guards):
        return ""
    return f'put the training of {Path(file).name} under `if __name__ == "__main__":`'


def _unpicklable(loader: Any) -> str:
    nowhere: Any = SimpleNamespace(write=lambda _: None)
    try:
        pickle.Pickler(nowhere).dump((loader.collate_fn, loader.worker_init_fn, loader.dataset))
    except (pickle.PicklingError, AttributeError) as error:  # a lambda, or a local function
        return f"define its functions and classes at the top of a file ({error})"
    except Exception:  # such as a lock, which multiprocessing itself can hand over
        pass
    return ""
