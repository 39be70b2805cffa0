"""When `fed server` takes secure aggregation unasked, and what a late or a lost site does to it."""

import json
import tarfile
from contextlib import nullcontext
from pathlib import Path

import numpy as np
import pytest
import torch
from local_sites import Killed, LocalLink, once, use_local_messages
from PIL import Image
from promises import promise
from safetensors.torch import load_file

from thinwire.api import fed
from thinwire.errors import InputError
from thinwire.federated.flower import transport
from thinwire.federated.flower.keys import new_keys
from thinwire.federated.flower.site import Site
from thinwire.federated.privacy.gate import Gate
from thinwire.skin.site import ClinicSite
from thinwire.vision import read_images
from thinwire.wire._invitations.address import Address

pytestmark = pytest.mark.slow
HEAD = {"model": "small", "size": 8, "frozen": True}
THREE = ("east", "north", "south")
STORED = Path(__file__).parents[1] / "stored/af6bbbb6/image_folders.tar.xz"


def draw_sites():
    rng = np.random.default_rng(0)
    for more, name in enumerate((*THREE, "west")):
        for channel, label in enumerate("ab"):
            for i in range(8 + more):
                folder = Path("data", name, "train" if i > 1 else "test", label)
                folder.mkdir(parents=True, exist_ok=True)
                pixels = rng.integers(0, 100, (8, 8, 3), np.uint8)
                pixels[..., channel] += 150
                Image.fromarray(pixels).save(folder / f"JaneDoe{i}.png")


class Server:
    """`fed.serve`, with sites that answer in this process."""

    def __init__(self, monkeypatch):
        use_local_messages(monkeypatch)
        monkeypatch.setattr(transport, "superlink", lambda *_: nullcontext(self.link))

    def __call__(self, out, names=THREE, hook=lambda *_: None, options=None, **rounds):
        options = {"clients": len(names)} | (options or {})

        def start(name):
            images, folder = read_images(f"data/{name}"), Path(f"site-{name}")
            gate = Gate(name, [record.path for record in images])
            if "skin" in options:
                return ClinicSite(images, "cpu", None, lambda _: None, gate)
            return Site(images, folder, "cpu", None, lambda _: None, gate)

        said, self.link = [], LocalLink(start, names, hook)
        self.link.address = address = Address("127.0.0.1", 0)
        if "skin" not in options:
            options["model"], rounds = HEAD, {"rounds": 3} | rounds
        fed.serve(address, Path(out), rounds=rounds, say=said.append, **options)
        self.lines = [line for line in said if "ecure aggregation" in line]
        self.steps = {request["step"] for _, request, _ in self.link.tapped}
        return json.loads(Path(out, "results.json").read_text())


@pytest.fixture
def serve(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "cache"))
    draw_sites()
    return Server(monkeypatch)


def weights(folder):
    return load_file(f"{folder}/model/model.safetensors")


def assert_same_model(one, other):
    torch.testing.assert_close(weights(one), weights(other), rtol=0, atol=1e-4)


@promise("A new run of `fed server` with three or more sites takes secure aggregation")
def test_three_sites_send_only_masked_updates_and_get_the_plain_model(serve):
    assert serve("default")["privacy"]["secure"]
    assert ("unmask" in serve.steps, "train" in serve.steps) == (True, False)
    assert "--no-secure turns it off" in serve.lines[0]
    assert not serve("plain", secure=False)["privacy"]["secure"]
    assert serve.lines == ["No secure aggregation: --no-secure turns it off"]
    assert_same_model("default", "plain")
    assert not serve("two", THREE[:2])["privacy"]["secure"]
    assert serve.lines == []


