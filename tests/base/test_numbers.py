"""Numbers as people write them, and those that have two meanings."""

from __future__ import annotations

import random

import pytest

from thinwire._base.numbers import decimal_mark, read_number
from thinwire.errors import InputError

GAP = "\u202f"  # what French spreadsheets put between thousands


@pytest.mark.parametrize(
    ("text", "value"),
    [
        ("12", 12),
        (" 1.5 ", 1.5),
        ("1,5", 1.5),
        (",5", 0.5),
        ("0,125", 0.125),
        ("1234,567", 1234.567),
        ("1,234.5", 1234.5),
        ("1.234,5", 1234.5),
        ("1'234.5", 1234.5),
        (f"1{GAP}234,5", 1234.5),
        ("1,234,567", 1234567),
        ("\u22122,5e3", -2500),
    ],
)
def test_a_number_with_one_meaning_is_read(text: str, value: float):
    assert float(read_number(text)) == value


def test_a_comma_before_three_digits_needs_a_hint():
    with pytest.raises(InputError, match=r"could be 1\.500 or 1500: write 1\.5000 or 1500"):
        read_number("1,500")
    assert read_number("1,500", ",") == read_number("1.500", ".") == read_number("1.500") == 1.5
    assert read_number("1,500", ".") == read_number("1.500", ",") == 1500


@pytest.mark.parametrize(
    "text", ["", "x", "1,2,3", "1 2", "12,34,567", "nan", "0x1", "1_000", "--1"]
)
def test_what_is_no_number_is_refused(text: str):
    with pytest.raises(InputError, match="is not a number"):
        read_number(text)


@pytest.mark.parametrize(
    ("texts", "mark"),
    [
        (["1,500", "0,5"], ","),
        (["1,500", "2.5"], "."),
        (["1.234,5", "1.234"], ","),
        (["1,500", "7"], ""),
        (["0.5", "0,5"], ""),
    ],
)
def test_other_numbers_show_the_decimal_mark(texts: list[str], mark: str):
    assert decimal_mark(texts) == mark


def test_every_way_of_writing_a_number_reads_as_that_number():
    rng = random.Random(3)
    for _ in range(2000):
        value = rng.choice(
            [rng.randrange(10**7), round(rng.uniform(0, 10**6), rng.randrange(1, 6))]
        )
        group, mark = rng.choice(
            [(",", "."), (".", ","), (" ", ","), ("'", "."), ("", "."), ("", ",")]
        )
        english = (
            f"{value:,}" if group else f"{value:f}" if isinstance(value, float) else str(value)
        )
        text = english.translate(str.maketrans({",": group, ".": mark}))
        assert float(read_number(text, mark)) == value, text
