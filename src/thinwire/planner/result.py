"""What a plan aims at, and its answer as data."""

from __future__ import annotations

import json
import math
from dataclasses import asdict, dataclass, field, replace
from typing import Any

from thinwire.cluster import Cluster
from thinwire.errors import InputError, nearest
from thinwire.models.table import check_count
from thinwire.planner.machines import listed
from thinwire.planner.predict import Prediction, Settings
from thinwire.planner.splitting import SplitAdvice
from thinwire.planner.workload import Workload
from thinwire.units import format_count

TARGETS = {"time": "time", "energy": "energy", "bytes": "traffic", "price": "money"}
"""What a plan can minimise, and its name in a sentence."""

_NEEDS = {
    "energy": ("power_idle", "no power; give power_idle and power_busy (watts)"),
    "price": ("price", 'no price; give price (such as price = "2.5 /h")'),
}


@dataclass(frozen=True, kw_only=True)
class Objective:
    """What the best method is best at.

    Args:
        target: a key of `TARGETS`. Only simulated rows have an energy and a price.
        samples: of the whole training, all epochs together; None: unknown.
        deadline: seconds that they may take; None: any.
    """

    target: str = "time"
    samples: int | None = None
    deadline: float | None = None

    def __post_init__(self) -> None:
        if self.target not in TARGETS:
            raise InputError(f"target = {self.target!r}; {nearest(self.target, TARGETS)}")
        if self.samples is not None:
            check_count("samples", self.samples)
        if self.deadline is not None and not 0 < self.deadline < math.inf:
            raise InputError(f"deadline = {self.deadline!r}; allowed: seconds above 0")
        if self.deadline and not self.samples:
            raise InputError(
                "deadline without samples: give steps, or the samples of all epochs together, "
                "such as 115M for 90 epochs of 1.28M"
            )

    def check(self, cluster: Cluster) -> None:
        """Raise `InputError` if a node lacks what the target needs."""
        key, remedy = _NEEDS.get(self.target, ("name", ""))
        if silent := [repr(node.name) for node in cluster.nodes if getattr(node, key) is None]:
            nodes, state = ("node", "states") if len(silent) == 1 else ("nodes", "state")
            raise InputError(
                f"target = {self.target!r}: {nodes} {listed(silent)} of cluster {cluster.name!r} "
                f"{state} {remedy} of every node in the cluster file, or target time or bytes"
            )

    def duration(self, row: Prediction) -> float:
        """Seconds for the samples; 0 where these are unknown."""
        return (self.samples or 0) / row.samples_per_second

    def late(self, row: Prediction) -> float:
        """Seconds by which a row misses the deadline, if any."""
        return max(0.0, self.duration(row) - (self.deadline or math.inf))

    def cost(self, row: Prediction) -> float:
        """Seconds, joules, bytes or money of all machines per sample; inf where unknown."""
        found = {
            "time": 1.0 / row.samples_per_second,
            "energy": row.joules_per_sample,
            "price": row.price_per_sample,
            "bytes": row.bytes_per_step * row.workers / row.samples_per_step,
        }[self.target]
        return math.inf if found is None else found


@dataclass(frozen=True, kw_only=True)
class Proposal:
    """A change of machines or batches that pays.

    Args:
        text: a sentence.
        prediction: after the change.
        settings: after the change.
        nodes: names of the nodes after the change.
        instead: whether it is the advice itself.
    """

    text: str
    prediction: Prediction
    settings: Settings
    nodes: tuple[str, ...]
    instead: bool = False


