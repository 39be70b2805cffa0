"""The lossless survey: seven methods, three models, three networks, 4 to 32 GPUs.

The figures are from the authors' benchmark repository (HKBU-HPML/ddl-benchmarks, results of 29 May
2020): samples per second of all GPUs together. Machines have four GPUs each; parameter servers are
as many other machines as workers' machines.

An all-reduce of n bytes on P GPUs takes a + (h + 2(P-1)/P·β)·n on one channel: β is 1 / the rate of
the slower of the bus inside a machine and, from two machines on, of the network; a is as published.
A parameter server's message passes the bus of its machine as an all-reduce of four GPUs does, then
the machine's line there and back, both of which the line carries one after the other.
"""

from __future__ import annotations

import dataclasses
import math
import statistics
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from functools import cache
from itertools import combinations, pairwise
from typing import ClassVar, TypeAlias

from thinwire.api.reproduce._fitting import bisect, error_lines, median_line, percent_off
from thinwire.api.reproduce._method_bed import step_time, train_digits
from thinwire.api.reproduce.base import result_of
from thinwire.api.reproduce.bench import Network
from thinwire.api.reproduce.line import Kind, Line, Result, resting_on
from thinwire.methods import SSGD, WFBP, ByteScheduler, Method, Paper, ParameterServer
from thinwire.models import published_table
from thinwire.schedule import (
    BYTEPS_PARTITION,
    Cost,
    Load,
    Plan,
    behind_barrier,
    fused,
    load_of,
    merged,
    partitioned,
    per_tensor,
    prioritised,
    simulate,
    whole,
)
from thinwire.units import format_rate, format_time

WORKERS = (4, 8, 16, 32)
PER_NODE = 4
"""GPUs of a machine."""

ALL_REDUCE = ("BSP-A2A", "WFBP-A2A", "MG-WFBP", "ByteScheduler-A2A")
SERVERS = ("BSP-PS", "WFBP-PS", "ByteScheduler-PS")
METHODS = ALL_REDUCE + SERVERS

SHIPPED: dict[str, Method] = {
    "BSP-A2A": SSGD(),
    "WFBP-A2A": WFBP(),
    "MG-WFBP": WFBP(groups="merged"),
    "ByteScheduler-A2A": ByteScheduler(),
    "BSP-PS": ParameterServer(shards=0),
    "WFBP-PS": WFBP(via="servers"),
    "ByteScheduler-PS": ByteScheduler(via="servers"),
}
"""The seven as thinwire trains with them. Its servers are on the workers' machines."""

RDMA, TEN, TCP = "100 Gbit/s RDMA", "10 GbE", "100 Gbit/s TCP/IP"
NETWORKS = (RDMA, TEN, TCP)

STARTUPS = {4: 4.2043e-5, 8: 9.7537e-5, 16: 2.3584e-4, 32: 4.0632e-4}
"""Start-ups of an all-reduce, published for 56 Gbit/s InfiniBand, by number of GPUs."""

STARTUPS_TEN = {4: 4.2043e-5, 8: 5.2303e-4, 16: 9.0810e-4, 32: 1.34764e-3}
"""The same for 10 GbE."""


@dataclass(frozen=True, kw_only=True)
class Model:
    """One of the three models.

    Args:
        title: as published.
        table: its name in `thinwire.models`.
        batch: samples of a GPU in one iteration.
        alone: samples per second of one GPU without communication.
    """

    title: str
    table: str
    batch: int
    alone: float

    @property
    def computing(self) -> float:
        """Seconds of an iteration without communication."""
        return self.batch / self.alone


MODELS = (
    Model(title="ResNet-50", table="resnet50", batch=64, alone=253.1),
    Model(title="BERT-Base", table="bert-base", batch=64, alone=212.8),
    Model(title="BERT-Large", table="bert-large", batch=8, alone=49.0),
)

