"""Which tests `make test` runs, and which cases CI leaves to `make test-all`.

The first tier has all fast tests, and the others that first_tier.txt names. The tests that are
marked `device` are a tier of their own.
"""

from __future__ import annotations

from pathlib import Path
from typing import NamedTuple

import grids
import pytest

LIST = Path(__file__).with_name("first_tier.txt")
GRIDS = Path(__file__).with_name("sparse_grids.txt")


class Collected(NamedTuple):
    """A test, whether or not this session runs it."""

    name: str
    is_fast: bool
    is_first: bool
    needs_cuda: bool


COLLECTED = pytest.StashKey[list[Collected]]()


def read_entries(file: Path = LIST) -> list[str]:
    """The lines of a list, without comments."""
    lines = [line.strip() for line in file.read_text(encoding="utf-8").splitlines()]
    return [line for line in lines if line and not line.startswith("#")]


def covers(entry: str, name: str) -> bool:
    """Whether an entry is this test, or its function, class, file or folder."""
    return name == entry or name.startswith((f"{entry}[", f"{entry}::", f"{entry}/"))


def mark_second_tier(config: pytest.Config, items: list[pytest.Item]) -> None:
    """Give the mark `second_tier`, by which the Makefile chooses. Nothing is deselected here."""
    entries = read_entries()
    config.stash[COLLECTED] = []
    for item in items:
        marks = {mark.name for mark in item.iter_markers()}
        if "second_tier" in marks:
            raise pytest.UsageError(f"{item.nodeid}: mark it slow, and leave the tier to {LIST}")
        is_fast = not marks & {"slow", "distributed", "device"}
        is_first = is_fast or any(covers(entry, item.nodeid) for entry in entries)
        needs_cuda = "device" in marks
        if not is_first and not needs_cuda:
            item.add_marker(pytest.mark.second_tier)
        config.stash[COLLECTED].append(Collected(item.nodeid, is_fast, is_first, needs_cuda))


def thin_out_grids(config: pytest.Config, items: list[pytest.Item]) -> None:
    """Deselect the second tier's cases that `grids.thinned` leaves out of the listed tests."""
    by_test: dict[str, list[pytest.Item]] = {}
    for item in items:
        by_test.setdefault(item.nodeid.partition("[")[0], []).append(item)
    left_out = []
    for name in read_entries(GRIDS):
        cases = by_test.get(name, [])
        # One id for each mark. The public `params` would take a mark's tuples apart.
        kept = grids.thinned(cases, lambda case: case.callspec._idlist)
        left_out += [x for x in cases if x not in kept and x.get_closest_marker("second_tier")]
    config.hook.pytest_deselected(items=left_out)
    items[:] = [item for item in items if item not in left_out]
