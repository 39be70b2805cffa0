"""A table has the same cells with any separator, whatever its names hold."""

from __future__ import annotations

import random

import pytest

from thinwire._base.tables import read_sheet

NAMES = ["RTX 3060", "RTX 3060 Ti 8 GB", "A100", "node 1", "2 x 4090", "lab"]


def cells_of(tmp_path, text):
    (file := tmp_path / "table.txt").write_text(text, encoding="utf-8")
    return [row.cells for row in read_sheet(file).rows]


@pytest.mark.parametrize("separator", [",", "\t", ";", "|", ", ", " ; "])
@pytest.mark.parametrize("seed", range(8))
def test_names_with_spaces_and_numbers_stay_one_cell(tmp_path, separator, seed):
    draws = random.Random(seed)
    width = draws.randint(1, 4)
    rows = [["the gpu", *(f"column {letter}" for letter in "abcd"[:width])]]
    for _ in range(draws.randint(1, 6)):
        rows.append([draws.choice(NAMES), *(str(draws.randint(1, 999)) for _ in range(width))])
    place = draws.randint(0, width)
    rows = [[*row[1 : place + 1], row[0], *row[place + 1 :]] for row in rows]
    assert cells_of(tmp_path, "".join(separator.join(row) + "\n" for row in rows)) == rows


@pytest.mark.parametrize("separator", ["\t", ";"])
def test_that_holds_without_a_header_and_with_decimal_commas(tmp_path, separator):
    rows = [["RTX 3060 Ti 8 GB", "1,5"], ["RTX 3060 Ti 8 GB", "2,25"]]
    assert cells_of(tmp_path, "".join(separator.join(row) + "\n" for row in rows)) == rows


@pytest.mark.parametrize(
    "text",
    [
        "limit seconds joules\n100 14,5 139,8\n120 11,8 138,1\n",
        "0 1,5\n2,5 0\n",
        "limit  seconds joules\n100  14.5 139.8\n120  11.8 138.1\n",
        "0.0e+00 1.3e+00\n2.2e+00 0.0e+00\n",
        "100 14.5\n120\t11.8\n140 10.7\n",
    ],
)
def test_spaces_separate_where_nothing_else_does(tmp_path, text):
    assert cells_of(tmp_path, text) == [line.split() for line in text.splitlines()]


def test_a_short_table_below_many_titles_keeps_its_separator(tmp_path):
    rows = cells_of(tmp_path, "Export of today\n" * 5 + "time_s;value\n0;1,5\n")
    assert rows[-2:] == [["time_s", "value"], ["0", "1,5"]]


def test_a_no_break_space_makes_no_second_name(tmp_path):
    rows = cells_of(tmp_path, "gpu\tlimit\nRTX\xa03060\t100\nRTX 3060\t120\n")
    assert rows[1:] == [["RTX 3060", "100"], ["RTX 3060", "120"]]


@pytest.mark.parametrize("last", ["Total,220", ",sum:", "Grand Total,220"])
def test_a_last_row_of_sums_is_no_measurement(tmp_path, last):
    rows = cells_of(tmp_path, f"gpu,limit\ntotal,100\nA100,120\n{last}\n")
    assert rows == [["gpu", "limit"], ["total", "100"], ["A100", "120"]]
