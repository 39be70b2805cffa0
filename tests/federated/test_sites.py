"""Deployed `fed` runs in one process: what leaves, who is in the result, and kills at each step."""

import itertools
import json
import shutil
from functools import partial
from types import SimpleNamespace

import numpy as np
import pytest
import torch
from local_sites import Killed, LocalLink, once, use_fixed_noise, use_local_messages
from PIL import Image
from promises import promise
from safetensors.torch import load_file

from thinwire.api import fed
from thinwire.errors import InputError, ThinwireError
from thinwire.federated.flower import trees
from thinwire.federated.flower.rounds import Coordinator
from thinwire.federated.flower.site import Site
from thinwire.federated.flower.sites import Sites
from thinwire.federated.images import ImageWorkload
from thinwire.federated.privacy.gate import Gate
from thinwire.federated.privacy.head import Examples, PrivateHead
from thinwire.federated.privacy.ledger import Ledger
from thinwire.federated.privacy.terms import Limits
from thinwire.federated.study import train_images
from thinwire.vision import read_images
from thinwire.vision.task import ModelSettings, VisionTask
from thinwire.wire._invitations.address import Address

pytestmark = pytest.mark.slow
MODEL = {"model": "small", "size": 8}
HEAD = MODEL | {"frozen": True}
CLASSES = {"east": "ab", "north": "ab", "south": "bc"}


@pytest.fixture(scope="module")
def data(tmp_path_factory):
    """Three sites of unequal size. Only south has the class c."""
    rng, root = np.random.default_rng(0), tmp_path_factory.mktemp("JaneDoe")
    for more, (site, labels) in enumerate(CLASSES.items()):
        for label, i in itertools.product(labels, range(8 + 2 * more)):
            path = root / site / ("train" if i > 2 else "test") / label
            path.mkdir(parents=True, exist_ok=True)
            pixels = rng.integers(0, 100, (8, 8, 3), np.uint8)
            pixels[..., "abc".index(label)] += 150
            Image.fromarray(pixels).save(path / f"JaneDoe{i}.png")
    return root


@pytest.fixture
def deploy(data, tmp_path, monkeypatch):
    clock = use_local_messages(monkeypatch)
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "cache"))
    images = {name: read_images(data / name) for name in CLASSES}

    def run(out, hook=lambda *_: None, model=MODEL, names=CLASSES, limits=None, **rounds):
        folder = tmp_path / out

        def start(name):
            paths, ledger = [r.path for r in images[name]], Ledger(folder / f"{name}.ledger")
            gate = Gate(name, paths, (limits or {}).get(name), ledger, say=run.told.append)
            return Site(images[name], folder / name, "cpu", None, run.told.append, gate)

        run.said, run.told, clock.now = [], [], 0.0
        run.link = LocalLink(start, names, hook)
        server = Coordinator(folder, None, model, {"rounds": 3} | rounds, len(names))
        sites = Sites(run.link, "vision", run.said.append, 100, 30, server.terms)
        sites.wait_for(len(names))
        server.run(sites)
        return SimpleNamespace(
            folder=folder,
            weights=load_file(folder / "model/model.safetensors"),
            results=json.loads((folder / "results.json").read_text()),
            tapped=run.link.tapped,
            waited=clock.now,
        )

    return run


def assert_same(one, other, atol=0.0):
    torch.testing.assert_close(one, other, rtol=0, atol=atol)


@pytest.mark.parametrize("options", [{}, {"secure": True}])
def test_no_name_of_a_file_or_folder_leaves_even_in_an_error(deploy, monkeypatch, options):
    def loss(self, model, index, real=ImageWorkload.loss):
        if "south" in self._train[0].path:
            raise OSError(f"cannot read {self._train[0].path}")
        return real(self, model, index)

    monkeypatch.setattr(ImageWorkload, "loss", loss)
    run = deploy("run", **options)
    assert b"JaneDoe" not in trees.to_bytes([reply for *_, reply in run.tapped])
    assert "south raised an error in training" in "\n".join(deploy.said)
    assert run.waited < 30
    for name in ("results.json", "report.html", "model/config.json"):
        assert "JaneDoe" not in (run.folder / name).read_text()


