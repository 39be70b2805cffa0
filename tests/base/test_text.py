"""Users' text stays text on a terminal and in a CSV file."""

import csv
import io

import pytest
from rich.console import Console
from rich.text import Text

from thinwire._base.printing import guarded
from thinwire._base.tables import cell_text, csv_text
from thinwire.report.table import Table

NAME = "a\x1b[2J\x9b\u202e\udcffb"


@pytest.mark.parametrize("shown", [NAME, Text(NAME, "bold"), Table("name", rows=[[NAME]])])
def test_a_terminal_gets_its_own_styles_but_no_code_from_a_name(shown):
    console = guarded(Console(file=io.StringIO(), force_terminal=True, highlight=False))
    console.print(shown, Text("ok", "bold"))
    printed = console.file.getvalue()
    assert "\x1b[1mok" in printed
    assert not any(code in printed for code in ("\x1b[2J", "\x9b", "\u202e", "\udcff"))
    assert "[2J" in printed


@pytest.mark.parametrize(
    "name", ["=SUM(1)", "+1", "-a", "@x", " =1", "\t=1", "'=1", "a\r=1", "it's"]
)
def test_no_cell_begins_a_formula_and_each_can_be_read_back(name):
    ((cell, number),) = csv.reader(io.StringIO(csv_text([[name, -1.5]]), newline=""))
    assert cell.strip()[0] not in "=+-@"
    assert (cell_text(cell), number) == (name, "-1.5")
