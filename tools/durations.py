"""Sums the seconds of pytest's JUnit files by tier and test file.

    python tools/durations.py build/*-tier.xml           # prints these sums, the slowest first
    python tools/durations.py --update build/*-tier.xml  # puts them into tests/seconds.txt

A JUnit file's name begins with its tier: `first`, `cuda` or `second`. An update keeps the rows of
the files that didn't run, so it may follow a part of a tier, but not a part of a file.
"""

from __future__ import annotations

import argparse
from collections.abc import Iterable, Mapping
from pathlib import Path
from typing import NamedTuple, TypeAlias
from xml.etree import ElementTree

HOUSE = Path(__file__).parents[1]
TABLE = HOUSE / "tests/seconds.txt"

HEAD = """\
# Seconds, cases and tier of each test file in CI, on the slowest processor that CI has had.
# tools/durations.py writes them, and tools/choose_tests.py keeps CI within its time by them.
# Three workers share two cores in the first tier, and four in the second."""


class Row(NamedTuple):
    """The sums of one file in one tier."""

    seconds: float = 0.0
    cases: int = 0


Table: TypeAlias = dict[tuple[str, str], Row]
"""By tier and file."""


def file_of(classname: str) -> str:
    """JUnit names a case's module with dots, and then its class if it has one."""
    parts = [part for part in classname.split(".") if not part.startswith("Test")]
    return "/".join(parts) + ".py"


def read_reports(reports: Iterable[Path]) -> Table:
    table: Table = {}
    for report in reports:
        tier = report.stem.removesuffix("-tier")
        for case in ElementTree.parse(report).iter("testcase"):
            key = tier, file_of(case.attrib["classname"])
            row = table.get(key, Row())
            table[key] = Row(row.seconds + float(case.attrib["time"]), row.cases + 1)
    return table


def read_table(path: Path = TABLE) -> Table:
    table: Table = {}
    for line in path.read_text(encoding="utf-8").splitlines():
        if not line.startswith("#"):
            seconds, cases, tier, file = line.split()
            table[tier, file] = Row(float(seconds), int(cases))
    return table


def text_of(table: Mapping[tuple[str, str], Row]) -> str:
    """Without files that are gone. Only the second tier needs its rows of less than a second."""
    lines = [HEAD]
    for (tier, file), row in sorted(table.items(), key=lambda item: (-item[1].seconds, item[0])):
        if (HOUSE / file).is_file() and (row.seconds >= 1 or tier == "second"):
            lines.append(f"{round(row.seconds):5} {row.cases:5} {tier:6} {file}")
    return "\n".join(lines) + "\n"


def main() -> None:
    parser = argparse.ArgumentParser(description="Sums the seconds of JUnit files by test file.")
    parser.add_argument("reports", nargs="+", type=Path)
    parser.add_argument("--update", action="store_true", help="change tests/seconds.txt")
    options = parser.parse_args()
    measured = read_reports(options.reports)
    if options.update:
        TABLE.write_text(text_of(read_table(TABLE) | measured), encoding="utf-8")
    else:
        print(text_of(measured), end="")


if __name__ == "__main__":
    main()
