"""Progress is a bar on a terminal, and a few lines in a log."""

from __future__ import annotations

import io

import pytest
from rich.console import Console

from thinwire._base.progress import shown


def printed(*, terminal: bool, transient: bool = False) -> str:
    console = Console(file=(file := io.StringIO()), force_terminal=terminal, markup=False)
    with shown(console, transient=transient) as show:
        for done in (1, 1000, 2000):
            show("Reading [a]", done, 2000, "loss 0.5")
    return file.getvalue()


@pytest.fixture(autouse=True)
def plain_environment(monkeypatch):
    monkeypatch.setenv("TERM", "xterm")
    monkeypatch.delenv("LOCAL_RANK", raising=False)


def test_a_log_gets_a_line_at_the_end_of_a_stage(monkeypatch):
    monkeypatch.setattr("thinwire._base.progress._INTERVAL", float("inf"))
    assert printed(terminal=False) == "Reading [a]: 2,000 of 2,000 loss 0.5\n"
    assert printed(terminal=False, transient=True) == ""


def test_a_terminal_gets_a_bar_from_the_first_local_rank_only(monkeypatch):
    assert all(x in printed(terminal=True) for x in ("Reading [a]", "2000/2000", "loss 0.5"))
    monkeypatch.setenv("LOCAL_RANK", "1")
    assert printed(terminal=True) == ""
