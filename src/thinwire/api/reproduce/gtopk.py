"""gTop-k on 32 machines with 1 Gbit/s Ethernet: throughput, cost model, and possible speed-up.

The figures are from the authors' scripts and README (hclhkbu/gtopkssgd); the paper's abstract has
the two ranges. Each machine has one P102-100. Times are seconds of one iteration of one worker.

Their system is simulated as computing, selecting, our collective on their network, and work of the
host: copies between device and host, merging and putting back in NumPy. See `Constants`.

Our methods are the shipped programs, timing only. A machine computes as long as theirs did, so no
method can gain more over dense exchange than (compute + communication) / compute.
"""

from __future__ import annotations

import statistics
from collections.abc import Iterator
from dataclasses import dataclass, replace
from typing import ClassVar, TypeAlias

from thinwire._base.passes import packed_size
from thinwire.api.reproduce._method_bed import digits_note, learns_like_dense
from thinwire.api.reproduce.base import result_of
from thinwire.api.reproduce.bench import Network, dense_of_size, sparse_of_size
from thinwire.api.reproduce.line import Kind, Line, Result, resting_on
from thinwire.collectives import all_gather_sparse, all_reduce, gtopk_all_reduce
from thinwire.methods import GTopK, Method, Paper, TopK
from thinwire.methods.alone import Alone
from thinwire.methods.ssgd import SSGD
from thinwire.run.experiment import Job, run_virtual
from thinwire.run.settings import TrainSettings, WireSettings
from thinwire.tasks.timing import Timing
from thinwire.units import format_rate, format_time
from thinwire.wire.base import Comm, Work

DENSITY = 0.001
WORKERS = (4, 8, 16, 32)
METHODS = ("dense", "top-k", "gTop-k")

NETWORK = Network(latency=0.436e-3, rate=1 / 9e-9)
"""α = 0.436 ms and β = 9e-6 ms per byte, measured by the authors between two machines."""

OVER_DENSE, OVER_TOPK = (2.7, 12.0), (1.1, 1.7)
"""What the abstract says gTop-k gains at 32 workers."""


@dataclass(frozen=True, kw_only=True)
class Model:
    """What was published of one of the five models.

    Args:
        name: of the model.
        params: its parameters.
        batch: samples of a worker in one iteration.
        alone: samples per second of one machine without the others.
        throughput: samples per second of a worker at 4, 8, 16 and 32, by method.
        compute: seconds of forward, backward and loading data; None where it wasn't published.
        compress: seconds of selecting the k largest; None likewise.
        communicate: seconds of the rest of gTop-k's iteration at 32 workers; None likewise.
    """

    name: str
    params: int
    batch: int
    alone: float
    throughput: dict[str, tuple[float, float, float, float]]
    compute: float | None = None
    compress: float | None = None
    communicate: float | None = None

    @property
    def kept(self) -> int:
        """Entries that a worker sends."""
        return int(DENSITY * self.params)

    @property
    def compute_time(self) -> float:
        """Seconds of computing: as published, or else from one machine's throughput."""
        return self.batch / self.alone if self.compute is None else self.compute

    def seconds(self, method: str, workers: int) -> float:
        """Seconds of an iteration, from the throughput."""
        return self.batch / self.throughput[method][WORKERS.index(workers)]