THROUGHPUT: dict[tuple[str, str, str], tuple[float, float, float, float]] = {
    ("ResNet-50", RDMA, "BSP-A2A"): (920.28, 1821.2, 3602.9, 7126.52),
    ("ResNet-50", RDMA, "WFBP-A2A"): (1014.28, 2017.12, 3946.06, 7326.56),
    ("ResNet-50", RDMA, "MG-WFBP"): (1003.9, 2001.72, 3987.4, 7876.46),
    ("ResNet-50", RDMA, "ByteScheduler-A2A"): (653.8, 1257.66, 2529.14, 4766.38),
    ("ResNet-50", RDMA, "BSP-PS"): (862.96, 1694.9, 3353.23, 6587.63),
    ("ResNet-50", RDMA, "WFBP-PS"): (1010.8, 2008.09, 3988.67, 7977.79),
    ("ResNet-50", RDMA, "ByteScheduler-PS"): (1015.82, 2018.39, 4013.88, 7999.83),
    ("ResNet-50", TEN, "BSP-A2A"): (925.0, 1282.3, 2485.1, 4920.8),
    ("ResNet-50", TEN, "WFBP-A2A"): (1015.4, 1795.7, 3146.8, 5113.2),
    ("ResNet-50", TEN, "MG-WFBP"): (1003.2, 1980.6, 3785.0, 6883.6),
    ("ResNet-50", TEN, "ByteScheduler-A2A"): (658.1, 1319.1, 2701.5, 4754.3),
    ("ResNet-50", TEN, "BSP-PS"): (866.3, 1194.4, 2361.3, 4376.6),
    ("ResNet-50", TEN, "WFBP-PS"): (1017.3, 2021.4, 3812.0, 6945.4),
    ("ResNet-50", TEN, "ByteScheduler-PS"): (1018.4, 2025.6, 3815.6, 6889.0),
    ("ResNet-50", TCP, "BSP-A2A"): (926.0, 1601.4, 3087.2, 5744.8),
    ("ResNet-50", TCP, "WFBP-A2A"): (1015.1, 1985.7, 3650.7, 6141.4),
    ("ResNet-50", TCP, "MG-WFBP"): (1002.7, 1990.7, 3946.0, 7540.9),
    ("ResNet-50", TCP, "ByteScheduler-A2A"): (728.5, 1344.3, 2687.7, 5104.1),
    ("ResNet-50", TCP, "BSP-PS"): (864.1, 1191.7, 2353.2, 4356.0),
    ("ResNet-50", TCP, "WFBP-PS"): (1014.8, 2002.1, 3811.4, 6933.7),
    ("ResNet-50", TCP, "ByteScheduler-PS"): (1015.1, 2017.7, 3996.0, 7982.2),
    ("BERT-Base", RDMA, "BSP-A2A"): (555.7, 1082.42, 2112.96, 4184.38),
    ("BERT-Base", RDMA, "WFBP-A2A"): (631.8, 1195.68, 2217.22, 4098.68),
    ("BERT-Base", RDMA, "MG-WFBP"): (660.42, 1235.04, 2515.3, 4940.08),
    ("BERT-Base", RDMA, "ByteScheduler-A2A"): (621.2, 1223.26, 2379.58, 4521.26),
    ("BERT-Base", RDMA, "BSP-PS"): (557.92, 1040.01, 2077.68, 4162.21),
    ("BERT-Base", RDMA, "WFBP-PS"): (652.78, 1203.5, 2409.28, 4899.63),
    ("BERT-Base", RDMA, "ByteScheduler-PS"): (651.74, 1239.58, 2403.04, 4783.97),
    ("BERT-Base", TEN, "BSP-A2A"): (555.5, 518.9, 984.9, 1926.6),
    ("BERT-Base", TEN, "WFBP-A2A"): (634.1, 582.3, 1069.5, 2013.4),
    ("BERT-Base", TEN, "MG-WFBP"): (659.1, 611.4, 1153.2, 1925.8),
    ("BERT-Base", TEN, "ByteScheduler-A2A"): (623.4, 624.0, 1177.4, 2259.8),
    ("BERT-Base", TEN, "BSP-PS"): (559.3, 505.4, 1022.4, 2028.0),
    ("BERT-Base", TEN, "WFBP-PS"): (653.5, 657.4, 1341.1, 2546.7),
    ("BERT-Base", TEN, "ByteScheduler-PS"): (652.6, 634.7, 1343.5, 2523.8),
    ("BERT-Base", TCP, "BSP-A2A"): (555.4, 804.6, 1504.6, 2815.7),
    ("BERT-Base", TCP, "WFBP-A2A"): (632.6, 933.2, 1671.6, 2987.5),
    ("BERT-Base", TCP, "MG-WFBP"): (658.4, 1021.4, 1880.3, 3540.8),
    ("BERT-Base", TCP, "ByteScheduler-A2A"): (620.6, 992.4, 1792.6, 3303.8),
    ("BERT-Base", TCP, "BSP-PS"): (557.2, 748.8, 1689.0, 3583.8),
    ("BERT-Base", TCP, "WFBP-PS"): (652.5, 1020.6, 2272.0, 4575.8),
    ("BERT-Base", TCP, "ByteScheduler-PS"): (652.8, 956.3, 2181.6, 4517.0),
    ("BERT-Large", RDMA, "BSP-A2A"): (53.08, 99.18, 191.64, 375.22),
    ("BERT-Large", RDMA, "WFBP-A2A"): (56.3, 101.68, 185.42, 339.82),
    ("BERT-Large", RDMA, "MG-WFBP"): (57.5, 106.78, 205.78, 400.16),
    ("BERT-Large", RDMA, "ByteScheduler-A2A"): (49.42, 91.27, 171.9, 326.4),
    ("BERT-Large", RDMA, "BSP-PS"): (51.38, 88.51, 168.22, 355.69),
    ("BERT-Large", RDMA, "WFBP-PS"): (55.3, 89.89, 175.74, 344.02),
    ("BERT-Large", RDMA, "ByteScheduler-PS"): (55.36, 85.52, 148.09, 349.93),
    ("BERT-Large", TEN, "BSP-A2A"): (53.0, 29.0, 54.3, 105.1),
    ("BERT-Large", TEN, "WFBP-A2A"): (56.0, 29.1, 53.4, 102.0),
    ("BERT-Large", TEN, "MG-WFBP"): (57.3, 30.0, 54.3, 105.0),
    ("BERT-Large", TEN, "ByteScheduler-A2A"): (51.3, 30.4, 56.0, 108.8),
    ("BERT-Large", TEN, "BSP-PS"): (51.4, 28.4, 59.2, 118.0),
    ("BERT-Large", TEN, "WFBP-PS"): (55.4, 29.8, 61.3, 118.4),
    ("BERT-Large", TEN, "ByteScheduler-PS"): (55.3, 29.3, 61.2, 116.8),
    ("BERT-Large", TCP, "BSP-A2A"): (52.9, 55.8, 103.3, 187.0),
    ("BERT-Large", TCP, "WFBP-A2A"): (56.0, 54.8, 99.0, 174.8),
    ("BERT-Large", TCP, "MG-WFBP"): (57.5, 62.0, 107.5, 191.5),
    ("BERT-Large", TCP, "ByteScheduler-A2A"): (48.9, 56.0, 99.5, 187.6),
    ("BERT-Large", TCP, "BSP-PS"): (51.5, 27.9, 59.2, 117.9),
    ("BERT-Large", TCP, "WFBP-PS"): (55.3, 29.6, 61.6, 116.7),
    ("BERT-Large", TCP, "ByteScheduler-PS"): (55.4, 50.2, 151.5, 338.1),
}
"""By model, network and method, at 4, 8, 16 and 32 GPUs."""

