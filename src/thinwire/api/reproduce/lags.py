"""LAGS: iterations with 16 workers on 1 Gbit/s, and the shipped method beside them.

Each machine has one P102-100. Breakdowns, constants and bounds are from the authors' scripts
(HKBU-HPML/OMGS-SGD, which serves LAGS and OMGS-SGD both, and their plotting script). The dense
iterations agree with the gains of the paper's table and were not found elsewhere. Times are seconds
of an iteration.
"""

from __future__ import annotations

import math
from collections.abc import Iterator
from dataclasses import dataclass
from functools import cache
from typing import ClassVar

from thinwire.api.reproduce._fitting import bisect
from thinwire.api.reproduce._method_bed import (
    digits_note,
    learns_like_dense,
    step_time,
    train_digits,
)
from thinwire.api.reproduce.base import result_of
from thinwire.api.reproduce.bench import Network
from thinwire.api.reproduce.line import Line, Result, resting_on
from thinwire.methods import LAGS, SSGD, Paper, TopK
from thinwire.models import published_table
from thinwire.schedule import (
    Cost,
    Load,
    load_of,
    simulate,
    sizes,
    sparse_merged,
    sparsified,
    whole,
)
from thinwire.units import format_rate, format_time

WORKERS = 16

SELECT = 2.18896957e-10
"""Seconds s in s·n·log2 n, for choosing from n elements."""

RING = (0.436e-3, 1 / 9e-9)
"""Latency and bytes per second between two machines, 1 Gbit/s."""


@dataclass(frozen=True, kw_only=True)
class Model:
    """What was published of one model.

    Args:
        title: as published.
        table: its name in `thinwire.models`.
        density: share of the entries kept.
        forward: seconds.
        backward: seconds.
        select: seconds of choosing from the whole gradient.
        exchange: seconds that top-k of the whole model (SLGS) takes beside computing and choosing.
        layers: seconds of an iteration of LAGS.
        gather: start-up of an all-gather and seconds a gathered byte.
        dense: seconds of a dense iteration; None where it wasn't published.
        over_dense: printed gain of LAGS.
        over_whole: printed gain of LAGS.
        bound: printed bound of the gain of pipelining.
    """

    title: str
    table: str
    density: float
    forward: float
    backward: float
    select: float
    exchange: float
    layers: float
    gather: tuple[float, float]
    dense: float | None = None
    over_dense: float | None = None
    over_whole: float | None = None
    bound: float | None = None

    @property
    def whole(self) -> float:
        """Seconds of an iteration of top-k of the whole model (SLGS)."""
        return self.forward + self.backward + self.select + self.exchange


_SMALL, _LATER = (1.1e-2, 1.7e-8), (1.7e-3, 1.7e-8)
"""The scripts' line for 16 workers, and the later one for ImageNet's models."""

MODELS = (
    Model(title="VGG-16", table="vgg16-cifar", density=0.001, forward=0.021, backward=0.0313,
          select=0.0767, exchange=0.207, layers=0.021 + 0.0313 + 0.0737 + 0.205, gather=_SMALL),
    Model(title="ResNet-50", table="resnet50", density=0.001, forward=0.09, backward=0.12,
          select=0.1376, exchange=0.3185, layers=0.09 + 0.12 + 0.1321 + 0.165, gather=_LATER,
          dense=1.45, over_dense=2.86, over_whole=1.31, bound=1.52),
    Model(title="Inception-v4", table="inception-v4", density=0.001, forward=0.305,
          backward=0.524, select=0.2368, exchange=0.5357,
          layers=0.305 + 0.524 + 0.22 + 0.19409, gather=_LATER,
          dense=3.85, over_dense=3.08, over_whole=1.28, bound=1.29),
    Model(title="LSTM-PTB", table="lstm-ptb", density=0.004, forward=0.076, backward=0.13089,
          select=0.37548, exchange=0.437, layers=0.076 + 0.13089 + 0.33875 + 0.3705,
          gather=_SMALL, dense=7.80, over_dense=8.52, over_whole=1.11, bound=1.28),
)  # fmt: skip


_FITTED = next(model for model in MODELS if model.title == "ResNet-50")
_NEAR = 0.1  # of an iteration
_ENTRY = 8
_HALVINGS = 30


@dataclass(frozen=True)
class LAGSPaper:
    """The authors' cost model and constants, and three of ours, fitted on ResNet-50.

    Example:
        >>> LAGSPaper().name
        'lags'
    """

    name: ClassVar[str] = "lags"
    title: ClassVar[str] = "LAGS-SGD: 16 machines, 1 Gbit/s Ethernet, four models"
    paper: ClassVar[Paper] = LAGS.paper  # pyright: ignore[reportAssignmentType] - it has one

    def run(self) -> Result:
        """See `Reproduction`."""
        constants = fit()
        lines = (
            *_trained(),
            *_simulated(_FITTED),
            *_selecting(),
            *resting_on("formula", _iterations(constants)),
            *_gains(constants),
            *_bounds(),
        )
        untested = (
            "convergence on the paper's networks; benchmarks/published/convergence.py trains one",
        )
        return result_of(self, lines, (digits_note(), *_notes(constants)), untested)


