"""DiLoCo: many local steps, then one outer step with Nesterov momentum."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from functools import partial
from typing import ClassVar

from thinwire._base.flat import widened
from thinwire.collectives.sites import all_reduce_by_sites, all_reduce_in_site
from thinwire.compress.rounding import Narrow
from thinwire.errors import InputError, check_choices
from thinwire.methods.base import Look, Method, Paper, Traits, Tuned, Wishes, repr_without_defaults
from thinwire.methods.narrow import UNSENT, NarrowChanges, forget, sent_in_rounds
from thinwire.methods.outer import GlobalModel, outside, to_mean
from thinwire.methods.rounds import (
    ELASTIC,
    Pace,
    check_outer,
    check_rounds,
    local_rounds,
    long_look,
)
from thinwire.wire.among import Among
from thinwire.wire.staging import on_accelerator
from thinwire.worker import Worker, step_work


@dataclass(frozen=True, kw_only=True)
class DiLoCo(Method):
    """Each worker steps by itself; their mean change in a round is an outer optimizer's gradient.

    Traffic as Local SGD's, and it loses less by long rounds. Two more vectors in host memory,
    three with `up` or `down`. Tolerates slow links, with `pace="speed"` slow machines, and with
    `site_every` it uses fast links inside hosts or sites. The inner optimizer is the run's, AdamW
    in the paper; its state stays local.

    Update rule: H_r inner steps from θ to x_r; `Δ = Σ_r s_r · (θ − x_r)`, s_r the worker's share
    of the samples; `u ← μ·u + Δ`; `θ ← θ − η · (Δ + μ·u)`.

    Departure from the paper: a last round that is shorter than the others ends with the plain mean.

    Args:
        every: H, the mean number of steps in a round, at least 1.
        outer_lr: η, above 0.
        outer_momentum: μ, at least 0 and below 1.
        pace: "equal": H_r = every; "speed": H_r in proportion to the worker's speed.
        site_every: steps after which the workers of a site average their models, a divisor of
            `every`; 0: never.
        site_size: consecutive ranks that make a site; 0: the sites of a task's cluster, or else
            the hosts.
        up: "int8", "fp16" or "bf16" rounds the change that a worker sends, with error feedback.
        down: likewise the sum that it receives. Two workers swap their changes and need only `up`.
        lr_scale: multiplies the learning rate of the local steps, as in `localsgd`.
        lr_ramp: steps in which that factor rises from 1.
        scale_beta2: gives Adam's second moment as many samples as under DDP, as in `localsgd`.

    Example:
        >>> DiLoCo(every=100, site_every=5).period
        100
    """

    every: int = 30
    outer_lr: float = 0.7
    outer_momentum: float = 0.9
    pace: Pace = "equal"
    site_every: int = 0
    site_size: int = 0
    up: Narrow = "none"
    down: Narrow = "none"
    lr_scale: float = 1.0
    lr_ramp: int = 0
    scale_beta2: bool = False

    paper: ClassVar[Paper | None] = Paper(
        authors="Douillard, Feng, Rusu, Chhaparia, Donchev, Kuncoro, Ranzato, Szlam and Shen",
        title="DiLoCo: Distributed Low-Communication Training of Language Models",
        venue="arXiv",
        year=2023,
        url="https://arxiv.org/abs/2311.08105",
    )
    traits: ClassVar[Traits] = ELASTIC
    tuned: ClassVar[Tuned] = {"text": {"": {"method.outer_lr": 1.0, "method.outer_momentum": 0.5}}}

    def __post_init__(self) -> None:
        check_rounds(self.every, self.pace, self.lr_scale, self.lr_ramp)
        check_outer(self.outer_lr, self.outer_momentum)
        if self.site_every < 0 or self.every % (self.site_every or 1):
            raise InputError(
                f"site_every = {self.site_every}: 0 or a divisor of every = {self.every} is needed"
            )
        if self.site_size < 0:
            raise InputError(f"site_size = {self.site_size}: at least 0 is needed")
        if self.site_size and not self.site_every:
            raise InputError(f"site_size = {self.site_size} has no effect without site_every")
        check_choices(self)

    def __repr__(self) -> str:
        return repr_without_defaults(self, "up", "down", "lr_scale", "lr_ramp", "scale_beta2")

    @classmethod
    def looks(cls, wishes: Wishes) -> Sequence[Look]:
        """See `Method`."""
        return (long_look(wishes),)

    @property
    def period(self) -> int:
        """See `Method`."""
        return self.every

    @property
    def equal_steps(self) -> bool:
        """See `Method`."""
        return self.pace == "equal"

    @property
    def narrow(self) -> bool:
        """Whether rounds travel in fewer bits."""
        return (self.up, self.down) != ("none", "none")

    @property
    def mean_form(self) -> Narrow:
        """See `Method`."""
        return self.down if self.up == "none" else self.up

    def sent_bytes(
        self, numel: int, size: int, steps: int, hosts: tuple[int, ...] | None = None
    ) -> Sequence[int] | None:
        """See `Method`: known for rounds in fewer bits, without sites."""
        if not self.narrow or self.site_every:
            return None
        return sent_in_rounds(numel, size, -(-steps // self.every), self.up, self.down, hosts)

    def worker(self, w: Worker) -> None:
        """See `Method`."""
        theta, mu = w.remember_model("theta", on_host=True), self.outer_momentum
        outer = w.optimizer(theta, lr=self.outer_lr, momentum=mu, nesterov=mu > 0, ranks="alike")
        changes = None
        if self.narrow and w.size > 1:
            changes = NarrowChanges(w, theta, self.up, self.down)
        elif self.narrow:
            forget(w, UNSENT)
        sites = self._sites(w) if self.site_every else None
        for done, share in self._one_level(w) if sites is None else self._two_levels(w, sites):
            short = done % self.every
            step = partial(to_mean, theta) if short else outer.step_and_copy
            if changes is not None:
                changes.exchange(share, step, sites)
            elif sites is not None:
                model, whole = GlobalModel(w, theta), slice(0, len(theta))
                with w.phase("merge"):
                    delta = all_reduce_by_sites(w.comm, model.delta(share, whole), sites)
                    model.update(step, whole, delta)
                del delta
            else:
                model = GlobalModel(w, theta)
                update = partial(model.update, step)
                w.all_reduce_in_pieces(theta, partial(model.delta, share), update)
            if not short:
                with w.phase("apply"):
                    w.comm.spend(step_work(theta))

    def _one_level(self, w: Worker) -> Iterator[tuple[int, float]]:
        """After each round, the steps done and this worker's share of its samples."""
        for ended in local_rounds(
            w, self.every, self.pace, lr_scale=self.lr_scale, lr_ramp=self.lr_ramp
        ):
            yield ended.done, ended.shares[w.rank]

    def _two_levels(self, w: Worker, sites: Sequence[int]) -> Iterator[tuple[int, float]]:
        """The same, with the models of a site averaged in between."""
        share, new = 1 / w.size, not w.steps
        apart = bool(w.steps % self.every)
        for ended in local_rounds(
            w, self.site_every, self.pace, lr_scale=self.lr_scale, lr_ramp=self.lr_ramp
        ):
            if new:  # not before the first step, since a script may yet load a checkpoint
                self._check_sites(w)
            share = ended.shares[w.rank]
            apart = bool(ended.done % self.every) and ended.done < w.plan.steps
            if not apart:
                yield ended.done, share
                continue
            here = sum(s for s, at in zip(ended.shares, sites, strict=True) if at == sites[w.rank])
            with w.phase("merge"):
                _average_in_site(w, share / here, sites)
        if apart:  # a user's loop has ended right after an average inside the sites
            yield w.plan.steps, share

    def _sites(self, w: Worker) -> Sequence[int]:
        if self.site_size or w.size == 1:
            return [rank // (self.site_size or 1) for rank in range(w.size)]
        return w.plan.sites or w.comm.hosts or range(w.size)

    def _check_sites(self, w: Worker) -> None:
        """A resumed or elastic run takes the hosts that it gets; a new one must have sites."""
        known = self.site_size or w.size == 1 or w.plan.sites or w.comm.hosts
        if not (known or isinstance(w.comm, Among)):
            raise InputError(
                f"site_every = {self.site_every}, but no two ranks share a host and no sites are "
                "known: give site_size, the number of consecutive ranks at a site, or a cluster "
                "with [[sites]]"
            )


def _average_in_site(w: Worker, share: float, sites: Sequence[int]) -> None:
    own = w.params.cpu() if on_accelerator(w.params) else w.params
    mean = all_reduce_in_site(w.comm, widened(own) * share, sites)
    for span in outside(slice(0, len(mean)), w.frozen):
        w.params[span].copy_(mean[span])