SPREAD: dict[tuple[str, str], float] = {
    ("ResNet-50", "BSP-A2A"): 15.78,
    ("ResNet-50", "WFBP-A2A"): 12.13,
    ("ResNet-50", "MG-WFBP"): 14.15,
    ("ResNet-50", "ByteScheduler-A2A"): 273.59,
    ("ResNet-50", "BSP-PS"): 51.39,
    ("ResNet-50", "WFBP-PS"): 30.28,
    ("ResNet-50", "ByteScheduler-PS"): 15.85,
    ("BERT-Base", "BSP-A2A"): 16.23,
    ("BERT-Base", "WFBP-A2A"): 4.94,
    ("BERT-Base", "MG-WFBP"): 6.85,
    ("BERT-Base", "ByteScheduler-A2A"): 39.68,
    ("BERT-Base", "BSP-PS"): 19.55,
    ("BERT-Base", "WFBP-PS"): 53.75,
    ("BERT-Base", "ByteScheduler-PS"): 106.85,
    ("BERT-Large", "BSP-A2A"): 1.19,
    ("BERT-Large", "WFBP-A2A"): 0.89,
    ("BERT-Large", "MG-WFBP"): 1.88,
    ("BERT-Large", "ByteScheduler-A2A"): 0.0,
    ("BERT-Large", "BSP-PS"): 8.37,
    ("BERT-Large", "WFBP-PS"): 29.9,
    ("BERT-Large", "ByteScheduler-PS"): 24.25,
}
"""Standard deviation of five tries, at 32 GPUs with RDMA."""


