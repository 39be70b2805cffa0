"""Deployed runs on folders that change, with ledgers that last; and the folders that runs leave."""

import base64
import io
import json
import re
import shutil
import tarfile
from pathlib import Path
from types import SimpleNamespace

import numpy as np
import pytest
import torch
from local_sites import Killed, LocalLink, once, use_fixed_noise, use_local_messages
from PIL import Image
from promises import promise
from safetensors.torch import load_file
from typer.testing import CliRunner

from thinwire._base.outputs import NOTE
from thinwire.cli.main import app
from thinwire.cli.privacy import ask_staff
from thinwire.errors import InputError, ThinwireError
from thinwire.federated import Settings
from thinwire.federated.flower.rounds import Coordinator
from thinwire.federated.flower.site import Site
from thinwire.federated.flower.sites import Sites
from thinwire.federated.images import ImageWorkload
from thinwire.federated.predicting import predict
from thinwire.federated.privacy import gate, head
from thinwire.federated.privacy.gate import Gate
from thinwire.federated.privacy.inventory import entry_of
from thinwire.federated.privacy.ledger import Ledger
from thinwire.federated.privacy.ledger_files import ledger_file
from thinwire.federated.privacy.patients import on_own_scales, whom_the_budget_protects
from thinwire.federated.privacy.refusals import DeclinedError, Kind, RefusalError
from thinwire.federated.privacy.terms import Limits
from thinwire.federated.study import train_images
from thinwire.report import render
from thinwire.skin import deployed, training
from thinwire.skin.model import load_model
from thinwire.skin.settings import members_of
from thinwire.skin.site import ClinicSite
from thinwire.vision import read_images
from thinwire.vision.images import RULES, Record

pytestmark = pytest.mark.slow
HEAD = {"model": "small", "size": 8, "frozen": True}
TWO, THREE = ("north", "south"), ("east", "north", "south")


def draw(folder, first=0, **counts):
    for label, count in counts.items():
        Path(folder, label).mkdir(parents=True, exist_ok=True)
        colour = np.random.default_rng(list(label.encode())).integers(40, 215, 3)
        for i in range(first, first + count):
            noise = np.random.default_rng([i, *f"{folder}/{label}".encode()]).normal(
                0, 35, (8, 8, 3)
            )
            pixels = (noise + colour).clip(0, 255).astype(np.uint8)
            Image.fromarray(pixels).save(Path(folder, label, f"JaneDoe{i}.png"))


@pytest.fixture(autouse=True)
def folders(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "state"))
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "cache"))
    monkeypatch.setattr("os.fsync", lambda descriptor: None)
    use_local_messages(monkeypatch)
    for more, name in enumerate(THREE):
        draw(f"{name}/train", red=6, green=6)
        draw(f"{name}/test", red=1 + more, green=1)


class Federation:
    """Server and sites, started anew by each call. A site reads its folder whenever it starts."""

    rules = RULES

    def __call__(self, out, names=TWO, hook=lambda *_: None, sites=None, **options):
        skin, model = options.pop("skin", False), options.pop("model", HEAD)
        classes, confirm = options.pop("classes", ()), options.pop("confirm", None)
        self.said, self.told = [], {name: [] for name in names}

        def start(name):
            def read_by(rules):
                return on_own_scales(read_images(name, rules=rules))

            images, say = read_by(self.rules), self.told[name].append
            (folder := Path(f"site-{name}")).mkdir(exist_ok=True)
            limits, paths = Limits(**(sites or {}).get(name, {})), [r.path for r in images]
            ledger = Ledger(ledger_file(name))
            gate = Gate(name, paths, limits, ledger, folder / "sent.jsonl", say, confirm)
            if skin:
                return ClinicSite(images, "cpu", None, say, gate)
            return Site(images, folder, "cpu", None, say, gate, read_by=read_by)

        self.link = LocalLink(start, names, hook)
        connected = Sites(self.link, "any", self.said.append, 100, 1)
        connected.wait_for(len(names))
        if skin:
            chosen, privacy = {"backbones": "small@32"}, Settings(**options)
            deployed.serve(connected, chosen, Path(out), self.said.append, privacy, names, classes)
        else:
            rounds = {"rounds": 2} | options
            Coordinator(Path(out), None, model, rounds, len(names), classes=classes).run(connected)
        weights = "heads.safetensors" if skin else "model/model.safetensors"
        return SimpleNamespace(
            results=json.loads(Path(out, "results.json").read_text()),
            page=Path(out, "report.html").read_text(),
            weights=load_file(Path(out, weights)),
        )

    def replies(self, step):
        sent = ((name, r["body"]) for name, q, r in self.link.tapped if q["step"] == step)
        return [(name, body) for name, body in sent if body]

    def text(self, name):
        return "\n".join(self.told[name])


