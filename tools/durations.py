"""Sums the seconds of pytest's JUnit files by test file, and prints them with the slowest first.

python tools/durations.py build/*-tier.xml > tests/seconds.txt
"""

from __future__ import annotations

import sys
from collections import Counter
from collections.abc import Iterable
from pathlib import Path
from xml.etree import ElementTree

HEAD = """\
# Seconds and cases of each test file in CI, as tools/durations.py writes them. Several workers
# share two cores, so the sum is about three times CI's time. Files under a second are left out."""


def file_of(classname: str) -> str:
    """JUnit names a case's module with dots, and then its class if it has one."""
    parts = [part for part in classname.split(".") if not part.startswith("Test")]
    return "/".join(parts) + ".py"


def table(reports: Iterable[Path]) -> str:
    seconds: Counter[str] = Counter()
    cases: Counter[str] = Counter()
    for report in reports:
        for case in ElementTree.parse(report).iter("testcase"):
            file = file_of(case.attrib["classname"])
            seconds[file] += float(case.attrib["time"])
            cases[file] += 1
    rows = [(round(seconds.total()), cases.total(), "all")]
    rows += [(round(took), cases[file], file) for file, took in seconds.most_common() if took >= 1]
    return "\n".join([HEAD, *(f"{took:5} {count:5} {file}" for took, count, file in rows)])


if __name__ == "__main__":
    print(table(map(Path, sys.argv[1:])))