Key: TypeAlias = tuple[str, str, str, int]
"""Model, network, method and number of GPUs."""

Cells: TypeAlias = Mapping[Key, float]
"""Samples per second."""

FITTED_MODEL = MODELS[-1]
FITTED_ROWS = (
    (RDMA, "BSP-A2A"),
    (RDMA, "MG-WFBP"),
    (RDMA, "ByteScheduler-A2A"),
    (TCP, "BSP-A2A"),
)
"""Network and method of the rows of `FITTED_MODEL` that constants were chosen by."""

_FORWARD = 1 / 3  # of computing; only totals were published
_ELEMENT = 4
_PARTITION, _CREDIT = 4_000_000 * _ELEMENT, 16_000_000 * _ELEMENT
_HALVINGS = 24
_MOST = WORKERS[-1]
_WANTED_ERROR = 15.0  # percent, median over the cells that are predicted
_WANTED_PAIRS = 0.8
_WALL = 0.26
_EQUAL = 0.02
_TEN = Network(latency=STARTUPS_TEN[8] / (2 * (8 - 1)), rate=10e9 / 8)  # by a ring's hops
_RESNET, _BASE, _LARGE = MODELS
_ON_TEN = tuple((m.title, x) for m in (_RESNET, _LARGE) for x in ("BSP-PS", "WFBP-PS"))


@dataclass(frozen=True)
class LosslessSurvey:
    """One description of the authors' test bed, seven schedules on it.

    Example:
        >>> LosslessSurvey().name
        'lossless-survey'
    """

    name: ClassVar[str] = "lossless-survey"
    title: ClassVar[str] = "Seven lossless methods, three models, three networks, up to 32 GPUs"
    paper: ClassVar[Paper] = Paper(
        authors="Shi, Tang, Chu, Liu, Wang and Li",
        title="A Quantitative Survey of Communication Optimizations in Distributed Deep Learning",
        venue="IEEE Network",
        year=2021,
        url="https://arxiv.org/abs/2005.13247",
    )

    def run(self) -> Result:
        """See `Reproduction`."""
        constants = fit()
        ours = _simulated(constants)
        published = {
            (*key, n): value
            for key, row in THROUGHPUT.items()
            for n, value in zip(WORKERS, row, strict=True)
        }
        cells = list(_cells(ours, published))
        lines = (
            *cells,
            *_errors(cells, constants),
            *_order(ours, published),
            *_fusion(ours, published),
            *_faster_network(ours, published),
            *_wall(ours, published),
        )
        shipped = (*_lossless(), *_overlap(), *_intensity())
        return result_of(self, (*shipped, *resting_on("formula", lines)), _notes(constants))


def _lossless() -> Iterator[Line]:
    """Sums in another order differ in their last bits, and training enlarges that."""

    def loss(method: Method) -> float:
        return train_digits(method, epochs=0.6).evals[-1].loss

    (_, plain), *others = SHIPPED.items()
    expected = loss(plain)
    for name, method in others:
        yield Line(section="The shipped methods train as ssgd does: relative gap of the loss",
                   name=name, ours=abs(loss(method) / expected - 1), kind="claim", at_most=1e-5,
                   basis="trained")  # fmt: skip


