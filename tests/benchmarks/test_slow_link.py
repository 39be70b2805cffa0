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
pairs = importlib.import_module("public_ddp._pairs")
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
        ("mae", [2.0, 2.0, 2.0], 1.0, 2.05),
    ],
)
def test_one_run_beyond_the_margin_is_left_to_the_pairs(program, seeds, level, worse):
    assert verdict(a_result(level), seeds, program) == "right"
    assert verdict(a_result(worse), seeds, program).startswith("open: beyond")


def test_a_low_metric_hides_no_gross_fault():
    assert verdict(a_result(math.nan), [80, 81, 82]) == "wrong: its metric is not finite"
    assert verdict(a_result(10), [80, 81, 82], false=["a false line"]) == "wrong: a false line"


def add_pairs(store, program: str, differences: list[float], code: str = "1") -> None:
    """torchrun's seeds lie far apart, so only a comparison by pairs finds a small difference."""
    for seed, difference in enumerate(differences):
        control, ours = benchmark._paired_trainings([program], ["torchrun", "thinwire"], [seed])
        store.add(benchmark.settings_of(control), {"metric": 10 * seed + 10})
        whole = {"shares": [0.75, 0.25], "has_waited": seed < 3}
        result = {"commit": "abc", "code": code, "whole": whole}
        store.add(benchmark.settings_of(ours), result | {"metric": 10 * seed + 10 + difference})


@pytest.mark.parametrize(
    ("program", "mean", "expected"),
    [
        ("swin", -0.75, "right"),
        ("swin", -0.76, "wrong"),
        ("swin", 5, "right"),
        ("rtdetr", 0.75, "right"),
        ("rtdetr", 0.76, "wrong"),
        ("rtdetr", -5, "right"),
    ],
)
def test_pairs_may_be_worse_by_two_standard_errors(tmp_path, program, mean, expected):
    store = benchmark.StoredRows(tmp_path / "runs.jsonl")
    add_pairs(store, program, 4 * [mean - 1, mean + 1])
    comparison = benchmark.stored_pairs(store, program)
    assert comparison.difference() == pytest.approx((mean, 1 / math.sqrt(7)))
    assert pairs.verdict_of(comparison).startswith(expected)


def test_pairs_need_all_seeds_with_one_code(tmp_path):
    store = benchmark.StoredRows(tmp_path / "runs.jsonl")
    add_pairs(store, "timm", 4 * [0, 2])
    row = "| 75 | 3 of 8 | top-1, % | 45.0 (10.0 to 80.0) | 46.0 (10.0 to 82.0) | +1.000 ± 0.378 |"
    assert f"{row} right |" in benchmark.stored_tables(store)["pairs"]
    add_pairs(store, "timm", 7 * [0], code="2")
    assert "open: 7 of 8 pairs" in benchmark.stored_tables(store)["pairs"]


@pytest.mark.parametrize("result", [{"failure": "exit codes [1, 1]"}, {"metric": math.inf}])
def test_one_ruined_run_makes_the_pairs_wrong(tmp_path, result):
    store = benchmark.StoredRows(tmp_path / "runs.jsonl")
    add_pairs(store, "swin", 8 * [1])
    [ours] = benchmark._paired_trainings(["swin"], ["thinwire"], [5])
    store.add(benchmark.settings_of(ours), {"code": "1", **result})
    assert pairs.verdict_of(benchmark.stored_pairs(store, "swin")).startswith("wrong with seed 5")


@pytest.mark.parametrize("program", ["swin", "sentence_transformers"])
def test_a_pair_has_no_stop_and_is_stored_apart_from_the_single_run(program):
    [ours] = benchmark._paired_trainings([program], ["thinwire"], [0])
    single = benchmark._training(program, "thinwire")
    assert ours.resume is None
    assert ours.label != single.label
    assert benchmark.settings_of(ours) != benchmark.settings_of(single)


def test_a_line_tells_whether_a_run_has_waited():
    assert lines.has_waited(["loss 0.3", "thinwire: each step now waits for its own round"])
    assert not lines.has_waited(["thinwire: host0 does 75 % and waits 34 %"])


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


def test_a_failed_run_stays_in_the_table_until_newer_code_has_run(tmp_path):
    store = benchmark.StoredRows(tmp_path / "runs.jsonl")
    settings = benchmark.settings_of(benchmark._training("timm", "thinwire"))
    store.add(settings, {"commit": "older", "failure": "exit codes [1, 1]"})
    assert "wrong: exit codes [1, 1]" in benchmark.stored_tables(store)["programs"]
    store.add(settings, a_result(80))
    text = benchmark.stored_tables(store)["programs"]
    assert "| 80.0 |" in text
    assert "exit codes" not in text


def test_each_program_is_in_one_table_of_single_runs(tmp_path):
    tables = benchmark.stored_tables(benchmark.StoredRows(tmp_path / "runs.jsonl"))
    titles = [title for title in tables if "`multigpu.py`" in tables[title]]
    assert titles == ["programs for one machine"]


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
