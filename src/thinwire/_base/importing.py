"""Importing a module or file that a user names, and patching modules when they are imported."""

from __future__ import annotations

import importlib
import importlib.util
import sys
import zlib
from collections.abc import Callable
from importlib.machinery import ModuleSpec
from pathlib import Path
from types import ModuleType
from typing import Any

from thinwire.errors import InputError


def import_user_module(key: str, name: str, module: str | Path) -> ModuleType:
    """A module by its name, or a file; errors begin with the setting `key = name`."""
    try:
        return _import_file(module) if isinstance(module, Path) else importlib.import_module(module)
    except ModuleNotFoundError as error:
        raise InputError(
            f"{key} = {name!r}: {error}; the module must be on Python's path (PYTHONPATH)"
        ) from error
    except Exception as error:
        raise InputError(
            f"{key} = {name!r}: importing {module} raised {type(error).__name__}: {error}"
            f"{_place_of(error)}"
        ) from error


def _import_file(path: Path) -> ModuleType:
    """Run a file once. Like a script, it may import the files beside it."""
    path = path.resolve()
    name = f"{path.stem}_{zlib.crc32(bytes(path)):x}"  # its own name may be another module's
    if name in sys.modules:
        return sys.modules[name]
    spec = importlib.util.spec_from_file_location(name, path)
    assert spec is not None
    assert spec.loader is not None
    sys.path.append(str(path.parent))
    module = sys.modules[name] = importlib.util.module_from_spec(spec)
    try:
        spec.loader.exec_module(module)
    except BaseException:
        del sys.modules[name]
        raise
    return module


def _place_of(error: Exception) -> str:
    """Where in the user's own files it was raised, as " (file:line)"."""
    trace, place = error.__traceback__, ""
    while trace is not None:
        code = trace.tb_frame.f_code
        if code.co_name == "<module>":
            place = f" ({code.co_filename}:{trace.tb_lineno})"
        trace = trace.tb_next
    return place


class _AfterImport:
    """A finder that patches modules as they load: importing them unasked would take seconds."""

    def __init__(self) -> None:
        self.patches: dict[str, list[Callable[[Any], object]]] = {}
        self._searching: set[str] = set()

    def find_spec(self, name: str, path: Any, target: Any = None) -> ModuleSpec | None:
        if name not in self.patches or name in self._searching:
            return None
        self._searching.add(name)  # the other finders are asked, such as an editable install's
        try:
            finders = [finder for finder in sys.meta_path if hasattr(finder, "find_spec")]
            spec = next(filter(None, (x.find_spec(name, path, target) for x in finders)), None)
        finally:
            self._searching.discard(name)
        if spec is None or spec.loader is None:
            return None
        execute = spec.loader.exec_module

        def execute_and_patch(module: ModuleType) -> None:
            execute(module)
            for patch in self.patches[name]:
                patch(module)

        spec.loader.exec_module = execute_and_patch
        return spec


_finder = _AfterImport()


def when_imported(name: str, patch: Callable[[Any], object]) -> None:
    """Call `patch` with this module as soon as it is loaded, which may be now or never."""
    if name in sys.modules:
        patch(sys.modules[name])
        return
    if _finder not in sys.meta_path:
        sys.meta_path.insert(0, _finder)
    _finder.patches.setdefault(name, []).append(patch)
