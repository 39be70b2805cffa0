"""`thinwire fed train` on small folders: its report, its model, resuming and wrong input."""

import csv
import json
import re
import runpy
import shutil

import numpy as np
import pytest
import torch
from PIL import Image
from typer.testing import CliRunner

from thinwire.cli.main import app
from thinwire.errors import InputError, ThinwireError
from thinwire.federated.study import train_images
from thinwire.report import read_record, render
from thinwire.vision import read_images

pytestmark = pytest.mark.slow

SITES = {"<i>north": 10, "[bold]south": 6}
SMALL = {"model": "small", "size": 8}


@pytest.fixture
def data(tmp_path):
    (folder := tmp_path / "data").mkdir()
    rng, rows = np.random.default_rng(0), ["image,label,client,split"]
    for site, count in SITES.items():
        for i in range(2 * count):
            pixels = rng.integers(0, 60, (8, 8, 3), np.uint8)
            pixels[..., i % 2] += 190
            Image.fromarray(pixels).save(folder / (name := f"{len(rows)}.png"))
            rows.append(
                f"{name},{('red', '<u>green')[i % 2]},{site},{('train', 'test')[i // count]}"
            )
    (folder / "labels.csv").write_text("\n".join(rows))
    return folder


def command(data, options):
    args = ["fed", "train", str(data), "--out", str(data.parent / "run"), "--model=small"]
    return CliRunner().invoke(app, [*args, "--size=8", *options.split()], catch_exceptions=False)


def test_the_report_has_every_client_as_text_and_the_model_predicts(data):
    printed, out = command(data, "--rounds 6 --steps 5").stdout, data.parent / "run"
    assert all(site in printed for site in SITES)
    summary, page = (
        json.loads((out / "summary.json").read_text()),
        (out / "report.html").read_text(),
    )
    assert [run["accuracy"] for run in summary["runs"]] == [1] * 4
    assert {row["client"]: row["tested"] for row in summary["clients"]} == SITES
    assert "&lt;i&gt;north" in page
    assert not any(text in page for text in ("<i>north", "<u>green"))
    assert "<img" not in page
    private_page = (data.parent / "run-private.html").read_text()
    assert private_page.count("data:image/jpeg") == 12
    assert "<u>green" not in private_page
    saved = runpy.run_path(str(out / "model" / "model.py"))
    network = saved["load"](out / "model")
    found = [saved["predict"](network, data / f"{i}.png")["probabilities"] for i in (1, 2)]
    assert [network.spec["label_names"][each.argmax()] for each in found] == ["red", "<u>green"]


def test_an_interrupted_study_has_a_report_and_resumes_to_the_same_models(data):
    def interrupt(stage, done, *_):
        if stage == "FedBN" and done == 2:
            raise KeyboardInterrupt

    out = data.parent / "run"
    options = {"model": SMALL, "rounds": 3, "up": "int8", "share": "no-norm"}
    with pytest.raises(KeyboardInterrupt):
        train_images(data, out=out, progress=interrupt, **options)
    assert "stopped after round 2" in render(out).verdict
    resumed, whole = (train_images(data, out=each, **options) for each in (out, None))
    ours, theirs = resumed.task.model.state_dict(), whole.federated.model.state_dict()
    torch.testing.assert_close(ours, theirs, rtol=0, atol=0)
    assert not all(map(torch.equal, ours.values(), whole.central.model.state_dict().values()))
    assert [len(run.steps) for run in read_record(out).runs] == [3] * 4
    assert torch.load(out / "model" / "local_layers.pt").keys() == SITES.keys()

    record = (out / "record.jsonl").read_bytes()
    Image.new("RGB", (8, 8)).save(data / "1.png")
    with pytest.raises(InputError, match="data checksum"):
        train_images(data, out=out, **options)
    assert (out / "record.jsonl").read_bytes() == record


def test_drawn_clients_are_tested_on_their_own_classes(data):
    study = train_images(data, model=SMALL, split="classes:1", clients=2, rounds=2, steps=10)
    for name, run in study.alone.items():
        assert (run.scores["score"], run.by_client[name]["score"]) == (0.5, 1)


