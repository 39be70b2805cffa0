"""Runs over Flower on loopback: equal to the simulation, closed to strangers, and hard to stop."""

import json
import re
import socket
import subprocess
import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack

import httpx
import numpy as np
import pytest
import torch
from PIL import Image
from safetensors.torch import load_file

from thinwire.errors import InputError, ThinwireError
from thinwire.federated.flower.keys import ServerKeys, SiteKeys, new_keys, read_keys
from thinwire.federated.flower.rounds import Coordinator
from thinwire.federated.flower.site import Site
from thinwire.federated.flower.sites import Sites, attend
from thinwire.federated.flower.transport import SuperNode, check_local, superlink
from thinwire.federated.message import Message
from thinwire.federated.study import train_images
from thinwire.vision import read_images
from thinwire.wire._invitations.address import Address

pytestmark = pytest.mark.slow
HERE = Address("127.0.0.1", 0)
MODEL = {"model": "small", "size": 8}


@pytest.fixture
def data(tmp_path):
    """Two sites of unequal size, one of which lacks the first class."""
    rng = np.random.default_rng(0)
    for site, labels in (("north", "abc"), ("south", "bc")):
        for label in labels:
            for i in range(8):
                path = tmp_path / "data" / site / ("train" if i > 1 else "test") / label
                path.mkdir(parents=True, exist_ok=True)
                pixels = rng.integers(0, 100, (8, 8, 3), np.uint8)
                pixels[..., "abc".index(label)] += 150
                Image.fromarray(pixels).save(path / f"{i}.png")
    return tmp_path / "data"


@pytest.mark.distributed
@pytest.mark.warm
def test_the_commands_equal_the_simulation_although_server_and_site_are_restarted(data, tmp_path):
    def start(text):
        command = [sys.executable, "-m", "thinwire", "fed", *text.split()]
        process = subprocess.Popen(
            command, cwd=tmp_path, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True
        )
        stack.enter_context(process)
        stack.callback(process.kill)
        return process

    def wait_for(process, pattern):
        lines = []
        for line in process.stdout:
            lines.append(line)
            if found := re.search(pattern, line):
                return found[0]
        pytest.fail("".join(lines))

    options = "--keys keys/server.key --model small --size 8 --rounds 3 --server adam --wait 200"
    options += " --up topk:0.1 --down topk:0.2"
    with ExitStack() as stack:
        assert start("server --new-keys keys --sites north,south").wait() == 0
        server = start(f"server {options} --listen {HERE}")
        address = wait_for(server, r"127.0.0.1:\d+")
        client = f"client {address} data/{{0}} --keys keys/{{0}}.key --wait 200 --device cpu"
        north, south = start(client.format("north")), start(client.format("south"))
        wait_for(north, "round 2")
        server.kill(), north.kill(), server.wait(), north.wait()
        server, north = start(f"server {options} --listen {address}"), start(client.format("north"))
        wait_for(server, "Resuming after round")
        wait_for(server, r"all sites +10 ")
        assert [each.wait(200) for each in (server, north, south)] == [0, 0, 0]
    study = train_images(
        data, model=MODEL, baselines=(), rounds=3, server="adam", up="topk:0.1", down="topk:0.2"
    )
    study.task.save(tmp_path / "simulated")
    simulated = load_file(tmp_path / "simulated/model.safetensors")
    for run in ("fed-server", "site-south"):
        deployed = load_file(tmp_path / "runs" / run / "model/model.safetensors")
        torch.testing.assert_close(deployed, simulated, rtol=0, atol=1e-6)
    results = json.loads((tmp_path / "runs/fed-server/results.json").read_text())
    assert results["scores"]["all sites"]["overall"] == study.federated.scores["overall"]


def test_bad_sites_are_named_and_left_out_and_a_newcomer_is_used(data, tmp_path):
    said, torch_lock = [], threading.Lock()

    def attend_as(name):
        site = Site(read_images(data / "north"), tmp_path / name, "cpu", None, said.append)

        def answer(_, request):
            with torch_lock:
                reply = site.answer(request)
            if request["step"] != "train":
                if name == "newcomer":
                    prepared.set()
                return reply
            update = Message.from_bytes(reply)
            if name == "good" and update.info["round"] == 1:
                pool.submit(attend_as, "newcomer")
                prepared.wait(100)
            if name == "dead":
                raise SystemExit
            if name == "raising":
                raise OSError("disk full")
            if name == "nan":
                update.tensors["params"][0] = torch.nan
            return b"?" if name == "garbled" else update.to_bytes()

        attend(SuperNode(link.address, None), name, answer, said.append, 0)

    prepared = threading.Event()
    with ThreadPoolExecutor(6) as pool, superlink(HERE, None) as link:
        for name in ("good", "dead", "raising", "nan", "garbled"):
            pool.submit(attend_as, name)
        sites = Sites(link, "vision", said.append, 100)
        sites.wait_for(5)
        Coordinator(tmp_path / "out", None, MODEL, {"rounds": 4}).run(sites)
        sites.stop()
    first, *_, last = json.loads((tmp_path / "out/results.json").read_text())["rounds"]
    assert (first["clients"], last["clients"]) == (["good"], ["good", "newcomer"])
    for why in (
        "dead disconnected",
        "raising raised OSError; its own log",
        "nan sent NaN",
        "garbled not a",
    ):
        assert f"left out: {why}" in "\n".join(said)
    assert all(
        x.isfinite().all() for x in load_file(tmp_path / "out/model/model.safetensors").values()
    )
    with pytest.raises(InputError, match=r"lr = default, not 0\.5"):
        Coordinator(tmp_path / "out", None, MODEL, {"rounds": 4, "lr": 0.5})