@pytest.fixture
def run():
    return Federation()


def spent(name):
    return Ledger(ledger_file(name)).spent(1e-5)


def files_of(folder):
    return {path: path.read_bytes() for path in Path(folder).rglob("*") if path.is_file()}


@promise("all sums over a clinic's training images count as the same values")
def test_clinics_that_ran_in_the_clear_sum_only_among_themselves(run):
    plain = run("plain", skin=True)
    with pytest.raises(
        ThinwireError, match=r"(?s)north has sent the same values in the clear.*acc"
    ):
        run("three", THREE, skin=True, secure=True)
    assert run.replies("unmask") == []
    assert run("same", skin=True, secure=True).results["census"] == plain.results["census"]


@pytest.mark.parametrize("change", [{"share": "no-norm"}, {"lr": 0.01}])
def test_updates_of_a_secure_run_do_not_leave_in_the_clear_later(run, change):
    model = {"model": "small", "size": 8}
    run("secure", THREE, model=model, secure=True, rounds=1)
    with pytest.raises(ThinwireError, match=r"(?s)no site is left.*north has summed the same"):
        run("plain", model=model, **change)
    assert run.replies("train") == []


def test_a_site_cannot_join_the_second_round_of_a_run_that_was_plain_before(run):
    """Rounding makes that round's weights differ from those of the plain run."""
    run("plain", rounds=3)

    def join_late(name, request):
        if (name, request["step"]) == ("south", "unmask") and "east" not in run.told:
            run.told["east"] = []
            run.link.connect("east")

    with pytest.raises(ThinwireError, match=r"(?s)round [23] needs 2 sites.*in the clear"):
        run("secure", hook=join_late, secure=True, rounds=3)


@promise("The site withholds its counts and prints its own score")
@pytest.mark.parametrize(
    ("first", "second"),
    [
        ({"names": THREE, "secure": True}, {"secure": True, "seed": 1}),
        ({"names": THREE, "secure": True}, {"seed": 1}),
        ({}, {"names": THREE, "secure": True, "seed": 1}),
        ({}, {"names": THREE, "secure": True, "skin": True}),
        ({"names": THREE, "secure": True}, {"skin": True}),
    ],
)
def test_test_counts_are_withheld_and_the_run_has_its_model(run, first, second):
    assert run("one", rounds=1, **first).results["scores"]["all sites"]["images"] > 0
    later = run("two", **second)
    assert not any(later.results.get(key) for key in ("scores", "census", "auc"))
    assert "Test counts are withheld by north, south" in later.page
    assert "3 test images" in run.text("north")
    counts = [*run.replies("evaluate"), *run.replies("test_census")]
    assert [body for name, body in counts if name in TWO and body != {"withheld": True}] == []
    assert not any("left out" in line for line in run.said)


def add_and_rename():
    draw("north/train", first=6, red=3, blue=1)
    shutil.copy("north/train/red/JaneDoe0.png", "north/train/red/copy.png")
    Path("north/train/green/JaneDoe0.png").rename("north/train/green/last.png")


def test_a_secure_run_of_0_6_resumes_though_its_images_now_have_patients(run, monkeypatch):
    Path("north/a.csv").write_text("image,lesion\ntrain/red/JaneDoe0.png,L")
    Path("north/b.csv").write_text("image,patient\ntrain/red/JaneDoe0.png,P")
    with monkeypatch.context() as early:
        early.setattr("thinwire.federated.flower.rounds.RULES", 4)
        early.setattr(run, "rules", 4)
        run("run", secure=True, rounds=1)
    run("run", secure=True)
    assert "Preparing 12 training" in run.text("north")
    assert "wait for the next run" not in run.text("north")


