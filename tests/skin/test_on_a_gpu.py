"""A model that is trained and fine-tuned on a GPU answers alike there and on the CPU."""

import pytest
import torch

from thinwire.skin.model import load_model
from thinwire.skin.settings import FineTuning, parse_members
from thinwire.skin.training import train
from thinwire.testing.processes import run_processes


def train_and_predict(rank, size, images, folder):
    members, tuning = parse_members(["small@64"]), FineTuning(epochs=1, batch=16)
    results = train(images, folder, members, fine_tuning=tuning, device="cuda")
    assert torch.cuda.max_memory_allocated() > 0
    paths = [record.path for record in images.split("test")][:4]
    answers = [list(load_model(folder, device).predict(paths)) for device in ("cuda", "cpu")]
    return results["auc"][0], answers


@pytest.mark.device
def test_it_learns_and_predicts_as_on_the_cpu(images, tmp_path, monkeypatch):
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "cache"))
    [outcome] = run_processes(train_and_predict, 1, images, tmp_path / "model", deadline=900)
    assert isinstance(outcome, tuple), outcome
    auc, answers = outcome
    assert auc > 0.9
    for on_gpu, on_cpu in zip(*answers, strict=True):
        assert on_gpu["probabilities"] == pytest.approx(on_cpu["probabilities"], abs=1e-3)
