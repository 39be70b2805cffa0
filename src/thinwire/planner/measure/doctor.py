"""`thinwire doctor`: a short survey, and what to fix before a run."""

from __future__ import annotations

import collections
import sys
from collections.abc import Callable
from dataclasses import dataclass, field
from pathlib import Path

from rich.console import Console
from rich.text import Text

from thinwire._base.printing import page
from thinwire.errors import RendezvousError
from thinwire.planner.measure.findings import find_all
from thinwire.planner.measure.host import gather_facts
from thinwire.planner.measure.links import WireLimits
from thinwire.planner.measure.output import or_none, print_line, print_pairs, print_rows, save_json
from thinwire.planner.measure.request import Request as SurveyRequest
from thinwire.planner.measure.results import Examination, Facts, Finding, Pair, StepTime, Survey
from thinwire.planner.measure.survey import Watcher, survey, why_unreachable
from thinwire.units import format_rate, format_size, format_time
from thinwire.wire.rendezvous import place_from_environment

_STYLES = {"fix": "bold red", "look": "yellow", "note": "dim"}


@dataclass(frozen=True, kw_only=True)
class Request:
    """What to examine. The fields not listed here are those of the survey's `Request`.

    Attributes:
        model: a `module:function` that returns a model and its training step; replaces the task.
        seconds: for timing steps.
        step_limit: seconds after which loading or timing the model is abandoned.
        pairs: limits for each pair.
    """

    task: str = "digits"
    model: str = ""
    data: str | None = None
    batch: int = 32
    interface: str | None = None
    deadline: float = 60.0
    seconds: float = 2.0
    step_limit: float = 90.0
    pairs: WireLimits = field(default_factory=lambda: WireLimits(stream=0.3))
    slack: float = 5.0


def examine(request: Request, say: Callable[[str], None] | None = None) -> Examination | None:
    """Examine this machine, or all ranks of its group. Returns None on ranks other than 0.

    Progress goes to `say`, by default to the error stream.

    Raises:
        InputError: no rank can load the task or model.
        RendezvousError: a rank other than 0 can't find rank 0, or lost it.
    """
    settings = dict(vars(request))
    for ours, theirs in {
        "seconds": "compute",
        "step_limit": "compute_limit",
        "pairs": "wire",
    }.items():
        settings[theirs] = settings.pop(ours)
    place, progress, meeting = place_from_environment(), _Progress(say), []
    try:
        found = survey(SurveyRequest(**settings, quick=True), progress)
    except RendezvousError as error:
        if place is None or place.rank or progress.measured:
            raise
        found = Survey(size=place.size, ranks=[gather_facts(place, request.interface)])
        why, todo = "the ranks of a run meet there", "fix that, and run the doctor again"
        meeting = [Finding(level="fix", topic="meeting", what=str(error), why=why, todo=todo)]
    if found is None:
        return None
    examination = _summarize(found, request.model or f"{request.task}, batch of {request.batch}")
    examination.findings = [*meeting, *find_all(examination)]
    return examination


class _Progress(Watcher):
    def __init__(self, say: Callable[[str], None] | None):
        self._say = say or (lambda text: print(f"doctor: {text}", file=sys.stderr, flush=True))
        self.measured = False

    def say(self, text: str, done: int, total: int) -> None:
        self._say(text)

    def keep(self, found: Survey) -> None:
        self.measured = True


def _summarize(found: Survey, what: str) -> Examination:
    facts = {each.rank: each for each in found.ranks}
    pairs = [
        Pair(
            low=wire.low,
            high=wire.high,
            round_trip=wire.trip.min,
            up=wire.up.rate.median,
            down=wire.down.rate.median,
            clock_offset=wire.clock_offset,
            problem=wire.problem,
        )
        for wire in found.wires
        if not why_unreachable(facts[wire.low], facts[wire.high])  # the interface has a finding
    ]
    steps = {
        rank: StepTime(
            what=what,
            median=timed.step.median,
            fastest=timed.step.min,
            slowest=timed.step.max,
            count=timed.step.count,
            num_params=timed.num_params,
            problem=timed.problem,
        )
        for rank, timed in sorted(found.computing.items())
    }
    absent = [rank for rank in range(found.size) if rank not in facts]
    at_once = any(wire.at_once for wire in found.wires)
    return Examination(
        size=found.size,
        ranks=found.ranks,
        absent=absent,
        pairs=pairs,
        at_once=at_once,
        steps=steps,
        blocked=found.blocked,
    )


def write_json(examination: Examination, path: Path) -> None:
    """Save the examination and its exit code."""
    save_json(examination, path, exit_code=examination.exit_code)


def show(examination: Examination, console: Console | None = None) -> None:
    """Print tables on a terminal, or one line per fact on a pipe."""
    console, ranks = console or page(), examination.ranks
    versions = ", ".join(f"{name} {version}" for name, version in ranks[0].versions.items())
    print_line(console, f"versions: {versions}", "dim")
    print_rows(
        console,
        [_rank_row(facts, examination.steps.get(facts.rank)) for facts in ranks],
        "rank {rank}: {machine}, {interface}, {cores}, {memory} free, step {step}",
    )
    for facts in () if console.is_terminal else ranks:
        for meter in facts.meters:
            if meter.readable:
                print_line(console, f"rank {facts.rank}: {meter.name} readable: {meter.detail}")
    print_pairs(
        console,
        [(min(pair.up, pair.down), _pair_row(pair)) for pair in examination.pairs],
        "link {ranks}: round trip {round trip}, up {up}, down {down}, clock {clock}",
    )
    if examination.at_once:
        print_line(console, "several pairs were measured at once, and may have shared links", "dim")
    if examination.pairs:
        legend = "up: from the higher to the lower rank; clock: how far the higher rank's is ahead"
        print_line(console, legend + "\n" * console.is_terminal, "dim")
    for finding in examination.findings:
        level = finding.level, _STYLES[finding.level]
        print_line(console, Text.assemble(level, ": ", finding.text))
        for name, text, style in (("why", finding.why, "dim"), ("do", finding.todo, "")):
            if text:
                print_line(console, f"  {name}: {text}", style)
    counts = collections.Counter(finding.level for finding in examination.findings)
    verdict = f"{counts['fix']} to fix before a run" if counts["fix"] else "nothing to fix"
    if counts["fix"] or counts["look"]:
        verdict += f", {counts['look']} to look at"
    print_line(console, "\n" * console.is_terminal + verdict, "bold")


def _rank_row(facts: Facts, step: StepTime | None) -> dict[str, str]:
    nic = facts.interface
    speed = f", {format_rate(nic.speed)}" if nic.speed else ""
    return {
        "rank": str(facts.rank),
        "machine": facts.hostname,
        "interface": f"{nic.address} ({nic.name or '?'}{speed})" if nic.address else "none",
        "cores": f"{facts.cores} cores, {facts.threads} thread{'s' if facts.threads > 1 else ''}",
        "memory": format_size(facts.memory_available),
        "step": or_none(format_time, step.median if step else 0.0),
    }


def _pair_row(pair: Pair) -> dict[str, str]:
    offset = f"{-pair.clock_offset * 1e3:+.3g} ms ±{format_time(pair.round_trip / 2)}"
    return {
        "ranks": f"{pair.low}-{pair.high}",
        "round trip": or_none(format_time, pair.round_trip),
        "up": or_none(format_rate, pair.up),
        "down": or_none(format_rate, pair.down),
        "clock": offset if pair.round_trip else "none",
    }