def _overlap(model: Model = _RESNET) -> Iterator[Line]:
    """The finding that scheduling matters, by the shipped methods."""
    steps = {
        name: step_time(method, model.table, model.computing, _TEN, PER_NODE)
        for name, method in SHIPPED.items()
    }
    for name, seconds in steps.items():
        plain = "BSP-A2A" if name in ALL_REDUCE else "BSP-PS"
        if name != plain:
            yield Line(section=f"Speed-up of our methods by overlap, {model.title} on 10 GbE",
                       name=f"{name} over {plain}", ours=steps[plain] / seconds, unit="×",
                       kind="claim", at_least=1.01, basis="simulated")  # fmt: skip


def _intensity() -> Iterator[Line]:
    """The finding that models of low intensity scale badly, by the shipped S-SGD."""
    section, shares = "Part of ssgd's step that is computing, by model intensity, on 10 GbE", []
    for model in MODELS:
        table = published_table(model.table)
        share = model.computing / step_time(SSGD(), model.table, model.computing, _TEN, PER_NODE)
        shares.append((table.intensity * model.batch, share))
        name = f"{model.title}: intensity {table.intensity:.0f}, batch {model.batch}"
        yield Line(section=section, name=name, ours=share, kind="beside")
    least = min(b / a for (_, a), (_, b) in pairwise(sorted(shares)))
    yield Line(section=section, name="least gain from one intensity × batch to the next",
               ours=least, kind="claim", at_least=1.01, basis="simulated")  # fmt: skip


def _simulated(constants: Constants, networks: Sequence[str] = NETWORKS) -> Cells:
    return {
        (model.title, network, method, n): throughput(model, network, method, n, constants)
        for model in MODELS
        for network in networks
        for method in METHODS
        for n in WORKERS
    }


def _kind(model: str, network: str, method: str) -> Kind:
    fitted = model == FITTED_MODEL.title and (network, method) in FITTED_ROWS
    return "fitted" if fitted else "predicted"


def _cells(ours: Cells, published: Cells) -> Iterator[Line]:
    for key, value in ours.items():
        model, network, method, n = key
        yield Line(
            section=f"{model} on {network}",
            name=f"{method}, {n} GPUs",
            published=published[key],
            ours=value,
            unit="samples/s",
            kind=_kind(model, network, method),
            series=method.removesuffix("-A2A").removesuffix("-PS"),
        )


def _errors(cells: Sequence[Line], constants: Constants) -> Iterator[Line]:
    section = "How far predicted throughput is from the published"
    yield from error_lines(cells, section, _WANTED_ERROR, _method_of)
    untouched = [line for line in cells if not line.section.startswith(FITTED_MODEL.title)]
    yield median_line(section, "median of the two models on which nothing was fitted", untouched)
    usual = [line for line in cells if line.kind == "predicted" and not _probably_on_ten(line)]
    yield median_line(section, "median without the 12 cells that equal those on 10 GbE", usual)
    for name, other, network in (
        ("10 GbE, with the start-ups published for it",
         dataclasses.replace(constants, startups=STARTUPS_TEN), TEN),
        ("10 GbE, if push and pull passed beside each other",
         dataclasses.replace(constants, duplex=True), TEN),
        ("RDMA, if nothing contended for the bus",
         dataclasses.replace(constants, beside=1.0), RDMA),
    ):  # fmt: skip
        off = [
            percent_off(value, THROUGHPUT[key[:3]][WORKERS.index(key[3])])
            for key, value in _simulated(other, (network,)).items()
            if _kind(*key[:3]) == "predicted"
        ]
        yield Line(section=section, name=f"median on {name}", ours=statistics.median(off),
                   unit="%", kind="beside")  # fmt: skip


def _method_of(cell: Line) -> str:
    return cell.name.partition(",")[0]


def _probably_on_ten(line: Line) -> bool:
    """Servers under TCP/IP whose published figures from 8 GPUs on equal those on 10 GbE."""
    return any(
        line.section == f"{model} on {TCP}"
        and _method_of(line) == method
        and not line.name.endswith(f", {WORKERS[0]} GPUs")
        for model, method in _ON_TEN
    )


