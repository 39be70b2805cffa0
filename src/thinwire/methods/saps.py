"""SAPS-PSGD: one fast peer a round, and a random part of the model.

Shape suffixes: K kept entries.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import ClassVar

import torch

from thinwire.compress import num_kept
from thinwire.compress.cost import scatter_work
from thinwire.compress.topk import check_density
from thinwire.errors import InputError, check_choices
from thinwire.gossip import steps
from thinwire.gossip.hub import average_all
from thinwire.gossip.peers import Coordinator, Rule
from thinwire.gossip.rates import LinkRates
from thinwire.methods.base import (
    Method,
    Paper,
    Traits,
    Tuned,
    local_model_traits,
    repr_without_defaults,
)
from thinwire.methods.rounds import check_lr_scale
from thinwire.seeds import seed_for
from thinwire.units import parse_rate
from thinwire.wire.packet import Packet
from thinwire.worker import Batch, Worker


@dataclass(frozen=True, kw_only=True)
class SAPS(Method):
    """Pairs of workers, chosen by bandwidth, average a random part of their models.

    Traffic per worker and step: k values each way, whatever the number of workers, sent while the
    gradient is computed. No index travels, because all draw the same mask. Tolerates very uneven
    links, and with `wire.losses=elastic` workers that die. Replicas differ until the run ends with
    one average of the whole models.

    Update rule, for peers i and j and the round's mask M: `x_i[M] ← (x_i[M] + x_j[M]) / 2`, then
    `x_i ← x_i − lr · g_i`, with g_i taken before the average. Momentum stays local.

    Departures from the paper: every worker computes the pairs itself, so there is no coordinator
    process and no barrier; a mask has exactly k entries; the run ends with the mean model, not
    with one worker's.

    Args:
        density: k / m, in (0, 1]; the paper's 1/c.
        peers: "paper": a maximum matching of the fast links, and random pairs of those left over;
            "code": all at random if any is left over, as in the authors' code; "random": always.
        threshold: links above this rate are fast, such as "1.45Mbit/s"; "auto" takes the highest
            that leaves each worker three links and all a partner.
        window: if the pairs of so many rounds don't connect all workers, pairs that haven't met
            for longer are taken, however slow. At least 1.
        measure: rounds between updates of the rates from the timing of the exchanges; real runs
            then don't repeat bit for bit. 0 keeps the cluster's rates. A loop of your own has no
            others than the measured ones.
        evaluate: during the run, test the "first" worker's model or the "mean" of all.
        lr_scale: multiplies the learning rate of each worker's own steps, as in `localsgd` (ours).
        scale_beta2: gives Adam's second moment as many samples as under DDP, as in `localsgd`.

    Example:
        >>> SAPS(threshold="1.45 Mbit/s", measure=20).window
        10
    """

    density: float = 0.01
    peers: Rule = "paper"
    threshold: str | float = "auto"  # a bare number is told that it needs a unit
    window: int = 10
    measure: int = 0
    evaluate: steps.Evaluated = "first"
    lr_scale: float = 1.0
    scale_beta2: bool = False

    paper: ClassVar[Paper | None] = Paper(
        authors="Tang, Shi and Chu",
        title="Communication-Efficient Decentralized Learning with Sparsification and Adaptive "
        "Peer Selection",
        venue="ICDCS",
        year=2020,
        url="https://arxiv.org/abs/2002.09692",
    )
    traits: ClassVar[Traits] = local_model_traits(
        traffic="4·k",
        staleness="an entry is averaged every m/k steps",
        packets_only=True,
        elastic=True,
    )
    # Its steps are nearly always the fastest, but it needs more of them.
    proposed: ClassVar[bool] = False
    tuned: ClassVar[Tuned] = {"digits": {"": {"lr": 0.05}}}

    @property
    def alike_after(self) -> int:
        """See `Method`: measuring has to try the links first."""
        return self.window + 10 * self.measure

    @property
    def sample_steps(self) -> int:
        """See `Method`."""
        return max(steps.SAMPLE_STEPS, 2 * self.window, self.measure)

    def __repr__(self) -> str:
        return repr_without_defaults(self, "lr_scale", "scale_beta2")

    def __post_init__(self) -> None:
        check_density(self.density)
        check_choices(self)
        check_lr_scale(self.lr_scale)
        if self.window < 1:
            raise InputError(f"window = {self.window}: at least 1 round is needed")
        if self.measure < 0:
            raise InputError(f"measure = {self.measure}: a number of rounds, or 0 for never")
        chooses = self._threshold() is not None or self.measure or self.window != SAPS.window
        if self.peers == "random" and chooses:
            raise InputError("threshold, window and measure have no effect with peers = 'random'")

    def _threshold(self) -> float | None:
        try:
            return None if self.threshold == "auto" else parse_rate(str(self.threshold))
        except InputError as error:
            raise InputError(f"threshold: {error}") from None

    def worker(self, w: Worker) -> None:
        """See `Method`."""
        links = LinkRates(w, measured=self.measure > 0)
        coordinator = self._coordinator(w, links)
        for batch in steps.evaluated_batches(w, self.evaluate):
            with w.phase("select"):
                pairs = coordinator.pairs(w.steps)
            peer = next((a + b - w.rank for a, b in pairs if w.rank in (a, b)), None)
            if peer is None:
                w.apply(steps.weighted_gradient(w, batch), self.lr_scale)
            else:
                self._exchange_and_step(w, batch, peer, links)
            coordinator.record(w.steps, pairs)
            if self.measure and (w.steps + 1) % self.measure == 0:
                links.exchange(w.steps - coordinator.met_NN)
                coordinator.update(links.rates_NN)
        average_all(w, links.rates_NN)

    def _coordinator(self, w: Worker, links: LinkRates) -> Coordinator:
        if self.threshold != "auto" and not (w.plan.rates or self.measure):
            raise InputError(
                f"threshold = {self.threshold!r} has no effect, because the rates of the links "
                "are not known here: add measure=20 to measure them while training"
            )
        coordinator = Coordinator(
            links.rates_NN,
            seed=w.plan.seed,
            threshold=self._threshold(),
            window=self.window,
            rule=self.peers,
        )
        coordinator.met_NN[:] = w.steps
        w.remember("met", torch.from_numpy(coordinator.met_NN), ranks="own")
        return coordinator

    def _exchange_and_step(self, w: Worker, batch: Batch, peer: int, links: LinkRates) -> None:
        k = num_kept(self.density, w.params.numel())
        with w.phase("select"):
            index_K = steps.random_mask(w.params, k, seed_for(w.plan.seed, "mask", w.steps))
            own_K = w.params.index_select(0, index_K)
            packet = Packet.of(own_K, step=w.comm.step)
            w.comm.spend(scatter_work(k))
        posted = w.comm.now()
        w.comm.post(peer, packet, steps.tag_of(w))
        gradient = steps.weighted_gradient(w, batch)
        arrival = w.comm.wait(peer, steps.tag_of(w))
        assert arrival.packet is not None
        links.note(peer, arrival.time - posted, packet.nbytes)
        with w.phase("merge"):
            own_K.add_(arrival.packet.buffers[0].to(own_K.device)).div_(2)
            w.params.index_copy_(0, index_K, own_K)
            w.comm.spend(scatter_work(k))
        w.apply(gradient, self.lr_scale)
