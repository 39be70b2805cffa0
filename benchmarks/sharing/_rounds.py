"""The figures of a round, in which one training has run in several ways.

A stored round has its "commit" and "code", and the figures of each of its "ways". The way "limit"
is two copies of `python` at once, and "again" is a second run of one command.
"""

from __future__ import annotations

import itertools
import re
from collections.abc import Callable, Sequence
from statistics import mean, median

from common._processes import Launch, Run
from common._stored_rows import Row
from common._turns import STALL, Command, say, step_ends, take_turns
from sharing._runs import report_of, run_at_once

ONE_PC_OPTIONS = ["--devices", "cpu,cpu"]


def warm_up(launch: Launch) -> None:
    """Run up to the first step. The fastest starter would otherwise read the disk for all."""
    run_at_once([launch.with_variables(PROBE_STOP="1")], STALL)


def time_round(commands: Sequence[Command], more: Callable[[Run], Row], timeout: float) -> Row:
    """Time commands in turns, and return their figures by name. The first is the baseline.

    `more` reads further figures from a run, such as its loss.
    """
    take_turns(commands, timeout)
    ways = {}
    for command in commands:
        if command.failure:
            ways[command.name] = {"failure": command.failure}
        elif command.name == "limit":
            ways[command.name] = limit_figures(commands[0].runs[0], command.runs)
        else:
            ways[command.name] = figures(command.runs[0]) | more(command.runs[0])
    return ways


def has_failed(ways: Row) -> bool:
    return any("failure" in way for way in ways.values())


def figures(run: Run) -> Row:
    """Where a run's time has gone, and what `share` has said of it.

    "start" lasts until the first step's end, and "end" begins at the last step's. "step" is the
    mean time from step to step, and "late_step" is that in the last third.
    """
    ends = step_ends(run)
    row: Row = {"seconds": round(run.seconds, 2), "steps": len(ends)}
    if third := len(ends) // 3:
        row["start"] = round(ends[0], 2)
        row["step"] = round((ends[-1] - ends[0]) / (len(ends) - 1), 5)
        row["late_step"] = round((ends[-1] - ends[-1 - third]) / third, 5)
        row["end"] = round(run.seconds - ends[-1], 2)
    if report := report_of(run.launch):
        text = " ".join(line.strip() for _, line in run.lines)
        stated = re.findall(r"would have needed about [^×]{,90}, ([\d.]+)× as long", text)
        row["stated"] = float(stated[-1]) if stated else None
        row["estimate"] = report["seconds_alone"]
        row["joiner"] = round(1 - next(iter(report["parts"].values())), 4)
        row["bits"] = list(dict.fromkeys(re.findall(r"travel in (\d+) bits", text)))
        row |= {key: report[key] for key in ("bytes", "seconds_in_checks", "step_states")}
    return row


def limit_figures(alone: Run, copies: Sequence[Run]) -> Row:
    """The backward passes in a second of the copies together, over those of one by itself."""
    first, *others = (usual_spans(step_ends(run, ["passes"])) for run in (alone, *copies))
    if not all([first, *others]):
        say("The run was too short for a limit.")
        return {}
    speed_up = sum(mean(first) / mean(spans) for spans in others)
    return {"speed_up": round(speed_up, 3), "passes": list(map(len, others))}


def usual_spans(ends: Sequence[float]) -> list[float]:
    """The times from pass to pass, without the first and those with an evaluation or a save."""
    spans = [later - earlier for earlier, later in itertools.pairwise(ends[1:])]
    longest = 2 * median(spans or [0])
    return [span for span in spans if span <= longest]
