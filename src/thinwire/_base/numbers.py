"""Numbers as people and spreadsheets write them: with a decimal point, or with a decimal comma.

`1,5` and `1,234.5` can be read in only one of these ways. `1,500` is 1.5 in Berlin and 1500 in
Boston. That is not guessed: either the file's other numbers show its mark, or it is refused.
"""

from __future__ import annotations

import re
from collections.abc import Iterable
from decimal import Decimal

from thinwire.errors import InputError

_FORMS = {
    mark: re.compile(
        rf"[+-]?(?:(?:\d+{end}|\d*[{mark}]\d+)(?:[eE][+-]?\d+)?"
        rf"|[1-9]\d{{0,2}}([{group} '’\u00a0\u2009\u202f])\d{{3}}(?:\1\d{{3}})*(?:[{mark}]\d+)?)",
        re.ASCII,
    )
    for mark, group, end in ((".", ",", r"\.?"), (",", ".", ""))
}
"""By decimal mark. The other mark, a space or an apostrophe may stand between thousands."""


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
    readings = _readings(text)
    if not readings:
        raise InputError(f"{text.strip()!r} is not a number")
    if len(set(readings.values())) == 1:
        return readings.popitem()[1]
    if (mark := mark or ("." if "." in text else "?")) in readings:
        return readings[mark]
    fraction, whole = sorted(readings.values(), key=abs)
    raise InputError(f"{text!r} could be {fraction} or {whole}: write {fraction}0 or {whole}")


def decimal_mark(texts: Iterable[str]) -> str:
    """The decimal mark that numbers in one file share; "" where none of them shows it.

    >>> decimal_mark(["1,500", "0,5"]), decimal_mark(["1,500", "1,234,567"]), decimal_mark(["1"])
    (',', '.', '')
    """
    marks = {"".join(_readings(text)) for text in texts if "," in text or "." in text} & {".", ","}
    return marks.pop() if len(marks) == 1 else ""


def _readings(text: str) -> dict[str, Decimal]:
    """The text's value by each decimal mark with which it is a number."""
    text = text.strip().replace("\u2212", "-")
    return {
        mark: Decimal((text.replace(found[1], "") if found[1] else text).replace(",", "."))
        for mark, form in _FORMS.items()
        if (found := form.fullmatch(text))
    }