def _trained() -> Iterator[Line]:
    yield from learns_like_dense("LAGS at density 0.01", LAGS(density=0.01))
    # A run of its own, since measuring δ takes dense exchanges.
    logged = train_digits(LAGS(density=0.01, delta_every=5), epochs=3).steps
    deltas = [step.values["delta_max"] for step in logged if "delta_max" in step.values]
    yield Line(
        section="The proof's assumption: selecting errs less than chance, δ ≤ 1",
        name=f"largest δ of any tensor in {len(deltas)} steps",
        ours=max(deltas, default=0.0),
        kind="claim",
        at_least=1e-9,  # exactly 0 would mean that nothing was measured
        at_most=1.0,
        basis="trained",
    )


def _simulated(model: Model, workers: int = WORKERS) -> Iterator[Line]:
    network, computing = Network(latency=RING[0], rate=RING[1]), model.forward + model.backward
    ours, dense, top = (
        step_time(method, model.table, computing, network, workers)
        for method in (LAGS(density=model.density), SSGD(), TopK(density=model.density))
    )
    for name, other, published in (
        ("ssgd", dense, model.over_dense),
        ("topk", top, model.over_whole),
    ):
        yield Line(section=f"Speed-up of the shipped lags, {model.title} on {workers} workers",
                   name=f"over {name}", ours=other / ours, published=published, unit="×",
                   kind="claim", at_least=1.01, basis="simulated")  # fmt: skip


@dataclass(frozen=True, kw_only=True)
class Constants:
    """What was fitted on ResNet-50's iterations.

    Args:
        host: seconds for each parameter that a sparse exchange costs beside the gathers, by SLGS.
        beside: speed of an exchange while the device computes, over that alone, by LAGS.
        dense: seconds a byte of a dense exchange, by the dense iteration.
    """

    host: float
    beside: float
    dense: float


def select(numel: int) -> float:
    """Seconds of choosing from so many elements: s·n·log2 n."""
    return SELECT * numel * math.log2(numel) if numel > 1 else 0.0


def sparse_iteration(model: Model, by_layer: bool, host: float, beside: float) -> float:
    """Seconds of an iteration: entries of the whole model in one message, or tensors merged by the
    authors' rule (OMGS) and sent during backward."""
    load, numel = _load(model)
    cost = _exchange(model, host, beside)
    groups = whole(load.order)
    if by_layer:
        groups = sparse_merged(
            load.order, load.ready, numel, model.density, select, lambda k: cost(_ENTRY * k)
        )
    kept = [max(1, int(model.density * n)) for n in sizes(groups, numel)]
    slower, plan = sparsified(load, groups, kept, select)
    return simulate(slower, plan, [cost]).step


def dense_iteration(model: Model, per_byte: float) -> float:
    """Seconds of an iteration with one dense message after backward."""
    load, _ = _load(model)
    return load.computing + per_byte * sum(load.nbytes)


def fit() -> Constants:
    """The constants, each from one published iteration of ResNet-50."""
    load, numel = _load(_FITTED)
    assert _FITTED.dense is not None
    host = (_FITTED.whole - sparse_iteration(_FITTED, False, 0.0, 1.0)) / sum(numel)
    beside = bisect(
        lambda x: sparse_iteration(_FITTED, True, host, x) > _FITTED.layers, 0.05, 1.0, _HALVINGS
    )
    dense = (_FITTED.dense - load.computing) / sum(load.nbytes)
    return Constants(host=host, beside=beside, dense=dense)


