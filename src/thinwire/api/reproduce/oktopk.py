"""Ok-Topk's promise: a worker sends less than 6k words, however many workers there are."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from dataclasses import dataclass
from typing import ClassVar

import torch

from thinwire.api.reproduce._method_bed import BATCH, train_digits
from thinwire.api.reproduce.base import result_of
from thinwire.api.reproduce.bench import Network, sparse_of_size
from thinwire.api.reproduce.line import Line, Result, resting_on
from thinwire.collectives import Sparse, all_gather_sparse, gtopk_all_reduce, sum_sparse
from thinwire.collectives.oktopk import agree_regions, oktopk_all_reduce
from thinwire.collectives.sparse import index_dtype
from thinwire.methods import OkTopk, Paper
from thinwire.seeds import generator_for
from thinwire.tasks import Digits
from thinwire.wire.base import Comm

_WORKERS = (2, 4, 8, 16, 32)
_NUMEL, _KEPT = 320_000, 3_200
_DENSITY, _STEPS = 0.1, 6
_WORD = 4
_BOUND = 6.0
_NETWORK = Network(latency=1e-4, rate=125e6)


@dataclass(frozen=True)
class OkTopkVolume:
    """Bytes of simulated steps with known thresholds, in words of 4 bytes for each kept entry.

    Example:
        >>> OkTopkVolume().name
        'oktopk'
    """

    name: ClassVar[str] = "oktopk"
    title: ClassVar[str] = "Ok-Topk: less than 6k words from each worker"
    paper: ClassVar[Paper] = OkTopk.paper  # pyright: ignore[reportAssignmentType] - it has one

    def run(self) -> Result:
        """See `Reproduction`."""
        drawn = resting_on("simulated", (*_volumes("even", 1.0), *_volumes("skewed", 4.0)))
        lines = (*map(_trained, _WORKERS), *drawn, *_others())
        return result_of(
            self,
            lines,
            (
                "The bound is that of the authors' README. It holds for the steps that reuse the "
                "threshold, 31 of 32 by default; a step that selects exactly gathers all that the "
                "owners hold.",
                f"Sets of {_KEPT:,} of {_NUMEL:,} elements, drawn at random: evenly, or the more "
                "often the smaller their index, as where one layer has the large gradients. "
                "Counts and the borders of regions are included, packet headers are not.",
                f"The method itself trains on the digits at density {_DENSITY}, without coded "
                f"indices. Its figure is the mean of steps 2 to {_STEPS}, headers included.",
            ),
        )


def _trained(workers: int) -> Line:
    """The difference of two runs leaves out the first step, which selects exactly."""
    task, method = Digits(), OkTopk(density=_DENSITY, packing="plain")
    first, all_ = (
        train_digits(method, 0, steps * workers * BATCH / task.num_train, _NETWORK.cluster(workers))
        for steps in (1, _STEPS)
    )
    assert first.end is not None
    assert all_.end is not None
    sent = max(b - a for a, b in zip(first.end.sent, all_.end.sent, strict=True)) / (_STEPS - 1)
    kept = int(_DENSITY * sum(each.numel() for each in task.model().parameters()))
    return Line(
        section="Words sent by the busiest worker in training, over k",
        name=f"{workers} workers",
        published=_BOUND,
        ours=sent / (_WORD * kept),
        kind="claim",
        at_least=0.5,  # a method that sends next to nothing would keep any bound
        at_most=_BOUND,
        basis="trained",
    )


def _volumes(how: str, skew: float) -> Iterator[Line]:
    for workers in _WORKERS:
        yield Line(
            section="Words sent by the busiest worker, over k",
            name=f"{how} sets, {workers} workers",
            published=_BOUND,
            ours=_busiest(workers, skew),
            kind="claim",
            at_most=_BOUND,
            series=how,
        )


def _busiest(workers: int, skew: float) -> float:
    sets = [_random_set(rank, skew) for rank in range(workers)]
    largest = sum_sparse(sets).value.abs().sort(descending=True).values

    def program(comm):
        borders = agree_regions(comm, sets[comm.rank])
        oktopk_all_reduce(comm, sets[comm.rank], _KEPT, borders, float(largest[_KEPT - 1]))

    return _most_words(workers, program)


def _others() -> Iterator[Line]:
    """What the two other sparse exchanges send."""
    section = "The other exchanges, words sent by the busiest worker, over k"
    meta = sparse_of_size(_KEPT, _NUMEL)
    for workers in _WORKERS:
        gather = _most_words(workers, lambda comm: all_gather_sparse(comm, meta))
        tree = _most_words(workers, lambda comm: gtopk_all_reduce(comm, meta, _KEPT))
        yield Line(section=section, name=f"top-k, {workers} workers",
                   published=2.0 * (workers - 1), ours=gather, kind="beside",
                   series="top-k")  # fmt: skip
        # Half of the published figure, which is that of the longest path, up and down.
        yield Line(section=section, name=f"gTop-k, {workers} workers",
                   published=4.0 * (workers - 1).bit_length(), ours=tree,
                   kind="beside", series="gTop-k")  # fmt: skip


def _most_words(workers: int, program: Callable[[Comm], object]) -> float:
    world = _NETWORK.run(workers, program)
    return max(e.meter.sent for e in world.endpoints) / (_WORD * _KEPT)


def _random_set(rank: int, skew: float) -> Sparse:
    rng = generator_for(0, "reproduce oktopk", rank)
    weight = torch.rand(_NUMEL, generator=rng, dtype=torch.float64)
    place = torch.arange(1, _NUMEL + 1, dtype=torch.float64) / _NUMEL
    # The k smallest of u·place^(skew-1): small indices are chosen the more often the more skew.
    index = (weight * place ** (skew - 1.0)).topk(_KEPT, largest=False).indices.sort().values
    value = torch.randn(_KEPT, generator=rng)
    return Sparse(index.to(index_dtype(_NUMEL)), value, _NUMEL)
