"""The figures of the README and of the papers are those of the stored runs. The README's commands,
and those of the tutorial on uneven machines, also run here on shortened trainings.

tests/test_docs.py holds the README's generated parts and its pictures to the stored runs.
"""

import json
import re
import shlex
import shutil
from collections.abc import Iterator
from pathlib import Path

import pytest
from pcs import Pc

from thinwire.report import read_record

HOUSE = Path(__file__).parents[1]
EXAMPLES = HOUSE / "examples"
README = (HOUSE / "README.md").read_text("utf-8")
TUTORIAL = (HOUSE / "docs/tutorials/uneven_machines.md").read_text("utf-8")
LOOPBACK = ("--listen", "127.0.0.1:0")
PAPERS = (HOUSE / "docs/papers.md").read_text("utf-8")
SYSTEMS = re.findall(r"(?m)^\| \[(.*?)\]\(#.*?\) \| (.*) \| `(.*)` \|$", PAPERS)
"""Each one's name, purpose and command."""
RESULTS = {x[0]: x[1:] for x in re.findall(r"(?m)^\| \[(.*?)\]\(#.*?\) \| (.*?) \|(.*?)\|", PAPERS)}
"""By a system's name, its result and that of one machine."""


def stored(name: str) -> list[dict]:
    lines = (HOUSE / f"benchmarks/results/{name}.jsonl").read_text("utf-8").splitlines()
    return [json.loads(line) for line in lines]


def typed(command: str) -> dict:
    """What benchmarks/published/readme_commands.py has stored."""
    results = {row["settings"]["command"]: row["result"] for row in stored("readme_commands")}
    assert command in results, "run benchmarks/published/readme_commands.py"
    return results[command]


def options(page: str, verb: str) -> list[list[str]]:
    """The words after `thinwire VERB`, for each such line in the page's shell blocks."""
    blocks = "".join(re.findall(r"(?s)```sh\n(.*?)```", page)).replace("\\\n", "")
    lines = re.findall(rf"(?m)^thinwire {verb} (.*)", blocks)
    return [shlex.split(line, comments=True) for line in lines]


@pytest.fixture
def first(tmp_path: Path) -> Iterator[Pc]:
    pc = Pc(tmp_path, "first", torch=True)
    shutil.copytree(EXAMPLES, pc.folder / "examples")
    shutil.copy(EXAMPLES / "plain_ddp.py", pc.folder)
    yield pc
    pc.stop()


def test_every_published_system_has_a_command_that_test_papers_runs():
    papers = PAPERS.partition("\n## Survey")[0]
    entries = dict(entry.split("\n", 1) for entry in papers.split("\n## ")[1:])
    assert sorted(name for name, _, _ in SYSTEMS) == sorted(entries) == sorted(RESULTS)
    assert SYSTEMS[0][0] == "ASHL"
    assert f"[{len(SYSTEMS)} published systems]" in README


@pytest.mark.parametrize(("name", "_", "command"), SYSTEMS, ids=[row[0] for row in SYSTEMS])
def test_a_system_s_figures_are_in_its_command_s_output(name, _, command):
    result, alone = RESULTS[name]
    figure = r"(?<![\w.-])\d[\d.]*(?<!\.)(?:×| (?:%|kB|times|points|GFLOP/s))?"
    claimed = re.findall(figure, re.sub(r"\[.*?\]\(.*?\)", "", result))  # a link has its own source
    assert claimed or name == "Skin diseases"
    assert set(claimed) <= set(re.findall(figure, " ".join(typed(command)["lines"])))
    assert typed(command)["seconds"] < 90
    if "than DDP" in result and command.split()[2] != "equal.toml":
        (words,) = (x for x in options(PAPERS, "compare")[:2] if x[0] == command.split()[2])
        ending = typed(shlex.join(["thinwire", "compare", *words]))["lines"][-2]
        assert f"{re.search(figure, alone)[0]} sooner than plain DDP" in ending


def test_the_entrances_commands_have_stored_runs():
    for words in options(README, "run"):
        assert typed(shlex.join(["thinwire", "run", *words]))["lines"]
    demos = [row for row in stored("readme_commands") if " demo" in row["settings"]["command"]]
    assert max(row["result"]["seconds"] for row in demos) < 180


@pytest.mark.parametrize("command", ["thinwire demo", "thinwire demo --uneven"])
def test_the_demos_page_has_all_stored_runs(command):
    page = (HOUSE / "docs/reference/demo.md").read_text("utf-8")
    runs = [x["result"] for x in stored("readme_commands") if x["settings"]["command"] == command]
    assert len(runs) == 3
    for run in runs:
        alone, ours = (run["evaluations"][name][-1]["time"] for name in ("python", "thinwire"))
        assert re.search(rf"\| {alone:.1f} \| \d+ \| {ours:.1f} \| {alone / ours:.2f} ", page)


