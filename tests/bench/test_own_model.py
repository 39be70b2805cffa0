"""`bench --model`: what its steps do, and what it counts as a sample."""

from __future__ import annotations

import sys

import pytest
import torch
from torch import nn

from thinwire.api.bench import measure_device
from thinwire.errors import InputError
from thinwire.planner.bench import compare, read_card
from thinwire.planner.bench.mode import Mode
from thinwire.planner.bench.networks import ctc_loss
from thinwire.planner.bench.own_model import own_model

CPU = torch.device("cpu")


def plain():
    return nn.Sequential(nn.Linear(16, 32), nn.BatchNorm1d(32), nn.Linear(32, 4))


def with_inputs():
    return plain(), torch.randn(5, 16)


def time_first():
    return nn.GRU(4, 6)


class Choosy(nn.Linear):
    def forward(self, x):
        return super().forward(torch.from_numpy(x.numpy().clip(0)))


def choosy():
    return Choosy(4, 1), torch.ones(3, 4)


@pytest.fixture(autouse=True)
def mine(monkeypatch):
    monkeypatch.setitem(sys.modules, "mine", sys.modules[__name__])


def card(model: str, **options):
    return measure_device("cpu", model=f"mine:{model}", seconds=0.01, passes=1, **options)


def test_training_changes_every_parameter_and_inference_nothing():
    own = own_model("mine:plain")
    training, inference = own.works()
    before = {name: value.clone() for name, value in own.model.state_dict().items()}
    assert not inference.make(CPU, Mode()).step().requires_grad
    torch.testing.assert_close(dict(own.model.state_dict()), before, rtol=0, atol=0)
    training.make(CPU, Mode()).step()
    after = own.model.state_dict()
    assert not any(after[name].equal(before[name]) for name in ("0.weight", "1.running_mean"))


def test_a_card_has_both_rows_and_is_compared_only_with_its_like(tmp_path):
    found = card("plain", batch=4, json=tmp_path / "c.json", html=tmp_path / "c.html")
    first, second = 2 * 4 * 16 * 32, 2 * 4 * 32 * 4
    assert [(row.name, row.samples, row.flops) for row in found.rows] == [
        ("training", 4, 2 * first + 3 * second),
        ("inference", 4, first + second),
    ]
    assert "mine:plain, inputs of 4×16" in (tmp_path / "c.html").read_text()
    assert len(compare(found, read_card(tmp_path / "c.json"))) == 2
    with pytest.raises(InputError, match="different workloads"):
        compare(found, card("plain", batch=2, only="inference"))


@pytest.mark.slow
def test_a_hugging_face_folder_is_timed_from_its_config(tmp_path):
    pytest.importorskip("transformers")
    config = '"vocab_size": 50, "n_positions": 8, "n_embd": 16, "n_layer": 1, "n_head": 2'
    (tmp_path / "config.json").write_text(f'{{"model_type": "gpt2", {config}}}')
    found = measure_device("cpu", model=str(tmp_path), batch=3, seconds=0.01, passes=1)
    assert [(row.error, row.samples, row.flops > 0) for row in found.rows] == [("", 3, True)] * 2
    assert found.about["model"].endswith("inputs of 3×8")


def test_samples_are_those_of_the_inputs():
    assert own_model("mine:with_inputs").samples == 5
    assert own_model("mine:time_first", batch=3, sequence=7).samples == 3
    with pytest.raises(InputError, match="returns inputs of 5 samples"):
        own_model("mine:with_inputs", batch=64)


def test_a_model_that_looks_at_values_is_timed_without_a_count():
    assert [(bool(row.times), row.flops) for row in card("choosy").rows] == [(True, 0)] * 2


def test_what_the_model_raises_fails_its_row_alone():
    training, inference = card("plain", batch=1).rows
    assert "ValueError: Expected more than 1 value per channel" in training.error
    assert inference.times


def test_options_without_effect_are_refused():
    with pytest.raises(InputError, match="without --model"):
        measure_device("cpu", batch=2)
    with pytest.raises(InputError, match="valid: training, inference"):
        card("plain", only="matmul")


def test_ctc_is_least_for_any_alignment_of_the_transcript():
    labels = torch.tensor([[3, 5, 0, 0, 0, 0, 0, 0]])
    early, late, wrong = (
        float(ctc_loss(20.0 * nn.functional.one_hot(torch.tensor([path]), 6), labels))
        for path in ([3, 5, 0, 0, 0, 0, 0, 0], [0, 0, 0, 3, 3, 0, 5, 5], [5, 3, 0, 0, 0, 0, 0, 0])
    )
    assert max(early, late) < 1e-3 < 1 < wrong
