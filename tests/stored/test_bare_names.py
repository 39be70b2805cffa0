"""A script's checkpoint under a bare method name resumes with the settings that it began with."""

import importlib
import json
from pathlib import Path

import pytest

HERE = Path(__file__).parent
ENDS = {
    version: json.loads((HERE / version / "bare_names.json").read_text())
    for version in ("e0d119f4", "f455c40e")
}
"""The first gave a bare name its default settings, and the second those that suit the script."""


@pytest.mark.distributed
@pytest.mark.parametrize(("version", "method"), [(x, y) for x in ENDS for y in ENDS[x]])
def test_a_loop_a_ddp_script_and_a_trainer_resume_as_released(
    version, method, frameworks, tmp_path, monkeypatch
):
    monkeypatch.chdir(tmp_path)
    with monkeypatch.context() as importing:
        importing.syspath_prepend(HERE)
        folders, scripts = map(importlib.import_module, ("folders", "bare_names"))
    folders.unpack(HERE / version / "bare_names.tar.xz", tmp_path)
    ends = scripts.bare_names(True, [method])[method]
    for script, then in ENDS[version][method].items():
        now = ends[script]
        assert now["settings"].items() >= then["settings"].items(), script
        assert now["samples"] == then["samples"], script
        assert now["first"] == pytest.approx(then["first"], rel=1e-4, abs=1e-5), script
        if method in scripts.ASYNCHRONOUS:  # the order of the updates decides where these end
            assert now["last"] != now["first"], script
        else:
            assert now["last"] == pytest.approx(then["last"], rel=1e-4, abs=1e-5), script
