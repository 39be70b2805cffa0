"""One table, one SVG kit and one set of templates, in which text stays text."""

import io
import re
from pathlib import Path
from xml.etree import ElementTree

import pytest
from rich.console import Console

import thinwire
from thinwire.report.figures import scale_svg
from thinwire.report.table import Cell, Table

ROOT = Path(thinwire.__file__).parent
NAME = "<b>&[red]:smile:\"'[/x]"


@pytest.mark.parametrize(
    ("pattern", "home"),
    [
        (r"<(svg|table|html|div|img|iframe|path|/text)\b|\bMarkup\([^)]", "report/svg.py"),
        (r"(import|from) (html|xml.sax)\b|markupsafe.*escape|&amp;", "report/svg.py"),
        (r"rich\.table", "report/table.py"),
        (r"(import|from) jinja2", "report/pages.py"),
    ],
)
def test_markup_is_written_in_one_place(pattern, home):
    assert [p for p in ROOT.rglob("*.py") if re.search(pattern, p.read_text())] == [ROOT / home]


def test_templates_lie_together_and_none_turns_escaping_off():
    pages = {path: path.read_text() for path in ROOT.rglob("*.html")}
    assert {path.parent for path in pages} == {ROOT / "report/templates"}
    assert [path.name for path in pages if "<table" in pages[path]] == ["table.html"]
    assert not re.search(r"\|\s*safe|autoescape", "".join(pages.values()))


def printed(table, width):
    Console(file=(out := io.StringIO()), width=width).print(table)
    return out.getvalue()


@pytest.mark.parametrize("wrap", [False, True])
def test_names_stay_text_in_a_table(wrap):
    table = Table(NAME, NAME, rows=[[NAME, Cell(NAME, hint=NAME)]], title=NAME, wrap=wrap)
    page = ElementTree.fromstring(table.__html__())
    assert list(page.itertext()).count(NAME) == printed(table, 80).count(NAME) == 5
    assert [cell.get("title") for cell in page.iter("td")] == [NAME]
    assert "\x1b" not in printed(Table("\x1b[2J"), 80)


@pytest.mark.parametrize("wrap", [False, True])
def test_a_narrow_terminal_cuts_no_number(wrap):
    numbers = [str(10**8 + i) for i in range(7)]
    text = printed(Table(*"abcdefgh", rows=[["name", *numbers]], wrap=wrap), 40)
    assert re.findall(r"\d+", text) == numbers
    assert "name" in text


def test_names_stay_text_in_a_picture():
    text = scale_svg(NAME, {"<b>&[red]\x1b": {2: 0.9, 4: 0.5}})
    assert {NAME, "<b>&[red] "} <= set(ElementTree.fromstring(text).itertext())
    assert "var(" not in text