@pytest.mark.parametrize("options", [{}, {"secure": True}])
def test_the_result_names_a_site_that_left_and_the_class_lost_with_it(deploy, options):
    run = deploy("run", once("south", "update" if options else "train", "die", 2), **options)
    assert 30 <= run.waited < 35
    assert run.results["sites"]["north"] == {"rounds": [1, 2, 3], "missing": "", "lost_classes": []}
    south = run.results["sites"]["south"]
    assert (south["rounds"], south["lost_classes"]) == ([1], ["c"])
    lines, only = fed.closing_lines(run.folder)
    assert only == ["east", "north"]
    for text in ("\n".join(lines), (run.folder / "report.html").read_text()):
        assert "2 of 3 sites" in text
        assert "Classes lost with south: c." in text
        assert "lack the test images of south" in text


@pytest.mark.parametrize("options", [{}, {"secure": True}])
def test_too_few_sites_stop_the_run_and_it_resumes_to_the_undisturbed_model(deploy, options):
    hook = once("south", "update" if options else "train", "die", 2)
    with pytest.raises(ThinwireError, match=r"round 2 needs 3 sites.*\n  south disconnected"):
        deploy("run", hook, min_sites=3, **options)
    assert_same(deploy("run", **options).weights, deploy("calm", **options).weights)


@pytest.mark.parametrize("step", ["labels", "prepare", "train", "evaluate"])
def test_a_site_that_restarts_changes_no_bit(deploy, step):
    options = {"up": "topk:0.1", "down": "topk:0.2"}
    run = deploy("run", once("south", step, "restart", 1 + (step == "train")), **options)
    calm = deploy("calm", **options)
    assert_same(run.weights, calm.weights)
    assert (run.results["summary"], run.waited < 5) == (calm.results["summary"], True)


@pytest.mark.parametrize("options", [{}, {"server": "adam", "down": "fp16", "share": "no-norm"}])
@promise("as 4 bytes in steps")
def test_secure_rounds_equal_plain_and_simulated_ones(deploy, data, options):
    plain, secure = (deploy(f"{x}", rounds=1, secure=x, **options) for x in (False, True))
    assert_same(secure.weights, plain.weights, 1e-5)
    assert secure.results["scores"] == {"all sites": plain.results["scores"]["all sites"]}
    assert secure.results["answers"] == plain.results["answers"]
    accuracy = plain.results["scores"]["all sites"]["overall"]["accuracy"]
    assert plain.results["answers"]["balanced"]["accuracy"][0] == accuracy
    assert secure.results["rounds"][0]["loss"] == pytest.approx(plain.results["rounds"][0]["loss"])
    own = [
        (request["step"], reply["body"]) for name, request, reply in secure.tapped if name == "east"
    ]
    assert [step for step, _ in own[2:5]] == ["key", "update", "unmask"]
    assert own[3][1]["change"].itemsize == 4
    study = train_images(data, model=MODEL, baselines=(), rounds=3, secure=True, **options)
    deployed = deploy("three", secure=True, **options).weights
    for name, x in study.federated.model.named_parameters():
        if ".1." not in name:  # with FedBN the simulation saves the mean of the sites' layers
            assert_same(deployed[name], x.detach())


@pytest.mark.parametrize("fate", ["restart", "kill the server"])
@pytest.mark.parametrize(("step", "count"), [("key", 1), ("update", 2), ("unmask", 2)])
@promise("No mask is used twice", "The round is repeated with new masks")
def test_a_kill_in_any_phase_gives_the_same_model_and_no_mask_twice(deploy, step, count, fate):
    options, tapped = {"secure": True, "down": "topk:0.2"}, []
    try:
        run = deploy("run", once("north", step, fate, count), **options)
    except Killed:
        tapped, run = deploy.link.tapped, deploy("run", **options)
    uploads = [
        reply["body"]["change"]
        for _, request, reply in tapped + run.tapped
        if request["step"] == "update" and reply["body"]
    ]
    for one, other in itertools.combinations(uploads, 2):
        # Under one mask, two uploads would differ only by the small difference of their values.
        assert np.median(np.abs((one - other).view(np.int32) / 2**31)) > 0.4
    assert_same(run.weights, deploy("calm", **options).weights)


