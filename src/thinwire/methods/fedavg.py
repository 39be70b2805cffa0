"""Federated averaging, with whole or subsampled uploads.

Shape suffixes: P all parameters, K kept entries.
"""

from __future__ import annotations

import math
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from typing import ClassVar, Protocol

import torch

from thinwire.compress import num_kept
from thinwire.compress.cost import scatter_work
from thinwire.compress.topk import check_density
from thinwire.errors import InputError
from thinwire.gossip import steps
from thinwire.methods.averaging import Mean, choose, norm_statistics, pack, unpack
from thinwire.methods.base import Method, Paper, Traits, local_model_traits
from thinwire.methods.rounds import check_rounds
from thinwire.seeds import seed_for
from thinwire.wire.packet import Packet
from thinwire.worker import Worker
from thinwire.worker.parts import OwnSamples


@dataclass(frozen=True, kw_only=True)
class FedAvg(Method):
    """Some workers take local steps from rank 0's model, and rank 0 averages what they reach.

    Traffic per chosen worker and round: m values down and k up, all over rank 0's link. Rank 0 is
    the server and a worker. Workers that aren't chosen don't compute, except in a loop of your own,
    where their steps are discarded. `thinwire fed train` has FedAvg's variants.

    Update rule: `x ← x + Σ_i s_i · C(x_i − x)` over the chosen workers. s_i is a worker's share of
    their data (`train.parts`, or a script's loader), or else of their batches. Below density 1 this
    is S-FedAvg (Konečný et al. 2016): C keeps k random entries, times m/k, and no index travels.
    Batch-norm statistics travel whole and are averaged alike. Momentum stays local.

    Args:
        every: local steps in a round, at least 1.
        fraction: of the workers that are chosen for a round, in (0, 1]; at least one is.
        density: k / m of an upload, in (0, 1].

    Example:
        >>> FedAvg(fraction=0.5, density=0.01).period
        8
    """

    every: int = 8
    fraction: float = 1.0
    density: float = 1.0

    paper: ClassVar[Paper | None] = Paper(
        authors="McMahan, Moore, Ramage, Hampson and Agüera y Arcas",
        title="Communication-Efficient Learning of Deep Networks from Decentralized Data",
        venue="AISTATS",
        year=2017,
        url="https://arxiv.org/abs/1602.05629",
    )
    traits: ClassVar[Traits] = local_model_traits(
        traffic="(4·k up, 4·m down) · fraction / every",
        staleness="up to `every` local steps",
        packets_only=True,
    )
    # Local SGD computes the same without one link that carries everything.
    proposed: ClassVar[bool] = False
    weighs_by_data: ClassVar[bool] = True

    @property
    def period(self) -> int:
        """See `Method`."""
        return self.every

    @property
    def agrees_after_rounds(self) -> bool:
        """See `Method`: a worker that isn't chosen doesn't get the new model."""
        return self.fraction == 1

    @property
    def sample_steps(self) -> int:
        """See `Method`."""
        return 0 if self.fraction == 1 else 16 * self.every

    def __post_init__(self) -> None:
        check_density(self.density)
        check_rounds(self.every)
        if not 0 < self.fraction <= 1:
            raise InputError(f"fraction = {self.fraction}: it must be above 0 and at most 1")

    def worker(self, w: Worker) -> None:
        """See `Method`."""
        run_rounds(w, self.every, self.fraction, _Subsampled(w, self.density))


class _Uploads(Protocol):
    """What `fedavg` and `astw` differ in. Rounds are numbered from 0."""

    def apply(self, gradient_P: torch.Tensor) -> None:
        """A local step."""

    def select(self, number: int) -> torch.Tensor:
        """What this worker uploads of its parameters."""
        ...

    def merge(self, number: int, uploads: Iterable[tuple[int, torch.Tensor]]) -> None:
        """On rank 0: write the new global model, given each chosen rank with its upload."""


