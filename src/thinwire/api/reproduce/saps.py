"""SAPS-PSGD: what its mixing keeps, how fast it contracts, what it sends, which links it takes.

Shape suffixes: N workers, P all parameters, T rounds.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from typing import ClassVar

import numpy as np
import torch

from thinwire.api.reproduce._method_bed import digits_note, learns_like_dense
from thinwire.api.reproduce.base import result_of
from thinwire.api.reproduce.line import Line, Result, resting_on
from thinwire.cluster import load_cluster
from thinwire.gossip.mixing import mix
from thinwire.gossip.peers import Coordinator, Pairs, Rule, connected
from thinwire.gossip.steps import random_mask
from thinwire.methods import SAPS, Paper
from thinwire.seeds import generator_for, seed_for
from thinwire.wire.packet import header_nbytes
from thinwire.wire.virtual import World

_MBIT = 125_000
_EPOCHS = 36
"""Each entry is averaged eight times. In a third of that the replicas stay apart, and their mean
is several points less accurate."""
_WITHIN = 0.05
_WINDOWS = (1, 2, 5, 10, 15)
_CITIES = {
    0.5: (0.970, 0.995, 1.221, 1.216, 1.219),
    1.0: (1.006, 1.011, 1.275, 1.271, 1.278),
    1.45: (0.986, 0.966, 1.506, 1.512, 1.513),
    5.0: (0.982, 1.020, 1.032, 0.989, 0.950),
    10.0: (0.970, 0.992, 1.039, 1.005, 1.024),
}
"""The authors' mean bottleneck in Mbit/s, by threshold and window."""
_RANDOM = {
    0.5: (0.255, 0.278, 0.734, 0.726, 0.758),
    1.0: (0.249, 0.269, 1.275, 1.271, 1.234),
    2.0: (0.255, 0.300, 2.162, 2.189, 2.179),
    3.0: (0.261, 0.271, 3.135, 3.149, 3.134),
    4.0: (0.267, 0.273, 3.566, 4.049, 4.050),
}
"""The same for 32 workers on one draw of random links, which they did not publish."""