@dataclass(frozen=True, kw_only=True)
class Plan:
    """The answer of `thinwire plan`.

    Args:
        workload: what is trained.
        cluster: its name.
        nodes: names of its nodes, one worker each.
        fastest: the node that `alone` means: the fastest that can hold the training.
        settings: of the rows of `METHODS`.
        predictions: those of `METHODS` in that order, then the others.
        choice: the method to use; "" if nothing fits in memory.
        best: the label of its row.
        verdict: the advice in words.
        why: its reasons, its cost in loss and its memory.
        proposal: other machines or batches that pay.
        warnings: what a reader must not overlook.
        assumptions: what was not given, and how to give it.
        how_exact: how far the figures may be off.
        aim: what was asked for.
        skipped: by label, why a method was not simulated.
        measured_links: if not, each row's `step_range` applies.
        split: the advice for a language model that fits on no machine.
    """

    workload: Workload
    cluster: str
    nodes: tuple[str, ...]
    fastest: str
    settings: Settings
    predictions: tuple[Prediction, ...]
    choice: str
    best: str | None = None
    verdict: str = ""
    why: tuple[str, ...] = ()
    proposal: Proposal | None = None
    warnings: tuple[str, ...] = ()
    assumptions: tuple[str, ...] = ()
    how_exact: tuple[str, ...] = ()
    aim: Objective = field(default_factory=Objective)
    skipped: dict[str, str] = field(default_factory=dict)
    measured_links: bool = False
    split: SplitAdvice | None = None

    def __getitem__(self, name: str) -> Prediction:
        """The row of a method, the advised one first, or of a label."""
        if name == self.choice and self.chosen:
            return self.chosen
        for row in self.predictions:
            if name == row.label or name == row.method != "ssgd":
                return row
        raise KeyError(name)

    @property
    def chosen(self) -> Prediction | None:
        """The advised row."""
        return next((row for row in self.predictions if row.label == self.best), None)

    @property
    def simulated(self) -> bool:
        """Whether the methods' programs were simulated."""
        return bool(self.predictions[0].steps)

    @property
    def ranked(self) -> list[Prediction]:
        """The rows that were asked for, by their cost per sample, late ones last."""
        rows = self.predictions[: None if len(self.nodes) > 1 else 1]
        rows = [r for r in rows if r.steps or r.label in self.skipped or not self.simulated]
        return sorted(rows, key=lambda row: (self.aim.late(row) > 0, self.aim.cost(row)))

    @property
    def line(self) -> str:
        """The line to paste into a script; "" for one machine, or if nothing fits."""
        row = self.chosen
        if self.split is not None:
            return self.split.line
        if row is None or row.method == "alone":
            return ""
        given = {"method": row.program, **row.settings}.items()
        words = (f"{k}={json.dumps(v) if isinstance(v, str) else repr(v)}" for k, v in given)
        return f"model, optimizer = tw.distribute(model, optimizer, {', '.join(words)})"

    @property
    def title(self) -> str:
        """What is trained, and where."""
        job = self.workload
        return (
            f"{job.name} ({format_count(job.num_params)} parameters), batch {job.batch} per "
            f"worker, on {self.cluster}"
        )

    def name_of(self, row: Prediction) -> str:
        """A row's short name with its machines."""
        return f"{row.short} without {row.without}" if row.without else row.short

    def to_dict(self) -> dict[str, Any]:
        """Plain values for JSON, with a `schema` number; seconds, bytes, joules, money."""
        job = replace(self.workload, layers=(), table=None)
        told = asdict(replace(self, workload=job, predictions=()))
        del told["workload"]["layers"], told["workload"]["table"]
        told["skipped"] = [{"label": k, "reason": v} for k, v in self.skipped.items()]
        told["predictions"] = [self._row_dict(row) for row in self.predictions]
        told = {"schema": 1, **told, "answer": self.verdict, "line": self.line, "simulation": None}
        if self.simulated:  # the same answer, under the keys that simulated plans have
            told["simulation"] = {
                **{key: told[key] for key in ("schema", "verdict", "why", "how_exact", "skipped")},
                **told["aim"],
                "choice": self.best,
                "caveats": self.warnings,
                "rows": [self._row_dict(r) | {"method": r.program} for r in self.ranked if r.steps],
            }
        return told

    def _row_dict(self, row: Prediction) -> dict[str, Any]:
        aim = self.aim
        return asdict(row) | {
            "step_range": None if self.measured_links else row.step_range,
            "cost": aim.cost(row) if aim.cost(row) < math.inf else None,
            "duration": aim.duration(row) or None,
            "price": row.price_of(aim.samples),
            "meets_deadline": aim.deadline and not aim.late(row),
        }
