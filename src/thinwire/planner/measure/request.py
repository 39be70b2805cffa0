"""The settings of a survey."""

from __future__ import annotations

from dataclasses import dataclass, field
from pathlib import Path

from thinwire.errors import InputError
from thinwire.planner.bench import read_card
from thinwire.planner.measure.host import with_timeout
from thinwire.planner.measure.links import WireLimits
from thinwire.planner.measure.results import Computing, Kernel, spread_of
from thinwire.planner.measure.steps import Subject, model_subject, step_subject, task_subject
from thinwire.planner.workload import model_of


@dataclass(frozen=True, kw_only=True)
class Request:
    """What to measure. Times are in seconds.

    Args:
        model: a name that `thinwire model` knows, or `module:function`.
        task: timed if no model is given.
        data: where the task's data are.
        batch: samples per step.
        threads: of torch; 0 divides a machine's cores among its ranks, as a run does.
        interface: a name or address; by default the one that leads to the master.
        deadline: to wait for absent ranks.
        compute: for timing steps.
        kernels: for timing memory and codecs, and as long again for single layers.
        compute_limit: after which a rank that still computes is dropped.
        wire: limits for each pair.
        crowd: for the all-to-all test.
        patience: to wait for a busy machine to become idle, and measure it again.
        slack: added to each limit.
        refusal: why rank 0 can't save the results. It then stops all ranks at once.
        card: a `thinwire bench` card to read instead of timing; `model` selects its row.
        quick: the doctor's survey, of pairs and a few steps only. Threads stay as they are, and
            `model` names a function that returns a model and its training step.
    """

    model: str = ""
    task: str = "digits"
    data: str | None = None
    batch: int = 32
    threads: int = 0
    interface: str | None = None
    deadline: float = 60.0
    compute: float = 8.0
    kernels: float = 4.0
    compute_limit: float = 240.0
    wire: WireLimits = field(default_factory=WireLimits)
    crowd: float = 3.0
    patience: float = 40.0
    slack: float = 5.0
    refusal: str = ""
    card: Path | None = None
    quick: bool = False

    @property
    def subject(self) -> str:
        """The name of what is timed."""
        return str(self.card or self.model or model_of(self.task))

    def load(self) -> Subject | Computing:
        """What is timed, or a card's figures. Raises InputError if it can't be loaded."""
        if self.card is not None:
            return _from_card(self.card, self.model)
        if not self.quick:
            return self._load_subject()
        try:
            return with_timeout(self._load_subject, self.compute_limit)
        except TimeoutError as error:
            raise InputError(f"loading {self.subject}: {error}") from None

    def _load_subject(self) -> Subject:
        if self.model:
            return (step_subject if self.quick else model_subject)(self.model, self.batch)
        return task_subject(self.task, self.data, self.batch, self.quick)

    @property
    def pair_limit(self) -> float:
        """Seconds for a pair, with slack."""
        return self.wire.pair + self.slack


def _from_card(path: Path, network: str = "") -> Computing:
    """Speed and power from a card's first training step with `network` (or ResNet) in its label."""
    card, wanted = read_card(path), network or "ResNet"
    rows = [row for row in card.rows if row.kind == "model" and row.times and row.flops]
    if not rows or not card.bandwidth:
        raise InputError(
            f"--card {path}: it needs a training step and the rate of the memory: measure them "
            "with `thinwire bench --only model,memory --json FILE`"
        )
    row = next((row for row in rows if wanted.lower() in row.label.lower()), None)
    if row is None:
        labels = "; ".join(each.label for each in rows)
        raise InputError(f"--card {path}: no row {wanted!r}; give --model one of: {labels}")
    idle, busy = card.idle_watts, row.watts
    return Computing(
        model=row.label,
        batch=row.samples,
        flops=row.flops,
        total=spread_of(row.times),
        memory=Kernel(nbytes=card.bandwidth, seconds=spread_of([1.0])),
        card="; ".join([f"{path.name} ({card.device})", *row.notes]),
        # More power at rest than in training means that something else ran.
        power=(idle, busy) if idle and busy and idle <= busy else None,
    )