def test_a_run_without_updates_fails_and_leaves_the_folder_usable(data):
    with pytest.raises(ThinwireError, match=r"(?s)no client delivered.*missed the deadline"):
        command(data, "--rounds 2 --deadline 0.001")
    assert not (data.parent / "run" / "model").exists()
    assert command(data, "--rounds 1 --baselines none").exit_code == 0


def test_somebody_elses_model_is_not_overwritten(data):
    (data.parent / "run" / "model").mkdir(parents=True)
    (data.parent / "run" / "model" / "config.json").write_text("{}")
    with pytest.raises(InputError, match=r"model/config\.json already exists"):
        command(data, "")


@pytest.mark.parametrize(
    "wrong",
    [
        "--task detection",
        "--task segment",
        "--baselines both",
        "--per-round 3",
        "--up zip",
        "--cluster nowhere",
        "--clients 500",
        "--seed -1",
    ],
)
def test_wrong_options_are_named_and_leave_no_folder(data, wrong):
    with pytest.raises(InputError, match=wrong.split()[1]):
        command(data, wrong)
    assert not (data.parent / "run").exists()


def test_uneven_classes_lead_with_the_balanced_score_and_names_stay_text(data):
    table = (data / "labels.csv").read_text().replace("<i>north", "=SUM(1)\x1b[2J")
    rows = table.replace("label", "finding").split("\n")
    (data / "labels.csv").write_text(
        "\n".join(r.replace("<u>green", "red") if i % 8 else r for i, r in enumerate(rows))
    )
    result, out = command(data, "--rounds 1 --label finding"), data.parent / "run"
    first = " ".join(result.stdout.strip().split("\n\n")[0].split())
    assert re.match(r"FedAvg reaches \S+ % balanced accuracy \(95 % .*\) on 16 test images", first)
    assert "Always answering red scores 50.0 %" in first
    assert "\x1b" not in result.output
    with (out / "curves.csv").open(newline="") as file:
        assert "'=SUM(1)\x1b[2J alone" in [row["label"] for row in csv.DictReader(file)]
    page = (out / "report.html").read_text()
    assert all(text in page for text in ("recall, federated", "true class"))
    assert "label from" in (data.parent / "run-private.html").read_text()  # it names the table
    assert sum(n for _, _, n in read_record(out).runs[0].scores.confusion) == 16


def test_a_run_of_0_6_resumes_with_the_split_by_lesion(data, monkeypatch):
    def num_trained(folder, rounds):
        train_images(data, out=folder, rounds=rounds, model=SMALL, baselines=())
        return sum(read_record(folder).runs[0].clients.sizes.values())

    names = sorted(path.name for path in data.glob("*.png"))
    trained = next(record.path for record in read_images(data) if record.split == "train")
    tested = next(record.path for record in read_images(data) if record.split == "test")
    (data / "a.csv").write_text("image,lesion\n" + "".join(f"{n},L{n}\n" for n in names))
    (data / "b.csv").write_text(f"image,patient\n{trained},P\n{tested},P\n")
    with monkeypatch.context() as early:
        early.setattr("thinwire.federated.study.RULES", 4)
        before = num_trained(data.parent / "run", 1)
    assert num_trained(data.parent / "run", 2) == before == num_trained(data.parent / "new", 1) + 1


def test_a_run_that_stored_no_rules_resumes_with_its_split(data, monkeypatch):
    shutil.copy(data / "1.png", data / "11.png")  # a training image that is also a test image
    out, options = data.parent / "run", {"model": SMALL, "baselines": ()}
    with monkeypatch.context() as early:
        early.setattr("thinwire.federated.study._stored_rules", lambda folder: 1)
        train_images(data, out=out, rounds=1, **options)
    for folder, size in (out, 10), (data.parent / "new", 9):
        for rounds in (2, 3):
            study = train_images(data, out=folder, rounds=rounds, **options)
            assert read_record(folder).runs[0].clients.sizes["<i>north"] <= size
        assert study.federated.resumed
    assert read_record(out).runs[0].clients.sizes == SITES
