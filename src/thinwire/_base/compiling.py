"""Loads a module of numba kernels, and says so when they have to be compiled first.

That happens late, in an interpreter that the script owns. It may have replaced `print`, and its
files may have the names of modules that numba imports.
"""

from __future__ import annotations

import builtins
import contextlib
import functools
import importlib
import os
import sys
import threading
from collections.abc import Iterator, Sequence
from importlib.machinery import PathFinder
from pathlib import Path
from types import BuiltinFunctionType, ModuleType
from typing import Any

from thinwire._base import clock, log
from thinwire._base.observing import one_line, tell
from thinwire._base.system.scratch import lasting_folder

failures: list[str] = []
"""Why kernels haven't loaded in this process."""


@functools.cache
def load_kernels(module: str) -> ModuleType | None:
    """Import a module whose kernels compile, or come from numba's cache, as they are defined.
    No training's clock counts that time.

    Returns:
        None if anything keeps numba or the kernels from loading. A line then gives the cause.
    """
    try:
        with clock.setting_up(), _print_as_builtin(), _without_scripts_modules(but=module):
            return _import_kernels(module)
    except (Exception, SystemExit) as error:
        log.tolerated("loading numba's kernels", error)
        if not failures:
            tell(f"the compiled kernels don't load, so coding is slower. {one_line(error)}")
        failures.append(one_line(error))
        return None


def _import_kernels(module: str) -> ModuleType:
    from numba.core import config, event

    if vars(config)["DISABLE_JIT"]:
        raise ImportError("NUMBA_DISABLE_JIT is set, and the kernels don't run as Python")

    class Announcer(event.Listener):
        def on_start(self, event: object) -> None:
            _announce()

        def on_end(self, event: object) -> None: ...

    with event.install_listener("numba:compile", Announcer()):
        try:
            return importlib.import_module(module)
        except (RuntimeError, OSError) as error:
            # numba defines no kernel that it can't store, beside the package or in the home folder.
            log.tolerated("loading numba's kernels with its usual cache", error)
        os.environ["NUMBA_CACHE_DIR"] = str(lasting_folder("kernels"))
        config.reload_config()
        return importlib.import_module(module)


@contextlib.contextmanager
def _print_as_builtin() -> Iterator[None]:
    """numba refuses a `print` that it doesn't find under its own module and name. The original may
    be gone, so the script's gets a wrapper with those."""
    scripts_print = builtins.print
    if isinstance(scripts_print, BuiltinFunctionType):
        yield
        return

    def print(*args: Any, **kwargs: Any) -> None:
        scripts_print(*args, **kwargs)

    print.__module__ = "builtins"
    builtins.print = print
    try:
        yield
    finally:
        builtins.print = scripts_print


@contextlib.contextmanager
def _without_scripts_modules(but: str) -> Iterator[None]:
    """Within, this thread's imports don't find the script's files, which could do anything.

    They don't find the modules that those hide either, or the script would later get these in place
    of its own. numba does without many of them, such as `coverage` and `yaml`.
    """
    thread = threading.get_ident()
    folders = [Path(name).resolve() for name in sys.path[:1] if not name.endswith("-packages")]

    class Refuser:
        def find_spec(self, name: str, path: Sequence[str] | None, target: object = None) -> None:
            if path is not None or name == but or threading.get_ident() != thread:
                return
            if (spec := PathFinder.find_spec(name)) is None:
                return
            for place in spec.submodule_search_locations or [spec.origin]:
                if place is not None and Path(place).parent.resolve() in folders:
                    raise ModuleNotFoundError(f"the script's {place} hides {name}", name=name)

    refuser = Refuser()
    # Python's built-in modules come before any file.
    sys.meta_path.insert(sys.meta_path.index(PathFinder), refuser)
    try:
        yield
    finally:
        sys.meta_path.remove(refuser)


@functools.cache
def _announce() -> None:
    if os.environ.get("LOCAL_RANK", "0") == "0":
        tell("compiling kernels for this processor. That takes up to a minute, and happens once")
