"""Tiny classes leave the answers of another class alone, and an overlooked class is named."""

import json
import shutil
from collections import Counter
from dataclasses import replace

import numpy as np
import pytest
import torch
from PIL import Image
from safetensors.torch import load_file, save_file

from thinwire.api import fed, skin
from thinwire.api._scoring import score
from thinwire.federated._answer_counts import class_aucs, count_answers
from thinwire.federated.images import ImageWorkload
from thinwire.federated.settings import Settings
from thinwire.federated.study import train_images
from thinwire.report import render
from thinwire.report.scores import overlooked
from thinwire.skin import calibration
from thinwire.skin.settings import members_of
from thinwire.skin.training import train
from thinwire.vision import read_images
from thinwire.vision._answers import divisors_of, shifts_for
from thinwire.vision.task import ModelSettings, VisionTask

HEAD = {"model": "small", "size": 8, "frozen": True}
WARNING = "hardly ever its answer: melanoma"


@pytest.mark.parametrize(
    ("counts", "tiny"),
    [
        ([240, 24], [2] * 300),
        ([240, 24], [12] * 7),
        ([240, 100, 9], [1, 4, 4, 4, 4]),
        ([40, 12], [0, 2, 2, 2, 2]),
        ([900, 800, 700, 600, 500, 45], [2, 5, 20] * 10),
    ],
)
def test_classes_of_half_the_size_leave_the_divisors_of_others_alone(counts, tiny):
    divisors = divisors_of(counts + tiny)
    assert divisors[: len(counts)] == divisors_of(counts)
    assert min(max(counts), 32) <= divisors[-1] <= max(counts)


@pytest.mark.parametrize("seed", range(5))
def test_one_image_moves_the_divisors_of_other_classes_little(seed):
    rng = np.random.default_rng(seed)
    for _ in range(100):
        counts = np.array([240, *rng.integers(1, 70, rng.integers(2, 12))])
        added = np.arange(len(counts)) == rng.integers(len(counts))
        growth = np.divide(divisors_of([*(counts + added)]), divisors_of([*counts]))
        assert (growth[~added] >= 1 - 1e-9).all()
        assert (growth[~added] <= 1 + 1 / counts[~added]).all()
        # A class's own new image never makes it weigh less.
        assert growth[added] <= 1 + 1 / counts[added] + 1e-9


def test_classes_just_below_its_size_hardly_hide_a_class():
    assert divisors_of([240, 24, 25, 25, 12, 12, 12, 12, 12])[1] == 24
    assert divisors_of([240, 24, *[20] * 7])[1] == pytest.approx(29.3, abs=0.1)


@pytest.mark.slow
@pytest.mark.parametrize("first", [12, 30])
def test_a_clients_gradient_changes_little_with_two_images_of_another_class(root, first):
    images = read_images(root / "two", check=False)
    photo = images.records[0]
    counts = {"nevus": 240, "melanoma": 24, "a": first, "b": 25, "c": 12, "d": 12, "e": 12}
    task = VisionTask(ModelSettings(task="classification", classes=[*counts, "growing"], **HEAD))
    gradients = []
    for growing in range(12, 49, 2):
        labels = Counter(counts | {"growing": growing}).elements()
        records = [replace(photo, label=label) for label in labels]
        workload = ImageWorkload(task, records)
        workload.num_pooled = len(records)
        workload.balance_for(torch.arange(len(records)))
        model = workload.model()
        model.zero_grad()
        workload.loss(model, torch.tensor([records.index(replace(photo, label="c"))])).backward()
        gradients.append(float(model.head.bias.grad[1]))  # how far melanoma is pushed down
    assert np.abs(np.diff(np.log(gradients))).max() < 0.2


@pytest.mark.slow
@pytest.mark.parametrize(("rules", "largest_step"), [(5, 0.4), (6, 0.09)])
def test_a_client_begins_to_balance_by_degrees(root, rules, largest_step):
    photo = read_images(root / "two", check=False).records[0]
    task = VisionTask(ModelSettings(task="classification", classes=["melanoma", "nevus"], **HEAD))
    odds = []
    shifts = []
    for num_nevi in range(30, 38):
        labels = Counter(melanoma=24, nevus=num_nevi).elements()
        workload = ImageWorkload(task, [replace(photo, label=label) for label in labels])
        workload.num_pooled = 24 + num_nevi
        workload.balance_as_in(rules)
        workload.balance_for(torch.arange(workload.num_pooled))
        odds.append(workload.loss(workload.model(), torch.tensor([0])).expm1().log().item())
        shifts.append(workload.answer_shifts(Settings(balance=True))["probable"][0])
    assert np.subtract(odds, odds[0]) == pytest.approx(np.negative(shifts), abs=1e-3)
    assert shifts[-1] == pytest.approx(np.log(24 / 37), abs=1e-3)
    assert -np.diff(shifts).min() == pytest.approx(largest_step, abs=0.02)


