"""What `thinwire doctor` says of `run`. tests/cli/test_machines.py has the whole command."""

import pytest
import torch

from thinwire._base import compiling
from thinwire.api._doctor import ranks, runs

pytestmark = [pytest.mark.slow, pytest.mark.distributed]


def test_an_untested_torch_and_missing_kernels_are_named_and_two_ranks_train(monkeypatch):
    monkeypatch.setattr(torch, "__version__", "3.1.0+cu140")
    monkeypatch.setattr(compiling, "failures", ["ImportError: Numba needs NumPy 2.4 or less"])
    lines, (finding,) = ranks.examine_ranks()
    assert "torch 3.1 has not been tested" in lines[1]
    assert (finding.level, "needs NumPy 2.4" in finding.what) == ("look", True)
    assert "two ranks have taken DDP's step" in lines[-1]


def test_ranks_that_fail_must_be_fixed(monkeypatch, tmp_path):
    (script := tmp_path / "step.py").write_text("raise RuntimeError('no backend type 0')")
    monkeypatch.setattr(runs, "_DDP_SCRIPT", script)
    finding = ranks.examine_ranks()[1][-1]
    assert (finding.level, "no backend type 0" in finding.what) == ("fix", True)


def test_another_weight_than_ddps_must_be_fixed(monkeypatch):
    monkeypatch.setattr(ranks, "run_two_ranks", lambda folder: -1.0)
    finding = ranks.examine_ranks()[1][-1]
    assert (finding.level, "the weight is -1.0" in finding.what) == ("fix", True)
