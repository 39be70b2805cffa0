"""Clients that keep their optimizer, and rounds of several averages: simulated and deployed."""

import json
from dataclasses import replace
from pathlib import Path

import pytest
import torch
from local_sites import Killed, LocalLink, once, use_local_messages
from PIL import Image
from promises import promise
from safetensors.torch import load_file
from tiny_pictures import photo, voc_box
from torch import nn

from thinwire.errors import InputError
from thinwire.federated import Settings, TensorWorkload, build_model, central, simulate
from thinwire.federated.client import batches
from thinwire.federated.flower.rounds import Coordinator
from thinwire.federated.flower.site import Site
from thinwire.federated.flower.sites import Sites
from thinwire.federated.images import averages_for, settings_of_run
from thinwire.federated.machines import SITES
from thinwire.federated.privacy.gate import Gate
from thinwire.federated.study import train_images
from thinwire.seeds import seed_for
from thinwire.vision import read_images
from thinwire.vision.task import ModelSettings, VisionTask

X = torch.randn(48, 6, generator=torch.Generator().manual_seed(0))
Y = (X[:, 0] > 0).long()
WORK = TensorWorkload(
    lambda: nn.Sequential(nn.Linear(6, 8), nn.Tanh(), nn.Linear(8, 2)), (X, Y), (X, Y)
)
PARTS = {"a": torch.arange(28), "b": torch.arange(28, 48)}
KEPT = Settings(rounds=3, batch=4, optimizer="adamw", lr=0.01, keep_optimizer=True, averages=3)
HEAD = {"model": "small", "size": 32, "frozen": True}


def assert_same(a, b, atol=0.0):
    torch.testing.assert_close(a, b, rtol=0, atol=atol)


def holds_moments(folder):
    files = [path for path in Path(folder).rglob("*") if path.suffix in (".pt", ".client")]
    return any(b"exp_avg" in path.read_bytes() for path in files)


@pytest.mark.parametrize("optimizer", ["adamw", "sgd"])
@pytest.mark.parametrize("averages", [1, 3])
def test_each_client_is_a_plain_loop_with_one_optimizer(optimizer, averages):
    settings = replace(KEPT, optimizer=optimizer, averages=averages)
    models = {name: build_model(WORK, settings) for name in PARTS}
    kind = {"adamw": torch.optim.AdamW, "sgd": torch.optim.SGD}[optimizer]
    options = {"lr": 0.01, "weight_decay": 0} | ({"momentum": 0.9} if optimizer == "sgd" else {})
    optimizers = {name: kind(model.parameters(), **options) for name, model in models.items()}
    cuts = {1: {"a": (0, 7), "b": (0, 5)}, 3: {"a": (0, 2, 4, 7), "b": (0, 1, 3, 5)}}[averages]
    for number in (1, 2, 3):
        for i in range(averages):
            for name, model in models.items():
                steps = list(batches(PARTS[name], settings, seed_for(0, number, name)))
                for batch in steps[cuts[name][i] : cuts[name][i + 1]]:
                    optimizers[name].zero_grad()
                    WORK.loss(model, batch).backward()
                    optimizers[name].step()
            a, b = (model.state_dict() for model in models.values())
            mean = {key: (28 * a[key] + 20 * b[key]) / 48 for key in a}
            for model in models.values():
                model.load_state_dict(mean)
    assert_same(simulate(WORK, PARTS, settings).model.state_dict(), mean, 1e-6)


@pytest.mark.parametrize("options", [{}, {"secure": True}, {"up": "int8", "down": "fp16"}])
def test_averages_add_traffic_and_no_work(options):
    one, three = (simulate(WORK, PARTS, replace(KEPT, averages=n, **options)) for n in (1, 3))
    for result in one, three:
        rounds = [(each.number, each.seen, each.clients) for each in result.rounds]
        assert rounds == [(number, 48, ["a", "b"]) for number in (1, 2, 3)]
    assert three.up / one.up == pytest.approx(3, rel=0.1)
    assert three.rounds[0].loss == pytest.approx(one.rounds[0].loss, rel=0.05)
    assert [each.seen for each in central(WORK, PARTS, KEPT).rounds] == [48] * 3


def test_a_client_with_too_few_batches_still_adds_to_every_sum():
    result = simulate(WORK, {"a": PARTS["a"], "b": [30, 31]}, replace(KEPT, secure=True))
    assert result.rounds[0].seen == 28 + 3 * 2


def test_a_client_that_leaves_inside_a_round_is_in_it_and_left_out_of_it():
    calm = simulate(WORK, PARTS, KEPT)
    site, server = SITES.nodes
    gone = replace(site, name="b", away=((calm.rounds[0].time / 2, float("inf")),))
    first, second, _ = simulate(
        WORK, PARTS, KEPT, cluster=replace(SITES, nodes=(site, gone, server))
    ).rounds
    assert (first.clients, list(first.left_out), second.clients) == (["a", "b"], ["b"], ["a"])