class _Subsampled:
    """Whole models, or random entries of them. Rank 0's own crosses no wire and stays whole."""

    def __init__(self, w: Worker, density: float):
        self._w, self._density = w, density
        self._moved_P = None  # by rank 0's own steps, from the round's first model
        if w.rank == 0 and density < 1:
            self._moved_P = w.remember("moved", torch.zeros_like(w.params), ranks="own")

    def apply(self, gradient_P: torch.Tensor) -> None:
        if self._moved_P is None:
            self._w.apply(gradient_P)
        else:
            self._moved_P.add_(steps.apply_and_diff(self._w, gradient_P))

    def select(self, number: int) -> torch.Tensor:
        w = self._w
        if w.rank == 0 or self._density == 1:
            return w.params
        with w.phase("select"):
            return w.params.index_select(0, self._mask(number, w.rank))

    def merge(self, number: int, uploads: Iterable[tuple[int, torch.Tensor]]) -> None:
        w, moved_P, sizes = self._w, self._moved_P, data_sizes(self._w)
        steps.spend_passes(w, 6)
        if moved_P is None:
            mean = Mean()
            for rank, theirs_P in uploads:
                mean.add([theirs_P], sizes[rank])
                steps.spend_passes(w, 6 if rank else 0)
            w.params.copy_(mean.result()[0])
            return
        # The same mean as a sum of changes, so that an upload costs k operations and not m.
        start_P, sum_P = w.params - moved_P, torch.zeros_like(moved_P)
        total, everyone = 0.0, sum(sizes)
        for rank, theirs_K in uploads:
            total += (share := sizes[rank] / everyone)
            if rank:
                index_K = self._mask(number, rank)
                change_K = theirs_K - start_P.index_select(0, index_K)
                sum_P.index_add_(0, index_K, change_K, alpha=share * len(sum_P) / len(index_K))
            else:
                sum_P.add_(moved_P, alpha=share)
        w.params.copy_(start_P.add_(sum_P, alpha=1 / total))
        moved_P.zero_()

    def _mask(self, number: int, rank: int) -> torch.Tensor:
        w = self._w
        k = num_kept(self._density, w.params.numel())
        w.comm.spend(scatter_work(k))
        return steps.random_mask(w.params, k, seed_for(w.plan.seed, "upload", number, rank))


def run_rounds(w: Worker, every: int, fraction: float, uploads: _Uploads) -> None:
    """A worker's program of federated rounds, with rank 0 as the server. Blocks."""
    chosen = chosen_for(w, fraction, w.steps // every)
    w.evaluate(w.steps)
    for batch in w.batches():
        # A user's loop computes anyway, and its optimizer needs a state on every rank to resume.
        if w.rank in chosen or math.isinf(w.plan.steps):
            uploads.apply(w.gradient(batch))
        rounds, within = divmod(w.steps + 1, every)
        if not within:
            _exchange(w, chosen, rounds - 1, uploads)
            w.evaluate(w.steps + 1)
            chosen = chosen_for(w, fraction, rounds)
            download(w, chosen)
    rounds, within = divmod(w.steps, every)
    if within:
        _exchange(w, chosen, rounds, uploads)
    download(w, [rank for rank in range(w.size) if within or rank not in chosen])
    w.evaluate(w.steps)


def _exchange(w: Worker, chosen: list[int], number: int, uploads: _Uploads) -> None:
    """Make rank 0's model the result of a round. Blocks there."""
    if w.rank:
        if w.rank in chosen:
            w.send(0, uploads.select(number), "upload", *pack(_statistics(w)))
        return
    own, mean, sizes = _statistics(w), Mean(), data_sizes(w)

    def receive(rank: int) -> tuple[int, torch.Tensor]:
        came = w.receive(rank, "upload").tensors if rank else (uploads.select(number), *pack(own))
        mean.add(came[1:], sizes[rank])
        return rank, came[0].to(w.params.device)

    with w.phase("merge"):
        uploads.merge(number, map(receive, chosen))
        unpack(mean.result(), own)


def _statistics(w: Worker) -> list[torch.Tensor]:
    return [] if w.model is None else norm_statistics(w.model)


def data_sizes(w: Worker) -> Sequence[int]:
    """Each worker's weight: the size of its own data, or else its share of each batch."""
    return (
        w.stream.sizes if isinstance(w.stream, OwnSamples) else w.plan.data_sizes or w.plan.shares
    )


def chosen_for(w: Worker, fraction: float, number: int) -> list[int]:
    """The ranks that train in a round, the same on every rank."""
    return choose(range(w.size), max(1, round(fraction * w.size)), w.plan.seed, number)


def download(w: Worker, ranks: list[int]) -> None:
    """Give these workers rank 0's parameters and batch-norm statistics. Blocks on them."""
    if w.rank == 0:
        packet = Packet.of(w.params, *pack(_statistics(w)), step=w.comm.step)
        for rank in ranks:
            if rank:
                w.comm.post(rank, packet, "download")
    elif w.rank in ranks:
        params_P, *statistics = w.receive(0, "download").tensors
        w.params.copy_(params_P)
        unpack(statistics, _statistics(w))