@promise("a site fixes its list of images when the run starts", "New photos wait for the next run")
def test_a_secure_run_keeps_its_images_and_the_next_one_takes_the_new(run):
    options = {"model": {"model": "small", "size": 8}, "secure": True, "rounds": 3}
    calm = run("calm", **options)
    restart = once("north", "update", "restart", 2)
    changed = run("run", hook=lambda *x: restart(*x) and (add_and_rename() or "restart"), **options)
    torch.testing.assert_close(changed.weights, calm.weights, rtol=0, atol=0)
    assert "wait for the next run: 5." in run.text("north")
    run("next", **options | {"rounds": 1})
    assert dict(run.replies("prepare"))["north"]["samples"] == 17


def test_the_shares_add_up_although_a_site_has_lost_its_ledger_and_grown(run):
    def grow(name, request, restart=once("north", "update", "restart", 2)):  # noqa: B008
        if fate := restart(name, request):
            ledger_file("north").unlink()
            draw("north/train", first=6, red=6, green=6)
        return fate

    options = {"model": {"model": "small", "size": 8}, "secure": True, "rounds": 4, "steps": 1}
    weights = run("run", hook=grow, **options).weights
    assert {int(x) for key, x in weights.items() if key.endswith("batches_tracked")} == {4}


@pytest.mark.parametrize("skin", [False, True])
def test_new_photos_cost_no_budget_at_a_restart(run, skin):
    options = {"skin": skin, "epsilon": 3, "sites": {"north": {"epsilon": 3}}}
    with pytest.raises(Killed):
        run("run", hook=once("north", "sum", "kill the server", 3), **options)
    add_and_rename()
    assert "ended early" not in run("run", **options).page
    assert spent("north") == pytest.approx(3, rel=0.002)


def relabel():
    Path("north/train/red/JaneDoe0.png").rename("north/train/green/moved.png")


def withdraw():
    Path("north/train/red/JaneDoe0.png").rename("withdrawn.png")


@promise("A photo is withdrawn, edited or relabelled")
@pytest.mark.parametrize(
    ("options", "step", "count", "change", "when"),
    [
        ({"secure": True}, "update", 2, relabel, "after round 1 of 2"),
        ({"epsilon": 3, "secure": True}, "sum", 7, withdraw, "after round 1 of 2"),
        ({"epsilon": 3, "skin": True}, "sum", 9, withdraw, "after 8 of 25 sums"),
    ],
)
def test_a_withdrawn_photo_ends_the_run_with_its_last_model(
    run, options, step, count, change, when
):
    with pytest.raises(Killed):
        run("run", hook=once("north", step, "kill the server", count), **options)
    change()
    ended = run("run", **options)
    for text in (ended.page, "\n".join(run.said)):
        assert f"ended early, {when}, with the last model that it had: north no longer" in text
    assert "north" not in dict(run.replies(step))
    assert all(x.isfinite().all() for x in ended.weights.values())
    if change is withdraw:
        Path("withdrawn.png").rename("north/train/red/JaneDoe0.png")
        assert "ended early" not in run("run", **options).page
        assert spent("north") == pytest.approx(3, rel=0.002)


@promise("Either happens before the first step of training")
@pytest.mark.parametrize(
    ("options", "step"),
    [
        ({"epsilon": 3}, "sum"),
        ({"epsilon": 3, "skin": True}, "sum"),
        ({"secure": True, "skin": True}, "census"),
    ],
)
def test_a_photo_that_is_withdrawn_from_a_running_site_before_training_leaves_no_model(
    run, options, step
):
    def hook(name, request):
        if (name, request["step"]) == ("north", step) and not Path("withdrawn.png").exists():
            withdraw()

    with pytest.raises(ThinwireError, match=r"(?s)no model was written.*north no longer has"):
        run("run", hook=hook, **options)
    assert not list(Path("run").rglob("*.safetensors"))


@promise("an older sum was repeated with other values")
def test_a_budget_that_ends_early_leaves_the_last_model(run, monkeypatch):
    with pytest.raises(Killed):
        run("run", hook=once("north", "sum", "kill the server", 3), epsilon=3)
    Path(f"{ledger_file('north')}.last").unlink()
    real = head.Examples.answer  # as on another processor
    monkeypatch.setattr(head.Examples, "answer", lambda *a, **k: real(*a, **k) * (1 - 1e-7))
    assert "after round 1 of 2, with the last model" in run("run", epsilon=3).page
    assert spent("north") == pytest.approx(3, rel=0.002)