MODELS = (
    Model(
        name="VGG-16", params=14_728_266, batch=128, alone=1317.333,
        compute=0.139536, compress=0.091353, communicate=0.811753,
        throughput={
            "dense": (104.200, 92.560, 39.480, 12.600),
            "top-k": (110.576, 109.900, 97.865, 63.002),
            "gTop-k": (131.060, 130.551, 126.434, 123.200),
        },
    ),
    Model(
        name="ResNet-20", params=269_722, batch=128, alone=920.632,
        compute=0.146005, compress=0.001618, communicate=0.024686,
        throughput={
            "dense": (821.700, 705.200, 520.400, 287.900),
            "top-k": (908.837, 752.985, 737.594, 696.029),
            "gTop-k": (916.260, 868.730, 808.500, 789.300),
        },
    ),
    Model(
        name="AlexNet", params=61_100_840, batch=64, alone=173.469,
        compute=0.257205, compress=0.383776, communicate=3.36298,
        throughput={
            "dense": (14.010, 12.118, 4.936, 1.234),
            "top-k": (14.238, 13.865, 13.352, 9.236),
            "gTop-k": (16.536, 16.446, 16.359, 15.777),
        },
    ),
    Model(
        name="ResNet-50", params=25_557_032, batch=256, alone=52.873,
        compute=4.882041, compress=0.15405, communicate=1.424253,
        throughput={
            "dense": (39.002, 36.989, 23.176, 10.721),
            "top-k": (37.729, 35.703, 34.495, 30.583),
            "gTop-k": (39.795, 39.713, 39.060, 39.119),
        },
    ),
    Model(
        name="LSTM-PTB", params=66_034_000, batch=100, alone=392.0,
        throughput={
            "dense": (12.657, 8.7, 4.1, 2.1),
            "top-k": (19.9, 18.6, 14.8, 5.4),
            "gTop-k": (17.8, 17.6, 15.1, 10.8),
        },
    ),
)  # fmt: skip
"""ResNet-50's batch is 16 accumulated ones with one exchange. LSTM-PTB's isn't beside its
throughput: the authors' other files have 20 and 100. With 20 the dense rows at 4 and 8 workers
would need more than 1 Gbit/s, so it is 100."""

ALPHA_BETA = (  # parameters, workers, milliseconds as printed: dense, top-k, gTop-k
    (25 * 2**20, 4, "1418.2", "6.53", "9.29"),
    (25 * 2**20, 8, "1657.6", "14.52", "13.94"),
    (25 * 2**20, 16, "1782.6", "30.06", "18.59"),
    (25 * 2**20, 32, "1855.5", "60.69", "23.23"),
    (25_557_032, 32, "1809.6", "59.22", "22.76"),
    (14_728_266, 32, "1054.3", "35.05", "14.96"),
    (269_722, 32, "45.8", "2.78", "4.55"),
    (61_100_840, 32, "4288.8", "138.6", "48.35"),
    (66_034_000, 32, "4632.9", "149.6", "51.90"),
)
"""The authors' cost model with their constants: what a collective takes on the wire alone."""


DEVICE, HOST = 300e9, 20e9
"""Bytes per second at which selecting, merging and updating read and write: in the memory of a
graphics card (as in the preset `gigabit`; theirs has 400 on its data sheet), and of its host."""

_OWN_METHODS: dict[str, Method] = {
    "alone": Alone(),
    "dense": SSGD(),
    "top-k": TopK(density=DENSITY),
    "gTop-k": GTopK(density=DENSITY),
}

OwnSteps: TypeAlias = dict[tuple[str, str], float]
"""Seconds of our step at 32 workers, by model and method."""

_STEPS = 2
_FLOPS = 1e9  # of one sample's forward pass; any number serves, the machine's rate is set by it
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
        own = {
            (model.name, method): _own_step(method, model, _MOST, DEVICE)
            for model in MODELS
            for method in _OWN_METHODS
        }
        throughput = list(_throughput(times))
        lines = [
            *_trained(),
            *_alpha_beta(),
            *throughput,
            *resting_on("formula", (*_errors(throughput), *_their_gains(times))),
            *_bounds(own),
            *_own_gains(own),
            *resting_on("simulated", _shares(own)),
        ]
        return result_of(self, lines, (digits_note(), *_notes(constants)), [_UNTESTED])


_UNTESTED = (
    "convergence on the paper's networks; benchmarks/published/convergence.py trains ResNet-20"
)


def _trained() -> Iterator[Line]:
    return learns_like_dense("gTop-k at density 0.01", GTopK(density=0.01))


def _kind(model: Model) -> Kind:
    return "fitted" if model is _FITTED else "predicted"


