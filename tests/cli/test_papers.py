"""The page "By paper" cites what the code cites, and each of its lines runs on the examples."""

import contextlib
import json
import os
import re
import runpy
import shlex
import subprocess
import sys
import tomllib
from pathlib import Path

import pytest

from thinwire.api.reproduce._example_files import write_examples
from thinwire.api.reproduce.table import REPRODUCTIONS
from thinwire.cli._help import ADVICE
from thinwire.wire.store import host_store

DOCS = Path(__file__).parents[2] / "docs"
PAGE = (DOCS / "papers.md").read_text()
ENTRIES = dict(re.findall(r"^## (.*)\n((?:(?!## ).*\n)+)", PAGE, re.M))
del ENTRIES["Running the commands"], ENTRIES["More on this subject"]
OVERVIEW = dict(re.findall(r"^\| \[(.*?)\]\(#.*?\) \| .* \| `(.*)` \|$", PAGE, re.M))
"""Each system's command in the page's first table."""
BLOCKS = {name: re.findall(r"```\w+\n(.*)\n```", text) for name, text in ENTRIES.items()}
BLOCKS |= {name: [command, *BLOCKS[name]] for name, command in OVERVIEW.items()}
COMPARING = ("thinwire compare", "thinwire reproduce")
COMPARISONS = {name: x for name, lines in BLOCKS.items() for x in lines if x.startswith(COMPARING)}
LINES = {
    name + ", second line" * place: line
    for name, lines in BLOCKS.items()
    for place, line in enumerate(x for x in lines if not x.startswith(COMPARING))
}
ON_SCRIPTS = [name for name, line in LINES.items() if line.endswith(" train.py")]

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

SOONER = {"gTop-k": 3, "LAGS": 3, "Ok-Topk": 2, "DiLoCo": 3, "OD-SGD": 1.7, "ADSP": 5, "ASHL": 5}
"""How many times sooner than DDP each ends its comparison, at least."""

SMALL_FEDERATION = "--model small --size 16 --rounds 1 --baselines none"
ON_FILES = {
    "FedCV": (SMALL_FEDERATION, "accuracy"),
    "ASTW": (SMALL_FEDERATION, "ASTW"),
    "Skin diseases": ("--backbone small@32 --detector small@32 --detector-epochs 1", "IoU"),
    "GPU DVFS": ("", "200 W"),
    "AI accelerators": ("--image 32 --seconds 0.05 --passes 1 --only inference", "inference"),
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


@pytest.mark.parametrize("name", sorted(ENTRIES.keys() - {"Survey of strategies"}))
def test_an_entry_has_a_table_of_its_abstract_s_claims(name):
    assert "| the abstract claims | here |\n|---|---|\n| " in ENTRIES[name]


def test_the_overview_has_each_system_s_command_and_no_entry_repeats_it():
    assert list(OVERVIEW) == [name for name in ENTRIES if "survey" not in name.lower()]
    repeated = [command for command in OVERVIEW.values() if f"\n{command}\n" in PAGE]
    assert repeated == []


def test_every_line_has_a_test():
    assert sorted([*ON_SCRIPTS, *ON_FILES, "LAGS", "SAZD"]) == sorted(LINES)
    assert sorted([*SOONER, "SAPS-PSGD", "MG-WFBP", "ASTW"]) == sorted(COMPARISONS)


def copy_script(folder):
    """A GPT with AdamW, warm-up, decay, clipping and accumulation, and its text."""
    list(write_examples(folder))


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
    words = shlex.split(line.replace("--processes 2", "--out out"))
    store = host_store("127.0.0.1")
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
    return train("thinwire run --out out --method ddp train.py", tmp_path_factory.mktemp("ddp"))


@pytest.fixture(scope="module")
def alone(tmp_path_factory):
    """The loss of rank 0 alone on its half of the data."""
    return result_of(["train.py", "--shares=2"], tmp_path_factory.mktemp("alone"))["loss"]


@pytest.mark.slow
@pytest.mark.distributed
@pytest.mark.parametrize("name", ON_SCRIPTS)
def test_a_line_trains_an_unedited_script(name, ddp, tmp_path, monkeypatch):
    monkeypatch.setenv("THINWIRE_VERBOSE", "1")
    saved, reported, output = train(LINES[name], tmp_path)
    assert f"trains with {LINES[name].split()[-2].partition(':')[0]}" in output
    assert ("assigns the loader's batches" in output) == (name in BY_SPEED)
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
    saved, reported, output = train(
        LINES["gTop-k"].replace("gtopk", "gtopk:paper:density=0.03"), tmp_path
    )
    assert saved > 1.04 * ddp[0]
    assert reported == pytest.approx(saved, rel=0.1)
    assert len(re.findall(r"SettingsWarning: .*Take --method gtopk:\S*select=updates", output)) == 1
    assert re.search("trained for .*s. Warning: GTopK selects from grad.* Report: ", output)
    assert "Warning: GTopK selects from gradients" in (tmp_path / "out/report.html").read_text()


@pytest.mark.slow
@pytest.mark.distributed
def test_a_bare_sparse_method_also_suits_sgd(tmp_path_factory):
    lines = (f"thinwire run --out out --method {name} train.py --sgd" for name in ("ddp", "gtopk"))
    exact, sparse = (train(line, tmp_path_factory.mktemp("sgd"))[0] for line in lines)
    assert sparse < 1.04 * exact


@pytest.mark.slow
@pytest.mark.parametrize("name", ON_FILES)
def test_a_line_runs_on_the_examples(name, thinwire, tmp_path, monkeypatch):
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "cache"))
    monkeypatch.setitem(sys.modules, "mine", None)  # so that the import is undone
    del sys.modules["mine"]
    assert thinwire("reproduce", "--examples")[0] == 0
    options, result = ON_FILES[name]
    code, out, err = thinwire(*shlex.split(f"{LINES[name]} {options}")[1:])
    assert code == 0, out + err
    assert result in out


