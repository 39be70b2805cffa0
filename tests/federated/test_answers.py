"""Every classifier of `fed` answers by both rules, and its run reports the scores of both."""

import json
import shutil

import numpy as np
import pytest
from local_sites import LocalLink, use_fixed_noise, use_local_messages
from PIL import Image
from promises import promise
from safetensors.torch import load_file
from sklearn import metrics
from typer.testing import CliRunner

from thinwire.api import fed
from thinwire.api._scoring import score
from thinwire.cli.main import app
from thinwire.federated._answer_counts import checked_counts, count_answers, figures_of_counts
from thinwire.federated.flower.rounds import Coordinator
from thinwire.federated.flower.site import Site
from thinwire.federated.flower.sites import Sites
from thinwire.federated.privacy.gate import Gate
from thinwire.federated.study import train_images
from thinwire.report import render
from thinwire.report.reader import read_record
from thinwire.vision import read_images
from thinwire.vision._answers import ANSWERS, shifts_for

pytestmark = pytest.mark.slow
HEAD = {"model": "small", "size": 8, "frozen": True}
COUNTS = {"north": (40, 5, 5), "south": (24, 26, 0)}
POOLED = np.log([1, 31 / 64, 16 / 64])  # the five images of c count as the least, 16


@pytest.fixture(scope="module")
def data(tmp_path_factory):
    root = tmp_path_factory.mktemp("answers")
    rng = np.random.default_rng(0)
    for site, trained in COUNTS.items():
        for split, counts in {"train": trained, "test": (5, 3, 2)}.items():
            for i, label in enumerate(np.repeat(range(3), counts)):
                folder = root / site / split / "abc"[label]
                folder.mkdir(parents=True, exist_ok=True)
                pixels = rng.integers(0, 200, (8, 8, 3), np.uint8)
                pixels[..., label] += 25
                Image.fromarray(pixels).save(folder / f"{i}.png")
    return root


@pytest.fixture(autouse=True)
def _local(tmp_path, monkeypatch):
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "cache"))
    use_local_messages(monkeypatch)


def deploy(data, out, model=HEAD, personalize=0, **rounds):
    """Returns what the sites have printed."""
    lines = []

    def start(name):
        return Site(read_images(data / name), out / name, "cpu", None, lines.append, Gate(name))

    server = Coordinator(out, None, model, {"rounds": 2} | rounds, 2, personalize)
    sites = Sites(LocalLink(start, COUNTS, lambda *_: None), "vision", print, 100, 30, server.terms)
    sites.wait_for(2)
    server.run(sites)
    return "\n".join(lines)


def simulate(data, out, **options):
    train_images(data, out=out, model=HEAD, baselines=(), rounds=2, **options)


def shifts(model, rule="probable"):
    return json.loads((model / "config.json").read_text())["answer_shifts"][rule]


def assert_scores_are_of(answers, models, data):
    """`models` are the folders of the models that have answered each site's test images."""
    assert answers["balanced"] != answers["probable"]
    truth = list("aaaaabbbcc") * 2
    for rule in ANSWERS:
        results = [
            result
            for site, model in zip(COUNTS, models, strict=True)
            for result in fed.predict(model, [data / site / "test"], "cpu", answer=rule)
        ]
        labels = [result["label"] for result in results]
        expected = {
            "accuracy": metrics.accuracy_score(truth, labels),
            "balanced_accuracy": metrics.balanced_accuracy_score(truth, labels),
        }
        assert {key: answers[rule][key][0] for key in expected} == pytest.approx(expected)
        assert not any("caution" in result for result in results)


@promise("A classifier's class counts leave")
@pytest.mark.parametrize("secure", [False, True])
def test_a_server_reports_the_auc_and_saves_both_rules(data, tmp_path, secure):
    deploy(data, tmp_path, HEAD | {"frozen": False}, secure=secure, steps=8)
    answers = json.loads((tmp_path / "results.json").read_text())["answers"]
    assert_scores_are_of(answers, [tmp_path / site for site in COUNTS], data)
    assert shifts(tmp_path / "model") == pytest.approx(POOLED, abs=1e-4)
    exact = score(tmp_path, data, only="test", out=tmp_path)["scores"]["mean AUC"][0]
    one_tie = 0.5 / (4 * 16) / 3
    assert answers["balanced"]["auc"][0] == pytest.approx(exact, abs=one_tie)
    assert "mean AUC" in (tmp_path / "report.html").read_text("utf-8")


def test_a_site_never_favours_a_class_because_it_lacks_it(data, tmp_path):
    deploy(data, tmp_path, balance=False)
    assert shifts(tmp_path / "model", "balanced") == pytest.approx(-POOLED, abs=1e-4)
    assert shifts(tmp_path / "south/model", "balanced") == [0, 0, 0]