@pytest.mark.slow
def test_a_simulation_balances_nearly_even_classes_in_part_and_resumes_so(root, tmp_path):
    images = read_images(root / "two", check=False)
    nevi = [x for x in images if (x.label, x.split) == ("nevus", "train")]
    images = replace(images, records=tuple(x for x in images if x not in nevi[28:]))
    options = {"model": HEAD, "split": "dirichlet:0.5", "baselines": (), "eval_every": 0}

    def bias(rounds=2, **more):
        study = train_images(images, rounds=rounds, decay="none", **options, **more)
        return study.task.model.head.bias[0].item()

    partly = bias()  # 28 nevi beside 20 melanomas are halfway
    without, fully = (bias(balance=balance) for balance in (False, True))
    assert 0.3 < (partly - without) / (fully - without) < 0.7
    bias(rounds=1, out=tmp_path)
    assert bias(out=tmp_path, balance=True) == partly


def test_a_class_gets_its_say_in_the_calibration_by_degrees():
    counts = torch.tensor([240.0, 24, 10, 9, 8, 7, 6, 5, 2])
    expected = [1, 1, 1, 0.64, 0.36, 0.16, 0.04, 0, 0]
    assert calibration.class_weights(counts, counts).tolist() == pytest.approx(expected)


def test_an_image_of_half_the_weight_calibrates_half_as_much():
    torch.manual_seed(0)
    labels = torch.arange(60) % 3
    logits = torch.randn(60, 3) + torch.eye(3)[labels]
    weights = torch.tensor([1, 1, 0.5])
    rest = torch.tensor([20.0, 20, 10]), 50, 1.0, torch.tensor([0.8, 0.1, 0, -0.2]).double()
    sums = calibration.loss_sums(logits, labels, *rest, weights)
    halved = labels == 2
    full, half = (calibration.loss_sums(logits[x], labels[x], *rest) for x in (~halved, halved))
    assert torch.allclose(sums, full + half / 2)


def draw(folder, count, rng, redness=0.0, green=0):
    folder.mkdir(parents=True)
    for i in range(count):
        colour = np.array([130 + 14 * (redness + rng.normal()), 100 + green, 90])
        pixels = colour + 0.25 * rng.integers(-128, 128, (8, 8, 3))
        Image.fromarray(pixels.clip(0, 255).astype(np.uint8)).save(folder / f"{i}.png")


@pytest.fixture(scope="module")
def root(tmp_path_factory):
    """Nevi and slightly redder melanomas; and the same beside twelve classes of two photos."""
    root, rng = tmp_path_factory.mktemp("tiny"), np.random.default_rng(0)
    for split, counts in {"train": (160, 20), "test": (30, 60)}.items():
        draw(root / "two" / split / "nevus", counts[0], rng)
        draw(root / "two" / split / "melanoma", counts[1], rng, redness=1.3)
    shutil.copytree(root / "two", root / "many")
    for number in range(12):
        draw(root / f"many/train/rare{number}", 2, rng, green=10 * number * (number % 2))
    for name in ("two", "many"):
        train(read_images(root / name), root / f"skin-{name}", members_of(None, ["small@32"]))
    return root


def found(api, model, root):
    labels = [answer["label"] for answer in api.predict(model, [root / "two/test/melanoma"])]
    return labels.count("melanoma") / len(labels)


def caution(api, model, root, **options):
    (answer,) = api.predict(model, [root / "two/test/nevus/0.png"], **options)
    return answer.get("caution", "")


@pytest.mark.slow
def test_skin_finds_as_many_melanomas_beside_tiny_classes(root):
    alone, beside = (found(skin, root / f"skin-{name}", root) for name in ("two", "many"))
    assert alone > 0.5
    assert beside == pytest.approx(alone, abs=0.1)
    scales = [load_file(root / f"skin-{n}/heads.safetensors")["weights"] for n in ("two", "many")]
    assert 0.5 < scales[1] / scales[0] < 2
    assert not caution(skin, root / "skin-many", root)
    assert WARNING not in (root / "skin-many/results.json").read_text()