@promise("A clinic of `skin` drops out", "It has no lesion detector")
def test_skin_goes_on_with_min_sites_and_only_within_a_budget(run):
    options = {"skin": True, "secure": True, "min_sites": 2}
    with pytest.raises(InputError, match="--min-sites 2 has no effect without --epsilon"):
        run("plain", THREE, **options)
    with pytest.raises(ThinwireError, match="no answer from east"):
        run("all", THREE, once("east", "sum", "die", 3), skin=True, epsilon=3)
    sites = run("run", THREE, once("east", "sum", "die", 3), epsilon=3, **options).results["sites"]
    assert (sites["east"]["rounds"], sites["north"]["rounds"]) == ([1, 2], list(range(1, 26)))
    assert "east is missing at the end" in "".join(run.said)
    (answer,) = load_model("run").predict(["east/test/red/JaneDoe0.png"])
    assert (answer["box"], answer["novelty"]) == (None, None)
    assert not Path("run/checkpoints").exists()


@promise("with all of its class names, before it sends", "A site is warned of a class with so few")
def test_all_class_names_are_printed_before_they_leave(run):
    names = [f"disease-{letter}" for letter in "abcdefghijklmnop"]
    draw("north/train", **dict.fromkeys(names, 1))
    run("run", ["north"], rounds=1)
    assert all(name in run.told["north"][0] for name in names)
    assert "fewer than 5 patients here are too small to hide in a sum: disease-a (1)" in run.text(
        "north"
    )


@promise("Without this option, nothing waits", "an added site shows only in the names")
@pytest.mark.parametrize("answers", [[False], [True] * 3 + [False], [True] * 6])
def test_confirm_waits_before_the_first_reply_and_before_the_first_upload(run, answers):
    left, sent_by_then = iter(answers), []

    def confirm(question):
        sent_by_then.append({request["step"] for _, request, _ in run.link.tapped})
        return next(left)

    if all(answers):
        run("run", THREE, secure=True, confirm=confirm)
    else:
        with pytest.raises(DeclinedError):
            run("run", THREE, secure=True, confirm=confirm)
        assert run.replies("update") == []
    assert (len(sent_by_then), sent_by_then[0]) == (len(answers), set())
    if answers[1:]:
        assert sent_by_then[3] == {"labels", "prepare", "key"}
        assert "Secure aggregation among east, north, south. Check that you know" in run.text(
            "east"
        )


@pytest.mark.parametrize(("typed", "yes"), [("Yes\n", True), ("\nwhat\nn\n", False), ("", False)])
def test_only_a_typed_yes_confirms(monkeypatch, typed, yes):
    monkeypatch.setattr("sys.stdin", io.StringIO(typed))
    assert ask_staff("May it?") is yes


@promise("contacts no server", "The server learns each site's name")
def test_a_dry_run_prints_what_would_leave_and_writes_nothing(run, monkeypatch):
    run("run", secure=True, epsilon=3)
    before = files_of(".")
    monkeypatch.setattr("thinwire.federated.flower.transport.SuperNode", None)
    words = "fed client 127.0.0.1:1 north --dry-run --secure --epsilon 4 --device cpu"
    text = CliRunner().invoke(app, words.split(), catch_exceptions=False).output
    listed = [line for line in run.told["north"][0].splitlines() if line.startswith("  ")]
    assert all(line in text for line in (*listed, "its name, north,", "have spent ε = 3 of 4"))
    assert files_of(".") == before


@promise("It appears in full only on the site's terminal")
def test_a_sites_log_names_no_file(run):
    def hook(name, request):
        if (name, request["step"]) == ("north", "labels"):
            Path("north/train/red/JaneDoe0.png").write_text("damaged")

    with pytest.raises(ThinwireError):
        run("run", ["north"], hook, model={"model": "small", "size": 8}, rounds=1)
    assert "JaneDoe0.png" in run.text("north")
    assert "not_sent" in (log := Path("site-north/sent.jsonl").read_text())
    assert "JaneDoe" not in log + repr(run.link.tapped)


QUESTION = {"kind": "size", "classes": 2, "centre": torch.zeros(4), "scale": torch.ones(4)}


