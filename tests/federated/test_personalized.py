"""Personalized models and ASTW: in the rounds, in `fed train`, and at deployed sites."""

import copy
import itertools
import json
import runpy
from dataclasses import replace
from types import SimpleNamespace

import numpy as np
import pytest
import torch
from local_sites import Killed, LocalLink, once, use_local_messages
from PIL import Image
from safetensors.torch import load_file
from torch import nn
from typer.testing import CliRunner

from thinwire.cli.main import app
from thinwire.errors import InputError
from thinwire.federated import (
    Client,
    Personalization,
    Server,
    Settings,
    TensorWorkload,
    build_model,
    client_models,
    personalized,
    simulate,
)
from thinwire.federated.client import batches
from thinwire.federated.flower import trees
from thinwire.federated.flower.rounds import Coordinator
from thinwire.federated.flower.site import Site
from thinwire.federated.flower.sites import Sites
from thinwire.federated.privacy.gate import Gate
from thinwire.federated.study import train_images
from thinwire.seeds import seed_for
from thinwire.vision import read_images

X = torch.randn(60, 6, generator=torch.Generator().manual_seed(0))
Y = (X[:, 0] > 0).long()
PARTS = {"a": torch.arange(30), "b": torch.arange(30, 50), "c": torch.arange(50, 60)}
ASTW = Settings(rounds=7, batch=8, astw=True, astw_loop=3, astw_deep=1, astw_fade=2.0)
HEAD = {"model": "small", "size": 8, "frozen": True}


class Net(nn.Module):
    """By name its layers are in the opposite order."""

    def __init__(self):
        super().__init__()
        self.stem, self.last = nn.Linear(6, 4), nn.Linear(4, 2)

    def forward(self, x):
        return self.last(self.stem(x).tanh())


WORK = TensorWorkload(Net, (X, Y), (X, Y))


def assert_same(one, other, atol=0.0):
    torch.testing.assert_close(one, other, rtol=0, atol=atol)


def trained(model, index, settings, seed, lr):
    model = copy.deepcopy(model)
    optimizer = torch.optim.SGD(model.parameters(), lr=lr, momentum=0.9)
    for batch in batches(index, settings, seed):
        optimizer.zero_grad()
        WORK.loss(model, batch).backward()
        optimizer.step()
    return model


def test_astw_follows_the_published_rule():
    settings = replace(ASTW, per_round=2)
    result, model, last = simulate(WORK, PARTS, settings), build_model(WORK, settings), {}
    for closed in result.rounds:
        t = closed.number
        for name in closed.clients:
            own = trained(model, PARTS[name], settings, seed_for(0, t, name), settings.lr)
            for key, x in own.state_dict().items():
                if key.startswith("stem") or t in (1, 4, 7):
                    last.setdefault(key, {})[name] = x, len(PARTS[name]) * 2.0**t
        model.load_state_dict(
            {
                key: sum(x * w for x, w in kept.values()) / sum(w for _, w in kept.values())
                for key, kept in last.items()
            }
        )
    assert len({tuple(closed.clients) for closed in result.rounds}) > 1
    assert_same(result.model.state_dict(), model.state_dict(), 1e-6)


@pytest.mark.parametrize("codecs", [{}, {"up": "fp16"}, {"down": "fp16"}])
def test_astw_uploads_only_the_first_layers_in_between(codecs):
    settings = replace(ASTW, **codecs)
    server = Server(build_model(WORK, settings), settings)
    client, state, sizes = Client(WORK, build_model(WORK, settings), settings), {}, []
    server.join("a")
    while jobs := server.assign():
        reply, state = client.train(jobs["a"], PARTS["a"], state)
        sizes.append(sum(map(len, reply.tensors.values())))
        server.receive("a", reply)
    assert sizes == [38, 28, 28, 38, 28, 28, 38]
    exact = simulate(WORK, {"a": PARTS["a"]}, ASTW)
    assert_same(server.model.state_dict(), exact.model.state_dict(), 1e-3)