@promise("A finished run's folder holds none")
@pytest.mark.parametrize("secure", [False, True])
def test_a_run_resumes_with_its_optimizers_and_a_finished_one_keeps_none(tmp_path, secure):
    def stop(closed):
        raise KeyboardInterrupt

    settings = replace(KEPT, secure=secure)
    with pytest.raises(KeyboardInterrupt):
        simulate(WORK, PARTS, settings, folder=tmp_path, on_round=stop)
    assert holds_moments(tmp_path)
    resumed = simulate(WORK, PARTS, settings, folder=tmp_path)
    assert resumed.resumed
    assert_same(resumed.model.state_dict(), simulate(WORK, PARTS, settings).model.state_dict())
    assert not holds_moments(tmp_path)


@pytest.mark.parametrize("wrong", [{"averages": 0}, {"buffer": 2}, {"astw": True}, {"epsilon": 3}])
def test_what_cannot_have_several_averages_is_refused(wrong):
    with pytest.raises(InputError, match="averages"):
        Settings(**{"averages": 2} | wrong)


@pytest.mark.slow
def test_only_the_small_detector_averages_more_than_once_by_default():
    def defaults(task, sizes, model=HEAD, **given):
        vision = VisionTask(ModelSettings(task=task, classes=("a", "b"), **model))
        settings = settings_of_run(vision, given, None)
        return averages_for(vision, given, settings, lambda: sizes), settings.keep_optimizer

    assert defaults("detection", [112] * 4) == (14, True)
    assert defaults("detection", [10**5, 0, 10]) == (16, True)
    assert defaults("detection", [112] * 4, averages=2, keep_optimizer=False) == (2, False)
    assert defaults("detection", [112] * 4, steps=20) == (1, True)
    assert defaults("detection", [6, 4]) == defaults("detection", [448]) == (1, True)
    assert defaults("detection", [112] * 4, HEAD | {"frozen": False}) == (1, True)
    assert defaults("segmentation", [112] * 4) == (1, False)


@pytest.fixture
def boxes(tmp_path, monkeypatch):
    """Two sites with six training images each, which at a batch of 1 make two averages."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "cache"))
    use_local_messages(monkeypatch)
    for site in ("north", "south"):
        for i in range(7):
            (folder := Path("data", site, "train" if i else "test")).mkdir(
                parents=True, exist_ok=True
            )
            Image.fromarray(photo(f"{site}{i}")).save(folder / f"{site}{i}.png")
            (folder / f"{site}{i}.xml").write_text(voc_box(corners=(2, 2, 20 + i, 22)))


def deploy(out, hook=lambda *_: None, **options):
    def start(name):
        images = read_images(f"data/{name}")
        return Site(images, Path(out, name), "cpu", None, lambda _: None, Gate(name))

    server = Coordinator(Path(out), None, HEAD, {"rounds": 2, "batch": 1} | options)
    link = LocalLink(start, ("north", "south"), hook)
    sites = Sites(link, "vision", lambda _: None, 100, 30, server.terms)
    sites.wait_for(2)
    server.run(sites)
    weights = load_file(Path(out, "model/model.safetensors"))
    results = json.loads(Path(out, "results.json").read_text())
    return {key: x for key, x in weights.items() if key.startswith("head.")}, results


@pytest.mark.slow
@pytest.mark.parametrize(("options", "step"), [({}, "train"), ({"secure": True}, "update")])
def test_sites_and_server_restart_inside_a_round_and_equal_the_simulation(boxes, options, step):
    restart, kill = once("north", step, "restart", 2), once("south", step, "kill the server", 4)
    with pytest.raises(Killed):
        deploy("run", lambda *x: restart(*x) or kill(*x), **options)
    assert holds_moments("run/north")
    weights, results = deploy("run", **options)
    assert not holds_moments("run")
    settings = results["plan"]["settings"]
    assert (settings["averages"], settings["keep_optimizer"], settings["lr"]) == (2, True, 0.0015)
    assert [(each["number"], each["seen"]) for each in results["rounds"]] == [(1, 12), (2, 12)]
    study = train_images(
        "data", model=HEAD, split="folder", baselines=(), rounds=2, batch=1, **options
    )
    assert {name: len(part) for name, part in study.parts.items()} == {"north": 6, "south": 6}
    simulated = study.federated.model.state_dict()
    assert_same(weights, {key: simulated[key] for key in weights})


@pytest.mark.slow
def test_a_detector_of_an_earlier_version_resumes_with_its_own_settings(boxes):
    def as_stored_then(file, settings_in):
        saved = torch.load(file)
        for own in saved["identity"], settings_in(saved):
            for key in ("averages", "keep_optimizer"):
                own.pop(key, None)
        if "plan" in saved["run"]:  # a server stores what was typed
            saved["identity"]["lr"] = "default"
        del saved["run"]["server"]["averages"]
        torch.save(saved, file)

    then = {"averages": 1, "keep_optimizer": False, "lr": 0.003}
    options = {"model": HEAD, "baselines": (), "batch": 1, "out": "simulated"}
    train_images("data", rounds=1, **options, **then)
    as_stored_then("simulated/checkpoints/federated/server.pt", lambda saved: {})
    deploy("deployed", rounds=1, **then)
    as_stored_then("deployed/checkpoints/server/server.pt", lambda x: x["run"]["plan"]["settings"])
    for rounds in (2, 3):  # the second resume reads what today's version has stored
        study = train_images("data", rounds=rounds, **options)
        assert study.federated.resumed
        for settings in (
            vars(study.settings),
            deploy("deployed", rounds=rounds)[1]["plan"]["settings"],
        ):
            assert {key: settings[key] for key in then} == then
