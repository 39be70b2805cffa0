"""The benchmark of public programs on a slow link: its rule, its disks and its page."""

import importlib
import math
import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest

BENCHMARKS = Path(__file__).parents[2] / "benchmarks"
if sys.platform != "linux":
    pytest.skip("the benchmark runs on Linux", allow_module_level=True)

sys.path.insert(0, str(BENCHMARKS))
benchmark = importlib.import_module("public_ddp.slow_link")
lines = importlib.import_module("public_ddp._lines")
netns = importlib.import_module("common.netns")
runs = importlib.import_module("public_ddp._resumed_runs")
verdicts = importlib.import_module("public_ddp._verdicts")

Row = dict[str, Any]


def a_result(metric: float, **resumed: Any) -> Row:
    return {
        "commit": "abc",
        "code": "1",
        "stopped": {
            "weights": [5.0, 5.0],
            "lines": [["thinwire: auto chose --method ssgd: so"], []],
        },
        "resumed": {"weights": [7.0, 7.0], "samples": [75, 25], "lines": [[], []], **resumed},
        "metric_at_stop": 0.5,
        "metric": metric,
    }


def verdict(result: Row, seeds: list[float], program: str = "timm", false: Any = ()) -> str:
    controls = [a_result(metric) for metric in seeds]
    case = benchmark.CASES[program]
    outcome = verdicts.Outcome(case=case, controls=controls, result=result, false_lines=false)
    return verdicts.verdict_of(outcome)


@pytest.mark.parametrize(
    ("program", "seeds", "level", "worse"),
    [
        ("timm", [80, 84, 82], 76.1, 75.9),
        ("timm", [100, 100, 100], 98.1, 97.9),
        ("mae", [2.0, 2.2, 2.1], 2.39, 2.41),
        ("mae", [2.0, 2.0, 2.0], 1.0, math.nan),
    ],
)
def test_a_metric_may_be_worse_than_the_worst_seed_by_the_margin(program, seeds, level, worse):
    assert verdict(a_result(level), seeds, program) == "right"
    assert verdict(a_result(worse), seeds, program).startswith("wrong: the limit is")


@pytest.mark.parametrize("resumed", [{"weights": [7.0, 5.0]}, {"samples": [110, 40]}])
def test_a_run_that_begins_anew_is_wrong_whatever_its_metric(resumed):
    assert verdict(a_result(99, **resumed), [80, 81, 82]) == "wrong: it didn't continue"


def test_a_frozen_file_is_wrong_even_within_the_margin():
    assert "didn't change" in verdict(a_result(0.5), [0.5, 0.5, 0.5])


def test_a_run_is_right_only_with_all_seeds_and_true_lines():
    assert verdict(a_result(80), [80, 81]).startswith("open")
    assert verdict(a_result(80), [80, 81, 82], false=None).startswith("open")
    assert verdict(a_result(80), [80, 81, 82], false=["a false line"]) == "wrong: a false line"


def test_new_code_repeats_thinwires_runs_and_not_torchruns(tmp_path):
    store = benchmark.StoredRows(tmp_path / "runs.jsonl")
    control = benchmark._training("timm", "torchrun")
    ours = benchmark._training("timm", "thinwire")
    store.add(benchmark.settings_of(control), a_result(80))
    store.add(benchmark.settings_of(ours), {"code": "1", "failure": "exit codes [1, 1]"})
    assert not benchmark.is_missing(store, control, code="2")
    assert benchmark.is_missing(store, ours, code="2")
    assert not benchmark.is_missing(store, ours, code="1")


def test_a_later_run_does_not_hide_a_failed_one(tmp_path):
    store = benchmark.StoredRows(tmp_path / "runs.jsonl")
    settings = benchmark.settings_of(benchmark._training("timm", "thinwire"))
    store.add(settings, {"commit": "older", "failure": "exit codes [1, 1]"})
    store.add(settings, a_result(80))
    text = benchmark.stored_tables(store)["programs"]
    assert "| 80.0 |" in text
    assert "at commit older, and was wrong: exit codes [1, 1]" in text


def test_a_judgement_holds_only_for_the_lines_that_were_read():
    other = a_result(80, lines=[["thinwire: something new"], []])
    assert benchmark._review_key("timm", other) != benchmark._review_key("timm", a_result(80))


def test_stored_lines_are_thinwires_and_name_no_place_of_the_machine():
    output = [
        "Epoch 1: 40%|##  |thinwire: saved /a/b/model.pt and /a/log",
        "/a/sampler.py:334: SameOrder: the order repeats",
        "/a/loader.py:759: UserWarning: no pinned memory",
        "  thinwire join tw1" + "x" * 60,
        "loss 0.3",
    ]
    assert lines.thinwires_lines(output, {"OUTER": Path("/a"), "INNER": Path("/a/b")}) == [
        "thinwire: saved INNER/model.pt and OUTER/log",
        "SameOrder: the order repeats",
    ]


def test_only_a_path_that_thinwire_names_may_be_sent():
    output = ["not sent (named only inside the code; --send adds it): data/, notes.txt"]
    assert lines.is_named("data", output)
    assert not lines.is_named("notes", output)


@pytest.mark.skipif(bool(netns.why_not()), reason="it needs namespaces")
def test_a_host_sees_only_its_own_disk(tmp_path):
    for folder in ("disk0/project", "disk1/joiner"):
        (tmp_path / folder).mkdir(parents=True)
    (tmp_path / "disk0/project/data.txt").touch()
    command = runs.on_disk(tmp_path / "disk1", tmp_path, "joiner", ["find", str(tmp_path)])
    seen = subprocess.check_output(command, text=True).split()
    assert seen == [str(tmp_path), str(tmp_path / "joiner")]


def test_the_page_has_the_stored_runs():
    page = benchmark.PAGE.read_text("utf-8")
    store = benchmark.StoredRows(benchmark.STORED)
    for title, text in benchmark.stored_tables(store).items():
        assert f"{title} -->\n\n{text}\n\n<!--" in page
