"""Top-k sparsification with error feedback, exchanged by an all-gather."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import ClassVar

from thinwire.collectives import all_gather_sparse, traffic
from thinwire.compress import accumulate_and_select, add_sets, prepare
from thinwire.compress.coded import Packing, check_packing, form_for, is_coded, prepare_coding
from thinwire.compress.cost import scatter_work, selection_work
from thinwire.compress.warmup import check_warmup, num_warmed
from thinwire.errors import check_choices
from thinwire.methods._selecting import Select, by_select, check_source, source_for
from thinwire.methods.base import (
    Look,
    Method,
    Paper,
    Traits,
    Wishes,
    lockstep_traits,
    repr_without_defaults,
)
from thinwire.worker import Worker


@dataclass(frozen=True, kw_only=True)
class TopK(Method):
    """Each worker sends its k largest accumulated gradient entries to all others.

    Traffic per worker and step: k entries to P−1 others, of 8 bytes, or of about 5.4 at density
    0.001 where indices are coded. No staleness of the parameters; an entry that isn't sent waits in
    the error memory (one more vector). Nothing is lost: what was sent is used in full, what wasn't
    stays.

    Update rule: `a_r = e_r + w_r·g_r`; `s_r` = the k entries of a_r largest in magnitude;
    `e_r = a_r − s_r`; `x ← x − lr · Σ_r s_r`.

    Args:
        density: k / m, in (0, 1]; k = max(1, floor(density·m)).
        warmup: steps over which the density falls to what it is, in four stages, 25, 6.3, 1.6 and
            0.4 % on the way to 0.1 %; 0 for none.
        packing: "coded": indices travel near their entropy; "plain": in 4 bytes; "auto": coded in
            sets of 4,096 entries or more, below which coding takes longer than it saves. Where the
            code is no smaller, indices go as they are. The result is the same.
        select: "gradients" is the paper's form. "updates" is ours, for Adam and its kin: each
            worker takes its own optimizer's step, sends the largest of its unsent updates, and
            keeps the rest in its weights. That takes two more vectors, and one dense average at
            the end.
        lr_scale: multiplies the learning rate of each worker's own steps, as in `localsgd` (ours).
            It needs `select="updates"`.
        scale_beta2: gives Adam's second moment as many samples as under DDP, as in `localsgd`.

    Example:
        >>> TopK(density=0.001).density
        0.001
    """

    density: float = 0.01
    warmup: int = 0
    packing: Packing = "auto"
    select: Select = "gradients"
    lr_scale: float = 1.0
    scale_beta2: bool = False

    paper: ClassVar[Paper | None] = Paper(
        authors="Aji and Heafield",
        title="Sparse Communication for Distributed Gradient Descent",
        venue="EMNLP",
        year=2017,
        url="https://arxiv.org/abs/1704.05021",
    )
    traits: ClassVar[Traits] = by_select(
        lockstep_traits(
            traffic="8·k·(P−1), about 5.4·k·(P−1) coded",
            staleness="0; unsent entries wait",
            packets_only=True,
            elastic=True,
        )
    )

    @classmethod
    def looks(cls, wishes: Wishes) -> Sequence[Look]:
        """See `Method`."""
        return [Look(settings={"density": density}) for density in wishes.densities]

    @property
    def form(self) -> str:
        """See `Method`."""
        return "topk"

    def __repr__(self) -> str:
        return repr_without_defaults(self, "select", "lr_scale", "scale_beta2")

    def __post_init__(self) -> None:
        check_warmup(self.density, self.warmup)
        check_packing(self.packing)
        check_choices(self)
        check_source(self.select, self.lr_scale, self.scale_beta2)

    def sent_bytes(
        self, numel: int, size: int, steps: int, hosts: tuple[int, ...] | None = None
    ) -> Sequence[int] | None:
        """See `Method`: not known beforehand where indices are coded."""
        if self.select == "updates":  # the last average goes by the rates of the links
            return None
        kept = [num_warmed(self.density, t, self.warmup, numel) for t in range(steps)]
        if size > 1 and any(is_coded(self.packing, k) for k in kept):
            return None
        return traffic.added(traffic.all_gather_sparse(size, k, hosts=hosts) for k in kept)

    def worker(self, w: Worker) -> None:
        """See `Method`."""
        numel = w.params.numel()
        source = source_for(w, self.select, self.lr_scale)
        memory = source.memory_P
        prepare(memory)
        prepare_coding(self.packing, num_warmed(self.density, 0, self.warmup, numel), memory)
        for batch in source.batches():
            k = num_warmed(self.density, w.steps, self.warmup, numel)
            gradient = source.compute(batch)
            with w.phase("select"):
                own = accumulate_and_select(memory, gradient, batch.weight, k)
                w.comm.spend(selection_work(numel))
            with w.phase("merge"):
                # The gradient has gone into the memory; its place takes the direction.
                form = form_for(self.packing, k)
                sets = all_gather_sparse(w.comm, own, meanwhile=gradient.zero_, form=form)
                w.comm.spend(scatter_work(sum(map(len, sets))))
                direction = add_sets(sets, gradient)
            source.apply(direction)
