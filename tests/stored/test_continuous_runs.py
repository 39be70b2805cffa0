"""A checkpoint of `continuous` resumes where it did, also with signs, in a wait or after a loss."""

import importlib
import json
from pathlib import Path

import pytest

HERE = Path(__file__).parent
ENDS = {
    (release, name): ranks
    for release in ("3a3648e3", "af6bbbb6", "8e23c637")
    for name, ranks in json.loads((HERE / release / "continuous_runs.json").read_text()).items()
}

pytestmark = pytest.mark.distributed


@pytest.mark.parametrize(("release", "name"), list(ENDS))
def test_a_script_resumes_from_the_same_state_and_ends_with_one_model(
    release, name, frameworks, tmp_path, monkeypatch
):
    monkeypatch.chdir(tmp_path)
    with monkeypatch.context() as importing:
        importing.syspath_prepend(HERE)
        folders, scripts = map(importlib.import_module, ("folders", "continuous_runs"))
    folders.unpack(HERE / release / "continuous_runs.tar.xz", tmp_path)
    ranks = scripts.continuous_runs(True, [name])[name]
    for now, then in zip(ranks, ENDS[release, name], strict=True):
        assert now["method"].items() >= then["method"].items()
        assert (now["step"], now["samples"]) == (then["step"], then["samples"])
        assert now.get("waits_from") == then.get("waits_from")
        assert now["first"] == pytest.approx(then["first"], rel=1e-4, abs=1e-5)
        # Timing decides which steps an average holds, so the end is only near the stored one.
        assert now["last"] != now["first"]
        assert now["last"][1::2] == pytest.approx(then["last"][1::2], abs=0.1)
    assert ranks[0]["last"] == ranks[1]["last"]
