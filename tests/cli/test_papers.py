"""The page "By paper" cites what the code cites, and each of its lines runs on a reader's files."""

import contextlib
import os
import re
import shlex
import subprocess
import sys
from pathlib import Path

import numpy as np
import pytest
import torch
from PIL import Image

from thinwire.cli._help import ADVICE
from thinwire.cluster import load_cluster
from thinwire.coded import CodedLinear, Master, code_layers, serve_coded
from thinwire.placement import scenario
from thinwire.reproduce.table import REPRODUCTIONS
from thinwire.wire.store import host_store
from thinwire.wire.virtual import World

DOCS = Path(__file__).parents[2] / "docs"
ENTRIES = dict(re.findall(r"^## (.*)\n((?:(?!## ).*\n)+)", (DOCS / "papers.md").read_text(), re.M))
LINES = {name: re.search(r"```\w+\n(.*)\n```", text)[1] for name, text in ENTRIES.items()}
ON_SCRIPTS = [name for name, line in LINES.items() if line.endswith(" train.py")]

SCRIPT = """
import torch, torch.distributed as dist
dist.init_process_group("gloo")
torch.manual_seed(rank := dist.get_rank())
model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(8, 1))
optimizer = torch.optim.SGD(model.parameters(), lr=0.02)
losses = []
for x in torch.randn(40, 16, 8):
    optimizer.zero_grad()
    loss = (model(x) - x.sum(1, keepdim=True)).square().mean()
    loss.backward()
    optimizer.step()
    losses.append(loss.item())
dist.destroy_process_group()
if rank == 0:
    torch.save(sum(losses[-10:]) / sum(losses[:10]), "fall.pt")
"""

MODEL = """
import torch
def make_model(batch):
    return torch.nn.Linear(8, 4), torch.randn(batch, 8)
"""

SMALL_FEDERATION = "--model small --size 16 --rounds 1 --baselines none"
ON_FILES = {
    "FedCV": (SMALL_FEDERATION, "accuracy"),
    "ASTW": (SMALL_FEDERATION, "ASTW"),
    "Skin diseases": ("--backbone small@32", "AUC"),
    "GPU DVFS": ("", "1200"),
    "AI accelerators": ("--seconds 0.05 --passes 1", "inference"),
    "DDTO": ("--decisions 60", "ddto-refined"),
    "Survey of strategies": ("", "ddp"),
}
"""The options that make a line quick and need no download, and a word of its result."""


@pytest.mark.parametrize("name", REPRODUCTIONS)
def test_a_reproduction_has_an_entry_that_cites_its_paper(name):
    (entry,) = (" ".join(text.split()) for text in ENTRIES.values() if f"[`{name}`](" in text)
    paper = REPRODUCTIONS[name]().paper
    authors = [] if name == "sazd" else [paper.authors]  # whose names the code lacks, too
    cited = [*authors, paper.title, paper.url or "", f"{paper.venue}, {paper.year}"]
    if name != "wan-grid":  # measurements of DiLoCo, and no paper
        assert [words for words in cited if words not in entry] == []


def test_every_line_has_a_test():
    assert sorted([*ON_SCRIPTS, *ON_FILES, "SAZD"]) == sorted(LINES)


@pytest.mark.slow
@pytest.mark.distributed
@pytest.mark.parametrize("name", ON_SCRIPTS)
def test_a_line_trains_an_unedited_script(name, tmp_path):
    """The ranks start as the launcher of `--hosts` starts them, but with torch imported."""
    (tmp_path / "train.py").write_text(SCRIPT)
    words, store = shlex.split(LINES[name].replace(" --hosts 2", "")), host_store("127.0.0.1")
    place = {"WORLD_SIZE": "2", "LOCAL_WORLD_SIZE": "2", "MASTER_ADDR": "127.0.0.1"}
    place |= {"MASTER_PORT": str(store.port), "TORCHELASTIC_USE_AGENT_STORE": "True"}
    place |= {"TORCHELASTIC_RUN_ID": "none"}
    with (tmp_path / "log").open("a") as log, contextlib.ExitStack() as stack:
        ranks = []
        for rank in "01":
            env = os.environ | place | {"RANK": rank, "LOCAL_RANK": rank}
            options = {"cwd": tmp_path, "env": env, "stdout": log, "stderr": log}
            ranks.append(subprocess.Popen([sys.executable, "-m", *words], **options))
            stack.callback(ranks[-1].kill)
        codes = [process.wait(300) for process in ranks]
    output = (tmp_path / "log").read_text()
    assert codes == [0, 0], output
    assert f"trains with {words[-2].partition(':')[0]}" in output
    assert torch.load(tmp_path / "fall.pt") < 0.7


@pytest.mark.slow
@pytest.mark.parametrize("name", ON_FILES)
def test_a_line_runs_on_a_readers_files(name, thinwire, tmp_path, monkeypatch):
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "cache"))
    monkeypatch.setitem(sys.modules, "mine", None)  # so that the import is undone
    del sys.modules["mine"]
    (tmp_path / "mine.py").write_text(MODEL)
    cameras = Path(scenario.__file__).with_name("scenarios") / "cameras.toml"
    (tmp_path / "mine.toml").write_text(cameras.read_text())
    (tmp_path / "sweep.csv").write_text("mhz,seconds,joules\n1500,10,90\n1200,10.5,70\n900,14,60\n")
    noise = np.random.default_rng(0).integers(128, size=(2, 30, 32, 32, 3), dtype=np.uint8)
    for label, images in enumerate(noise):
        (folder := tmp_path / f"photos/class{label}").mkdir(parents=True)
        for number, pixels in enumerate(images):
            Image.fromarray(pixels + 100 * label).save(folder / f"{number}.png")

    options, result = ON_FILES[name]
    code, out, err = thinwire(*shlex.split(f"{LINES[name]} {options}")[1:])
    assert code == 0, out + err
    assert result in out


def test_the_line_of_sazd_codes_a_model():
    model, x = torch.nn.Sequential(torch.nn.Linear(256, 256)), torch.randn(4, 256)
    plain = model(x)

    def program(comm):
        if comm.rank > 0:
            return serve_coded(comm)
        with Master(comm) as master, torch.no_grad():
            exec(LINES["SAZD"], {"code_layers": code_layers, "model": model, "master": master})
            assert isinstance(model[0], CodedLinear)
            torch.testing.assert_close(model(x), plain, rtol=0, atol=1e-4)

    World(load_cluster("gigabit"), losses="elastic").run(program)


def test_the_help_begins_with_the_commands_of_the_ways_to_train(thinwire):
    commands = re.findall("`(.*?)`", ADVICE)
    table = (DOCS / "guides/ways.md").read_text().partition("\n## ")[0]
    assert len(commands) > 5
    assert [command for command in commands if f"`{command}`" not in table] == []
    out = thinwire("--help")[1]
    assert out.index("run --hosts 2") < out.index("Options")