@pytest.mark.parametrize(("step", "count", "rounds"), [("key", 1, []), ("unmask", 2, [1, 2])])
def test_a_site_that_dies_is_in_the_rounds_that_it_uploaded(deploy, step, count, rounds):
    run = deploy("run", once("south", step, "die", count), secure=True)
    assert run.results["sites"]["south"]["rounds"] == rounds
    plain = deploy("plain", once("south", "train", "die", len(rounds) + 1))
    assert_same(run.weights, plain.weights, 1e-4)


@promise("Several sites or the server die")
def test_a_resumed_round_whose_unmasking_began_keeps_its_sites(deploy):
    with pytest.raises(Killed):
        deploy("run", once("south", "unmask", "kill the server", 2), secure=True)
    with pytest.raises(ThinwireError, match="round 2 can't be finished without south"):
        deploy("run", names=["east", "north"], secure=True)


def test_a_site_that_insists_on_secure_sums_sends_nothing_to_a_plain_run(deploy):
    run = deploy("run", limits={"south": Limits(secure=True)})
    assert [reply["body"] for name, _, reply in run.tapped if name == "south"] == [None]
    assert run.results["sites"]["south"]["missing"] == "insists on --secure"


@pytest.mark.parametrize("secure", [False, True])
@promise("it uses no further budget", "**No scores leave.**")
def test_within_a_budget_only_noised_sums_leave_and_kills_cost_nothing(deploy, tmp_path, secure):
    options = {"model": HEAD, "epsilon": 3, "secure": secure, "limits": {"east": Limits(epsilon=3)}}
    tapped = []
    for count in (1, 7):
        with pytest.raises(Killed):
            deploy("run", once("south", "sum", "kill the server", count), **options)
        tapped += deploy.link.tapped
    with pytest.raises(InputError, match="rounds = 3, not 4"):
        deploy("run", rounds=4, **options)
    run = deploy("run", once("east", "sum", "restart"), **options)
    fields = {key for *_, reply in tapped + run.tapped for key in reply["body"] or ()}
    assert fields - {"key", "seeds"} == {"classes", "category_ids", "sum"}
    assert run.results["sites"]["east"]["rounds"] == [1, 2, 3]
    assert (run.results["scores"], run.results["rounds"][0]["loss"]) == ({}, None)
    assert run.results["privacy"]["noise_shared_by"] == (3 if secure else 1)
    for name in CLASSES:
        spent = Ledger(tmp_path / "run" / f"{name}.ledger").spent(1e-5)
        assert spent == pytest.approx(run.results["privacy"]["epsilon"])
    assert "Left out to keep the budget" in (run.folder / "report.html").read_text()


@promise("sites of the server together add all the noise")
def test_shared_noise_is_sized_for_the_fewest_sites_that_a_sum_may_have(deploy, monkeypatch):
    """Of three sites one dies, and the sums of the other two still have all the noise."""
    learnt = []
    # With exact sums of 0 and draws of 1, a total is the sum of the sites' deviations.
    monkeypatch.setattr(
        "thinwire.federated.privacy.gate.gaussian", lambda _, count: torch.ones(count).double()
    )
    monkeypatch.setattr(Examples, "answer", lambda *a, real=Examples.answer, **k: 0 * real(*a, **k))

    def learn(self, total, deviation, real=PrivateHead.learn):
        learnt.append((float(total.mean()), deviation))
        real(self, torch.ones_like(total), deviation)

    monkeypatch.setattr(PrivateHead, "learn", learn)
    options = {"model": HEAD, "epsilon": 3, "secure": True, "min_sites": 2}
    results = deploy("run", once("south", "sum", "die", 7), **options).results
    assert results["sites"]["south"]["rounds"] == [1]
    assert results["privacy"]["noise_shared_by"] == 2
    needed = results["privacy"]["noise_multiplier"]
    for (summed_deviations, deviation), num_sites in ((learnt[0], 3), (learnt[-1], 2)):
        assert summed_deviations / num_sites == pytest.approx(needed / 2**0.5, rel=1e-3)
        assert deviation == pytest.approx(needed * (num_sites / 2) ** 0.5)