@pytest.mark.parametrize(
    "wrong",
    [
        {"reach": torch.full((400,), 2.0)},
        {"reach": float("nan")},
        {"reach": 2.0, "centre": torch.zeros(6, 4)},
        {"reach": 2.0, "scale": torch.ones(1)},
        {"reach": 2.0, "classes": 1},
        {"reach": 2.0, "kind": "other"},
        {"reach": 2.0, "more": 1},
        {"kind": "gradient", "weights": torch.zeros(5, 1)},
        {"kind": "gradient", "weights": torch.zeros(3, 5, 2)},
    ],
    ids=str,
)
def test_a_noised_sum_is_only_of_a_question_of_the_right_shapes(wrong):
    examples = head.Examples(torch.ones(6, 4), torch.arange(6) % 2, [None] * 6, 2)
    assert examples.answer(QUESTION | {"reach": 0.0}).shape == (3,)
    with pytest.raises(RefusalError) as caught:
        examples.answer(QUESTION | wrong)
    assert caught.value.kind is Kind.QUESTION


def with_one_wrong_shape(value):
    """Copies in which one tensor has one more dimension, or one number is a tensor."""
    if isinstance(value, dict):
        for key, item in value.items():
            yield from (value | {key: wrong} for wrong in with_one_wrong_shape(item))
    elif isinstance(value, list) and value:
        yield from ([wrong, *value[1:]] for wrong in with_one_wrong_shape(value[0]))
    elif isinstance(value, torch.Tensor | int | float):
        yield torch.as_tensor(value)[None]


@promise("A site checks the type and shape of every argument")
@pytest.mark.parametrize(
    "options", [{"skin": True}, {"skin": True, "secure": True}, {"secure": True}]
)
def test_every_argument_of_every_step_is_checked(run, options):
    run("run", **options)
    (site, _), tried = run.link._sites.values(), 0
    for request in {q["step"]: q for name, q, _ in run.link.tapped if name == "north"}.values():
        for key in request.keys() & {"arguments", "folds", "tensors", "weights", "own_samples"}:
            for wrong in with_one_wrong_shape(request[key]):
                with pytest.raises(RefusalError, match="question is refused"):
                    site.answer(request | {key: wrong})
                tried += 1
    assert tried >= 3


@promise("A run prints whom its budget protects")
@pytest.mark.parametrize(
    ("columns", "count", "text"),
    [
        ({"patient_id": "P"}, 6, "each patient (column patient_id) in 6 of the images."),
        ({"patient_id": "P"}, 1, "in 1 of the images. 5 of 6 images have no id"),
        ({"lesion_id": "P"}, 6, "lesion (column lesion_id) in 6 of the images. A patient with"),
        ({"visit": "P"}, 6, "each value of the column visit"),
        ({}, 0, "each image, not each patient: none of the 6 images"),
    ],
)
def test_the_line_on_the_budget_names_the_column_and_counts(columns, count, text):
    records = [Record("", group="P", columns=columns)] * count + [Record("")] * (6 - count)
    assert text in whom_the_budget_protects(records)


def add_rare_patient(folder):
    Path(folder, "rare").mkdir()
    deep = np.random.default_rng(0).integers(0, 60000, (8, 8)).astype(np.uint16)
    Image.fromarray(deep).save(Path(folder, "rare", "0.png"))
    Image.fromarray(deep.T.copy()).save(Path(folder, "red", "deep.png"))


def simulate(app_name, out, **options):
    if app_name == "skin":
        members = members_of(None, ["small@32"])
        return training.train(read_images("north"), Path(out), members, epsilon=3, **options)
    return train_images("north", model=HEAD, clients=2, rounds=1, epsilon=3, out=out, **options)


@promise(
    "a class of fewer than five patients is refused",
    "The saved model has this rule whether or not the data have such images",
)
@pytest.mark.parametrize("app_name", ["fed", "skin"])
def test_one_patient_changes_nothing_in_a_model_but_its_noised_weights(app_name):
    def texts(out):
        own = (x for x in Path(out).rglob("*.json") if x.name in ("config.json", "skin.json"))
        contents = {path.relative_to(out): json.loads(path.read_text()) for path in own}
        for content in contents.values() if app_name == "fed" else ():
            # A bias from the noised counts, as test_answers.py shows.
            (rules,) = (x for x in content.values() if isinstance(x, dict) and "probable" in x)
            del rules["probable"]
        return contents

    simulate(app_name, "without")
    add_rare_patient("north/train")
    with pytest.raises(InputError, match=r"These have fewer: rare \(1\).*--classes"):
        simulate(app_name, "refused")
    simulate(app_name, "with", classes=["green", "red"])
    assert texts("with") == texts("without") != {}


