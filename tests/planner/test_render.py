from __future__ import annotations

import io
import subprocess
import sys

import pytest
from rich.console import Console

from thinwire.cluster import load_cluster
from thinwire.planner import make_workload, plan, plan_report, quick_cluster, scale, scale_table
from thinwire.planner.render import plan_table


def text_of(renderable, width: int = 80) -> str:
    console = Console(width=width, file=io.StringIO(), color_system=None)
    console.print(renderable)
    return console.file.getvalue()  # type: ignore[attr-defined]


@pytest.mark.parametrize("name", ["office", "two-sites", "cities14"])
@pytest.mark.parametrize("model", ["resnet20", "bert-large"])
def test_table_fits_80_columns_without_cutting_anything(name: str, model: str):
    text = text_of(plan_table(plan(make_workload(model), load_cluster(name))))
    assert max(map(len, text.splitlines())) <= 80
    assert "…" not in text


def test_steps_of_minutes_cut_no_heading_of_the_table_by_workers():
    job, cluster = make_workload("resnet50"), load_cluster("office")
    text = text_of(scale_table(list(scale(job, cluster, [8])), "resnet50"))
    assert max(map(len, text.splitlines())) <= 80
    assert text.splitlines()[1].split()[0] == "workers"
    assert "…" not in text


def test_the_advice_is_marked():
    found = plan(make_workload("resnet50"), quick_cluster(16, 125e6)[0])
    lines = text_of(plan_table(found)).splitlines()
    assert [line.split()[1] for line in lines if line.startswith("›")] == [found.choice]


def test_report_begins_with_the_verdict_and_shows_every_part():
    job = make_workload("resnet50", batch=32, samples_per_epoch=1_281_167)
    found = plan(job, *quick_cluster(4, 125e6)[:1], assumptions=("Something assumed.",))
    text = text_of(plan_report(found))
    assert text.startswith(found.verdict[:60])
    for part in ("An epoch", "Why", "Beware", "Assumed", "Something assumed."):
        assert part in text


def test_planning_imports_no_torch():
    program = (
        "import sys; from thinwire.planner import *; "
        "plan_report(plan(make_workload('qwen3-8b+lora16'), quick_cluster(4, 125e6)[0])); "
        "print('torch' in sys.modules)"
    )
    done = subprocess.run(
        [sys.executable, "-c", program], capture_output=True, text=True, timeout=60, check=True
    )
    assert done.stdout.strip() == "False"


@pytest.mark.parametrize("width", [40, 60])
def test_a_narrow_terminal_gets_every_cell(width: int):
    job, cluster = make_workload("resnet50"), load_cluster("office")
    for table in plan_table(plan(job, cluster)), scale_table(list(scale(job, cluster, [8])), "x"):
        narrow = text_of(table, width)
        assert max(map(len, narrow.splitlines())) <= width
        assert set(narrow.split()) == set(text_of(table, 200).split())
