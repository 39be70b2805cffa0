"""Ok-Topk: a sparse all-reduce whose traffic does not grow with the number of workers."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import ClassVar

import numpy as np
import torch

from thinwire.collectives import Sparse, top
from thinwire.collectives.oktopk import adjusted, agree_regions, even_regions, oktopk_all_reduce
from thinwire.compress import accumulate_above, accumulate_and_select, add_sets, prepare
from thinwire.compress.coded import Packing, check_packing, form_for, prepare_coding
from thinwire.compress.cost import merge_work, scan_work, scatter_work, selection_work
from thinwire.compress.warmup import check_warmup, num_warmed
from thinwire.errors import InputError, check_choices
from thinwire.methods._selecting import Select, by_select, check_source, source_for
from thinwire.methods.base import (
    Look,
    Method,
    Paper,
    Traits,
    Tuned,
    Wishes,
    lockstep_traits,
    repr_without_defaults,
)
from thinwire.worker import Worker


@dataclass(frozen=True, kw_only=True)
class OkTopk(Method):
    """Sparse S-SGD in which each worker adds up one region of the gradient for all.

    Traffic per worker and step: below 6·k·(P−1)/P words of 4 bytes however many workers there are,
    4·k·(P−1)/P where regions split the entries evenly; every `estimate_every` steps once up to
    2·k·P. Coded at density 0.001, two words are about 5.4 bytes instead of 8. No
    staleness of the parameters; one more vector of error memory. Nothing is lost: what is used is
    used in full, everything else stays.

    Update rule: `a_r = e_r + w_r·g_r`; `s_r` = the entries of a_r above the local threshold, at
    most k; `S` = those of `Σ_r s_r` above the global one, at most k; `x ← x − lr · S`; `e_r = a_r`,
    zero where s_r and S both have an entry. Both thresholds are those of an exact selection, made
    anew every `estimate_every` steps and adjusted in between by the number that passes.

    Departures from the paper: never more than k entries are sent or used, so that the bound holds
    at each step; thresholds move by the distance from k, not by 1.2 and 0.8 %; borders are taken
    from the first step on.

    Args:
        density: k / m, in (0, 1]; k = max(1, floor(density·m)).
        warmup: steps over which the density falls to what it is, in four stages, 25, 6.3, 1.6 and
            0.4 % on the way to 0.1 %; 0 for none.
        estimate_every: steps between two exact selections (τ′), at least 1.
        balance_every: steps between two agreements on the regions' borders (τ), at least 1.
        packing: "coded": indices travel near their entropy; "plain": in 4 bytes; "auto": coded in
            messages of 4,096 entries or more, k/P of them being in one, below which coding takes
            longer than it saves. Where the code is no smaller, indices go as they are. The result
            is the same.
        select: "gradients" is the paper's form. "updates" is ours, for Adam and its kin: each
            worker takes its own optimizer's step, sends the largest of its unsent updates, and
            keeps the rest in its weights. That takes two more vectors, and one dense average at
            the end.
        lr_scale: multiplies the learning rate of each worker's own steps, as in `localsgd` (ours).
            It needs `select="updates"`.
        scale_beta2: gives Adam's second moment as many samples as under DDP, as in `localsgd`.

    Example:
        >>> OkTopk(density=0.001).estimate_every
        32
    """

    density: float = 0.01
    warmup: int = 0
    estimate_every: int = 32
    balance_every: int = 64
    packing: Packing = "auto"
    select: Select = "gradients"
    lr_scale: float = 1.0
    scale_beta2: bool = False

    paper: ClassVar[Paper | None] = Paper(
        authors="Li and Hoefler",
        title="Near-Optimal Sparse Allreduce for Distributed Deep Learning",
        venue="PPoPP",
        year=2022,
        url="https://arxiv.org/abs/2201.07598",
    )
    traits: ClassVar[Traits] = by_select(
        lockstep_traits(
            traffic="16·k·(P−1)/P, at most 24·k·(P−1)/P; about 11 and 16 coded",
            staleness="0; unsent entries wait",
            packets_only=True,
        )
    )

    tuned: ClassVar[Tuned] = {"digits": {"": {"lr": 0.2}}}

    @classmethod
    def looks(cls, wishes: Wishes) -> Sequence[Look]:
        """See `Method`."""
        return [Look(settings={"density": density}) for density in wishes.densities]

    @property
    def period(self) -> int:
        """See `Method`."""
        return self.estimate_every

    def __repr__(self) -> str:
        return repr_without_defaults(self, "select", "lr_scale", "scale_beta2")

    def __post_init__(self) -> None:
        check_warmup(self.density, self.warmup)
        check_packing(self.packing)
        check_choices(self)
        check_source(self.select, self.lr_scale, self.scale_beta2)
        for key in ("estimate_every", "balance_every"):
            if getattr(self, key) < 1:
                raise InputError(f"{key} = {getattr(self, key)}: at least 1 is needed")

    def worker(self, w: Worker) -> None:
        """See `Method`."""
        numel = w.params.numel()
        source = source_for(w, self.select, self.lr_scale)
        memory = source.memory_P
        prepare(memory)
        first = num_warmed(self.density, 0, self.warmup, numel)
        prepare_coding(self.packing, first // w.size, memory)
        even = torch.tensor(even_regions(numel, w.size), device="cpu")
        regions = w.remember("borders", even, ranks="own")  # as many as there are ranks
        if regions[-1] != numel:  # layers were unfrozen
            regions.copy_(even)
        thresholds = w.remember(
            "thresholds", torch.zeros(3, dtype=torch.float64, device="cpu"), ranks="own"
        )
        borders, (before, local, overall) = regions.tolist(), thresholds.tolist()
        for batch in source.batches():
            k = num_warmed(self.density, w.steps, self.warmup, numel)
            exact = k != before or w.steps % self.estimate_every == 0
            before = k
            grad = source.compute(batch)
            with w.phase("select"):
                if exact or memory.is_meta:
                    own = accumulate_and_select(memory, grad, batch.weight, k)
                    own.add_into(memory)  # it goes when it is known to be used
                    local = _smallest(own)
                else:
                    found = accumulate_above(memory, grad, batch.weight, local, 2 * k)
                    own, local = top(found, k), adjusted(local, len(found), k)
                w.comm.spend(selection_work(numel) if exact else scan_work(numel))
            with w.phase("merge"):
                if w.steps % self.balance_every == 0:
                    borders = agree_regions(w.comm, own)
                    regions.copy_(torch.tensor(borders, device="cpu"))
                threshold, form = None if exact else overall, form_for(self.packing, k // w.size)
                chosen, overall = oktopk_all_reduce(
                    w.comm, own, k, borders, threshold, work=merge_work, form=form
                )
                if k == numel:
                    local = overall = 0.0  # everything passes: nothing is to wait
                thresholds.copy_(
                    torch.tensor([k, local, overall], dtype=torch.float64, device="cpu")
                )
                _both(own, chosen).zero_in(memory)
                w.comm.spend(scatter_work(len(chosen)))
                direction = add_sets([chosen], grad.zero_())  # the memory has what was in it
            source.apply(direction)


def _smallest(s: Sparse) -> float:
    return 0.0 if s.is_meta else float(s.value.abs().min())


def _both(own: Sparse, chosen: Sparse) -> Sparse:
    """The own entries whose indices are among the chosen."""
    if own.is_meta:
        return own
    hit = np.isin(own.index.numpy(), chosen.index.numpy(), assume_unique=True)
    return own.take(torch.from_numpy(hit))
