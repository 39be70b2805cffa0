"""A checkpoint resumes with its method and settings, though a new run would get others."""

import importlib
import json
from pathlib import Path

import pytest

HERE = Path(__file__).parent


@pytest.mark.distributed
def test_a_script_without_a_method_or_with_one_setting_resumes_as_released(
    frameworks, tmp_path, monkeypatch
):
    monkeypatch.chdir(tmp_path)
    monkeypatch.syspath_prepend(HERE)
    folders, scripts = map(importlib.import_module, ("folders", "hook_defaults"))
    folders.unpack(HERE / "af6bbbb6/hook_defaults.tar.xz", tmp_path)
    then = json.loads((HERE / "af6bbbb6/hook_defaults.json").read_text())
    close = {name: pytest.approx(weights, rel=1e-4, abs=1e-6) for name, weights in then.items()}
    assert scripts.hook_defaults(True) == close