@cache
def _load(model: Model) -> tuple[Load, tuple[int, ...]]:
    load = load_of(published_table(model.table), model.forward, model.backward)
    return load, tuple(size // 4 for size in load.nbytes)


def _exchange(model: Model, host: float, beside: float) -> Cost:
    """Two all-gathers, of values and of indices, 4 bytes an entry each; the host's work for an
    entry is that for the parameters it was chosen from."""
    startup, per_byte = model.gather
    for_entry = 2 * per_byte * 4 * WORKERS + host / model.density
    return Cost(startup=2 * startup, per_byte=for_entry / _ENTRY, beside=beside)


def _selecting() -> Iterator[Line]:
    for model in MODELS:
        _, numel = _load(model)
        yield Line(section="Choosing from the whole gradient: s·n·log2 n", name=model.title,
                   published=model.select, ours=select(sum(numel)), unit="s", kind="beside",
                   series="choosing")  # fmt: skip


def _iterations(c: Constants) -> Iterator[Line]:
    section = f"Iteration with {WORKERS} workers"
    for model in MODELS:
        fitted = model is _FITTED
        times = {
            "top-k of all (SLGS)": (model.whole, sparse_iteration(model, False, c.host, c.beside)),
            "LAGS": (model.layers, sparse_iteration(model, True, c.host, c.beside)),
        }
        if model.dense is not None:
            times["dense"] = model.dense, dense_iteration(model, c.dense)
        for name, (published, ours) in times.items():
            yield Line(
                section=section,
                name=f"{model.title}, {name}",
                published=published,
                ours=ours,
                unit="s",
                kind="fitted" if fitted else "predicted",
                tolerance=None if fitted else _NEAR,
                series=name,
                note=_why_far(model, name, ours / published, c),
            )


def _why_far(model: Model, name: str, ratio: float, c: Constants) -> str:
    if model is _FITTED or abs(ratio - 1) <= _NEAR:
        return ""
    if name == "dense":
        assert model.dense is not None
        load, _ = _load(model)
        needed = (model.dense - load.computing) / sum(load.nbytes)
        return (
            f"its published iteration needs {_ring_rate(needed)} on a ring's line, ResNet-50's "
            f"{_ring_rate(c.dense)}: no one rate gives both"
        )
    wire = _exchange(model, 0.0, 1.0)(_ENTRY * int(model.density * sum(_load(model)[1])))
    return (
        f"all that its published top-k leaves for exchange is {format_time(model.exchange)}, and "
        f"the published cost of its gathers alone is {format_time(wire)}"
    )


def _ring_rate(per_byte: float) -> str:
    return format_rate(2 * (WORKERS - 1) / WORKERS / per_byte)


def _gains(c: Constants) -> Iterator[Line]:
    for model in MODELS:
        ours = sparse_iteration(model, True, c.host, c.beside)
        for name, published, other in (
            ("dense", model.over_dense, dense_iteration(model, c.dense)),
            ("SLGS", model.over_whole, sparse_iteration(model, False, c.host, c.beside)),
        ):
            if published is not None:
                yield Line(section="Speed-up of LAGS", name=f"{model.title}, over {name}",
                           published=published, ours=other / ours, unit="×",
                           kind="fitted" if model is _FITTED else "beside",
                           series=f"over {name}")  # fmt: skip


def _bounds() -> Iterator[Line]:
    """(forward + backward + c) / (forward + max(backward, c)), for two values of c."""
    section = "Highest speed-up by pipelining, S_max"
    for model in MODELS:
        if model.bound is None:
            continue
        yield Line(section=section, name=f"{model.title}, choosing taken for exchange",
                   published=model.bound, ours=_bound(model, model.select), unit="×",
                   kind="beside", series="choosing")  # fmt: skip
        ours = _bound(model, model.exchange)
        over = model.over_whole is not None and model.over_whole > ours
        yield Line(section=section, name=f"{model.title}, exchange", published=model.over_whole,
                   ours=ours, unit="×", kind="beside",
                   note=_ABOVE if over else "published: the speed-up over SLGS")  # fmt: skip


_ABOVE = "published: the speed-up over SLGS, which is above what the formula allows"


def _bound(model: Model, exchange: float) -> float:
    shorter = min(model.backward, exchange)
    ratio = exchange / model.backward
    return 1 + 1 / (model.forward / shorter + max(ratio, 1 / ratio))


def _notes(c: Constants) -> tuple[str, ...]:
    return (
        f"Fitted, all on ResNet-50: {1e9 * c.host:.2f} ns for each parameter that a sparse "
        f"exchange costs beside its gathers, by its SLGS; {c.beside:.2f} of an exchange's speed "
        f"while the device computes, by its LAGS; {1e9 * c.dense:.2f} ns a byte of a dense "
        "exchange, by its dense iteration. Which constants there are was found with the table in "
        "view.",
        "Given, as published: times of forward and backward, the costs of choosing and gathering, "
        "densities. For 16 workers the scripts have two start-ups of a gather, 11 ms and later "
        "1.7 ms for ImageNet's models; each model has its own.",
        "Assumed: backward is divided by operations, as counted by thinwire's model tables. LAGS "
        "merges tensors by OMGS-SGD's rule, as in the authors' runs, with one density for all.",
        "The shipped methods run on the authors' network with their computing time. They select "
        "at 300 GB/s, far faster than the authors' code, so there is less for LAGS to hide.",
        f"ResNet-50's published dense iteration, {_FITTED.dense} s, would need "
        f"{_ring_rate(c.dense)} on the lines of a ring without overlap: more than 1 Gbit/s.",
        "The printed S_max comes out when the formula is given the time of choosing in place of "
        "that of exchange; both are shown.",
    )