@pytest.mark.parametrize("skin", [False, True])
def test_a_site_names_no_rare_class_and_with_given_classes_none(run, skin):
    add_rare_patient("north/train")
    with pytest.raises(ThinwireError):
        run("refused", ["north"], skin=skin, epsilon=3)
    assert "too few patients" in "".join(run.said)
    assert "rare" not in repr([reply["body"] for *_, reply in run.link.tapped])
    results = run("given", skin=skin, epsilon=3, classes=["Red", "green", "blue"]).results
    assert (results.get("classes") or results["plan"]["model"]["classes"])[::2] == ["Red", "blue"]
    assert {key for *_, reply in run.link.tapped for key in reply["body"]} == {"sum"}
    assert "left out for a class that --classes lacks: rare (1)" in run.text("north")


@promise("an `--out` that holds another run's weights is refused")
@pytest.mark.parametrize("old", ["backbones/1/model.safetensors", "checkpoints/x/step.pt"])
def test_a_budget_refuses_a_folder_with_other_weights_and_deletes_nothing(run, old):
    for folder in ("out", "site-north"):
        Path(folder, old).parent.mkdir(parents=True)
        Path(folder, old).write_text("trained without noise")
    before = files_of("out")
    for start in (
        lambda: simulate("fed", "out"),
        lambda: simulate("skin", "out"),
        lambda: run("out", epsilon=3),
        lambda: run("out", epsilon=3, skin=True),
    ):
        with pytest.raises(InputError, match=f"weights of another run, such as {old}"):
            start()
    assert files_of("out") == before
    assert run("new", epsilon=3).results["sites"]["north"]["missing"] == Kind.FOLDER


@promise("That includes another run's `model/`")
def test_a_budget_replaces_no_model_but_its_own(run):
    run("plain")
    before = files_of("site-north/model")
    shutil.rmtree("site-south")
    assert run("new", epsilon=3).results["sites"]["north"]["missing"] == Kind.FOLDER
    assert files_of("site-north/model") == before
    for folder in ("site-north", "site-south"):
        shutil.rmtree(folder)
    with pytest.raises(Killed):
        run("run", hook=once("north", "evaluate", "kill the server"), epsilon=3)
    assert run("run", epsilon=3).results["sites"]["north"]["missing"] == ""
    for folder in ("run", "site-north"):  # earlier versions left no note
        Path(folder, NOTE).unlink()
    run("run", epsilon=3)
    assert "another run" not in run.text("north")
    shutil.copytree("plain/model", "site-north/model", dirs_exist_ok=True)
    run("run", epsilon=3)
    assert "north is left out: has weights of another run" in "\n".join(run.said)
    shutil.copytree("plain/model", "run/model", dirs_exist_ok=True)
    with pytest.raises(InputError, match="weights of another run, such as model/"):
        run("run", epsilon=3)
    for folder in ("run", "site-north"):
        assert list(files_of(f"{folder}/model").values()) == list(files_of("plain/model").values())


def stop_after_a_round(stage, done, *_):
    if done == 1 and stage in ("FedAvg", "DP-GD"):
        raise KeyboardInterrupt