def test_personalized_models_answer_by_their_clients_shares(data, tmp_path):
    simulate(data, out := tmp_path / "simulated", personalize=1)
    models = [out / "personalized" / site for site in COUNTS]
    assert_scores_are_of(read_record(out).runs[1].scores.answers, models, data)
    render(out)
    assert "personalized models' answers" in (out / "report.html").read_text("utf-8")
    assert deploy(data, tmp_path, personalize=1).count("--answer probable: top-1") == 4
    for site, divisors in {"north": [1, 6 / 40, 6 / 40], "south": [1, 1, 1]}.items():
        for model in (out / "personalized" / site, tmp_path / site / "personalized"):
            assert shifts(model) == pytest.approx(np.log(divisors), abs=1e-4)


@promise("**Both rules for answering**")
@pytest.mark.parametrize("run", [simulate, deploy])
def test_within_a_budget_the_second_rule_is_of_the_noised_counts(data, tmp_path, monkeypatch, run):
    biases = []
    for balance in (False, True):
        use_fixed_noise(monkeypatch)
        printed = run(data, out := tmp_path / str(balance), epsilon=8, balance=balance)
        biases.append(load_file(out / "model/model.safetensors")["head.bias"].numpy())
    saved = shifts(out / "model")
    assert saved != pytest.approx(POOLED, abs=1e-3)
    assert min(saved) < -1
    if run is simulate:
        assert np.ptp(biases[1] + saved - biases[0]) < 1e-3
        assert_scores_are_of(read_record(out).runs[0].scores.answers, [out, out], data)
    else:
        assert [shifts(out / site / "model") for site in COUNTS] == [saved, saved]
        assert printed.count("--answer probable: top-1") == 2
        assert json.loads((out / "results.json").read_text())["answers"] == {}


@pytest.mark.parametrize("run", [simulate, deploy])
@pytest.mark.parametrize("balance", [False, True])
def test_an_earlier_model_that_overfavours_rare_classes_says_so(
    data, tmp_path, monkeypatch, run, balance
):
    def predicted(folder, **options):
        return next(fed.predict(folder, [photo], "cpu", **options))

    photo = data / "north/test/a/0.png"
    for module in ("study", "flower.rounds"):
        monkeypatch.setattr(f"thinwire.federated.{module}.RULES", 3)
    run(data, out := tmp_path / "run", balance=balance)
    resumed = predicted(out)
    probable = predicted(out, answer="probable")
    assert ("--answer probable" in resumed.get("caution", "")) == balance
    assert "caution" not in probable

    config = json.loads((file := out / "model/config.json").read_text())
    del config["answer_shifts"], config["overfavours_rare"]
    file.write_text(json.dumps(config))
    assert predicted(out)["probabilities"] == resumed["probabilities"]
    if run is simulate:
        assert (predicted(out), predicted(out, answer="probable")) == (resumed, probable)
    printed = CliRunner().invoke(app, ["fed", "predict", str(out), str(photo)]).output
    notes = score(out, data / "north/test", out=tmp_path)["notes"]
    assert ("misnames" in printed) == ("misnames" in notes[-1]) == balance
    moved = shutil.copytree(out / "model", tmp_path / "model")
    assert "If version 0.5.0" in predicted(moved)["caution"]


@pytest.mark.parametrize("scale", [0.1, 1, 15])
def test_histograms_give_the_auc_of_unsure_and_sure_models(scale):
    rng = np.random.default_rng(0)
    truth = np.arange(500) % 100
    odds = np.exp(scale * (rng.normal(size=(500, 100)) + np.eye(100)[truth]))
    probabilities = (odds / odds.sum(1, keepdims=True)).astype(np.float32)
    counts = count_answers(probabilities, truth, shifts_for([1] * 100, balanced=True), [1] * 100)
    exact = np.mean([metrics.roc_auc_score(truth == c, probabilities[:, c]) for c in range(100)])
    auc, low, high = figures_of_counts(counts)["balanced"]["auc"]
    assert auc == pytest.approx(exact, abs=0.001)
    assert exact - 0.1 < low < exact < high < exact + 0.1


@pytest.mark.parametrize("truth", [[], [1, 1]])
def test_counts_without_two_classes_have_no_auc_and_spoilt_ones_are_refused(truth):
    truth = np.array(truth, int)
    counts = count_answers(np.eye(2)[truth], truth, shifts_for([1, 1], balanced=True), [3, 4])
    images = np.bincount(truth, minlength=2)
    assert "auc" not in figures_of_counts(checked_counts(counts, images)).get("balanced", {})
    spoilt = [{name: counts[name] + 1} for name in ("hits", "histograms")]
    spoilt += [{"trained": value} for value in (None, [1], [-1, 2], [np.nan, 1])]
    for change in spoilt:
        with pytest.raises(ValueError, match="counts"):
            checked_counts(counts | change, images)