@dataclass(frozen=True)
class SAPSPaper:
    """The method's own program with and without gradients, and its coordinator alone.

    Args:
        rounds: of a cell of the cities' table; a contraction takes five times as many.

    Example:
        >>> SAPSPaper().name
        'saps'
    """

    rounds: int = 2000

    name: ClassVar[str] = "saps"
    title: ClassVar[str] = "SAPS-PSGD: sparse gossip with peers chosen by bandwidth"
    paper: ClassVar[Paper] = SAPS.paper  # pyright: ignore[reportAssignmentType] - it has one

    def run(self) -> Result:
        """See `Reproduction`."""
        cities_NN = np.array(load_cluster("cities14").rates(range(14))) / _MBIT
        lines = (
            *_trained(),
            *resting_on("simulated", _exchanges()),
            _contraction(14, 100, 5 * self.rounds),
            _contraction(32, 100, 5 * self.rounds),
            _contraction(32, 1, 5 * self.rounds),
            *resting_on("simulated", _connectivity(cities_NN, self.rounds)),
            *resting_on("simulated", _cities(cities_NN, self.rounds)),
            *_random_links(self.rounds // 20),
        )
        notes = (
            "The bottleneck of a round is the slowest link among its pairs. The published tables "
            "are from the authors' plotting script, and were made with their code's rule.",
            "At thresholds 5 and 10 the code's rule ignores bandwidth, so those ten cells are "
            "estimates of about one number, that of random pairs. The published ones range from "
            "0.95 to 1.04: the authors' code averages 300 rounds, with a standard error of 0.03.",
            "The contraction's reference is the exact value for random perfect matchings, "
            "(1 − (n−2) / (2(n−1))) / c; the paper gives a bound.",
            "The authors' 32 random links are not published: ours are another draw from the same "
            "distribution, so those lines decide nothing.",
            digits_note(_EPOCHS),
            "benchmarks/published/gossip_accuracy.py has traffic and time to an accuracy beside 7 "
            "baselines.",
        )
        untested = (
            "convergence on the paper's networks; benchmarks/published/convergence.py trains one",
        )
        return result_of(self, lines, notes, untested)


def _trained(epochs: int = _EPOCHS) -> Iterator[Line]:
    return learns_like_dense("SAPS-PSGD at c = 100", SAPS(density=0.01), margin=2.0, epochs=epochs)


def _round(models_NP: torch.Tensor, pairs: Pairs, step: int, ratio: int) -> None:
    """The paper's X∘¬M + (X∘M)·W in place, with the method's mask: a run in a tenth of the time."""
    index = random_mask(models_NP[0], models_NP.shape[1] // ratio, seed_for(0, "mask", step))
    peer = dict(pairs) | {b: a for a, b in pairs}
    part = models_NP.index_select(1, index)
    models_NP.index_copy_(1, index, (part + part[[peer[r] for r in sorted(peer)]]) / 2)


def _exchanges() -> Iterator[Line]:
    size, numel, kept, rounds = 14, 10_000, 100, 30
    models_NP = torch.randn(size, numel, generator=generator_for(0, "saps"), dtype=torch.float32)
    cluster = load_cluster("cities14")
    ends = mix(SAPS().worker, World(cluster), models_NP, rounds + 1)
    models_NTP = torch.stack([end.models_TP for end in ends])
    unequal, expected_NP = 0, models_NP.clone()
    for t, pairs in enumerate(Coordinator(np.array(cluster.rates(range(size)))).play(rounds)):
        _round(expected_NP, pairs, t, numel // kept)
        mask_P = (models_NTP[:, t] != models_NTP[:, t + 1]).any(dim=0)
        after = models_NTP[:, t + 1, mask_P]
        unequal += sum(abs(kept - int((after[a] == after[b]).sum())) for a, b in pairs)
    drift = float((models_NTP.double().mean(dim=0) - models_NP.double().mean(dim=0)).abs().max())
    moved = 2 * sum(end.sent[-1] for end in ends) / size / rounds
    control = 2 * header_nbytes(1)
    section = f"{rounds} rounds on 14 cities, N = {numel:,}, c = 100"
    yield Line(section=section, name="masked entries in which peers differ", ours=unequal,
               kind="beside")  # fmt: skip
    yield Line(section=section, name="entries that differ from the matrix form", kind="beside",
               ours=int((models_NTP[:, -1] != expected_NP).sum()))  # fmt: skip
    yield Line(section=section, name="largest change of the mean model", ours=drift,
               kind="claim", at_most=1e-6)  # fmt: skip
    yield Line(section=section, name=f"bytes a worker and round, without {control} of headers",
               ours=moved - control, published=2 * 4 * kept, kind="claim",
               tolerance=1e-9)  # fmt: skip


def _contraction(size: int, ratio: int, rounds: int) -> Line:
    """Judged by what a round removes: the factor itself is within 1 % of 1 without any mixing."""
    rng, removed = generator_for(0, "saps models"), []
    models_NP = torch.empty(size, 500)
    for step, pairs in enumerate(Coordinator(np.ones((size, size)), rule="random").play(rounds)):
        if step % 10 == 0:  # new models: later the distance lies in few entries, which is noisy
            models_NP.normal_(generator=rng).sub_(models_NP.mean(dim=0))
        before = float(models_NP.square().sum())
        _round(models_NP, pairs, step, ratio)
        removed.append(1 - float(models_NP.square().sum()) / before)
    return Line(
        section="Squared distance to the mean that a round of random pairs removes",
        name=f"{size} workers, c = {ratio}, {rounds:,} rounds",
        ours=100 * float(np.mean(removed)),
        published=100 * (1 - (size - 2) / (2 * (size - 1))) / ratio,
        unit="%",
        kind="claim",
        tolerance=0.01,
        basis="formula",
    )


def _connectivity(rates_NN: np.ndarray, rounds: int) -> Iterator[Line]:
    """At 5 Mbit/s four cities have no fast link."""
    for rule in ("paper", "code"):
        coordinator, longest = Coordinator(rates_NN, threshold=5, window=10, rule=rule), 1
        for step in range(rounds):
            coordinator.record(step, coordinator.pairs(step))
            while not connected(step - coordinator.met_NN < longest):
                longest += 1
        yield Line(
            section="Most rounds until the pairs connect all cities; threshold 5, window 10",
            name=f"the {rule}'s rule",
            ours=longest,
            kind="claim",
            at_most=20,
        )


def _bottleneck(rates_NN: np.ndarray, rounds: Sequence[Pairs]) -> float:
    return float(np.mean([min(rates_NN[pair] for pair in pairs) for pairs in rounds]))


def _cells(
    rates_NN: np.ndarray, table: dict[float, tuple[float, ...]], rule: Rule, rounds: int
) -> Iterator[tuple[str, float, float]]:
    for threshold, row in table.items():
        for window, published in zip(_WINDOWS, row, strict=True):
            played = Coordinator(rates_NN, threshold=threshold, window=window, rule=rule).play(
                rounds
            )
            yield (
                f"threshold {threshold:g}, window {window}",
                published,
                _bottleneck(rates_NN, played),
            )


def _cities(rates_NN: np.ndarray, rounds: int) -> Iterator[Line]:
    section = "Mean bottleneck on 14 cities, Mbit/s"
    for name, published, ours in _cells(rates_NN, _CITIES, "code", rounds):
        yield Line(section=f"{section}: the code's rule", name=name, ours=ours, published=published,
                   kind="claim", tolerance=_WITHIN / published, series="code")  # fmt: skip
    for name, published, ours in _cells(rates_NN, _CITIES, "paper", rounds // 5):
        yield Line(section=f"{section}: the paper's rule", name=name, ours=ours,
                   published=published, kind="beside", series="paper")  # fmt: skip
    others: dict[str, Rule] = {"automatic threshold": "paper", "random pairs": "random"}
    for name, rule in others.items():
        ours = _bottleneck(rates_NN, Coordinator(rates_NN, rule=rule).play(5 * rounds))
        yield Line(section=f"{section}: other choices", name=name, ours=ours, kind="beside")


def _random_links(rounds: int) -> Iterator[Line]:
    upper_NN = 5 * torch.rand(32, 32, generator=generator_for(0, "saps links")).triu(1)
    for name, published, ours in _cells((upper_NN + upper_NN.T).numpy(), _RANDOM, "code", rounds):
        yield Line(section="Mean bottleneck of 32 workers on random links, Mbit/s: the code's rule",
                   name=name, ours=ours, published=published, kind="beside",
                   series="32 workers")  # fmt: skip