def _alpha_beta() -> Iterator[Line]:
    """The cost model's table, beside simulated collectives. It decides nothing, since it compares
    a formula with what it describes; the tests hold it to the printed digits."""
    for params, workers, *printed in ALPHA_BETA:
        model = Model(name="", params=params, batch=1, alone=1.0, throughput={})
        for method, text in zip(METHODS, printed, strict=True):
            yield Line(
                section="Cost model: milliseconds of a collective on the wire alone",
                name=f"{method}, {params:,} parameters, {workers} workers",
                published=float(text),
                ours=1e3 * exchange_time(method, model, workers),
                unit="ms",
                kind="beside",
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
    section = f"gTop-k's speed-up at {_MOST} workers, the authors' system"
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


def _bounds(own: OwnSteps) -> Iterator[Line]:
    """(compute + communication) / compute, on the line as sold and as their dense runs found it."""
    section = f"Highest possible speed-up over dense at {_MOST} workers, beside gTop-k's"
    for model in MODELS:
        published = _published_gain(model, "dense")
        bound = own[model.name, "dense"] / own[model.name, "alone"]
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
        f"the published speed-up is above it: their dense exchange took {format_time(took)}, "
        f"{took / needed:.0f} times the {format_time(needed)} that a ring needs at 1 Gbit/s: "
        "much of the speed-up is over a dense exchange that doesn't reach its line's rate"
    )


def _own_gains(own: OwnSteps) -> Iterator[Line]:
    section = f"Speed-up of our gtopk over our ssgd and topk at {_MOST} workers, 1 Gbit/s"
    for model in MODELS:
        for other in METHODS[:2]:
            gain = own[model.name, other] / own[model.name, "gTop-k"]
            yield Line(section=section, name=f"{model.name}, over {other}",
                       published=_published_gain(model, other), ours=gain, unit="×",
                       kind="beside", series=other)  # fmt: skip


def _shares(own: OwnSteps) -> Iterator[Line]:
    section = f"Part of the bound that our gtopk reaches at {_MOST} workers"
    for model in MODELS:
        alone = own[model.name, "alone"]
        share = alone / own[model.name, "gTop-k"]
        yield Line(section=section, name=model.name, ours=share, kind="claim",
                   at_least=_WANTED_SHARE, note=_short(model, share, alone))  # fmt: skip
        yield Line(section=section, name=f"{model.name}, kernels at a host's {HOST / 1e9:g} GB/s",
                   ours=own_share(model, _MOST, HOST), kind="beside")  # fmt: skip


def _short(model: Model, share: float, alone: float) -> str:
    """Why a share is too small."""
    if share >= _WANTED_SHARE:
        return ""
    messages = 2 * (_MOST - 1).bit_length()
    each = packed_size(model.kept, model.params)
    wire = messages * (NETWORK.latency + each / NETWORK.rate)
    fewer = [n for n in WORKERS[:-1] if own_share(model, n, DEVICE) >= _WANTED_SHARE]
    reach = f"up to {fewer[-1]} workers it is enough" if fewer else "nor is it enough at 4 workers"
    return (
        f"{messages} messages of {model.kept:,} entries with coded indices, one after the other, "
        f"take {format_time(wire)} beside {format_time(alone)} of computing: "
        f"{alone / (alone + wire):.3f} if selecting and merging took no time; {reach}"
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
        f"{DEVICE / 1e9:g} GB/s, as in the memory of a GPU. Sets are merged in the "
        f"host's memory today, so the truth lies between that and the line at {HOST / 1e9:g} GB/s.",
    )


def _span(other: str) -> str:
    gains = [_published_gain(model, other) for model in MODELS]
    return f"{min(gains):.2f} to {max(gains):.2f}"


