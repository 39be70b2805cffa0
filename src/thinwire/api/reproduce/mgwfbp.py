"""MG-WFBP: iteration times of three schedules, four models, two precisions, two networks.

The figures were measured on two clusters of V100s. They are from the authors' scripts
(HKBU-HPML/MG-WFBP and the plotting script of its extended version), in seconds of one iteration.
"""

from __future__ import annotations

import statistics
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace
from functools import cache
from typing import ClassVar

from thinwire.api.reproduce._fitting import error_lines, percent_off
from thinwire.api.reproduce._method_bed import step_time
from thinwire.api.reproduce.base import result_of
from thinwire.api.reproduce.bench import Network
from thinwire.api.reproduce.line import Line, Result, resting_on
from thinwire.methods import WFBP, Paper
from thinwire.models import published_table
from thinwire.schedule import (
    Cost,
    Groups,
    Load,
    fused,
    load_of,
    merged,
    per_tensor,
    simulate,
    whole,
)
from thinwire.units import format_rate

WORKERS = 16
"""Not said beside the figures; the other published start-ups are for 2 to 8 workers."""

NETWORKS: dict[str, dict[int, tuple[float, float]]] = {
    "10 GbE": {8: (5.2303e-4, 8.5707e-10), 16: (9.0810e-4, 7.3957e-10)},
    "56 Gbit/s InfiniBand": {8: (9.7537e-5, 3.0568e-10), 16: (2.3584e-4, 4.0595e-10)},
}
"""Start-up and seconds a byte of an all-reduce by number of workers, as the authors measured them
with messages of up to 2 MB."""

SCHEDULES = ("WFBP", "one message", "MG-WFBP")


@dataclass(frozen=True, kw_only=True)
class Case:
    """One model with one precision on one network.

    Args:
        model: as in `thinwire.models`.
        title: as published.
        itemsize: bytes of a gradient's element.
        network: of `NETWORKS`.
        compute: seconds of forward and backward.
        seconds: of an iteration, by `SCHEDULES`.
    """

    model: str
    title: str
    itemsize: int
    network: str
    compute: float
    seconds: tuple[float, float, float]

    @property
    def precision(self) -> str:
        """In words."""
        return "FP32" if self.itemsize == 4 else "FP16"


_TEN, _FAST = NETWORKS

_ROWS = (
    ("resnet152", "ResNet-152", 4, 0.883118, (1.23344, 1.36015, 1.12611),
     (1.08207, 1.14350, 1.08926)),
    ("resnet152", "ResNet-152", 2, 0.388588, (0.75714, 0.63633, 0.62970),
     (0.53105, 0.51822, 0.48627)),
    ("inception-v4", "Inception-v4", 4, 0.610822, (0.94373, 0.89998, 0.78058),
     (0.76736, 0.74623, 0.66134)),
    ("inception-v4", "Inception-v4", 2, 0.279731, (0.59102, 0.47712, 0.42318),
     (0.43017, 0.37320, 0.36382)),
    ("densenet161", "DenseNet-161", 4, 0.477655, (0.83239, 0.68258, 0.62801),
     (0.60190, 0.59681, 0.52739)),
    ("densenet161", "DenseNet-161", 2, 0.253019, (0.61491, 0.39936, 0.36042),
     (0.40001, 0.32996, 0.32105)),
    ("densenet201", "DenseNet-201", 4, 0.360877, (0.76360, 0.51283, 0.45660),
     (0.51238, 0.43779, 0.40594)),
    ("densenet201", "DenseNet-201", 2, 0.215182, (0.61420, 0.40646, 0.36181),
     (0.39771, 0.35440, 0.33132)),
)  # fmt: skip

CASES = tuple(
    Case(model=model, title=title, itemsize=itemsize, network=network, compute=compute,
         seconds=seconds)
    for model, title, itemsize, compute, slow, fast in _ROWS
    for network, seconds in ((_TEN, slow), (_FAST, fast))
)  # fmt: skip


