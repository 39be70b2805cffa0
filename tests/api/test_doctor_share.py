"""What `thinwire doctor` says of `share`, without a GPU. tests/cuda/test_doctor.py has the rest."""

import json
import math
import tempfile
from dataclasses import replace

import pytest
import torch

from thinwire.api._doctor import checks, needs, runs
from thinwire.api._doctor.command import examine_share
from thinwire.hosts._cards import Device
from thinwire.share._transport import codec

ALONE = runs.Run(change=torch.ones(4), peak=10**8, workspace=10**7, empty_step=None)
SHARED = replace(ALONE, shares=[0.3, 0.3])


@pytest.mark.parametrize(
    ("case", "changes", "says"),
    [
        ("split batch", {}, "ok: weights 0e+00 from python's, joiners computed 60 %"),
        ("split batch", {"change": 1.001 * ALONE.change}, "FAILED: the weights"),
        ("4 bits", {"change": math.nan * ALONE.change}, "FAILED: the weights"),
        ("split batch", {"peak": 11 * 10**7}, "FAILED: it needs too much memory"),
        ("split batch", {"shares": [0.5, 0.0]}, "FAILED: a joiner did too little"),
        ("split batch", {"shares": [0.5]}, "FAILED: a joiner did too little"),
        ("split batch", {"errors": ["KeyError"]}, "FAILED: thinwire has survived an error"),
        ("split batch", {"lines": ["x gets no shared memory"]}, "FAILED: there is no shared"),
        ("alternating batches", {}, "FAILED: batches didn't alternate"),
        ("delayed gradients", {}, "FAILED: no gradient was delayed"),
        ("offloading", {"shares": []}, "not checked: share didn't choose it"),
        ("offloading", {"change": -ALONE.change}, "FAILED: the weights"),
    ],
)
def test_a_training_is_judged_by_that_of_python(case, changes, says):
    verdict = checks.judge(checks.CASES[case], replace(SHARED, **changes), ALONE, num_hosts=3)
    assert f"{verdict.outcome}: {verdict.text}".startswith(says)


def test_a_codec_that_loses_its_rounding_error_is_reported(monkeypatch):
    assert checks.judge_codecs(torch.device("cpu")).outcome == "ok"
    plain = codec.encode
    monkeypatch.setattr(codec, "encode", lambda x, bits: plain(x.clone(), bits))
    assert "the rounding error is lost" in checks.judge_codecs(torch.device("cpu")).text


def test_each_missing_need_is_named(monkeypatch):
    def refuse():
        raise OSError("no memfd_create")

    monkeypatch.setattr(needs, "new_region", refuse)
    monkeypatch.setattr(needs, "all_cards", lambda: [Device(name="meta:0", model="Old")])
    _, (gpu, memory, port) = needs.examine_needs("absent0")
    assert gpu.what.startswith("meta:0 can't compute")
    assert "no memfd_create" in memory.what
    assert "absent0" in port.what


PLANTED = """
import sys
if "--batch-norm" in sys.argv:
    sys.exit("no kernel image")
if "--adapters" in sys.argv and "share" in sys.orig_argv:
    sys.exit(3)
if "--accumulate" in sys.argv:
    from thinwire.share._transport.stream import GradientStream
    def encode(self, number, params, scale, bits, plain=GradientStream.encode):
        return plain(self, number, params, 1.01 * scale, bits)
    GradientStream.encode = encode
sys.argv += ["--width", "32"]
"""


@pytest.mark.slow
@pytest.mark.distributed
def test_only_the_cases_with_a_planted_bug_fail(tmp_path, monkeypatch, capsys):
    script = tmp_path / "script.py"
    script.write_text(PLANTED + runs.SCRIPT.read_text("utf-8"), "utf-8")
    expected = {
        "split batch": "ok: ",
        "batch norm": "FAILED: under plain python, without thinwire, the training",
        "float16": "not checked: it needs a GPU",
        "alternating batches": "FAILED: the weights aren't those of python",
        "delayed gradients": "FAILED: the training",
        "4 bits": "ok: ",
    }
    monkeypatch.setattr(runs, "SCRIPT", script)
    monkeypatch.setattr(checks, "CASES", {name: checks.CASES[name] for name in expected})
    monkeypatch.setattr(tempfile, "tempdir", str(tmp_path))
    assert examine_share(tmp_path / "checks.json") == 1
    output = capsys.readouterr().out
    for name, verdict in expected.items():
        assert f"\n{name:<22}{verdict}" in output
    assert "first: no kernel image" in output
    assert "thinwire join ..." in output
    assert "join tw1" not in output
    (folder,) = tmp_path.glob("thinwire-doctor-*")
    assert output.endswith(f"Logs are in {folder}\n")
    stored = json.loads((tmp_path / "checks.json").read_bytes())
    assert (stored["exit_code"], stored["verdicts"]["4 bits"]["outcome"]) == (1, "ok")
