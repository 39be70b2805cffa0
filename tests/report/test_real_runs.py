"""The report of a script's real run, and of several runs' folders."""

import re

import pytest
from example_records import write_example_record
from rich.console import Console

from thinwire.errors import InputError
from thinwire.report import Note, compare, render, svg
from thinwire.report.html import report_html
from thinwire.report.record import Values

OUTCOME = (
    "2 hosts trained on 15 samples a second for 100 s: 1.50× the throughput of b alone. "
    "2 MB were sent. Warning: it is long."
)


def test_the_page_has_a_short_headline_the_shares_and_the_marks(make_run, make_record):
    run = make_run("ashl", outcome=OUTCOME, own_steps=[9, 9], shares=[0.7, 0.3])
    run.values.append(Values(run="", rank=2, step=1, time=1.2, values={"fine_stage": 1.0}))
    run.notes.append(Note(run="", time=1.7, text="<b> was lost", mark="<b> lost"))
    record = make_record(run)
    page = report_html(record, compare(record))
    assert re.search("<h1.*?>(.*)</h1>", page)[1] == "2 hosts gave 1.50× the throughput of b alone."
    assert "They trained on 15 samples a second for 100 s. 2 MB were sent." in page
    assert re.search(r"(?s)<details open>.*share of the samples.*70.%.*The numbers", page)
    assert re.findall(r">(fine stage|&lt;b&gt; lost)</text>", page)[:2] == [
        "fine stage",
        "&lt;b&gt; lost",
    ]


def test_ten_methods_get_ten_colours(make_run, make_record):
    record = make_record(make_run("ddp"))
    page = report_html(record, compare(record))
    classes = [svg.colour(style) for style in range(10)]
    for theme in range(2):
        assert len({re.findall(rf"\.{x} {{ color: (#\w+)", page)[theme] for x in classes}) == 10


def test_runs_of_one_method_and_seed_get_their_folders_names(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    first, second = (write_example_record(tmp_path / name, num_seeds=1) for name in "ab")
    found = render(first, others=[second, first], console=Console(quiet=True))
    labels = found.record.labels
    assert [label[-3:] for label in labels] == ["(a)"] * 6 + ["(b)"] * 6
    assert found.files[0].parent.name.startswith("report-")
    assert not (first / "report.html").exists()
    (second / "share.json").touch()
    with pytest.raises(InputError, match="takes one folder"):
        render(first, others=[second])