@promise("They need each site's own update", "They allow a sum", "changes who adds the noise")
@pytest.mark.parametrize(
    "option",
    [
        {"up": "int8"},
        {"buffer": 2},
        {"astw": True},
        {"min_sites": 1},
        {"per_round": 2},
        {"epsilon": 3.0},
        {"clients": 1},
    ],
    ids=str,
)
def test_a_line_names_the_option_that_excludes_it(serve, option):
    (name,) = option
    if name == "clients":
        new_keys(Path("keys"), THREE)
        results = serve("run", options=option | {"keys": Path("keys/server.key")})
    else:
        results = serve("run", **option, **({"per_round": 2} if name == "astw" else {}))
    assert not results["privacy"]["secure"]
    (line,) = serve.lines
    assert line.startswith("No secure aggregation: ")
    assert f"--{name.replace('_', '-')} " in line


@pytest.mark.parametrize("first", [2, 3])
def test_a_late_site_enters_the_sums(serve, first):
    """With keys for three, a run that begins with two is secure too."""
    names = (*THREE, "west")[: first + 1]
    new_keys(Path("keys"), names)

    def connecting(step):
        is_due = once("east", step, True)
        return lambda *request: serve.link.connect(names[-1]) if is_due(*request) else None

    options = {"keys": Path("keys/server.key")}
    results = serve("run", names[:-1], connecting("update"), options)
    assert "train" not in serve.steps
    assert [len(each["clients"]) for each in results["rounds"]] == [first, first + 1, first + 1]
    assert results["scored_by"] == sorted(names)
    assert_same_model("run", f"site-{names[-1]}")


def test_the_run_goes_on_without_a_lost_site_as_a_plain_one_does(serve):
    results = serve("run", hook=once("south", "update", "die", 2))
    assert "train" not in serve.steps
    assert [len(each["clients"]) for each in results["rounds"]] == [3, 2, 2]
    assert results["scored_by"] == ["east", "north"]
    serve("plain", hook=once("south", "train", "die", 2), secure=False)
    assert_same_model("run", "plain")


@promise("A stored run resumes as it began")
@pytest.mark.parametrize("secure", [False, True])
def test_a_run_resumes_as_it_began_with_any_number_of_sites(serve, secure):
    began, now = (THREE, THREE[:2]) if secure else (THREE[:2], THREE)
    with pytest.raises(Killed):
        serve("run", began, once("east", "update" if secure else "train", "kill the server", 2))
    with pytest.raises(InputError, match="holds a run with secure"):
        serve("run", now, secure=not secure)
    for given in ({}, {"secure": secure}):
        results = serve("run", now, **given)
        assert results["privacy"]["secure"] == secure
    assert [len(each["clients"]) for each in results["rounds"]] == [len(began), *[len(now)] * 2]


def test_a_finished_plain_run_of_0_11_goes_on_in_the_clear(serve):
    with tarfile.open(STORED) as archive:
        archive.extractall(filter="data")
    before = json.loads(Path("server/results.json").read_text())["rounds"]
    *first, last = serve("server", rounds=4)["rounds"]
    assert (first, last["clients"]) == (before, list(THREE))
    assert serve.lines == ["No secure aggregation: the stored run began without it"]
    assert sum(request["step"] == "train" for _, request, _ in serve.link.tapped) == 3


def test_a_site_keeps_the_models_of_an_earlier_run(serve):
    serve("first", options={"personalize": 1})
    own = Path("site-east/personalized/model.safetensors").read_bytes()
    serve("first", options={"personalize": 1})
    assert not Path("site-east/earlier-1").exists()
    serve("second", seed=1)
    assert_same_model("site-east", "second")
    assert_same_model("site-east/earlier-1", "first")
    assert Path("site-east/earlier-1/personalized/model.safetensors").read_bytes() == own


def test_skin_takes_it_too_and_keeps_an_earlier_model(serve):
    options = {"skin": {"backbones": "small@32"}}
    assert serve("run", options=options)["privacy"]["secure"]
    assert "unmask" in serve.steps
    first = Path("run/heads.safetensors").read_bytes()
    serve("run", THREE[:2], options=options)
    assert Path("run/earlier-1/heads.safetensors").read_bytes() == first
    assert Path("run/heads.safetensors").read_bytes() != first