@dataclass(frozen=True, kw_only=True)
class Constants:
    """What the network's figures for two machines don't say; all fitted on VGG-16.

    Args:
        dense_rates: by number of workers, bytes per second of a line while all machines send at
            once; from the dense row.
        host: seconds for each parameter that a sparse exchange costs beside the wire; from the
            published breakdown of gTop-k at 32 workers.
        entry: seconds for each entry that top-k gathers and NumPy adds; from the top-k row.
        select: seconds for each parameter, for a model whose selecting wasn't published.
    """

    dense_rates: dict[int, float]
    host: float
    entry: float
    select: float


def exchange_time(method: str, model: Model, workers: int, network: Network = NETWORK) -> float:
    """Seconds that a method's collective takes on the wire, simulated."""
    return network.time(workers, lambda comm: _collective(comm, method, model))


def iteration(method: str, model: Model, workers: int, constants: Constants) -> float:
    """Seconds of one iteration on the authors' test bed, simulated."""
    network = NETWORK
    before, after = model.compute_time, 0.0
    if method == "dense":
        network = Network(latency=NETWORK.latency, rate=constants.dense_rates[workers])
    else:
        before += constants.select * model.params if model.compress is None else model.compress
        after = constants.host * model.params
        after += constants.entry * workers * model.kept if method == "top-k" else 0.0

    def program(comm: Comm) -> None:
        comm.spend(Work(elapsed=before))
        _collective(comm, method, model)
        comm.spend(Work(elapsed=after))

    return network.time(workers, program)


def fit(model: Model = MODELS[0]) -> Constants:
    """The constants, from the published figures of one model."""
    assert model.compress is not None
    assert model.communicate is not None
    wire = exchange_time("gTop-k", model, WORKERS[-1])
    free = Constants(
        dense_rates={workers: _dense_rate(model, workers) for workers in WORKERS},
        host=(model.communicate - wire) / model.params,
        entry=0.0,
        select=model.compress / model.params,
    )
    gathered = [workers * model.kept for workers in WORKERS]
    missing = [model.seconds("top-k", n) - iteration("top-k", model, n, free) for n in WORKERS]
    least_squares = sum(x * y for x, y in zip(gathered, missing, strict=True)) / sum(
        x * x for x in gathered
    )
    return replace(free, entry=least_squares)


def _dense_rate(model: Model, workers: int) -> float:
    """The line's rate with which the simulated ring takes as long as the published iteration."""
    once = exchange_time("dense", model, workers)
    half = Network(latency=NETWORK.latency, rate=NETWORK.rate / 2)
    per_rate = exchange_time("dense", model, workers, half) - once  # at NETWORK.rate, no latency
    left = model.seconds("dense", workers) - model.compute_time - (once - per_rate)
    return NETWORK.rate * per_rate / left


def _collective(comm: Comm, method: str, model: Model) -> None:
    if method == "dense":
        all_reduce(comm, dense_of_size(model.params), "ring")
    elif method == "top-k":
        all_gather_sparse(comm, sparse_of_size(model.kept, model.params))
    else:
        gtopk_all_reduce(comm, sparse_of_size(model.kept, model.params), model.kept)


def own_share(model: Model, workers: int, memory_rate: float) -> float:
    """The part of the bound that our gtopk reaches: compute over its own step."""
    alone = _own_step("alone", model, workers, memory_rate)
    return alone / _own_step("gTop-k", model, workers, memory_rate)


def _own_step(name: str, model: Model, workers: int, memory_rate: float) -> float:
    """Seconds of a step by one of our methods, simulated, headers included."""
    method = _OWN_METHODS[name]
    flops = 3 * _FLOPS / model.compute_time  # forward, and twice that backward
    cluster = NETWORK.cluster(workers, flops=flops, memory_rate=memory_rate)
    job = Job(
        run="reproduce",
        label=type(method).__name__,
        name=type(method).__name__,
        method=method,
        cluster=cluster,
        train=TrainSettings(batch=1, epochs=1, evals=1, momentum=0.0),
        wire=WireSettings(link_model="queue"),
    )
    size = len(job.placement)
    task = Timing(num_params=model.params, flops_per_sample=_FLOPS, num_train=_STEPS * size)
    return run_virtual(job, task, lambda line: None).time / _STEPS
