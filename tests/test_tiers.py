"""`make test`, `test-cuda` and `test-rest` divide the suite, and the first meets every package."""

import itertools
import re
import shlex
import subprocess
import sys
from pathlib import Path
from types import SimpleNamespace
from unittest.mock import Mock

import grids
import pytest
import standin

import tiers

HOUSE = Path(__file__).parents[1]


@pytest.fixture
def suite(pytestconfig):
    """All tests. Collecting them a second time would take as long as hundreds of tests."""
    paths = [Path(pytestconfig.invocation_params.dir, word).resolve() for word in pytestconfig.args]
    if (HOUSE / "tests").resolve() not in paths or pytestconfig.getoption("lf", False):
        pytest.skip("needs all tests collected: pytest tests -k test_tiers")
    return pytestconfig.stash[tiers.COLLECTED]


def test_every_line_of_the_list_names_a_test_that_would_be_in_the_second_tier(suite):
    names = [test.name for test in suite if not test.is_fast]
    entries = tiers.read_entries()
    assert [entry for entry in entries if not any(tiers.covers(entry, x) for x in names)] == []


def test_no_line_of_the_list_repeats_another():
    entries = tiers.read_entries()
    assert [name for name in entries if sum(tiers.covers(x, name) for x in entries) > 1] == []


def test_every_package_has_something_real_in_the_first_tier(suite):
    """That is a slow or distributed test, unless all of the package's tests are fast."""
    lacking = []
    for file in sorted(HOUSE.glob("src/thinwire/*/__init__.py")):
        folder = f"tests/{file.parent.name.lstrip('_')}"
        own = [test for test in suite if tiers.covers(folder, test.name)]
        real = [test for test in own if not test.is_fast] or own
        if not any(test.is_first for test in real):
            lacking.append(folder)
    assert lacking == []


def test_the_first_tier_has_all_stored_files_and_tutorials(suite):
    wanted = [test for test in suite if re.search(r"^tests/stored/|\[docs/tutorials/", test.name)]
    assert {test.is_first for test in wanted} == {True}


@pytest.mark.parametrize(
    ("entry", "is_covered"),
    [
        ("tests/run", True),
        ("tests/run/test_a.py", True),
        ("tests/run/test_a.py::test_bits", True),
        ("tests/run/test_a.py::test_bits[4 hosts]", True),
        ("tests/ru", False),
        ("tests/run/test_a.py::test_bit", False),
        ("tests/run/test_a.py::test_bits[4]", False),
    ],
)
def test_a_line_means_whole_names_only(entry, is_covered):
    assert tiers.covers(entry, "tests/run/test_a.py::test_bits[4 hosts]") is is_covered


def arguments_of(target):
    """What a target of the Makefile gives pytest."""
    command = ["make", "--dry-run", "--old-file", ".venv/.ready", target, "ARGS="]
    printed = subprocess.check_output(command, cwd=HOUSE, text=True)
    [words] = re.findall(r" -m pytest (.*)", printed)
    return shlex.split(words)


def collect(*words):
    """The tests of this file that pytest takes with these options."""
    command = [sys.executable, "-m", "pytest", "--collect-only", "--verbosity=0", *words, __file__]
    printed = subprocess.check_output(command, cwd=HOUSE, text=True)
    return re.findall(r"<Function (.*)>", printed)


@pytest.mark.slow
def test_the_two_tiers_have_each_test_once():
    """This test is slow and not in the list, so its own file has tests of both tiers."""
    everything = arguments_of("test-all")
    assert "-m" not in everything
    found = []
    for target in ("test", "test-rest"):
        words = arguments_of(target)
        at = words.index("-m")
        assert words[:at] + words[at + 2 :] == everything
        found.append(collect(*words[at : at + 2]))
    first, rest = found
    assert rest == ["test_the_two_tiers_have_each_test_once"]
    assert sorted(first + rest) == sorted(collect())


def test_the_cuda_tier_has_all_tests_that_the_other_two_leave_out(suite):
    words = arguments_of("test-cuda")
    assert words[words.index("-m") + 1] == "device"
    files = {test.name.partition("::")[0] for test in suite if test.needs_cuda}
    assert files
    assert files <= set(words)


def test_the_standin_is_made_for_the_pinned_torch():
    """Otherwise a new pin would make the whole CUDA tier skip in CI."""
    assert f"\ntorch=={standin.TORCH}." in (HOUSE / "requirements.txt").read_text()


def test_continuous_integration_runs_each_tier_once():
    targets = re.findall(r"^ *make (test\S*)", (HOUSE / ".ci/run").read_text(), re.M)
    assert targets == ["test-cuda", "test", "test-old-docs", "test-rest"]


@pytest.mark.parametrize(
    ("shape", "count"), [((7,), 7), ((2, 2), 2), ((4, 38), 76), ((3, 2, 8), 18)]
)
def test_a_sparse_grid_keeps_a_third_of_the_cases_of_each_value(shape, count, monkeypatch):
    monkeypatch.setenv("SPARSE_GRIDS", "1")
    cases = list(itertools.product(*map(range, shape)))
    kept = grids.covering(cases, tuple)
    assert len(kept) <= count
    for axis, length in enumerate(shape):
        for value in range(length):
            assert 3 * sum(case[axis] == value for case in kept) >= len(cases) / length


@pytest.mark.parametrize(("sparse", "rows"), [("1", ["ace", "bd"]), ("", ["abcde", "abcde"])])
def test_only_the_columns_of_a_sparse_grid_divide_its_rows(sparse, rows, monkeypatch):
    monkeypatch.setenv("SPARSE_GRIDS", sparse)
    assert ["".join(grids.paired_with(size, (4, 5), "abcde")) for size in (4, 5)] == rows


@pytest.mark.parametrize(("sparse", "kept"), [("1", "adg"), ("", "abcdefg")])
def test_a_plain_list_keeps_every_third_case(sparse, kept, monkeypatch):
    monkeypatch.setenv("SPARSE_GRIDS", sparse)
    assert "".join(grids.thinned("abcdefg", lambda case: [3, case])) == kept


def test_every_sparse_grid_is_a_test_with_cases_in_the_second_tier(suite):
    names = {x.name.partition("[")[0] for x in suite if "[" in x.name and not x.is_first}
    assert [entry for entry in tiers.read_entries(tiers.GRIDS) if entry not in names] == []


@pytest.mark.parametrize(("sparse", "cases"), [("1", "ax ay by"), ("", "ax ay bx by")])
def test_only_listed_tests_lose_cases_and_none_of_the_first_tier(sparse, cases, monkeypatch):
    def item(test, values):
        return SimpleNamespace(
            nodeid=f"{test}[{values}]",
            callspec=SimpleNamespace(_idlist=list(values)),
            get_closest_marker={"second_tier": values != "ay"}.get,
        )

    monkeypatch.setenv("SPARSE_GRIDS", sparse)
    listed = tiers.read_entries(tiers.GRIDS)[0]
    items = [item(test, x) for test in ("other", listed) for x in ("ax", "ay", "bx", "by")]
    expected = [x.nodeid for x in items[:4]] + [f"{listed}[{x}]" for x in cases.split()]
    tiers.thin_out_grids(Mock(), items)
    assert [x.nodeid for x in items] == expected