@promise("The simulation `fed train` does the same")
@pytest.mark.parametrize("protection", [{"secure": True}, {"epsilon": 3}])
def test_a_protected_simulation_keeps_its_images(protection, monkeypatch):
    def train(out, **more):
        said.clear()
        options = {"model": HEAD, "clients": 2, "rounds": 3, "baselines": (), "warn": said.append}
        return train_images("north", out=out, **options | protection | more)

    said = []
    monkeypatch.setattr(gate, "gaussian", lambda _, count: torch.zeros(count))
    shutil.rmtree("north/test")  # the run draws its test set, which other images would change
    draw("north/train", first=20, red=4, green=4)
    calm = train("calm")
    for out in ("grown", "shrunk"):
        with pytest.raises(KeyboardInterrupt):
            train(out, progress=stop_after_a_round)
    entries = [entry_of(record).encode() for record in read_images("north")]
    assert not any(entry in data for entry in entries for data in files_of("grown").values())
    add_and_rename()
    grown = train("grown").federated
    assert grown.resumed
    torch.testing.assert_close(grown.model.state_dict(), calm.federated.model.state_dict())
    assert "wait for the next run: 5." in "\n".join(said)
    with pytest.raises(InputError, match="holds a run with"):
        train("grown", clients=3)

    Path("north/train/red/JaneDoe1.png").rename("withdrawn.png")
    ended = train("shrunk", baselines=["central"])
    assert (len(ended.federated.rounds), ended.central) == (1, None)
    tested = [each.federated.scores["images"] for each in (calm, ended)]
    sizes = [sum(map(len, each.parts.values())) for each in (calm, ended)]
    assert sorted([tested[0] - tested[1], sizes[0] - sizes[1]]) == [0, 1]
    for text in ("\n".join(said), render("shrunk").files[0].read_text()):
        assert "labels: 1. The run ends with the last model that it had" in text
    saved = load_file("shrunk/model/model.safetensors")["head.weight"]
    assert saved.equal(ended.federated.model.state_dict()["head.weight"])
    Path("withdrawn.png").rename("north/train/red/JaneDoe1.png")
    finished = train("shrunk").federated.model.state_dict()
    torch.testing.assert_close(finished, calm.federated.model.state_dict())


@promise("carry no metadata")
def test_neither_a_photos_metadata_nor_an_error_brings_a_name_into_the_folder(monkeypatch):
    def loss(self, model, index, real=ImageWorkload.loss):
        if 0 in index.tolist() and len(index) > 2:
            raise OSError(f"cannot read {self._train[0].path}")
        return real(self, model, index)

    for path in list(Path("north/test").rglob("*.png")):
        (exif := Image.Exif())[0x010E] = "JaneDoe"
        Image.open(path).save(path.with_suffix(".jpg"), comment="JaneDoe", exif=exif)
        path.unlink()
    monkeypatch.setattr(ImageWorkload, "loss", loss)
    study = train_images("north", model=HEAD, clients=2, rounds=1, baselines=(), out="out")
    assert "JaneDoe" in repr(study.federated.rounds[0].left_out)
    pictures = re.findall('jpeg;base64,([^"]+)', Path("out-private.html").read_text())
    assert pictures
    written = [*files_of("out").values(), *map(base64.b64decode, pictures)]
    assert not any(b"JaneDoe" in data for data in written)


def test_a_simulated_budget_leaves_no_pictures_and_no_weights_without_noise(monkeypatch):
    use_fixed_noise(monkeypatch)
    assert simulate("fed", "out").central is not None
    assert sorted(path.relative_to("out").as_posix() for path in files_of("out")) == [
        NOTE,
        "checkpoints/federated/server.pt",
        *(f"model/{name}" for name in ("config.json", "model.py", "model.safetensors")),
        "record.jsonl",
    ]
    assert not Path("out-private.html").exists()


def private_files(folder):
    signs = b"JaneDoe", b"data:image/jpeg", b"\xff\xd8\xff\xe0\0\x10JFIF"
    return [x.name for x, data in files_of(folder).items() if any(sign in data for sign in signs)]


@promise("An output folder holds no name of a file or a patient")
def test_names_and_pictures_lie_beside_the_folder(monkeypatch):
    Path("north/train/red/JaneDoe <b>.png").write_text("damaged")
    Path("north/JaneDoe letter.pdf").write_text("not used")
    shutil.copy("north/test/red/JaneDoe0.png", "north/train/red/JaneDoe-copy.png")
    images = read_images(Path("north").absolute())
    Path("out").mkdir()
    for out in ("out", "."):
        train_images(images, model=HEAD, clients=2, rounds=1, baselines=(), out=out)
        assert "copies of test images: 1." in render(out).files[0].read_text()
        assert private_files(out) == []
        page = Path(out, "../out-private.html").read_text()
        assert page.index("<b>Private.</b>") < page.index("<img") < page.index("JaneDoe")
        assert all(name in page for name in ("JaneDoe &lt;b&gt;.png", "JaneDoe-copy", "letter.pdf"))
        if out == "out":
            monkeypatch.chdir(out)


