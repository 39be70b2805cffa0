"""Every promise of the pages on privacy has a test that quotes it."""

import ast
import re
from pathlib import Path

TESTS = Path(__file__).parents[1]
GUIDE = (TESTS.parent / "docs/guides/privacy.md").read_text("utf-8")
REFERENCE = (TESTS.parent / "docs/reference/privacy.md").read_text("utf-8")
UPGRADING = (TESTS.parent / "docs/upgrading.md").read_text("utf-8")


def promises():
    """The paragraphs, items and rows on privacy, but for the openings and the list of gaps."""
    text = GUIDE[GUIDE.index("\n## ") : GUIDE.index("\n## What it doesn't cover")]
    text += REFERENCE[REFERENCE.index("\n## ") :]
    text += UPGRADING[UPGRADING.index("\n## Privacy") :]
    text = re.sub(r"(?s)```.*?```", "", text)
    text = re.sub(r"(?m)^#.*$|^\|.*\n\|[-|]+$", "", text)  # headings, and the heads of tables
    blocks = re.split(r"\n(?=\n|\* |\d\. |\|)", text)
    return [" ".join(block.split()) for block in blocks if block.strip()]


def quotations():
    files = [*TESTS.glob("federated/test_*.py"), *TESTS.glob("skin/test_*.py")]
    return {
        (f"{file.name}::{test.name}", words.value)
        for file in files
        for test in ast.parse(file.read_text("utf-8")).body
        for call in getattr(test, "decorator_list", ())
        if isinstance(call, ast.Call) and ast.unparse(call.func) == "promise"
        for words in call.args
    }


def test_each_promise_is_quoted_by_a_test_and_each_quotation_is_of_one_promise():
    blocks, quoted = promises(), quotations()
    assert len(blocks) > 40
    assert [block for block in blocks if not any(words in block for _, words in quoted)] == []
    assert [each for each in quoted if sum(each[1] in block for block in blocks) != 1] == []