@pytest.mark.slow
def test_the_line_of_sazd_trains_a_coded_model(thinwire, capsys):
    thinwire("reproduce", "--examples")
    python, script = LINES["SAZD"].split()
    runpy.run_path(script, run_name="__main__")
    out, err = capsys.readouterr()
    assert python == "python"
    assert "first batch: all gradients are within" in out + err
    assert out.count("dies after the first epoch") == 2
    plain, coded = (float(line.split()[-1]) for line in out.splitlines()[-2:])
    assert coded == pytest.approx(plain, abs=0.01)
    assert coded > 0.9


def test_the_examples_replace_nothing_and_need_no_pillow(thinwire, tmp_path, monkeypatch):
    (tmp_path / "train.py").write_text("mine")
    monkeypatch.setitem(sys.modules, "PIL", None)
    code, out, _ = thinwire("reproduce", "--examples")
    assert (code, (tmp_path / "train.py").read_text()) == (0, "mine")
    assert "train.py exists" in out
    assert "photos is left out: writing pictures needs pillow" in out
    assert not (tmp_path / "photos").exists()
    assert not (tmp_path / "boxed").exists()
    assert (tmp_path / "sweep.csv").exists()


@pytest.mark.slow
@pytest.mark.distributed
def test_the_line_of_lags_trains_in_the_paper_s_form(tmp_path, tmp_path_factory):
    assert "lags:paper" in LINES["LAGS"]
    assert "select=updates" not in LINES["LAGS"]
    line = "thinwire run --out out --method ddp train.py --sgd"
    dense = train(line, tmp_path_factory.mktemp("dense"))[0]
    saved, _, output = train(LINES["LAGS"], tmp_path)
    assert "selects from gradients" not in output
    assert saved < 1.1 * dense


@pytest.mark.slow
def test_the_line_of_saps_is_sooner_with_chosen_peers(thinwire, tmp_path):
    code, out, err = thinwire(*shlex.split(COMPARISONS["SAPS-PSGD"])[1:], "--out", "out")
    assert code == 0, out + err
    chosen, random = json.loads((tmp_path / "out/summary.json").read_text())["methods"]
    assert "random" in random["label"]
    assert 1.5 * chosen["time_to_target"]["mean"] < random["time_to_target"]["mean"]


def compared(name, thinwire, folder):
    """The last lines of a system's comparison with one seed, and its rows by method."""
    thinwire("reproduce", "--examples")
    code, out, err = thinwire(*shlex.split(COMPARISONS[name])[1:], "--seeds", "1", "--out", "out")
    assert code == 0, out + err
    rows = json.loads((folder / "out/summary.json").read_text())["methods"]
    return " ".join(out.partition("final")[2].split()), rows


@pytest.mark.slow
@pytest.mark.parametrize("name", SOONER)
def test_a_comparison_ends_with_the_method_beside_ddp(name, thinwire, tmp_path):
    ending, (ddp, *_, own) = compared(name, thinwire, tmp_path)
    assert SOONER[name] * own["time_to_target"]["mean"] < ddp["time_to_target"]["mean"]
    assert re.search(r"sooner than plain DDP[^:]*\. Report: \S+$", ending), ending


@pytest.mark.slow
def test_astw_sends_less_than_fedavg_beside_it(thinwire, tmp_path):
    _, (fedavg, astw) = compared("ASTW", thinwire, tmp_path)
    assert (
        astw["bytes_per_worker_and_step"]["mean"]
        < 0.85 * fedavg["bytes_per_worker_and_step"]["mean"]
    )


def test_the_product_has_one_description():
    import thinwire

    house = DOCS.parent
    description = tomllib.loads((house / "pyproject.toml").read_text())["project"]["description"]
    assert ADVICE.startswith(description)
    assert thinwire.__doc__.startswith(description)
    assert (house / "README.md").read_text().startswith(f"# thinwire\n\n**{description}**")


def test_the_help_begins_with_the_commands_of_the_ways_to_train(thinwire):
    advice = re.findall(r"^\* (.*?): (.*)", ADVICE, re.M)
    rows = re.findall(r"^\| (.*?) \| (.*?) \| \[", (DOCS / "index.md").read_text(), re.M)
    assert advice == rows
    assert advice[0][1].startswith("`thinwire run")
    out = thinwire("--help")[1]
    assert out.index("run --hosts 2") < out.index("Options")