def test_astw_resumes_with_the_old_uploads(tmp_path):
    settings = replace(ASTW, per_round=1, up="topk:0.5")
    simulate(WORK, PARTS, replace(settings, rounds=4), folder=tmp_path)
    resumed, whole = (simulate(WORK, PARTS, settings, folder=each) for each in (tmp_path, None))
    assert resumed.resumed
    assert_same(resumed.model.state_dict(), whole.model.state_dict())


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"secure": True}, "needs each site's own update"),
        ({"epsilon": 3.0}, "astw has no effect with epsilon"),
        ({"buffer": 2}, "both say how"),
        ({"server": "adam"}, "both say how"),
        ({"astw": False, "astw_deep": 2}, "no effect without astw"),
        ({"astw_loop": 2}, "astw_loop = 2"),
        ({"astw_shallow": 0}, "astw_shallow = 0"),
        ({"share": "head"}, "would be FedAvg"),
    ],
)
def test_astw_is_refused_where_it_cannot_work(options, message):
    with pytest.raises(InputError, match=message):
        simulate(WORK, PARTS, Settings(**{"astw": True} | options))


def test_each_client_fine_tunes_the_global_model_and_a_failure_keeps_it():
    settings = Settings(rounds=2, batch=8, decay="linear", up="int8")
    broken = replace(WORK, train=(X.index_fill(0, torch.tensor([55]), torch.nan), Y))
    result, how = simulate(broken, PARTS, settings), Personalization(epochs=2, lr=0.2)
    problems = {}
    for name, model, problem in personalized(broken, PARTS, settings, result, how):
        expected, problems[name] = result.model, problem
        for epoch, lr in () if problem else ((1, 0.2), (2, 0.1)):
            seed = seed_for(0, "personalize", epoch, name)
            expected = trained(expected, PARTS[name], settings, seed, lr)
        assert_same(model.state_dict(), expected.state_dict(), 1e-6)
    assert [name for name, why in problems.items() if why] == ["c"]


def test_with_fedbn_a_client_starts_from_its_own_layers():
    normed = replace(WORK, build=lambda: nn.Sequential(nn.LayerNorm(6), Net()))
    settings, how = Settings(rounds=2, share="no-norm"), Personalization(epochs=1, lr=1e-9)
    result = simulate(normed, PARTS, settings)
    for name, model, _ in personalized(normed, PARTS, settings, result, how):
        assert_same(model[0].weight.detach(), result.local[name]["0.weight"], 1e-6)
        assert not torch.allclose(model[0].weight, result.model[0].weight, atol=1e-5)


@pytest.fixture
def data(tmp_path, monkeypatch):
    """Two sites that give the same colours opposite names, so no global model suits both."""
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "cache"))
    rng, root, rows = np.random.default_rng(0), tmp_path / "data", ["image,label,client,split"]
    for (flip, site), colour, i in itertools.product(enumerate(("n", "s")), (0, 1), range(8)):
        split, label = "train" if i > 2 else "test", "ab"[colour ^ flip]
        (folder := root / site / split / label).mkdir(parents=True, exist_ok=True)
        pixels = rng.integers(0, 100, (8, 8, 3), np.uint8)
        pixels[..., colour] += 150
        Image.fromarray(pixels).save(folder / f"{i}.png")
        rows.append(f"{site}/{split}/{label}/{i}.png,{label},{('north', '../s')[flip]},{split}")
    (root / "labels.csv").write_text("\n".join(rows))
    return root


def run(*words):
    return CliRunner().invoke(app, ["fed", *map(str, words)], catch_exceptions=False).stdout


@pytest.mark.slow
def test_a_finished_run_gets_a_head_for_each_client_and_compares_them(data):
    out = data.parent / "run"
    train = "train", data, "--out", out, "--model=small", "--size=8", "--frozen", "--rounds=2"
    run(*train)
    before = load_file(out / "model/model.safetensors")
    printed = " ".join(run(*train, "--personalize=30", "--personal-lr=3").split())
    assert_same(load_file(out / "model/model.safetensors"), before)
    summary = json.loads((out / "summary.json").read_text())
    assert [row["personalized"] for row in summary["clients"]] == [1, 1]
    assert [(r["run"], r["accuracy"]) for r in summary["runs"][:2]] == [
        ("FedAvg", 0.5),
        ("personalized", 1),
    ]
    alone = 100 * np.mean([row["alone"] for row in summary["clients"]])
    sentence = (
        "averages 100.0 % accuracy, the global model 50.0 %, the client alone "
        f"{alone:.1f} %, always answering its commonest class 50.0 %."
    )
    assert sentence in printed
    assert sentence in (out / "report.html").read_text()

    folders = json.loads((out / "personalized/clients.json").read_text())
    assert folders == {"north": "north", "../s": "s"}
    red = data / "n/test/a/0.png"
    for name, label in (("north", "a"), ("s", "b")):
        folder = out / "personalized" / name
        assert json.loads(run("predict", folder, red, "--json"))[0]["label"] == label
        saved = runpy.run_path(str(folder / "model.py"))
        assert "ab"[saved["predict"](saved["load"](folder), red)["probabilities"].argmax()] == label
        own = load_file(folder / "model.safetensors")
        changed = {key for key in own if not torch.equal(own[key], before[key])}
        assert changed == {"head.weight", "head.bias"}

    run(*train)
    assert not (out / "personalized").exists()
    assert (
        json.loads(run("predict", out / "earlier-1/personalized/s", red, "--json"))[0]["label"]
        == "b"
    )