def test_a_round_closes_at_its_deadline_while_an_upload_is_stuck(data, tmp_path):
    closed = threading.Event()
    site = Site(read_images(data / "north"), tmp_path, "cpu", None, str)

    def answer(_, request):
        if request["step"] == "train" and not closed.is_set():
            push = node._client.PushObject
            node._client.PushObject = lambda part: closed.wait(100) and push(part)
        return site.answer(request)

    def say(line):
        if "left out: slow missed the deadline" in line:
            closed.set()

    with ThreadPoolExecutor() as pool, superlink(HERE, None) as link:
        pool.submit(attend, node := SuperNode(link.address, None), "slow", answer, str, 0)
        sites = Sites(link, "vision", say, 100)
        sites.wait_for(1)
        with pytest.raises(ThinwireError, match="no usable update"):
            Coordinator(tmp_path / "out", None, MODEL, {"rounds": 1, "deadline": 2}).run(sites)
        sites.stop()
    assert closed.is_set()
    assert not (tmp_path / "out/model").exists()


def test_only_sites_with_keys_get_in_and_only_to_the_fleet_api(tmp_path):
    new_keys(tmp_path, ["revoked"])
    new_keys(tmp_path, ["added"])
    new_keys(tmp_path / "other", ["added"])
    keys = read_keys(tmp_path / "server.key", ServerKeys)
    del keys.sites["revoked"]
    assert (tmp_path / "added.key").stat().st_mode & 0o077 == 0
    with superlink(HERE, keys) as link:
        for file, why in (
            ("revoked.key", "revoked"),
            ("other/added.key", "not the server"),
            (None, "need --keys"),
        ):
            node = SuperNode(link.address, file and read_keys(tmp_path / file, SiteKeys))
            with pytest.raises(ThinwireError, match=why), node.connected():
                pass
        own = read_keys(tmp_path / "added.key", SiteKeys)
        with SuperNode(link.address, own).connected():
            assert [session.name for session in link.sessions()] == ["added"]
        with httpx.Client(verify=own.context(), trust_env=False) as web:
            for route in ("v1/control/list-runs", "docs"):
                answer = web.post(f"https://{link.address}/{route}")
                assert (answer.status_code, answer.content) == (404, b"")
    socket.create_server(link.address).close()
    with pytest.raises(InputError, match="not a site's file"):
        read_keys(tmp_path / "server.key", SiteKeys)


@pytest.mark.parametrize("host", ["0.0.0.0", "::", "lab.invalid"])
def test_other_addresses_than_loopback_need_keys(host):
    with pytest.raises(InputError, match="needs --keys"):
        check_local(Address(host, 1))


def test_a_site_runs_no_function_that_only_the_server_names(data, tmp_path):
    site = Site(read_images(data / "north"), tmp_path, "cpu", None, str)
    model = {"task": "classification", "classes": list("abc"), "model": "nets:build"}
    with pytest.raises(InputError, match="names it with --model"):
        site.answer({"step": "prepare", "plan": {"model": model, "settings": {}}})


def test_a_tree_larger_than_a_request_arrives_with_its_shapes_and_types():
    tree = {"big": torch.rand(2_200_000), "more": [torch.tensor(3), np.zeros((0, 2)), None]}
    with ThreadPoolExecutor() as pool, superlink(HERE, None) as link:
        pool.submit(attend, SuperNode(link.address, None), "echo", lambda _, x: x, str, 0)
        sites = Sites(link, "echo", str, 100)
        sites.wait_for(1)
        torch.testing.assert_close(sites.ask(tree), {"echo": tree}, rtol=0, atol=0)
        sites.stop()
        assert not link._store.store


@pytest.mark.parametrize("with_keys", [False, True])
def test_a_site_that_was_killed_replaces_its_own_session_at_once(tmp_path, with_keys):
    new_keys(tmp_path, ["north"])
    keys = read_keys(tmp_path / "server.key", ServerKeys) if with_keys else None
    own = read_keys(tmp_path / "north.key", SiteKeys) if with_keys else None
    file = tmp_path / "session"
    with superlink(HERE, keys) as link, SuperNode(link.address, own, file).connected():
        (old,) = link.sessions()
        if with_keys:
            stranger = SuperNode(link.address, own, tmp_path / "other")
            with pytest.raises(ThinwireError, match="another client"), stranger.connected():
                pass
        with SuperNode(link.address, own, file).connected():
            (new,) = link.sessions()
    assert new != old
