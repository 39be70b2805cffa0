"""Folded backbones, the estimate of the time, and the way on after an interruption."""

import pytest
import torch
from torch import nn

from thinwire.cli.main import app
from thinwire.skin import _estimate, settings, training
from thinwire.skin._folding import folded
from thinwire.skin.clinic import Clinic
from thinwire.skin.encoders import frozen_encoders
from thinwire.skin.folds import split_cases
from thinwire.vision.networks import Backbone


class NormFirst(nn.Sequential):
    def forward(self, x):
        return self[0](self[1](x))


@pytest.mark.parametrize(
    ("kind", "norm"), [(nn.Sequential, nn.Identity), (NormFirst, nn.BatchNorm2d)]
)
def test_batch_norm_is_folded_only_where_the_features_stay_the_same(kind, norm):
    body = kind(nn.Conv2d(3, 3, 3), nn.BatchNorm2d(3))
    body[1].running_mean += torch.tensor([1.0, 2.0, 3.0])
    backbone = Backbone({"library": "custom", "size": 8, "mean": [0] * 3, "std": [1] * 3}, body)
    fast = folded(backbone)
    assert (type(fast.body[1]), type(body[1])) == (norm, nn.BatchNorm2d)
    pixels = torch.rand(2, 3, 8, 8)
    torch.testing.assert_close(fast(pixels), backbone(pixels))


@pytest.mark.slow
def test_the_estimate_counts_each_member_and_leaves_out_what_is_cached(
    images, tmp_path, monkeypatch
):
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path))
    monkeypatch.setitem(settings.ENSEMBLES, "small", ("small@32",))
    monkeypatch.setattr(_estimate, "perf_counter", lambda: 0)
    monkeypatch.setattr(_estimate, "_timed", lambda work: 60)
    encoders = frozen_encoders(settings.members_of(None, ["small@32", "small@40"]), False, "cpu")
    site = Clinic(split_cases(images)[0][:64], images.classes, encoders)
    # Each member has four batches of features, and six linear heads.
    sentence = "Training will take about {} minutes. With --ensemble small it would take about {} "
    assert sentence.format(20, 10) in _estimate.sentence_on_time(site, hidden_layers=True)
    assert site.encoded
    assert sentence.format(12, 6) in _estimate.sentence_on_time(site, hidden_layers=True)


@pytest.mark.slow
def test_the_command_gives_its_time_and_says_how_to_resume(images, tmp_path, monkeypatch, capsys):
    def interrupt(_):
        raise KeyboardInterrupt

    monkeypatch.setattr(training, "fit_detector", interrupt)
    options = ["--out", str(tmp_path), "--backbone", "small@64"]
    assert app(["skin", "train", str(images.root), *options], standalone_mode=False) == 130
    said = capsys.readouterr().err
    assert "plus the time for the clinics" in said
    assert "To resume, repeat the command" in said
