"""CI's choice of the second tier keeps to its time, prefers what has changed, and rotates."""

from __future__ import annotations

import importlib
import os
import subprocess
import sys
from pathlib import Path
from types import ModuleType

import pytest

HOUSE = Path(__file__).parents[1]
COSTS = {f"tests/{package}/test_{i}.py": 10.0 for package in "abcd" for i in range(6)}
COMMITS = [f"{number:040x}" for number in range(100)]


@pytest.fixture
def tool(monkeypatch: pytest.MonkeyPatch) -> ModuleType:
    monkeypatch.syspath_prepend(HOUSE / "tools")
    return importlib.import_module("choose_tests")


def test_a_changed_package_runs_whole_beside_a_third_of_the_rest(tool):
    choices = [tool.choose(COSTS, ["b"], commit, 1000) for commit in COMMITS]
    for chosen in choices:
        assert (sum("/b/" in file for file in chosen), len(chosen)) == (6, 6 + 18 // 3)
    assert {file for chosen in choices for file in chosen} == set(COSTS)
    assert tool.choose(dict(reversed(COSTS.items())), ["b"], COMMITS[0], 1000) == choices[0]


def test_changed_packages_that_do_not_fit_take_turns_and_leave_nothing_to_others(tool):
    choices = [tool.choose(COSTS, ["a", "b"], commit, 55) for commit in COMMITS]
    assert {len(chosen) for chosen in choices} == {5}
    assert {file for chosen in choices for file in chosen} == set(list(COSTS)[:12])


def test_with_everything_changed_the_real_suite_fits_and_each_file_has_its_turn(tool):
    table = tool.read_table()
    costs = tool.costs_of(table)
    changed = {tool.packages_of(file)[0] for file in costs}
    choices = [tool.choose(costs, changed, commit, tool.budget_of(table)) for commit in COMMITS]
    longest = max(sum(costs[file] for file in chosen) for chosen in choices)
    assert longest / 4 + tool.LEAST_FOR_OTHER_TIERS + tool.UNLISTED <= 55 * 60
    assert {file for chosen in choices for file in chosen} == set(costs)


def test_what_the_other_tiers_gain_the_second_loses(tool):
    row = importlib.import_module("durations").Row
    table = {("first", "a.py"): row(3 * 900), ("cuda", "a.py"): row(600)}
    longer = table | {("cuda", "b.py"): row(60), ("second", "b.py"): row(999)}
    assert tool.budget_of(table) - tool.budget_of(longer) == 4 * 60


def test_a_new_file_with_slow_tests_is_not_free_and_those_for_wine_stay_out(tool, tmp_path):
    (tmp_path / "tests/windows").mkdir(parents=True)
    (tmp_path / "tests/windows/test_wine.py").write_text("")
    (tmp_path / "tests/test_new.py").write_text("pytestmark = pytest.mark" + ".distributed")
    (tmp_path / "tests/test_fast.py").write_text("")
    assert tool.costs_of({}, tmp_path) == {"tests/test_fast.py": 0, "tests/test_new.py": 60}


@pytest.mark.parametrize(
    ("file", "packages"),
    [
        ("src/thinwire/run/serve/job.py", ["run", "serve"]),
        ("src/thinwire/_base/flat.py", ["base"]),
        ("tests/base/test_flat.py", ["base"]),
        ("README.md", ["readme"]),
        ("tests/test_readme.py", ["readme"]),
    ],
)
def test_a_file_belongs_to_the_tests_of_its_name(tool, file, packages):
    assert tool.packages_of(file) == packages


def test_recent_changes_are_found_with_a_whole_a_shallow_and_no_history(tool, tmp_path):
    def git(*words: str, day: int = 1) -> None:
        author = ["-c", "user.name=a", "-c", "user.email=a@example.org"]
        env = {"PATH": os.environ["PATH"], "GIT_COMMITTER_DATE": f"2027-01-0{day}T12:00:00Z"}
        subprocess.run(["git", *author, *words], cwd=whole, env=env, check=True)

    whole, shallow = tmp_path / "whole", tmp_path / "shallow"
    (whole / "src").mkdir(parents=True)
    files = ["src/a.py", "src/b.py", "src/c.py"]
    git("init", "-q")
    for file, day in zip(files, (1, 5, 5), strict=True):
        (whole / file).write_text(file)
        git("add", file)
        git("commit", "-qm", file, day=day)
    git("clone", "-q", "--depth", "1", whole.as_uri(), str(shallow))
    commit, changed = tool.recent_changes(whole)
    assert sorted(changed) == files[1:]
    assert tool.recent_changes(shallow) == (commit, files)
    (shallow / ".git").rename(tmp_path / "gone")
    digest, changed = tool.recent_changes(shallow)
    assert changed == files
    (shallow / files[0]).write_text("other code")
    assert tool.recent_changes(shallow)[0] != digest


def test_the_workflows_parts_have_every_file_once_and_take_equally_long(tool, monkeypatch, capsys):
    workflow = (HOUSE / ".github/workflows/ci.yml").read_text()
    parts = []
    for line in workflow.splitlines():
        if "--part " in line:
            monkeypatch.setattr(sys, "argv", ["", "--part", line.partition("--part ")[2][:3]])
            tool.main()
            parts.append(capsys.readouterr().out.split())
    costs = tool.costs_of(tool.read_table())
    assert sorted(file for part in parts for file in part) == sorted(costs)
    times = [sum(costs[file] for file in part) for part in parts]
    assert max(times) < 1.05 * min(times)


def test_a_partial_run_updates_only_its_rows(tool, tmp_path, monkeypatch):
    durations = importlib.import_module("durations")
    table, report = tmp_path / "seconds.txt", tmp_path / "second-tier.xml"
    rows = ["9 1 first tests/test_docs.py", "8 1 second tests/test_docs.py"]
    rows += ["7 1 second tests/test_tiers.py", "6 1 second tests/test_that_is_gone.py"]
    table.write_text("\n".join(rows))
    case = '<testcase classname="tests.test_docs.TestPages" time="1.5"/>'
    report.write_text(f"<testsuite>{case}{case}</testsuite>")
    monkeypatch.setattr(durations, "TABLE", table)
    monkeypatch.setattr(sys, "argv", ["", "--update", str(report)])
    durations.main()
    assert durations.read_table(table) == {
        ("first", "tests/test_docs.py"): (9, 1),
        ("second", "tests/test_tiers.py"): (7, 1),
        ("second", "tests/test_docs.py"): (3, 2),
    }
