"""Importing a module or file that a user names in a setting."""

from __future__ import annotations

import importlib
import importlib.util
import sys
import zlib
from pathlib import Path
from types import ModuleType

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
