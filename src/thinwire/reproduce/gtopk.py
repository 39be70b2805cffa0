"""gTop-k on 32 machines with 1 Gbit/s Ethernet: throughput, cost model, and what it can gain."""

from __future__ import annotations

import statistics
from collections.abc import Iterator
from dataclasses import dataclass
from typing import ClassVar

from thinwire._base.passes import packed_size
from thinwire.methods import GTopK, Paper
from thinwire.reproduce._gtopk_own import DEVICE, HOST, Steps, own_share, own_steps
from thinwire.reproduce._gtopk_published import (
    ALPHA_BETA,
    METHODS,
    MODELS,
    NETWORK,
    OVER_DENSE,
    OVER_TOPK,
    WORKERS,
    Model,
)
from thinwire.reproduce._gtopk_theirs import Constants, exchange_time, fit, iteration
from thinwire.reproduce.base import result_of
from thinwire.reproduce.line import Kind, Line, Result
from thinwire.units import format_rate, format_time

_MOST = WORKERS[-1]
_FITTED = MODELS[0]
_WANTED_ERROR = 15.0  # percent, median over the cells that are predicted
_WANTED_SHARE = 0.9


@dataclass(frozen=True)
class GTopKPaper:
    """The authors' test bed, simulated with our collectives; then our own methods on it.

    Example:
        >>> GTopKPaper().name
        'gtopk'
    """

    name: ClassVar[str] = "gtopk"
    title: ClassVar[str] = "gTop-k S-SGD: 32 machines, 1 Gbit/s Ethernet, five models"
    paper: ClassVar[Paper] = GTopK.paper  # pyright: ignore[reportAssignmentType] - it has one

    def run(self) -> Result:
        """See `Reproduction`."""
        constants = fit(_FITTED)
        times = {
            (model.name, method, workers): iteration(method, model, workers, constants)
            for model in MODELS
            for method in METHODS
            for workers in WORKERS
        }
        own = {model.name: own_steps(model, _MOST, DEVICE) for model in MODELS}
        throughput = list(_throughput(times))
        lines = [
            *_alpha_beta(),
            *throughput,
            *_errors(throughput),
            *_their_gains(times),
            *_bounds(own),
            *_own_gains(own),
            *_shares(own),
        ]
        return result_of(self, lines, _notes(constants))


def _kind(model: Model) -> Kind:
    return "fitted" if model is _FITTED else "predicted"


def _alpha_beta() -> Iterator[Line]:
    """The cost model's table, from simulated collectives, to the digits printed."""
    for params, workers, *printed in ALPHA_BETA:
        model = Model(name="", params=params, batch=1, alone=1.0, throughput={})
        for method, text in zip(METHODS, printed, strict=True):
            published, decimals = float(text), len(text.partition(".")[2])
            yield Line(
                section="Cost model: milliseconds of a collective on the wire alone",
                name=f"{method}, {params:,} parameters, {workers} workers",
                published=published,
                ours=1e3 * exchange_time(method, model, workers),
                unit="ms",
                tolerance=0.5 * 10.0**-decimals / published,
                series=method,
            )


def _throughput(times: dict[tuple[str, str, int], float]) -> Iterator[Line]:
    for model in MODELS:
        for method in METHODS:
            for workers, published in zip(WORKERS, model.throughput[method], strict=True):
                yield Line(
                    section=f"Throughput of the authors' system: {model.name}",
                    name=f"{method}, {workers} workers",
                    published=published,
                    ours=model.batch / times[model.name, method, workers],
                    unit="samples/s",
                    kind=_kind(model),
                    series=method,
                )


