"""The figures and tables of real_models.py, from its contests."""

from __future__ import annotations

from collections.abc import Sequence
from statistics import fmean
from typing import NamedTuple

from common._stored_rows import Row
from common._tables import markdown

WAYS = {
    "alone": "one host",
    "ddp": "DDP",
    "torchft": "torchft",
    "auto": "`thinwire run`",
}


class Contest(NamedTuple):
    """One training on one pair of hosts.

    Args:
        title: names both.
        seeds: for each seed, the results by way.
    """

    title: str
    seeds: Sequence[dict[str, Row]]

    @property
    def ways(self) -> list[str]:
        return [way for way in WAYS if way in self.seeds[0]]

    def seconds(self, way: str) -> list[float]:
        return [seed[way]["seconds"] for seed in self.seeds]

    def speed_ups(self, way: str, over: str = "alone") -> list[float]:
        return [seed[over]["seconds"] / seed[way]["seconds"] for seed in self.seeds]

    def at_equal_loss(self, way: str) -> list[float]:
        """The speed-ups over one host that trains only as long as it needs for the way's loss."""
        return [seed[way]["seconds_alone"] / seed[way]["seconds"] for seed in self.seeds]

    def above_ddp(self, way: str) -> list[float]:
        """The held-out loss, in percent. One host trains DDP's model, and stands in for it."""
        exact = "ddp" if "ddp" in self.ways else "alone"
        return [100 * (seed[way]["loss"] / seed[exact]["loss"] - 1) for seed in self.seeds]

    def of_joint_speed(self, way: str, steady: bool) -> list[float]:
        """In percent, for the steps in the middle of the training or else for all of it."""
        parts = []
        for seed in self.seeds:
            run = seed[way]
            speed = sum(run["speeds"]) if steady else sum(run["samples"]) / run["seconds"]
            parts.append(100 * speed / sum(seed["apart"]["speeds"]))
        return parts


def overview(contests: Sequence[Contest]) -> str:
    """The mean seconds of each way, with the soonest in bold, and what the default gains."""
    rows = []
    for contest in contests:
        seconds = {x: round(fmean(contest.seconds(x))) for x in contest.ways}
        row = {"seconds": contest.title} | dict.fromkeys(WAYS.values(), "")
        for way, took in seconds.items():
            row[WAYS[way]] = f"**{took:,}**" if took == min(seconds.values()) else f"{took:,}"
        row["its loss beside DDP's"] = f"{fmean(contest.above_ddp('auto')):+z.1f} %"
        row["its speed-up at equal loss"] = f"{fmean(contest.at_equal_loss('auto')):.2f}"
        rows.append(row)
    return markdown(rows)


def details(contests: Sequence[Contest]) -> str:
    """A table for each contest, whose cells have each seed's figure."""
    parts = []
    for contest in contests:
        parts += [f"### {contest.title}", markdown([_row(contest, way) for way in contest.ways])]
    return "\n\n".join(parts)


def _row(contest: Contest, way: str) -> dict[str, str]:
    def cell(figures: Sequence[float], form: str) -> str:
        return ", ".join(format(figure, form) for figure in figures)

    runs = [seed[way] for seed in contest.seeds]
    return {
        "way": WAYS[way],
        "seconds": cell(contest.seconds(way), ".1f"),
        "speed-up": cell(contest.speed_ups(way), ".2f"),
        "at equal loss": cell(contest.at_equal_loss(way), ".2f"),
        "steady steps, % of the joint speed": cell(contest.of_joint_speed(way, True), ".0f"),
        "the whole training, %": cell(contest.of_joint_speed(way, False), ".0f"),
        "held-out loss": cell([run["loss"] for run in runs], ".3f"),
        "above DDP's, %": cell(contest.above_ddp(way), "+z.1f"),
        "accuracy, %": cell([100 * run["accuracy"] for run in runs if "accuracy" in run], ".1f"),
    }
