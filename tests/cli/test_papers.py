"""The page "By paper" cites what the code cites, and each of its lines runs on a reader's files."""

import contextlib
import json
import lzma
import os
import re
import shlex
import shutil
import subprocess
import sys
from importlib import resources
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
del ENTRIES["The lines on one script"]
LINES = {name: re.search(r"```\w+\n(.*)\n```", text)[1] for name, text in ENTRIES.items()}
ON_SCRIPTS = [name for name, line in LINES.items() if line.endswith(" train.py")]

SCRIPT = DOCS.parent / "benchmarks/published/_papers_script.py"
"""A GPT with AdamW, warm-up, decay, clipping and accumulation. Rank 1 is three times as slow."""

SHORT = ["--steps=80", "--depth=1"]

BY_SPEED = ("ADSP", "ASHL")
"""Their loss depends on the order in which updates arrive, so it is judged in virtual time."""

UNEVEN_HOSTS = """
schema = 1
name = "uneven"
latency = "0.1 ms"
defaults = { link = "100 Mbit/s", flops = "4 GFLOP/s", memory_rate = "8 GB/s" }
nodes = [{ name = "fast" }, { name = "slow", slowdown = 3 }]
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


def copy_script(folder):
    shutil.copy(SCRIPT, folder / "train.py")
    text = resources.files("thinwire.tasks").joinpath("shakespeare.txt.xz").read_bytes()
    (folder / "text.txt").write_bytes(lzma.decompress(text))


def result_of(words, folder):
    """What the script has found, when one `python` with these arguments has run it."""
    copy_script(folder)
    command = [sys.executable, *words, *SHORT]
    process = subprocess.run(command, cwd=folder, capture_output=True, text=True, timeout=300)
    assert process.returncode == 0, process.stdout + process.stderr
    return json.loads((folder / "result.json").read_text())


def reported_loss(folder):
    assert (folder / "out/report.html").stat().st_size
    (row,) = json.loads((folder / "out/summary.json").read_text())["methods"]
    return row["final_loss"]["mean"]


def train(line, folder):
    """Run a line, whose ranks start as those of `--hosts` do, but with torch imported. Returns the
    saved model's held-out loss, the report's last loss, and the output."""
    copy_script(folder)
    words, store = shlex.split(line.replace("--hosts 2", "--out out")), host_store("127.0.0.1")
    words += [*SHORT, "--pace=0.003"]
    place = {"WORLD_SIZE": "2", "LOCAL_WORLD_SIZE": "2", "MASTER_ADDR": "127.0.0.1"}
    place |= {"MASTER_PORT": str(store.port), "TORCHELASTIC_USE_AGENT_STORE": "True"}
    place |= {"TORCHELASTIC_RUN_ID": "none"}
    with (folder / "log").open("a") as log, contextlib.ExitStack() as stack:
        ranks = []
        for rank in "01":
            env = os.environ | place | {"RANK": rank, "LOCAL_RANK": rank}
            options = {"cwd": folder, "env": env, "stdout": log, "stderr": log}
            ranks.append(subprocess.Popen([sys.executable, "-m", *words], **options))
            stack.callback(ranks[-1].kill)
        codes = [process.wait(300) for process in ranks]
    output = (folder / "log").read_text()
    assert codes == [0, 0], output
    saved = json.loads((folder / "result.json").read_text())["loss"]
    return saved, reported_loss(folder), output


@pytest.fixture(scope="module")
def ddp(tmp_path_factory):
    return train("thinwire run --hosts 2 --method ddp train.py", tmp_path_factory.mktemp("ddp"))


@pytest.fixture(scope="module")
def alone(tmp_path_factory):
    """The loss of rank 0 alone on its half of the data."""
    return result_of(["train.py"], tmp_path_factory.mktemp("alone"))["loss"]


@pytest.mark.slow
@pytest.mark.distributed
@pytest.mark.parametrize("name", ON_SCRIPTS)
def test_a_line_trains_an_unedited_script(name, ddp, tmp_path):
    saved, reported, output = train(LINES[name], tmp_path)
    assert f"trains with {LINES[name].split()[-2].partition(':')[0]}" in output
    assert ("deals the loader's batches" in output) == (name in BY_SPEED)
    assert not re.search("LocalModelWarning|selects from gradients|never began", output), output
    if name not in BY_SPEED:
        assert saved < 1.04 * ddp[0]
        assert reported == pytest.approx(saved, rel=0.1)  # of few batches


@pytest.mark.slow
@pytest.mark.distributed
@pytest.mark.parametrize("name", BY_SPEED)
def test_a_line_by_speed_keeps_the_fast_host_busy_and_beats_it_alone(name, alone, tmp_path):
    (tmp_path / "hosts.toml").write_text(UNEVEN_HOSTS)
    method = LINES[name].split()[-2]
    line = f"-m thinwire compare hosts.toml train.py --out out --methods {method} --"
    result = result_of(line.split(), tmp_path)
    assert result["loss"] < alone
    assert result["batches"] >= 0.7 * 320
    assert reported_loss(tmp_path) == pytest.approx(result["loss"], rel=0.1)


@pytest.mark.slow
@pytest.mark.distributed
def test_the_form_for_sgd_fails_that_test_and_says_so(ddp, tmp_path):
    saved, reported, output = train(LINES["gTop-k"].replace(":select=updates", ""), tmp_path)
    assert saved > 1.04 * ddp[0]
    assert reported == pytest.approx(saved, rel=0.1)
    assert output.count("Add :select=updates to --method") == 1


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
    advice = re.findall(r"^\* (.*?): (.*)", ADVICE, re.M)
    rows = re.findall(r"^\| (.*?) \| (.*?) \| \[", (DOCS / "index.md").read_text(), re.M)
    assert advice == rows
    assert advice[0][1].startswith("`thinwire share")
    out = thinwire("--help")[1]
    assert out.index("run --hosts 2") < out.index("Options")