@promise("moves them to `FOLDER-private`")
@pytest.mark.parametrize("resume", [False, True])
def test_a_folder_of_0_11_gives_up_its_private_files_and_loses_none(resume):
    with tarfile.open(Path(__file__).parents[1] / "stored/af6bbbb6/image_folders.tar.xz") as file:
        file.extractall(filter="data")
    page, pictures = Path("study/report.html").read_bytes(), files_of("study/predictions")
    assert b"JaneDoe" in page
    if resume:
        options = {"model": HEAD, "clients": 2, "rounds": 2, "baselines": (), "out": "study"}
        assert train_images("flawed", **options).federated.resumed
    assert len(render("study").files) >= 3
    assert private_files("study") == []
    assert Path("study-private/report.html").read_bytes() == page
    assert sorted(files_of("study-private/predictions").values()) == sorted(pictures.values())


def test_a_folder_whose_clients_are_patients_is_said_to_name_them():
    draw("study", red=8, green=8)
    files = sorted(Path("study").rglob("*.png"))
    rows = [f"{x.parent.name}/{x.name},{x.parent.name},Doe{i % 5}" for i, x in enumerate(files)]
    Path("study/labels.csv").write_text("\n".join(["image,label,patient", *rows]))
    warnings, options = [], {"model": HEAD, "rounds": 1, "baselines": (), "out": "out"}
    train_images("study", split="column:patient", warn=warnings.append, **options)
    for name in ("record.jsonl", "checkpoints/federated/server.pt"):
        assert any(line.startswith(f"Warning: leave out {name}") for line in warnings)


def test_an_unfinished_skin_run_of_the_last_version_keeps_its_id(run):
    """That version wrote this file for these clinics and settings."""
    Path("run").mkdir()
    Path("run/unfinished-run").write_text(stored := "da41469665603ac8-0123")
    with pytest.raises(Killed):
        run("run", hook=once("north", "sum", "kill the server"), skin=True, epsilon=3.0)
    assert Ledger(ledger_file("north")).has_spent_on(stored)


@promise("A pilot in the clear", "A site joins later")
@pytest.mark.parametrize("skin", [False, True])
@pytest.mark.parametrize("pilot", [False, True])
def test_every_way_on_that_a_refusal_names_gives_a_model(run, skin, pilot):
    before = {"names": THREE} if pilot else {"names": TWO, "secure": True}
    wanted = {"names": THREE, "secure": True, "skin": skin}
    run("first", skin=skin, **before)
    draw("north/train", first=50, red=int(pilot))
    with pytest.raises(ThinwireError, match=r"same sites.*--accept-disc.*--epsilon") as caught:
        run("second", **wanted)
    refusing = [name for name in THREE if f"  {name} has" in str(caught.value)]
    assert refusing == (["north"] if pilot else list(TWO))

    Path("north/train/red/JaneDoe50.png").unlink(missing_ok=True)
    assert tuple(run("as before", skin=skin, **before).results["sites"]) == before["names"]
    draw("north/train", first=50, red=int(pilot))

    for name in THREE:
        shutil.move(f"site-{name}", f"earlier-{name}")
    assert tuple(run("noised", epsilon=8, rounds=1, **wanted).results["sites"]) == THREE

    accepting = {name: {"accept_disclosure": True} for name in refusing}
    results = run("second", sites=accepting, **wanted).results
    assert [own["missing"] for own in results["sites"].values()] == [""] * 3
    assert list(results["answers"]) == ["balanced", "probable"]


def test_withheld_scores_come_by_the_way_that_the_summary_names(run):
    run("first", secure=True)
    assert "--accept-disclosure" in run("second", THREE, secure=True, seed=1).page
    assert "--epsilon" not in run.text("north")
    assert "can't take --answer probable" in Path("second/results.json").read_text()
    photos = [Path("north/test")]
    with pytest.raises(InputError, match="each site's copy has both rules"):
        next(predict(Path("second"), photos, answer="probable"))
    assert next(predict(Path("site-north"), photos, answer="probable"))["label"] in ("red", "green")
    accepting = {name: {"accept_disclosure": True} for name in TWO}
    results = run("third", THREE, sites=accepting, secure=True, seed=1).results
    assert tuple(results["scored_by"]) == THREE
