"""The benchmark of public programs on a fast and a slow rank: its figures and its table."""

import importlib
import sys
from pathlib import Path
from typing import Any

import pytest

BENCHMARKS = Path(__file__).parents[2] / "benchmarks"
if sys.platform != "linux":
    pytest.skip("the benchmark runs on Linux", allow_module_level=True)

sys.path.insert(0, str(BENCHMARKS))
benchmark = importlib.import_module("public_ddp.unequal_batches")
figures = importlib.import_module("public_ddp._figures")
tables = importlib.import_module("public_ddp._table")

Row = dict[str, Any]


def events(sizes: list[int], loss: float = 1.0, start: int = 0, process: int = 1) -> list[Row]:
    """A rank that takes one step a second, with batches of these sizes."""
    noted = []
    for second, size in enumerate(sizes, start):
        noted.append({"kind": "pass", "time": second, "samples": size, "sleep": 0.5, "cpu": 0})
        noted.append({"kind": "loss", "time": second + 0.5, "samples": size, "loss": loss})
        noted.append({"kind": "step", "time": second + 1, "optimizer": 7})
    return [event | {"process": process} for event in noted]


def a_round(seconds: float, steps: tuple[int, int] = (150, 150)) -> Row:
    plain = {"training": 20, "command": 30, "steps": [150, 150], "shares": [0.5, 0.5], "metric": 80}
    ours = plain | {"training": seconds, "steps": list(steps), "shares": [0.75, 0.25]}
    return {"commit": "abc", "code": "1", "machine": "a PC", "torchrun": plain, "thinwire": ours}


def test_the_shares_are_those_of_the_second_half():
    result = figures.figures_of([events([32, 32, 48, 48]), events([32, 32, 16, 16])])
    assert result["shares"] == [0.75, 0.25]
    assert result["steps"] == [4, 4]
    assert result["training"] == 4


def test_a_failed_first_start_costs_time_but_adds_no_steps():
    rank = events([48]) + events([32, 32], start=10, process=2)
    result = figures.figures_of([rank, rank])
    assert result["training"] == 12
    assert result["steps"] == [2, 2]
    assert result["starts"] == 2


def test_the_last_epochs_loss_is_a_mean_over_samples():
    fast = events([32, 32], loss=9) + events([48, 48], loss=1, start=2)
    slow = events([32, 32], loss=9) + events([16, 16], loss=5, start=2)
    assert figures.last_epoch_loss([fast, slow], num_epochs=2) == 2


def test_repeats_give_a_ratio_with_its_range():
    text = tables.table({"timm": [a_round(10), a_round(12.5), a_round(16)], "mae": []})
    assert "| 150 | 75 | 20.0 → 12.5 | 1.60 (1.25 to 2.00) |" in text
    assert "In 1 of these 1 programs" in text
    assert "Not timed yet: MAE" in text


def test_more_steps_on_the_fast_rank_are_no_unequal_batches():
    text = tables.table({"timm": [a_round(10, steps=(225, 75))]})
    assert "150 and 150 → 225 and 75" in text
    assert "In 0 of these 1 programs" in text


def test_a_failed_run_is_shown():
    failed = a_round(10) | {"thinwire": {"failure": "exit codes [1, 1]"}}
    text = tables.table({"timm": [a_round(10), failed], "mae": [failed]})
    assert "| 2.00 **1 failed** |" in text
    assert "| 20.0 → failed | **1 failed** |" in text


def test_a_run_makes_only_the_rounds_that_its_code_lacks(tmp_path, monkeypatch):
    made = []

    def make(setup: Any, name: str, number: int) -> Row:
        made.append((name, number))
        return a_round(10)

    monkeypatch.setattr(benchmark, "_round", make)
    monkeypatch.setattr(benchmark, "measured_code", lambda _: {"code": "1"})
    store = benchmark.StoredRows(tmp_path / "rounds.jsonl")
    store.add(benchmark.settings_of("timm"), a_round(10))
    store.add(benchmark.settings_of("mae"), a_round(10) | {"code": "older"})
    folders = dict.fromkeys(["clones", "source", "work", "logs"], tmp_path)
    setup = benchmark.Setup(**folders, epoch_steps=benchmark.EPOCH_STEPS)
    assert benchmark._run_missing(setup, store, ["timm", "mae"], repeats=2)
    assert made == [("mae", 1), ("timm", 2), ("mae", 2)]


def test_the_page_has_the_stored_rounds_and_the_programs_commits():
    page = benchmark.PAGE.read_text("utf-8")
    for title in benchmark.TABLES:
        assert f"{title} -->\n\n{benchmark.stored_table(title)}\n\n<!--" in page
    for repository, commit in benchmark.COMMITS.items():
        assert f"| {repository} | {commit} |" in page
