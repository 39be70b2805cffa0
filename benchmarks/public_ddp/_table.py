"""The table of the stored rounds. A round is one run of a program on each side."""

from __future__ import annotations

import re
from collections.abc import Mapping, Sequence
from statistics import median

from common._stored_rows import Row
from common._tables import markdown
from public_ddp._programs import PROGRAMS

SIDES = ("torchrun", "thinwire")
BY_SPEED = 0.6
"""The fast rank's least share that counts as one by speed. Its speed alone would give it 0.75."""

Rounds = Sequence[Row]


def is_complete(result: Row) -> bool:
    return not any("failure" in result[side] for side in SIDES)


def _cell(figures: Sequence[float], form: str) -> str:
    """The median, and the range if there is one."""
    if not figures:
        return ""
    middle, low, high = (format(pick(figures), form) for pick in (median, min, max))
    if low == high:
        return middle
    return f"{middle} ({low} to {high})"


def _runs(rounds: Rounds, side: str) -> list[Row]:
    return [result[side] for result in rounds if "failure" not in result[side]]


def _both(rounds: Rounds, key: str, form: str) -> str:
    """The two sides' medians."""
    figures = ([run[key] for run in _runs(rounds, side)] for side in SIDES)
    return " → ".join(format(median(values), form) if values else "failed" for values in figures)


def _speed_up(rounds: Rounds, key: str) -> str:
    """Only the times of one round are compared, since a machine's load changes between rounds."""
    complete = list(filter(is_complete, rounds))
    cell = _cell([result["torchrun"][key] / result["thinwire"][key] for result in complete], ".2f")
    if len(complete) < len(rounds):
        return f"{cell} **{len(rounds) - len(complete)} failed**".strip()
    return cell


def _steps(rounds: Rounds) -> str:
    """One number if every rank of both sides has taken as many steps."""
    sides = [[run["steps"] for run in _runs(rounds, side)] for side in SIDES]
    counts = {count for runs in sides for steps in runs for count in steps}
    if len(counts) == 1:
        return str(counts.pop())
    texts = (dict.fromkeys(f"{fast} and {slow}" for fast, slow in runs) for runs in sides)
    return " → ".join(" or ".join(text) or "failed" for text in texts)


def _row(name: str, rounds: Rounds) -> dict[str, str]:
    program = PROGRAMS[name]
    shares = [100 * run["shares"][0] for run in _runs(rounds, "thinwire")]
    return {
        "program": program.title,
        "steps of each rank": _steps(rounds),
        "fast rank's share, %": _cell(shares, ".0f"),
        "training, s": _both(rounds, "training", ".1f"),
        "speed-up": _speed_up(rounds, "training"),
        "whole command, s": _both(rounds, "command", ".1f"),
        "metric": program.metric,
        "final value": _both(rounds, "metric", "#.3g"),
    }


def _has_shares_by_speed(result: Row) -> bool:
    """More steps on the fast rank would give it a larger share too, but not by unequal batches."""
    if not is_complete(result):
        return False
    run = result["thinwire"]
    return run["shares"][0] >= BY_SPEED and run["steps"] == result["torchrun"]["steps"]


def table(programs: Mapping[str, Rounds]) -> str:
    """The table of these programs' rounds, and below it what was measured."""
    measured = {name: rounds for name, rounds in programs.items() if rounds}
    if not measured:
        return "No run is stored yet."
    count = sum(all(map(_has_shares_by_speed, rounds)) for rounds in measured.values())
    notes = [
        f"In {count} of these {len(measured)} programs, the ranks kept torchrun's steps and the "
        f"fast rank got at least {100 * BY_SPEED:.0f} % of the samples."
    ]
    if missing := [PROGRAMS[name].title for name in programs if name not in measured]:
        notes.append(f"Not timed yet: {', '.join(missing)}.")
    counts = " or ".join(map(str, sorted({len(rounds) for rounds in measured.values()})))
    times = "once" if counts == "1" else f"{counts} times"
    results = [result for rounds in measured.values() for result in rounds]
    machines = " or ".join(dict.fromkeys(result["machine"] for result in results))
    notes.append(f"Each was timed {times}, on {machines}.")
    rows = [_row(name, rounds) for name, rounds in measured.items()]
    return f"{markdown(rows)}\n\n{' '.join(notes)}"


def filled(page: str, name: str, text: str) -> str:
    """The page with this text between a table's markers."""
    block = f"<!-- table: {name} -->\n\n{text}\n\n<!-- end -->"
    return re.sub(f"<!-- table: {name} -->.*?<!-- end -->", lambda _: block, page, flags=re.S)
