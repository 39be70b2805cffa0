"""Numbers as people, spreadsheets and their languages write them.

`1.5`, `1,5`, `1 234,5`, `1'234.5` and `1,234,567` have one meaning each. A lone comma before three
digits has two: `1,500` is 1.5 in Berlin and 1500 in Boston. That is not guessed: either other
numbers beside it show how the file writes them, or it is refused.
"""

from __future__ import annotations

import re
from collections.abc import Iterable
from decimal import Decimal

from thinwire.errors import InputError

_POINT = re.compile(r"[+-]?(?:\d+\.?\d*|\.\d+)(?:[eE][+-]?\d+)?", re.ASCII)
_COMMA = re.compile(r"[+-]?(\d*),(\d+)(?:[eE][+-]?\d+)?", re.ASCII)
_GROUPED = re.compile(
    r"[+-]?[1-9]\d{0,2}(?:([ '’.,\u00a0\u2009\u202f])\d{3})(?:\1\d{3})*(?:(?!\1)([.,])\d+)?",
    re.ASCII,
)
_ONE_GROUP = re.compile(r"[+-]?[1-9]\d{0,2}[.,]\d{3}", re.ASCII)


def read_number(text: str, mark: str = "") -> Decimal:
    """The number that a text is.

    Args:
        text: nothing but a number, space around it allowed.
        mark: the decimal mark where other numbers have shown it, "." or ",". "": a point is
            decimal, a comma that may be either is refused. "?": such a point, too.

    Raises:
        InputError: no number, or one with two meanings.

    >>> [str(read_number(text)) for text in ("1.5", "1,5", "1 234,5", "1,234,567", "-2e3")]
    ['1.5', '1.5', '1234.5', '1234567', '-2E+3']
    """
    text = text.strip().replace("\u2212", "-")
    if _ONE_GROUP.fullmatch(text):
        return _of_one_group(text, "." if not mark and "." in text else mark)
    if _POINT.fullmatch(text):
        return Decimal(text)
    if _COMMA.fullmatch(text):
        return Decimal(text.replace(",", "."))
    if found := _GROUPED.fullmatch(text):
        return Decimal(text.replace(found[1], "").replace(",", "."))
    raise InputError(f"{text!r} is not a number")


def _of_one_group(text: str, mark: str) -> Decimal:
    """1,500 or 1.500: a fraction or a thousand and a half."""
    fraction, whole = re.sub("[.,]", ".", text), re.sub("[.,]", "", text)
    if mark not in (".", ","):
        raise InputError(f"{text!r} could be {fraction} or {whole}: write {fraction}0 or {whole}")
    return Decimal(fraction if mark in text else whole)


def decimal_mark(texts: Iterable[str]) -> str:
    """The decimal mark that numbers in one file share; "" where none of them shows it.

    >>> decimal_mark(["1,500", "0,5"]), decimal_mark(["1,500", "1,234,567"]), decimal_mark(["1"])
    (',', '.', '')
    """
    seen = {_shown_by(text.strip()) for text in texts if "," in text or "." in text} - {""}
    return seen.pop() if len(seen) == 1 else ""


def _shown_by(text: str) -> str:
    """The mark in a number that can be read in one way only."""
    if _ONE_GROUP.fullmatch(text):
        return ""
    if _COMMA.fullmatch(text):
        return ","
    if _POINT.fullmatch(text):
        return "." if "." in text else ""
    if found := _GROUPED.fullmatch(text):
        return found[2] or {",": ".", ".": ","}.get(found[1], "")
    return ""
