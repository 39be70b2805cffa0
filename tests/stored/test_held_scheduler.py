"""A checkpoint in which 0.9.0 left its stand-in for a scheduler's `step` resumes the schedule."""

import argparse
import pickle
import runpy
from pathlib import Path

import pytest
import torch

from thinwire.loop.interface import DealtLoaders

HERE = Path(__file__).parent
FILE = HERE / "f455c40e/held_scheduler.pt"
SCRIPT = runpy.run_path(str(HERE / "held_scheduler.py"))


def assert_resumes(checkpoint):
    parts = SCRIPT["parts_of"](torch.nn.Linear(2, 1))
    for name, state in checkpoint.items():
        parts[name].load_state_dict(state)
    first = parts["scheduler"].last_epoch
    assert 0 < first < SCRIPT["STEPS"] - 9
    for step in range(first + 1, SCRIPT["STEPS"] + 1):
        parts["optimizer"].step()
        parts["scheduler"].step()
        rate = parts["optimizer"].param_groups[0]["lr"]
        assert rate == pytest.approx(0.2 * (1 - step / SCRIPT["STEPS"]))
    assert b"thinwire" not in pickle.dumps(parts["scheduler"].state_dict())


def test_under_any_launcher_the_rate_moves_on():
    checkpoint = torch.load(FILE, weights_only=False)
    assert "step" in checkpoint["scheduler"]
    assert_resumes(checkpoint)


def test_under_run_torchs_default_loads_it_and_still_refuses_other_objects(tmp_path):
    checkpoint = torch.load(FILE, weights_only=False)
    torch.save(checkpoint | {"args": argparse.Namespace()}, tmp_path / "more.pt")
    torch.save(argparse.Namespace(), tmp_path / "other.pt")
    with pytest.raises(pickle.UnpicklingError):
        torch.load(FILE)
    with DealtLoaders().undo:
        assert_resumes(torch.load(FILE))
        with FILE.open("rb") as file:
            assert_resumes(torch.load(file, map_location="cpu"))
        for name in ("more.pt", "other.pt"):
            with pytest.raises(pickle.UnpicklingError):
                torch.load(tmp_path / name)
