"""A Windows machine in both roles of `serve`, and as a site of `fed server --secure`."""

import runpy
import sys

import numpy as np
import pytest
import torch
from PIL import Image
from safetensors.torch import load_file

from thinwire.report import read_record

# Each step has the same batch and no step converges, so the model shows how many were applied.
SCRIPT = """
import sys, time, torch, thinwire as tw
from torch.utils.data import DataLoader, TensorDataset

x = torch.tensor([[ord(letter) / 100, 1.0] for letter in open("text.txt").read()])
model = torch.nn.Linear(2, 1)
torch.nn.init.zeros_(model.weight), torch.nn.init.zeros_(model.bias)
optimizer = torch.optim.SGD(model.parameters(), lr=0.002)
loader = tw.shard(DataLoader(TensorDataset(torch.arange(160)), batch_size=4))
tw.distribute(model, optimizer, method="localsgd", every=4, pace="equal")
for step, _ in enumerate(loader):
    if step == 14 and "pause" in sys.argv:
        print("paused", flush=True)
        time.sleep(3600)
    optimizer.zero_grad()
    (model(x) - 3 * x[:, :1]).square().mean().backward()
    optimizer.step()
tw.finish()
"""


@pytest.mark.parametrize(("serves", "works"), [("Linux", "Windows"), ("Windows", "Linux")])
def test_a_killed_worker_comes_back_and_no_update_counts_twice(
    serves, works, start, tmp_path, monkeypatch
):
    for system, newline in (("Linux", "\n"), ("Windows", "\r\n")):
        (tmp_path / system).mkdir()
        (tmp_path / system / "train.py").write_text(SCRIPT, "utf-8", newline=newline)
        (tmp_path / system / "text.txt").write_text("Grüße\naus Köln\n", "utf-8", newline=newline)
        (tmp_path / system / "token").write_text("a token for the tests\n", newline=newline)
    options = ["--keys", "token", "--listen", "127.0.0.1:0", "--out", "run", "--page", "off"]
    server = start(serves, "-m", "thinwire", "serve", *options, "--timeout", 600, "train.py")
    join = ["-m", "thinwire", "join", server.wait_for(r"127.0.0.1:\d+")[0], "--keys", "token"]
    worker = start(works, *join, ".\\Train.py" if works == "Windows" else "train.py", "pause")
    worker.wait_for("paused")
    worker.kill()
    worker.finish(-9)  # its output closes, so none of its processes is left
    start(works, *join, "train.py").finish()
    server.finish()

    monkeypatch.chdir(tmp_path / serves)
    monkeypatch.setattr(sys, "argv", ["train.py"])
    alone, served = runpy.run_path("train.py")["model"].state_dict(), torch.load("run/model.pt")
    print("served:", served, "alone:", alone)
    torch.testing.assert_close(served, alone, rtol=1e-6, atol=0)
    assert read_record("run").runs[0].end.samples == 160


def test_a_site_takes_part_in_a_secure_sum(start, tmp_path):
    from thinwire.federated.flower.keys import new_keys
    from thinwire.federated.study import train_images

    rng, sites = np.random.default_rng(0), {"east": "Linux", "north": "Windows", "south": "Linux"}
    for site in sites:
        for index, label in enumerate(["apple", "Birne", "café"]):
            for number in range(8):
                folder = tmp_path / "data" / site / ("train" if number > 1 else "test") / label
                folder.mkdir(parents=True, exist_ok=True)
                pixels = rng.integers(0, 100, (8, 8, 3), np.uint8)
                pixels[..., index] += 150
                # Windows sorts paths without regard to their case.
                Image.fromarray(pixels).save(folder / f"{'aB'[number % 2]}{number}.png")
    new_keys(tmp_path / "keys", list(sites))
    fed, common = ["-m", "thinwire", "fed"], ["--secure", "--wait", 1800]
    options = ["--model", "small", "--size", 8, "--rounds", 3, "--listen", "127.0.0.1:0"]
    server = start("Linux", *fed, "server", *common, *options, "--keys", "../keys/server.key")
    address = server.wait_for(r"127.0.0.1:\d+")[0]
    clients = [
        start(
            system,
            *(*fed, "client", address, f"../data/{site}", *common, "--keys", f"../keys/{site}.key"),
            folder=site,
            XDG_STATE_HOME=str(tmp_path / site),
        )
        for site, system in sites.items()
    ]
    for program in (*reversed(clients), server):
        assert "left out" not in program.finish()

    model = {"model": "small", "size": 8}
    train_images(tmp_path / "data", model=model, baselines=(), rounds=3).task.save(tmp_path / "one")
    alone = load_file(tmp_path / "one/model.safetensors")
    for run in ("Linux/runs/fed-server", "north/runs/site-north"):
        deployed = load_file(tmp_path / run / "model/model.safetensors")
        print(run, max((deployed[k] - alone[k]).abs().max().item() for k in alone))
        torch.testing.assert_close(deployed, alone, rtol=0, atol=1e-5)