def _order(ours: Cells, published: Cells) -> Iterator[Line]:
    """Finding 1: who is faster than whom on 32 GPUs with RDMA."""
    ranked = sorted(METHODS, key=lambda m: -published[_RESNET.title, RDMA, m, _MOST])
    for faster, slower in pairwise(ranked):
        told, found = (
            cells[_RESNET.title, RDMA, faster, _MOST] / cells[_RESNET.title, RDMA, slower, _MOST]
            for cells in (published, ours)
        )
        near = told < 1 + _EQUAL
        yield Line(
            section=f"Order on ResNet-50, RDMA, {_MOST} GPUs: throughput of one over the next",
            name=f"{faster} over {slower}",
            published=told,
            ours=found,
            unit="×",
            kind="claim",
            tolerance=_EQUAL if near else None,
            at_least=None if near else 1.0,
            note=_slow_scheduler(slower, found),
        )
    for model in MODELS:
        pairs = list(_told_apart(model, published))
        right = [ours[a] > ours[b] for a, b in pairs]
        yield Line(
            section="Part of the pairs, told apart by twice their spread, in the published order",
            name=f"{model.title}, {len(pairs)} pairs",
            published=1.0,
            ours=sum(right) / len(right),
            kind="claim",
            at_least=_WANTED_PAIRS,
            note=_wrong_pairs(pairs, right),
        )


def _slow_scheduler(slower: str, found: float) -> str:
    if slower != "ByteScheduler-A2A" or found >= 1:
        return ""
    alone = WORKERS[0]
    step = alone * _RESNET.batch / THROUGHPUT[_RESNET.title, RDMA, slower][0]
    return (
        f"published, ByteScheduler-A2A loses {format_time(step - _RESNET.computing)} of each "
        "ResNet-50 iteration even on one machine; the cost of handing over a message, fitted on "
        "BERT-Large, explains a part of it"
    )


def _told_apart(model: Model, published: Cells) -> Iterator[tuple[Key, Key]]:
    """Pairs of cells, the published faster first."""
    for one, other in combinations(METHODS, 2):
        a, b = ((model.title, RDMA, method, _MOST) for method in (one, other))
        spread = math.hypot(SPREAD[model.title, one], SPREAD[model.title, other])
        if abs(published[a] - published[b]) > 2 * spread:
            yield (a, b) if published[a] > published[b] else (b, a)


def _wrong_pairs(pairs: Sequence[tuple[Key, Key]], right: Sequence[bool]) -> str:
    wrong = [f"{a[2]} over {b[2]}" for (a, b), yes in zip(pairs, right, strict=True) if not yes]
    return f"the other way round here: {', '.join(wrong)}" if wrong else ""


def _fusion(ours: Cells, published: Cells) -> Iterator[Line]:
    """Finding 2: many small messages lose what overlapping gains, merging gets it back."""
    for model in (_BASE, _LARGE):
        for name, over, under in (
            ("one message over WFBP", "BSP-A2A", "WFBP-A2A"),
            ("MG-WFBP over WFBP", "MG-WFBP", "WFBP-A2A"),
            ("MG-WFBP over one message", "MG-WFBP", "BSP-A2A"),
        ):
            told, found = (
                cells[model.title, RDMA, over, _MOST] / cells[model.title, RDMA, under, _MOST]
                for cells in (published, ours)
            )
            yield Line(section=f"All-reduce of the BERTs, RDMA, {_MOST} GPUs",
                       name=f"{model.title}: {name}", published=told, ours=found, unit="×",
                       kind="claim", at_least=1.0)  # fmt: skip


def _faster_network(ours: Cells, published: Cells) -> Iterator[Line]:
    """Finding 3: from 10 GbE to RDMA."""
    section = f"Speed-up of RDMA over 10 GbE, {_MOST} GPUs"
    told, found = (
        {
            model: [cells[model, RDMA, m, _MOST] / cells[model, TEN, m, _MOST] for m in METHODS]
            for model in (_RESNET.title, _LARGE.title)
        }
        for cells in (published, ours)
    )
    for model, gains in found.items():
        for method, gain, theirs in zip(METHODS, gains, told[model], strict=True):
            yield Line(section=section, name=f"{model}, {method}", published=theirs, ours=gain,
                       unit="×", series=model)  # fmt: skip
    yield Line(
        section=section,
        name="least speed-up of BERT-Large over the largest of ResNet-50",
        published=min(told[_LARGE.title]) / max(told[_RESNET.title]),
        ours=min(found[_LARGE.title]) / max(found[_RESNET.title]),
        unit="×",
        kind="claim",
        at_least=1.0,
    )