@pytest.mark.slow
def test_a_skin_model_with_one_limit_answers_as_it_did_and_says_so(root, tmp_path, monkeypatch):
    with monkeypatch.context() as patch:
        patch.setattr("thinwire.skin.fitting.divisors_of", lambda x: [1e3, *x[1:]])
        results = train(read_images(root / "many"), tmp_path, members_of(None, ["small@32"]))
    assert WARNING in results["notes"][-1]
    assert WARNING in (tmp_path / "report.html").read_text("utf-8")
    assert WARNING in score(tmp_path, root / "two/test", out=tmp_path)["verdict"]

    tensors = load_file(file := tmp_path / "heads.safetensors")
    save_file(tensors | {"divisors": tensors["counts"].clamp(min=64)}, file)
    assert found(skin, tmp_path, root) < found(skin, root / "skin-many", root) - 0.2
    assert "keep melanoma from being favoured" in caution(skin, tmp_path, root)
    assert not caution(skin, tmp_path, root, answer="probable")


@pytest.mark.slow
@pytest.mark.parametrize("secure", [False, True])
def test_skin_finds_as_many_melanomas_when_a_third_class_overtakes_them(root, tmp_path, secure):
    data = shutil.copytree(root / "two", tmp_path / "data")
    rng = np.random.default_rng(1)
    for number, count in enumerate([21, 21, 10, 10, 10, 10, 10]):
        draw(data / f"train/other{number}", count, rng, green=40 + 12 * number)
    images = read_images(data)
    added = [record for record in images if record.label == "other1"][:2]
    shares = []
    for left_out in (added, []):
        records = [record for record in images if record not in left_out]
        if secure:
            records = [replace(x, client=f"clinic {i % 2}") for i, x in enumerate(records)]
        out = tmp_path / str(len(left_out))
        members = members_of(None, ["small@32"])
        train(replace(images, records=tuple(records)), out, members, secure=secure)
        shares.append(found(skin, out, root))
        assert not caution(skin, out, root)
    assert shares[0] > 0.5
    assert shares[1] == pytest.approx(shares[0], abs=0.1)


def federate(data, out, **options):
    options = {"rounds": 10, "lr": 0.3, "baselines": (), "eval_every": 0} | options
    train_images(data, model=HEAD, out=out, **options)
    return out


@pytest.mark.slow
@pytest.mark.parametrize("secure", [False, True])
def test_fed_finds_as_many_melanomas_beside_tiny_classes(root, tmp_path, secure):
    runs = [federate(root / name, tmp_path / name, secure=secure) for name in ("two", "many")]
    alone, beside = (found(fed, run, root) for run in runs)
    assert alone > 0.5
    assert beside == pytest.approx(alone, abs=0.1)
    assert not caution(fed, runs[1], root)


@pytest.mark.slow
def test_a_fed_run_warns_of_a_class_that_it_overlooks(root, tmp_path):
    federate(root / "two", tmp_path, balance=False)
    render(tmp_path)
    assert WARNING in (tmp_path / "report.html").read_text("utf-8")


@pytest.mark.slow
def test_a_fed_run_with_one_limit_resumes_with_it_and_says_so(root, tmp_path, monkeypatch):
    with monkeypatch.context() as patch:
        patch.setattr("thinwire.federated.study.RULES", 4)
        run = federate(root / "many", tmp_path / "run")
    before = found(fed, run, root)
    assert before < 0.15
    assert found(fed, federate(root / "many", run), root) == before
    assert "keep melanoma from" in caution(fed, run, root)

    config = json.loads((file := run / "model/config.json").read_text())
    del config["held_back"]
    file.write_text(json.dumps(config))
    assert "keep melanoma from" in caution(fed, run, root)
    assert not caution(fed, run, root, answer="probable")
    moved = shutil.copytree(run / "model", tmp_path / "model")
    assert "may keep a larger one" in caution(fed, moved, root)


@pytest.mark.parametrize(
    ("recall", "auc", "count", "warned"),
    [(0.03, 0.7, 100, True), (0.5, 0.9, 100, False), (0, 0.55, 900, False), (0, 0.65, 5, False)],
)
def test_a_warning_needs_a_class_that_surely_ranks_well(recall, auc, count, warned):
    lines = overlooked({"melanoma": recall}, {"melanoma": auc}, {"melanoma": count, "nevus": 400})
    assert (WARNING in "".join(lines)) == warned


def test_a_server_gets_each_tested_classs_auc_from_the_counts():
    probabilities = torch.tensor([[8, 1, 1], [7, 2, 1], [6, 3, 1], [5, 4, 1]]).numpy() / 10
    shifts = shifts_for([1, 1, 1], balanced=True)
    counts = count_answers(probabilities, np.array([0, 1, 0, 1]), shifts, [1, 1, 1])
    assert class_aucs(counts, "abc") == {"a": 0.75, "b": 0.75}