def _errors(throughput: list[Line]) -> Iterator[Line]:
    """Medians over the predicted cells, in percent."""
    section = "How far predicted throughput is from the published"
    predicted = [line for line in throughput if line.kind == "predicted"]
    yield Line(
        section=section,
        name=f"median of the {len(predicted)} cells that were not fitted",
        ours=statistics.median(map(_error, predicted)),
        unit="%",
        kind="claim",
        at_most=_WANTED_ERROR,
    )
    for method in METHODS:
        cells = [_error(line) for line in predicted if line.series == method]
        yield Line(section=section, name=f"median, {method}", ours=statistics.median(cells),
                   unit="%", kind="beside")  # fmt: skip
    for model in MODELS[1:]:
        cells = [_error(line) for line in predicted if line.section.endswith(model.name)]
        far = statistics.median(cells) > _WANTED_ERROR
        yield Line(section=section, name=f"median, {model.name}", ours=statistics.median(cells),
                   unit="%", kind="beside", note=_OUTLIER if far else "")  # fmt: skip
    worst = max(predicted, key=_error)
    place = worst.section.rpartition(": ")[2]
    yield Line(section=section, name=f"worst: {place}, {worst.name}", ours=_error(worst),
               unit="%", kind="beside")  # fmt: skip


_OUTLIER = (
    "not predicted: no breakdown of its iteration was published, and its times rise with the "
    "number of workers as no other model's do"
)


def _error(line: Line) -> float:
    assert line.ratio is not None
    return 100.0 * abs(line.ratio - 1.0)


def _their_gains(times: dict[tuple[str, str, int], float]) -> Iterator[Line]:
    section = f"gTop-k's gain at {_MOST} workers, the authors' system"
    for model in MODELS:
        for other in METHODS[:2]:
            ours = times[model.name, other, _MOST] / times[model.name, "gTop-k", _MOST]
            yield Line(section=section, name=f"{model.name}, over {other}",
                       published=_published_gain(model, other), ours=ours, unit="×",
                       kind=_kind(model), series=other)  # fmt: skip
    fastest = sum(
        times[m.name, "gTop-k", _MOST] < min(times[m.name, other, _MOST] for other in METHODS[:2])
        for m in MODELS
    )
    yield Line(
        section=section,
        name="models for which gTop-k is the fastest",
        published=float(len(MODELS)),
        ours=float(fastest),
        kind="claim",
        at_least=float(len(MODELS)),
    )


def _published_gain(model: Model, other: str) -> float:
    return model.seconds(other, _MOST) / model.seconds("gTop-k", _MOST)


def _bounds(own: dict[str, Steps]) -> Iterator[Line]:
    """(compute + communication) / compute, on the line as sold and as their dense runs found it."""
    section = f"Most that anything can gain over dense at {_MOST} workers, beside gTop-k's gain"
    for model in MODELS:
        published, bound = _published_gain(model, "dense"), own[model.name].bound
        yield Line(section=section, name=f"{model.name}, at 1 Gbit/s", published=published,
                   ours=bound, unit="×", kind="beside", note=_above(model, published, bound),
                   series="at 1 Gbit/s")  # fmt: skip
        measured = model.seconds("dense", _MOST) / model.compute_time
        yield Line(section=section, name=f"{model.name}, by their dense run", published=published,
                   ours=measured, unit="×", kind="beside",
                   series="by their dense run")  # fmt: skip


def _above(model: Model, published: float, bound: float) -> str:
    """Why a published gain is above what the network allows."""
    if published <= bound:
        return ""
    needed = exchange_time("dense", model, _MOST)
    took = model.seconds("dense", _MOST) - model.compute_time
    return (
        f"the published gain is above it: their dense exchange took {format_time(took)}, "
        f"{took / needed:.0f} times the {format_time(needed)} that a ring needs at 1 Gbit/s: "
        "much of the gain is over a dense exchange that doesn't reach its line's rate"
    )