def _wall(ours: Cells, published: Cells) -> Iterator[Line]:
    """Finding 4: BERT-Large."""
    section = "BERT-Large with RDMA: throughput over that of as many GPUs alone"

    def efficiency(cells: Cells, method: str, n: int) -> float:
        return cells[_LARGE.title, RDMA, method, n] / n / _LARGE.alone

    for n in (WORKERS[0], _MOST):
        for method in METHODS:
            yield Line(
                section=section,
                name=f"{method}, {n} GPUs",
                published=efficiency(published, method, n),
                ours=efficiency(ours, method, n),
                kind=_kind(_LARGE.title, RDMA, method),
            )
    best = max(METHODS, key=lambda method: efficiency(ours, method, _MOST))
    yield Line(
        section=section,
        name=f"the best of the seven, {_MOST} GPUs",
        published=max(efficiency(published, method, _MOST) for method in METHODS),
        ours=efficiency(ours, best, _MOST),
        kind="claim",
        at_most=_WALL,
        note=f"{best} here; published, the servers' iterations with RDMA take longer than their "
        "slowest stage here, and their spread is up to 9 %",
    )


def _notes(c: Constants) -> tuple[str, ...]:
    return (
        f"The shipped methods train the digits for 13 steps, and are simulated on {PER_NODE} "
        "machines with one GPU each. All other lines come from a model of the schedules.",
        f"Fitted, all on BERT-Large: {1e9 * c.host:.3f} ns a byte of copying, and "
        f"{c.bus / 1e9:.2f} GB/s of the bus inside a machine, from its BSP-A2A with RDMA; "
        f"{format_rate(c.tcp)} of 100 Gbit/s under TCP/IP, from its BSP-A2A there; messages that "
        f"pass a bus beside computing at {c.beside:.2f} of their speed, from its MG-WFBP with "
        f"RDMA; {1e6 * c.hand_over:.0f} µs that ByteScheduler adds to each start-up of an "
        f"all-reduce, from its row with RDMA. {len(FITTED_ROWS) * len(WORKERS)} cells count as "
        "fitted. Which constants there are was found with the whole table in view.",
        "Given: throughput of one GPU; start-ups of all-reduce as published for InfiniBand, taken "
        "for all three networks (the larger ones published for 10 GbE are tried beside); lines of "
        "10 and 100 Gbit/s as sold; four GPUs a machine, as many servers' machines as workers'; "
        "sizes of partitions and credits from the authors' scripts. BSP-PS sends one unparted "
        "message.",
        "Assumed: a third of computing is forward, backward is divided by operations as counted by "
        "thinwire's model tables; a server's line carries push and pull one after the other, as "
        "the published iterations on 10 GbE suggest; ByteScheduler-PS is WFBP-PS with priorities "
        "at the servers, and its workers wait for everything before the next forward pass.",
        "Published servers under TCP/IP are as fast as on 10 GbE for ResNet-50 and BERT-Large, "
        "BSP-PS and WFBP-PS from 8 GPUs on: probably their traffic still went that way. These 12 "
        "cells are predicted as what they are called, and count.",
    )


@dataclass(frozen=True, kw_only=True)
class Constants:
    """The test bed. The first five are fitted, all on rows of BERT-Large.

    Args:
        host: h, seconds a byte; with `bus` from BSP-A2A with RDMA, by least squares.
        bus: bytes per second inside a machine.
        tcp: bytes per second of 100 Gbit/s under TCP/IP; from BSP-A2A there, from 8 GPUs on.
        beside: share of its speed that the bus keeps while a GPU computes; from MG-WFBP with RDMA.
        hand_over: seconds that ByteScheduler adds to each start-up; from its A2A row with RDMA.
        startups: of an all-reduce, by number of GPUs.
        duplex: whether push and pull pass beside each other.
    """

    host: float
    bus: float
    tcp: float
    beside: float = 1.0
    hand_over: float = 0.0
    startups: Mapping[int, float] = dataclasses.field(default_factory=lambda: STARTUPS)
    duplex: bool = False

    def rate(self, network: str) -> float:
        """Bytes per second of a machine's line; that of the two as sold, but for TCP/IP."""
        return {RDMA: 100e9 / 8, TEN: 10e9 / 8, TCP: self.tcp}[network]


