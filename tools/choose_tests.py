"""Chooses test files of the second tier, which as a whole takes longer than CI may.

    python tools/choose_tests.py             # what `.ci/run` has time for at this commit
    python tools/choose_tests.py --part 2/4  # the second of four parts that take equally long

It prints the files, and describes the choice on standard error. The times are those of
tests/seconds.txt. The unit is a file, since one package alone can fill most of the time.
"""

from __future__ import annotations

import argparse
import hashlib
import re
import subprocess
import sys
from collections.abc import Collection, Mapping
from pathlib import Path, PurePosixPath

from durations import HOUSE, Table, read_table

LIMIT = 55 * 60
"""Seconds for all of `.ci/run`, on the processor of the table."""

UNLISTED = 12 * 60
"""What the table lacks: the installation, the last release's pages, the collection of tests, and
workers that idle at a tier's end."""

LEAST_FOR_OTHER_TIERS = 20 * 60
"""For the first and the CUDA tier, even if a partial table has less."""

WORKERS = {"cuda": 1, "first": 3, "second": 4}
"""How many of a tier's tests `.ci/run` runs at once on two cores."""

UNMEASURED = 60
"""Seconds for a file with slow tests that the table lacks, a little above the mean."""

LATELY = 24 * 3600
"""A change is recent if it was committed at most so many seconds before the last commit."""


def budget_of(table: Table) -> float:
    """The seconds that the second tier's files may add up to."""
    others = sum(
        row.seconds / WORKERS[tier] for (tier, _), row in table.items() if tier != "second"
    )
    return (LIMIT - UNLISTED - max(others, LEAST_FOR_OTHER_TIERS)) * WORKERS["second"]


def costs_of(table: Table, house: Path = HOUSE) -> dict[str, float]:
    """The second tier's seconds of every test file. No file is left out for seeming to be fast."""
    costs = {}
    for path in sorted(house.glob("tests/**/test_*.py")):
        file = path.relative_to(house).as_posix()
        if file.startswith("tests/windows/"):  # pytest ignores these only if nobody names them
            continue
        if ("second", file) in table:
            costs[file] = table["second", file].seconds
        elif re.search(r"mark\.(slow|distributed)", path.read_text(encoding="utf-8")):
            costs[file] = UNMEASURED
        else:
            costs[file] = 0
    return costs


def packages_of(file: str) -> list[str]:
    """The names under which a file's tests stand in tests/.

    These are its folders, as `run` and `serve` for src/thinwire/run/serve/job.py. A file outside
    of them goes by its own name, so README.md and tests/test_readme.py belong together.
    """
    path = PurePosixPath(file.lower())
    folders = [name for name in path.parts[:-1] if name not in ("src", "thinwire", "tests")]
    return [name.lstrip("_") for name in folders or [path.stem.removeprefix("test_")]]


def recent_changes(house: Path = HOUSE) -> tuple[str, list[str]]:
    """The commit, and the files that have changed lately.

    Without git, a digest of the code stands for the commit, and all files count as changed. They do
    so in a shallow clone too, whose oldest commit seems to add them all.
    """

    def git(*words: str) -> str:
        command = ["git", "--git-dir", str(house / ".git"), *words]
        return subprocess.check_output(command, text=True, stderr=subprocess.DEVNULL)

    try:
        commit, seconds = git("show", "--no-patch", "--format=%H %ct").split()
        names = git("log", f"--max-age={int(seconds) - LATELY}", "--name-only", "--format=")
    except (OSError, subprocess.CalledProcessError):
        paths = sorted([*house.glob("src/**/*.py"), *house.glob("tests/**/*.py")])
        digest = hashlib.sha256(b"".join(path.read_bytes() for path in paths))
        return digest.hexdigest(), [path.relative_to(house).as_posix() for path in paths]
    return commit, names.splitlines()


def choose(
    costs: Mapping[str, float], changed: Collection[str], commit: str, budget: float
) -> list[str]:
    """The files of the changed packages, and then a third of the others, as far as they fit.

    Each commit shuffles the files anew, so what one run leaves out has its turn in a later one.
    """
    files = sorted(costs, key=lambda file: hashlib.sha256(f"{commit} {file}".encode()).digest())
    first = [file for file in files if packages_of(file)[0] in changed]
    others = [file for file in files if packages_of(file)[0] not in changed]
    chosen = []
    for file in first + others[::3]:
        if costs[file] <= budget:
            budget -= costs[file]
            chosen.append(file)
    return sorted(chosen)


def divide(costs: Mapping[str, float], count: int) -> list[list[str]]:
    """Parts of about equal time, which together have each file once."""
    parts: list[list[str]] = [[] for _ in range(count)]
    for file in sorted(costs, key=lambda file: (-costs[file], file)):
        min(parts, key=lambda part: sum(costs[name] for name in part)).append(file)
    return [sorted(part) for part in parts]


def describe(chosen: Collection[str], costs: Mapping[str, float], changed: Collection[str]) -> str:
    """A line for each package with tests in the second tier, and one for all."""
    by_package: dict[str, list[str]] = {}
    for file in costs:
        if costs[file]:
            by_package.setdefault(packages_of(file)[0], []).append(file)
    lines = []
    for package, files in sorted(by_package.items()):
        names = [Path(file).stem.removeprefix("test_") for file in files if file in chosen]
        label = f"{package} (changed)" if package in changed else package
        lines.append(f"{label:24} {len(names):2} of {len(files):2} files  {' '.join(names)}")
    minutes = sum(costs[file] for file in chosen) / WORKERS["second"] / 60
    whole = sum(costs.values()) / WORKERS["second"] / 60
    lines.append(f"That is {minutes:.0f} of its {whole:.0f} minutes on the slowest processor.")
    return "\n".join(lines)


def main() -> None:
    parser = argparse.ArgumentParser(description="Chooses test files of the second tier.")
    parser.add_argument("--part", metavar="K/N", help="the K-th of N parts, at any commit")
    part = parser.parse_args().part
    table = read_table()
    costs = costs_of(table)
    if part is None:
        commit, files = recent_changes()
        changed = {package for file in files for package in packages_of(file)}
        chosen = choose(costs, changed, commit, budget_of(table))
        title = f"The second tier at {commit[:8]}:"
    else:
        match = re.fullmatch(r"(\d+)/(\d+)", part)
        if not match or not 1 <= int(match[1]) <= int(match[2]):
            parser.error(f"--part {part}: write K/N, with K from 1 to N")
        changed = set()
        chosen = divide(costs, int(match[2]))[int(match[1]) - 1]
        title = f"Part {part} of the second tier:"
    if not any(costs[file] for file in chosen):
        sys.exit("No slow test is left: by tests/seconds.txt, the other tiers take all the time.")
    print(title, describe(chosen, costs, changed), sep="\n", file=sys.stderr)
    print(*chosen)


if __name__ == "__main__":
    main()