def _own_gains(own: dict[str, Steps]) -> Iterator[Line]:
    section = f"Gain of our gtopk over our ssgd and topk at {_MOST} workers, 1 Gbit/s"
    for model in MODELS:
        gains = {"dense": own[model.name].over_dense, "top-k": own[model.name].over_topk}
        for other, gain in gains.items():
            yield Line(section=section, name=f"{model.name}, over {other}",
                       published=_published_gain(model, other), ours=gain, unit="×",
                       kind="beside", series=other)  # fmt: skip


def _shares(own: dict[str, Steps]) -> Iterator[Line]:
    section = f"Part of the bound that our gtopk reaches at {_MOST} workers"
    for model in MODELS:
        steps = own[model.name]
        yield Line(section=section, name=model.name, ours=steps.share, kind="claim",
                   at_least=_WANTED_SHARE, note=_short(model, steps))  # fmt: skip
        yield Line(section=section, name=f"{model.name}, kernels at a host's {HOST / 1e9:g} GB/s",
                   ours=own_share(model, _MOST, HOST), kind="beside")  # fmt: skip


def _short(model: Model, steps: Steps) -> str:
    """Why a share is too small."""
    if steps.share >= _WANTED_SHARE:
        return ""
    messages = 2 * (_MOST - 1).bit_length()
    each = packed_size(model.kept, model.params)
    wire = messages * (NETWORK.latency + each / NETWORK.rate)
    fewer = [n for n in WORKERS[:-1] if own_share(model, n, DEVICE) >= _WANTED_SHARE]
    reach = f"up to {fewer[-1]} workers it is enough" if fewer else "nor is it enough at 4 workers"
    return (
        f"{messages} messages of {model.kept:,} entries with coded indices, one after the other, "
        f"take {format_time(wire)} beside {format_time(steps.alone)} of computing: "
        f"{steps.alone / (steps.alone + wire):.3f} if selecting and merging took no time; {reach}"
    )


def _notes(constants: Constants) -> tuple[str, ...]:
    rates = ", ".join(f"{format_rate(r)} at {n}" for n, r in constants.dense_rates.items())
    return (
        f"Fitted, all on {_FITTED.name}: the rate that a line carries while dense exchange loads "
        f"all of them ({rates}; {format_rate(NETWORK.rate)} between two machines), from its dense "
        "row; "
        f"{1e9 * constants.host:.1f} ns of host work for each parameter of a sparse exchange, from "
        f"its breakdown of gTop-k at {_MOST} workers; {1e6 * constants.entry:.2f} µs for each "
        "entry that top-k gathers, from its top-k row (least squares). All of its cells count as "
        "fitted. That the host's work goes by parameters and entries was found with the whole "
        "table in view.",
        "Given, as published: computing and selecting of each model; α and β of the network. "
        f"LSTM-PTB has neither: computing is from one machine's throughput, selecting "
        f"{1e9 * constants.select:.1f} ns a parameter as in {_FITTED.name}'s. Its batch is taken "
        "as 100: with 20, its dense rows would need more than 1 Gbit/s.",
        "Predicted: everything else. Sparse exchanges run at α and β as measured between two "
        "machines; dense exchange loads all lines at once, and its published times at 16 and 32 "
        "workers, 3 and 10 times what the line needs, are not explained by the cost model.",
        f"The abstract says {OVER_DENSE[0]:g} to {OVER_DENSE[1]:g} times over dense and "
        f"{OVER_TOPK[0]:g} to {OVER_TOPK[1]:g} over top-k; the scripts' own throughputs give "
        f"{_span('dense')} and {_span('top-k')}.",
        f"Our methods are the shipped programs with packets as they are, on the network's α and β, "
        f"computing as long as the authors' machines; selecting, merging and updating at "
        f"{DEVICE / 1e9:g} GB/s, as in the memory of a graphics card. Sets are merged in the "
        f"host's memory today, so the truth lies between that and the line at {HOST / 1e9:g} GB/s.",
    )


def _span(other: str) -> str:
    gains = [_published_gain(model, other) for model in MODELS]
    return f"{min(gains):.2f} to {max(gains):.2f}"
