"""Measured and estimated joules are told apart in table, remarks, page and files."""

from __future__ import annotations

import csv

from thinwire.report import compare
from thinwire.report.columns import COLUMNS, best_rows
from thinwire.report.html import report_html
from thinwire.report.summary import summary_csv
from thinwire.report.verdict import remarks

ENERGY = next(column for column in COLUMNS if column.key == "energy")


def test_an_estimate_is_marked_and_neither_averaged_with_nor_ranked_against_a_measurement(
    make_run, make_record
):
    record = make_record(
        make_run("a", 0, joules=[30.0, 20.0], energy_source="measured"),
        make_run("a", 1, joules=[900.0], energy_source="estimated"),
        make_run("b", joules=[10.0], energy_source="estimated"),
        make_run("c", energy_notes=["not measurable here: <no sensor>"]),
    )
    found = compare(record)
    assert [ENERGY.cell(row).text for row in found.rows] == ["50 J", "~10 J", "–"]
    assert best_rows(ENERGY, found) == []
    told = "\n".join(remarks(found, record))
    assert "Energy of a (50 J): measured" in told
    assert "Energy of b (10 J): estimated" in told
    assert "Energy of c: not measurable here: &lt;no sensor&gt;." in report_html(record, found)
    rows = csv.DictReader(summary_csv(found).splitlines())
    assert [row["energy_source"] for row in rows] == ["measured", "estimated", ""]