_FITTED = "resnet152"
_WANTED_ERROR = 15.0  # percent, median over the cells that are predicted
_FORWARD = 1 / 3  # of computing; only totals were published
_MERGED = SCHEDULES.index("MG-WFBP")
_SIMULATED = 4  # workers; sixteen would take minutes
_LATENCY = NETWORKS[_TEN][WORKERS][0] / (2 * (_SIMULATED - 1))


@dataclass(frozen=True)
class MGWFBPPaper:
    """The authors' start-ups and rates, computing times by our model tables, three schedules.

    Example:
        >>> MGWFBPPaper().name
        'mgwfbp'
    """

    name: ClassVar[str] = "mgwfbp"
    title: ClassVar[str] = "MG-WFBP: merged gradients on 10 GbE and InfiniBand, four models"
    paper: ClassVar[Paper] = Paper(
        authors="Shi, Chu and Li",
        title="MG-WFBP: Efficient Data Communication for Distributed Synchronous SGD Algorithms",
        venue="IEEE INFOCOM",
        year=2019,
        url="https://arxiv.org/abs/1811.11141",
    )

    def run(self) -> Result:
        """See `Reproduction`."""
        host = fit_host(_FITTED)
        cells = list(_cells(host))
        lines = (*_simulated(), *cells, *resting_on("formula", _errors(cells)), *_gains(host))
        summary = (
            f"On {_SIMULATED} simulated machines, merging makes ResNet-50 {lines[0].ours:.2f} "
            f"times as fast as a message for each tensor, and {lines[1].ours:.2f} times as fast "
            "as one message."
        )
        return replace(result_of(self, lines, _notes(host)), summary=summary)


@cache
def iteration(case: Case, schedule: str, host: float, workers: int = WORKERS) -> float:
    """Seconds of an iteration: computing, what the schedule leaves exposed, and `host` seconds for
    each byte of the gradient."""
    load, cost = _load(case), _cost(case, workers)
    line = simulate(load, fused(load, _groups(load, cost, schedule)), [cost])
    return line.step + host * sum(load.nbytes)


def fit_host(model: str) -> float:
    """Seconds a byte that a model's four iterations with one message took beside computing and that
    message: their mean."""
    found = []
    for case in CASES:
        if case.model == model:
            exact = iteration(case, "one message", 0.0)
            published = case.seconds[SCHEDULES.index("one message")]
            found.append((published - exact) / sum(_load(case).nbytes))
    return statistics.mean(found)


@cache
def _load(case: Case) -> Load:
    forward = _FORWARD * case.compute
    return load_of(published_table(case.model), forward, case.compute - forward, case.itemsize)


def _cost(case: Case, workers: int = WORKERS) -> Cost:
    startup, per_byte = NETWORKS[case.network][workers]
    return Cost(startup=startup, per_byte=per_byte)


def _groups(load: Load, cost: Cost, schedule: str) -> Groups:
    if schedule == "WFBP":
        return per_tensor(load.order)
    if schedule == "one message":
        return whole(load.order)
    return merged(load.order, load.ready, load.nbytes, cost.startup, cost.per_byte)


def _cells(host: float) -> Iterator[Line]:
    for case in sorted(CASES, key=lambda c: (c.network, -c.itemsize)):
        for schedule, published in zip(SCHEDULES, case.seconds, strict=True):
            yield Line(
                section=f"Iteration on {case.network}, {case.precision}",
                name=f"{case.title}, {schedule}",
                published=published,
                ours=iteration(case, schedule, host),
                unit="s",
                kind="fitted" if case.model == _FITTED else "predicted",
                series=schedule,
            )


