"""A fake driver in place of the machine's."""

from __future__ import annotations

import importlib
import sys
from collections.abc import Iterator
from pathlib import Path
from types import ModuleType

import pytest

DRIVER = Path(__file__).parent / "driver"


@pytest.fixture
def nvml(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[ModuleType]:
    """The stand-in for nvidia-ml-py, with one card; `write` changes it."""
    monkeypatch.setenv("FAKE_NVML", str(tmp_path / "cards.json"))
    monkeypatch.delenv("CUDA_VISIBLE_DEVICES", raising=False)
    monkeypatch.syspath_prepend(DRIVER)
    monkeypatch.delitem(sys.modules, "pynvml", raising=False)
    module = importlib.import_module("pynvml")
    assert module.__file__ == str(DRIVER / "pynvml.py")
    module.write()
    yield module
    sys.modules.pop("pynvml", None)
