"""Central training adds hidden layers where they help, and nowhere else."""

import json
from types import SimpleNamespace

import pytest
import torch

from thinwire.skin import _central
from thinwire.skin.clinic import Clinic
from thinwire.skin.fitting import ask_locally, fit_heads
from thinwire.skin.folds import TEST, Case
from thinwire.skin.model import load_model
from thinwire.skin.scores import evaluate
from thinwire.skin.settings import Member
from thinwire.skin.training import train
from thinwire.vision.images import Record

pytestmark = pytest.mark.slow

FEATURES = torch.randn(1200, 6, generator=torch.Generator().manual_seed(0))
IS_TEST = torch.arange(1200) % 6 - 1 == TEST
CROSSED = (FEATURES[:, 0] * FEATURES[:, 1] > 0).long()


def fits(features, labels):
    cases = [Case(Record("", "abcd"[c]), i, i % 6 - 1, 0) for i, c in enumerate(labels)]
    members = [Member("given", 32, "whole")]
    site = Clinic(cases, "abcd", SimpleNamespace(members=members))
    vars(site)["encoded"] = [[]] * len(cases), [features]
    linear = fit_heads(ask_locally(site), members)
    return site, linear, _central.with_hidden_layers(linear, site, 0)


def accuracy(results):
    return results["answers"]["probable"]["accuracy"][0]


def test_they_learn_what_no_line_separates_and_stay_calibrated_without_the_test_set():
    labels = CROSSED.clone()
    labels[::7] = 1 - labels[::7]
    labels[1:108:6] = 2  # one class lies in a single fold, and another has no image
    site, linear, mixed = fits(FEATURES, labels)
    before, after = (evaluate(fit, [site.test(fit.heads, fit.gaussian)]) for fit in (linear, mixed))
    assert accuracy(before) < 0.6 < 0.75 < accuracy(after)
    stated = torch.tensor(after["calibration"]["stated"]).mean()
    assert stated == pytest.approx(accuracy(after), abs=0.07)

    _, _, other = fits(FEATURES + 9 * IS_TEST[:, None], labels.where(~IS_TEST, 0))
    torch.testing.assert_close(vars(other.heads[0]), vars(mixed.heads[0]), rtol=0, atol=0)


def test_gaussian_classes_small_sets_and_long_tails_keep_the_linear_head():
    labels = torch.arange(1200) // 600
    gaussian = FEATURES + 0.5 * labels[:, None], labels
    tailed = FEATURES, CROSSED.where(torch.arange(1200) > 5, 2)
    for data in gaussian, (FEATURES[:400], CROSSED[:400]), tailed:
        _, linear, chosen = fits(*data)
        assert chosen is linear


def test_a_saved_model_answers_as_tested_and_clinics_stay_linear(
    images, members, tmp_path, monkeypatch
):
    monkeypatch.setattr(_central, "_MIN_IMAGES", 0)
    monkeypatch.setattr(_central, "_is_better", lambda *_: True)
    for clinic, form in ("none", 2), (None, 1):
        results = train(images, tmp_path, members, clinic=clinic)
        assert results["hidden_layers"] == (form == 2)
        assert json.loads((tmp_path / "skin.json").read_text())["format"] == form
        answers = load_model(tmp_path).predict([record.path for record in images.split("test")])
        tops = [max(answer["probabilities"].values()) for answer in answers]
        assert [sum(tops) / len(tops)] == pytest.approx(results["calibration"]["stated"], abs=1e-4)