def throughput(model: Model, network: str, method: str, workers: int, c: Constants) -> float:
    """Samples per second of all GPUs."""
    load = _load(model)
    path = _path(network, method, workers, c)
    return workers * model.batch / simulate(load, _plan(load, method, path[0]), path).step


def fit() -> Constants:
    """The constants, from the published rows in `FITTED_ROWS`."""
    load, computing = _load(FITTED_MODEL), FITTED_MODEL.computing
    nbytes = sum(load.nbytes)

    def per_byte(network: str, workers: int) -> float:
        step = workers * FITTED_MODEL.batch / _published(network, "BSP-A2A", workers)
        return (step - computing - STARTUPS[workers]) / nbytes

    slope, host = statistics.linear_regression(
        [_share(n) for n in WORKERS], [per_byte(RDMA, n) for n in WORKERS]
    )
    slower = [(per_byte(TCP, n) - host) / _share(n) for n in WORKERS if n > PER_NODE]
    c = Constants(host=host, bus=1 / slope, tcp=1 / statistics.mean(slower))
    c = _solved(lambda x: dataclasses.replace(c, beside=x), "MG-WFBP", 0.05, 1.0)
    return _solved(lambda x: dataclasses.replace(c, hand_over=x), "ByteScheduler-A2A", 5e-3, 0.0)


def _solved(
    with_value: Callable[[float], Constants], method: str, slow: float, fast: float
) -> Constants:
    """The constants with which a row is right in the geometric mean over the numbers of GPUs."""

    def too_slow(value: float) -> bool:
        logs = [
            math.log(throughput(FITTED_MODEL, RDMA, method, n, with_value(value)))
            - math.log(_published(RDMA, method, n))
            for n in WORKERS
        ]
        return sum(logs) < 0

    return with_value(bisect(too_slow, slow, fast, _HALVINGS))


def _published(network: str, method: str, workers: int) -> float:
    return THROUGHPUT[FITTED_MODEL.title, network, method][WORKERS.index(workers)]


def _share(workers: int) -> float:
    return 2 * (workers - 1) / workers


@cache
def _load(model: Model) -> Load:
    forward = _FORWARD * model.computing
    return load_of(published_table(model.table), forward, model.computing - forward)


def _path(network: str, method: str, workers: int, c: Constants) -> list[Cost]:
    line = 0.0 if workers == PER_NODE else 1 / c.rate(network)
    if method in ALL_REDUCE:
        slowest = max(1 / c.bus, line)
        added = c.hand_over if method == "ByteScheduler-A2A" else 0.0
        return [
            Cost(
                startup=c.startups[workers] + added,
                per_byte=c.host + _share(workers) * slowest,
                beside=c.beside,
            )
        ]
    inside = Cost(
        startup=c.startups[PER_NODE],
        per_byte=c.host + _share(PER_NODE) / c.bus,
        beside=c.beside,
    )
    if not line:
        return [inside]
    return [inside, *([Cost(per_byte=line)] * 2 if c.duplex else [Cost(per_byte=2 * line)])]


def _plan(load: Load, method: str, cost: Cost) -> Plan:
    if method in ("BSP-A2A", "BSP-PS"):
        return fused(load, whole(load.order))
    if method == "WFBP-A2A":
        return fused(load, per_tensor(load.order))
    if method == "MG-WFBP":
        groups = merged(load.order, load.ready, load.nbytes, cost.startup, cost.per_byte)
        return fused(load, groups)
    if method == "ByteScheduler-A2A":
        return prioritised(load, _PARTITION, _CREDIT)
    if method == "WFBP-PS":
        return partitioned(load, per_tensor(load.order), BYTEPS_PARTITION)
    # The same run with the server's scheduling on: the workers still wait for everything.
    return behind_barrier(prioritised(load, BYTEPS_PARTITION, 4 * BYTEPS_PARTITION))
