"""The rule by which a single run under thinwire is right, and the table of the verdicts."""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import dataclass
from statistics import median

from common._stored_rows import Row
from common._tables import markdown
from public_ddp._case import LOSS, Case
from public_ddp._lines import choice_of
from public_ddp._table import BY_SPEED

SEEDS = (0, 1, 2)
LEAST_MARGIN = 0.02
"""`auto` aims at DDP's loss within 2 %. Three seeds may lie much closer than that by chance."""
SAMPLES_MARGIN = 0.05
"""A launcher may fill an epoch's last batch. A repeated or skipped epoch is a third or more."""
RIGHT = "right"


@dataclass(frozen=True, kw_only=True)
class Outcome:
    """All that is stored of one program.

    Args:
        controls: torchrun's results, one for each seed.
        result: thinwire's result.
        false_lines: What a reader has found false in thinwire's lines, or None if nobody has read
            them.
    """

    case: Case
    controls: Sequence[Row]
    result: Row
    false_lines: Sequence[str] | None


def limit_of(metrics: Sequence[float], is_loss: bool) -> float:
    """The worst metric that needs no pairs. One harmless run in fifteen lies beyond it."""
    margin = max(max(metrics) - min(metrics), LEAST_MARGIN * abs(median(metrics)))
    return max(metrics) + margin if is_loss else min(metrics) - margin


def _last_start(result: Row) -> Row:
    return result.get("resumed") or result.get("whole") or result.get("stopped", {})


def has_continued(result: Row, control: Row) -> bool:
    """Whether no rank began with new weights, and the ranks trained what torchrun had left."""
    resumed = result["resumed"]
    if set(resumed["weights"]) & set(result["stopped"]["weights"]):
        return False
    return abs(sum(resumed["samples"]) / sum(control["resumed"]["samples"]) - 1) <= SAMPLES_MARGIN


def verdict_of(outcome: Outcome) -> str:
    """`RIGHT`, or the first reason against it."""
    result = outcome.result
    if "failure" in result:
        return f"wrong: {result['failure']}"
    metrics = [control["metric"] for control in outcome.controls if "metric" in control]
    if len(metrics) < len(SEEDS):
        return "open: torchrun's seeds are missing"
    if "resumed" in result:
        if not has_continued(result, outcome.controls[0]):
            return "wrong: it didn't continue"
        if result["metric"] == result["metric_at_stop"]:
            return "wrong: its file didn't change after the stop"
    if not math.isfinite(result["metric"]):
        return "wrong: its metric is not finite"
    if outcome.false_lines:
        return f"wrong: {' '.join(outcome.false_lines)}"
    is_loss = outcome.case.metric == LOSS
    limit = limit_of(metrics, is_loss)
    is_level = result["metric"] <= limit if is_loss else result["metric"] >= limit
    if not is_level:
        return f"open: beyond {limit:#.3g}, so pairs decide"
    if outcome.false_lines is None:
        return "open: its lines are unread"
    return RIGHT


def _choice(result: Row) -> str:
    first_start = result.get("stopped") or result.get("whole", {})
    return choice_of(first_start.get("lines", [[]])[0])


def _share(result: Row) -> float:
    return _last_start(result).get("shares", [0.0])[0]


def _figure(result: Row, key: str) -> str:
    return f"{result[key]:#.3g}" if key in result else ""


def _row(outcome: Outcome) -> dict[str, str]:
    case = outcome.case
    result = outcome.result
    verdict = verdict_of(outcome)
    return {
        "program": case.program.title,
        "flags": " ".join(f"`--send {path}`" for path in case.send),
        "`auto` chose": _choice(result),
        "fast rank's share, %": f"{100 * _share(result):.0f}" if _share(result) else "",
        "resumes from": f"`{result['checkpoint']}`" if "checkpoint" in result else "",
        "metric": case.metric,
        "torchrun's seeds": ", ".join(_figure(x, "metric") or "failed" for x in outcome.controls),
        "thinwire at the stop": _figure(result, "metric_at_stop"),
        "thinwire": _figure(result, "metric"),
        "verdict": verdict if verdict == RIGHT else f"**{verdict}**",
    }


def table(outcomes: Sequence[Outcome], missing: Sequence[Case]) -> str:
    """The outcomes, their count, and the names of the programs that have none."""
    not_run = f" Not run yet: {', '.join(x.program.title for x in missing)}." if missing else ""
    if not outcomes:
        return not_run.strip()
    num_right = sum(verdict_of(outcome) == RIGHT for outcome in outcomes)
    num_by_speed = sum(_share(outcome.result) >= BY_SPEED for outcome in outcomes)
    return (
        f"{markdown([_row(outcome) for outcome in outcomes])}\n\n"
        f"Right: {num_right} of {len(outcomes)}. In {num_by_speed}, the fast rank got at least "
        f"{100 * BY_SPEED:.0f} % of the samples.{not_run}"
    )