def test_the_figures_that_are_written_by_hand_are_those_of_the_manual():
    manual = "".join(
        (HOUSE / f"docs/{x}.md").read_text("utf-8") for x in ("expect", "reference/programs")
    )
    for figures in ("14 of the last 23", "54 of 62"):
        assert figures in README
        assert figures in manual
    assert (
        re.search(r"waited in (\d+) of 88", README)[1] == re.search(r"In (\d+) of all", manual)[1]
    )


def test_no_code_block_scrolls_sideways():
    blocks = "".join(re.findall(r"(?s)```\w+\n(.*?)```", README))
    assert [line for line in blocks.splitlines() if len(line) > 90] == []


def test_the_accuracy_on_skin_is_that_of_the_results():
    accuracy = re.search(r"([\d.]+) % balanced accuracy", PAPERS)[1]
    results = (HOUSE / "benchmarks/images/images.md").read_text("utf-8")
    assert f"| default, with hidden layers | {accuracy} (" in results


def test_the_index_has_every_example_and_begins_with_those_without_thinwire():
    index = (EXAMPLES / "README.md").read_text("utf-8")
    rows = dict(re.findall(r"(?m)^\| \[`(.*?)`\](.*)", index))
    scripts = [path.name for path in EXAMPLES.glob("*.py")]
    assert sorted(rows) == sorted(scripts + [path.name for path in EXAMPLES.glob("*.ipynb")])
    assert [name for name in scripts if f" examples/{name}" not in rows[name]] == []
    for name in list(rows)[:4]:
        assert "thinwire" not in (EXAMPLES / name).read_text("utf-8")


@pytest.mark.slow
@pytest.mark.distributed
def test_the_plain_loop_is_shared(first: Pc):
    index = (EXAMPLES / "README.md").read_text("utf-8")
    inside_one = re.search(r"`thinwire share (.* examples/plain_loop.py)`", index)[1].split()
    first.share("--parts", "1:1", "--out", "out", *inside_one, "--steps=4")
    first.ends_with(0, "step 4: loss")
    assert json.loads((first.folder / "out/share.json").read_bytes())["parts"]["cpu:1"] > 0


@pytest.mark.slow
@pytest.mark.distributed
def test_the_ddp_script_trains_on_two_hosts(first: Pc, tmp_path: Path):
    (words,) = options(README, "run")
    assert [word.removeprefix("examples/") for word in words] == options(TUTORIAL, "run")[-1]
    second = Pc(tmp_path, "second", torch=True)
    first.start("run", *LOOPBACK, *words, "--steps=16")
    try:
        second.join(first.wait_for(r"thinwire join (tw1\w+)")[1]).ends_with(0)
    finally:
        second.stop()
    first.ends_with(0, "2 hosts trained")
    assert float(first.wait_for(r"held-out loss (\S+)")[1]) < 3.5  # it begins at 4.9


@pytest.mark.slow
@pytest.mark.distributed
def test_the_tutorial_s_runs_print_and_report_what_it_says(first: Pc):
    ddp, auto, continuous, ashl, _ = options(TUTORIAL, "run")
    # Rank 1 is so much slower that no load on the machine evens the ranks out, or makes the
    # exchange seem slow.
    runs = [
        [*ddp, "--batches=12"],
        [*auto, "--batches=28", "--sleep", "0.2", "0.6"],
        [*ashl, "--batches=60", "--sleep", "0", "0.4"],
    ]
    for words, shown in zip(runs, re.findall(r"(?s)```text\n(.*?)```", TUTORIAL), strict=True):
        first.start("run", *words).ends_with(0)
        for line in shown.splitlines():
            first.wait_for(".*".join(map(re.escape, line.split("..."))))
    assert read_record(first.folder / "ddp").runs[0].end.own_steps == [6, 6]
    end = read_record(first.folder / "ashl").runs[0].end
    fast, slow = end.own_steps
    assert (end.steps, fast + slow) == (30, 60)
    assert fast > slow
    first.start("run", *continuous, "--batches=40").ends_with(0)
    first.start("report", *options(TUTORIAL, "report")[0]).ends_with(0, "sent/step")


@pytest.mark.slow
@pytest.mark.distributed
def test_the_tutorial_s_simulation_ends_sooner_by_ashl_and_auto_than_by_ddp(first: Pc):
    first.start("compare", *options(TUTORIAL, "compare")[0], "--", "--batches=64").ends_with(0)
    times = {run.start.label: run.end.time for run in read_record(first.folder / "simulated").runs}
    assert max(times["ashl"], times["auto"]) < times["ddp"]