def _errors(cells: Sequence[Line]) -> Iterator[Line]:
    section = "How far predicted iterations are from the published"
    yield from error_lines(cells, section, _WANTED_ERROR, lambda line: line.series)
    for title, workers in (
        ("nothing fitted", WORKERS),
        ("start-ups and rates published for 8 workers, nothing fitted", 8),
    ):
        yield Line(section=section, name=f"median of all cells, {title}",
                   ours=_median(0.0, workers), unit="%", kind="beside")  # fmt: skip
    for case in CASES[4::4]:
        median = _median(fit_host(case.model), WORKERS, case.model)
        yield Line(section=section, name=f"median of the others, fitted on {case.title} instead",
                   ours=median, unit="%", kind="beside")  # fmt: skip


def _median(host: float, workers: int, without: str = "") -> float:
    return statistics.median(
        percent_off(iteration(case, schedule, host, workers), published)
        for case in CASES
        if case.model != without
        for schedule, published in zip(SCHEDULES, case.seconds, strict=True)
    )


def _gains(host: float) -> Iterator[Line]:
    for index, other in enumerate(SCHEDULES[:_MERGED]):
        for case in CASES:
            ours = iteration(case, other, host) / iteration(case, "MG-WFBP", host)
            yield Line(
                section=f"MG-WFBP's speed-up over {other}",
                name=f"{case.title}, {case.network}, {case.precision}",
                published=case.seconds[index] / case.seconds[_MERGED],
                ours=ours,
                unit="×",
                kind="fitted" if case.model == _FITTED else "predicted",
                series=case.precision,
            )
    yield Line(
        section="Who is fastest",
        name=f"of {len(CASES)} cases, those in which MG-WFBP is no slower than either",
        published=float(sum(case.seconds[_MERGED] == min(case.seconds) for case in CASES)),
        ours=float(sum(_wins(case, host) for case in CASES)),
        kind="beside",
        note="holds by a proof for any times and sizes, see `thinwire.schedule.merged`",
    )


def _wins(case: Case, host: float) -> bool:
    times = [iteration(case, schedule, host) for schedule in SCHEDULES]
    return times[_MERGED] <= min(times) * (1 + 1e-12)


def _simulated(model: str = "resnet50", computing: float = 0.25) -> Iterator[Line]:
    """The shipped method, with one message under way at a time as in the paper."""
    network = Network(latency=_LATENCY, rate=1.25e9)
    methods = WFBP(at_once=1), WFBP(groups="one"), WFBP(groups="merged", at_once=1)
    *others, ours = (step_time(each, model, computing, network, _SIMULATED) for each in methods)
    for name, other in zip(SCHEDULES, others, strict=False):
        yield Line(section=f"Speed-up of the shipped wfbp:groups=merged, {model} on 10 GbE",
                   name=f"over {name}", ours=other / ours, unit="×", kind="claim", at_least=1.01,
                   basis="simulated")  # fmt: skip


def _notes(host: float) -> tuple[str, ...]:
    _, per_byte = NETWORKS["10 GbE"][WORKERS]
    carried = 2 * (WORKERS - 1) / WORKERS / per_byte
    return (
        f"Fitted: {1e9 * host:.2f} ns for each byte of the gradient beside the network and not "
        "hidden by computing (copies, casts, the update), the mean of ResNet-152's four "
        "iterations with one message. All twelve of its cells count as fitted.",
        "Given, as published: the time of computing, and start-up and seconds a byte of an "
        f"all-reduce of {WORKERS} workers. That there were {WORKERS} isn't said beside the "
        "measurements.",
        "Assumed: a third of computing is forward; backward is divided by operations, as counted "
        "by thinwire's model tables. Half precision halves the bytes and not the start-ups.",
        f"The published {1e9 * per_byte:.2f} ns a byte for 10 GbE mean {format_rate(carried)} on "
        "a ring's line, more than such a line carries: they were measured with small messages. "
        "What the iterations took beyond them is in the fitted constant, the network's part "
        "included.",
        f"The shipped method is simulated on {_SIMULATED} workers, with 0.25 s of computing and a "
        "latency that gives their ring the published start-up.",
    )