@pytest.mark.slow
def test_personalized_detectors_are_scored_on_all_test_images(data):
    header, *rows = (data / "labels.csv").read_text().splitlines()
    lines = [f"{header},x0,y0,x1,y1", *(f"{row},1,1,7,7" for row in rows)]
    (data / "labels.csv").write_text("\n".join(lines))
    options = {"task": "detection", "model": HEAD | {"size": 64}, "rounds": 2, "baselines": ()}
    study = train_images(data, personalize=1, personal_lr=1e-12, **options)
    assert study.personalized.tested == {"north": 6, "../s": 6}
    assert study.federated.scores["score"] > 0
    assert study.personalized.overall == pytest.approx(study.federated.scores["overall"])


def test_personalizing_is_refused_before_the_rounds(data, monkeypatch):
    with pytest.raises(InputError, match="within the budget of epsilon"):
        train_images(data, model=HEAD, personalize=1, epsilon=3.0)
    with pytest.raises(InputError, match="within the budget of epsilon"):
        Coordinator(data, None, HEAD, {"epsilon": 3.0}, 2, personalize=1)
    with pytest.raises(InputError, match="no effect without personalize"):
        run("server", "--personal-lr=1", "--out", data.parent / "server")
    with pytest.raises(InputError, match="skin takes only"):
        run("server", "--app=skin", "--personalize=1")
    monkeypatch.setattr(client_models.shutil, "disk_usage", lambda _: SimpleNamespace(free=1000))
    with pytest.raises(InputError, match="models of 2 clients need"):
        train_images(data, model=HEAD, personalize=1, out=data.parent / "run")


@pytest.fixture
def deploy(data, monkeypatch):
    use_local_messages(monkeypatch)
    (data / "labels.csv").unlink()

    def deployed(out, model=HEAD, hook=lambda *_: None, personal=(), **rounds):
        folder = data.parent / out

        def start(name):
            images = read_images(data / name)
            return Site(images, folder / name, "cpu", None, lambda _: None, Gate(name))

        link = LocalLink(start, "ns", hook)
        server = Coordinator(folder, None, model, {"rounds": 3} | rounds, 2, *personal)
        sites = Sites(link, "vision", lambda _: None, 100, 30, server.terms)
        sites.wait_for(2)
        scores = server.run(sites)
        sent = [(name, request["step"], reply) for name, request, reply in link.tapped]
        return SimpleNamespace(folder=folder, scores=scores, sent=sent)

    return deployed


@pytest.mark.slow
@pytest.mark.parametrize("secure", [False, True])
def test_a_site_keeps_its_personalized_model_and_sends_what_it_sent_without(deploy, data, secure):
    plain, own = deploy("plain", secure=secure), deploy("own", personal=(30, 3.0), secure=secure)
    assert own.scores == plain.scores
    assert [each[:2] for each in own.sent] == [each[:2] for each in plain.sent]
    if not secure:  # masks differ from run to run
        assert trees.to_bytes(own.sent) == trees.to_bytes(plain.sent)
    for name, label in (("n", "a"), ("s", "b")):
        folder = own.folder / name / "personalized"
        found = json.loads(run("predict", folder, data / "n/test/a/0.png", "--json"))
        assert found[0]["label"] == label
        assert not (plain.folder / name / "personalized").exists()
    assert "stay at the site" in (own.folder / "report.html").read_text()


@pytest.mark.slow
def test_a_killed_astw_server_resumes_to_the_same_model(deploy):
    options = {"model": HEAD | {"frozen": False}, "astw": True, "astw_deep": 1}
    whole = deploy("whole", **options)
    with pytest.raises(Killed):
        deploy("killed", hook=once("n", "train", "kill the server", 3), **options)
    resumed = deploy("killed", **options)
    assert_same(*(load_file(each.folder / "model/model.safetensors") for each in (whole, resumed)))
    up = [each["up"] for each in json.loads((whole.folder / "results.json").read_text())["rounds"]]
    assert up[1] < up[0] / 2