def test_a_simulated_budget_learns_and_resumes(data, tmp_path, monkeypatch):
    use_fixed_noise(monkeypatch)
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "cache"))
    options = {"model": HEAD, "baselines": (), "epsilon": 100, "secure": True}
    first, again = (train_images(data, out=tmp_path / "run", **options).federated for _ in range(2))
    assert first.scores["score"] > 0.7
    assert "ε = 100" in "".join(first.notes)
    assert_same(first.model.state_dict(), again.model.state_dict())


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"model": MODEL}, "frozen backbone"),
        ({"model": HEAD, "task": "detection"}, "frozen backbone"),
        ({"model": HEAD, "lr": 0.1}, "lr has no effect"),
        ({"model": HEAD | {"augment": "flip"}}, "augment has no effect"),
    ],
)
@promise("Options of local training")
def test_what_a_budget_cannot_cover_is_refused_before_any_work(tmp_path, options, message):
    with pytest.raises(InputError, match=message):
        fed.train(tmp_path / "absent", epsilon=3, **options)


def test_the_model_predicts_and_a_bad_file_is_named(deploy, data, tmp_path):
    run, broken = deploy("run", rounds=20, secure=True), tmp_path / "broken.png"
    broken.write_text("no image")
    *found, last = fed.predict(run.folder, [data / "south" / "test" / "c", broken], "cpu")
    assert [result["label"] for result in found] == ["c"] * 3
    assert set(last) == {"image", "error"}
    with pytest.raises(InputError, match="--masks is for segmentation"):
        list(fed.predict(run.folder / "south" / "model", [broken], "cpu", masks=tmp_path))


def test_masks_and_boxes_are_predicted_in_the_images_own_pixels(tmp_path):
    Image.new("RGB", (50, 30)).save(photo := tmp_path / "photo.png")
    for task in ("segmentation", "detection"):
        chosen = ModelSettings(task=task, classes=("a", "b"), model="small", size=32)
        vision = VisionTask(chosen)
        for name, x in vision.model.named_parameters():
            if name.endswith(("classifier.bias", "cls_logits.bias")):
                x.data[-1] = 50  # it finds the class b everywhere
        vision.save(tmp_path / task)
    (found,) = fed.predict(tmp_path / "segmentation", [photo], "cpu", masks=tmp_path / "masks")
    assert found["areas"] == {"a": 0, "b": 1}
    assert np.array_equal(Image.open(found["mask"]), np.ones((30, 50)))
    with pytest.raises(InputError, match="already exists"):
        list(fed.predict(tmp_path / "segmentation", [photo], "cpu", masks=tmp_path))
    segment = partial(
        fed.predict, tmp_path / "segmentation", device="cpu", masks=tmp_path / "masks"
    )
    (other := tmp_path / "other").mkdir()
    new, namesake = (shutil.copy(photo, other / name) for name in ("new.png", "photo.png"))
    with pytest.raises(InputError, match=r"photo\.png already exists, from another"):
        list(segment([new, namesake]))
    assert not (tmp_path / "masks/new.png").exists()
    assert len({each["mask"] for each in segment([photo, new, namesake])}) == 3
    Image.new("L", (50, 30)).save(found["mask"])  # as somebody corrects it
    with pytest.raises(InputError, match="was changed"):
        list(segment([photo]))
    assert not np.any(Image.open(found["mask"]))
    some, none = (
        next(fed.predict(tmp_path / "detection", [photo], "cpu", confidence=least))["boxes"]
        for least in (0.2, 1.0)
    )
    assert ({box["label"] for box in some}, none) == ({"b"}, [])
    assert 32 < max(box["box"][2] for box in some) <= 50


@pytest.mark.parametrize("name", ["/../x", "a\\b", "", "a\nb", "all sites"])
def test_a_name_that_is_no_folders_is_refused(data, name):
    with pytest.raises(InputError, match="give --name"):
        fed.join(Address("127.0.0.1", 1), data / "north", name=name, wait=0)
