"""The report of a script's real run, and of several runs' folders."""

import re

import pytest
from example_records import write_example_record
from rich.console import Console

from thinwire.errors import InputError
from thinwire.report import Note, compare, render, svg
from thinwire.report.html import report_html
from thinwire.report.record import Step, Values

HEADLINE = "2 hosts trained for 10 s, and b alone would take about 15 s for the same samples."
OUTCOME = f"{HEADLINE} Warning: it is long."


def test_the_page_has_a_short_headline_the_shares_and_the_marks(make_run, make_record):
    run = make_run("ashl", outcome=OUTCOME, own_steps=[9, 9], shares=[0.7, 0.3])
    run.values.append(Values(run="", rank=2, step=1, time=1.2, values={"fine_stage": 1.0}))
    run.notes.append(Note(run="", time=1.7, text="<b> was lost", mark="<b> lost"))
    record = make_record(run)
    page = report_html(record, compare(record))
    assert re.search("<h1.*?>(.*)</h1>", page)[1] == HEADLINE
    assert "</h1><p>Warning: it is long.</p>" in page
    assert re.search(r"(?s)<details open>.*share of the samples.*70.%.*The numbers", page)
    assert re.findall(r">(fine stage|&lt;b&gt; lost)</text>", page)[:2] == [
        "fine stage",
        "&lt;b&gt; lost",
    ]


def test_the_page_of_a_script_has_the_loss_and_no_internal_names(make_run, make_record):
    run = make_run("auto", outcome=OUTCOME)
    run.evals.clear()
    logged = {"step_time": 0.1, "wait_share": 0.2, "bytes_per_second": 1e6}
    run.steps[:] = [Step(run="", rank=0, step=n, time=n, loss=1.25, values=logged) for n in (1, 2)]
    run.notes.append(Note(run="", time=1.0, text="auto chose <b>"))
    record = make_record(run)
    record.header.settings["verb"] = "script"
    page = report_html(record, compare(record))
    assert re.search(
        r"(?s)The numbers.*>final loss<.*>1.250<.*<li>auto chose &lt;b&gt;.</li>", page
    )
    assert "time of a step" in page
    assert not re.findall("|".join([*logged, "Note from", ">verb<"]), page)


@pytest.mark.parametrize(
    ("waits", "words"),
    [
        ((6.0, 0.5), "n0 waited for 60 % of its time, mostly for n1"),
        ((4.0, 5.0), "they waited mostly for the link"),
        ((0.2, 0.5), "No rank waited for more than 5.0 %"),
    ],
)
def test_the_page_opens_with_the_time_the_gain_and_the_waits(make_run, make_record, waits, words):
    phases = [{"compute": 10 - wait, "wait": wait} for wait in waits]
    times = {"training_time": 10.0, "time_alone": 15.0, "time_ddp": 40.0, "speedup": 1.5}
    record = make_record(
        make_run("auto", outcome=OUTCOME, phases=phases, fastest_host="b", **times)
    )
    page = report_html(record, compare(record))
    order = ["<b>10 s<", "≤ 1.50×", "b alone<", "at most 15 s", "40 s or more", words, "<h2>Curves"]
    assert re.search("(?s)" + ".*".join(order), page)


def test_the_page_states_no_speed_up_that_the_summary_withholds(make_run, make_record):
    record = make_record(make_run("auto", outcome=OUTCOME, training_time=10.0, time_alone=15.0))
    assert not re.findall("speed-up|hosts gained", report_html(record, compare(record)))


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
