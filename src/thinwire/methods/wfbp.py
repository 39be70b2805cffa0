"""Wait-free backpropagation: each part of the gradient leaves as soon as it is complete."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from statistics import median
from typing import ClassVar, Literal

import torch

from thinwire import collectives
from thinwire._base.flat import Layer
from thinwire.collectives import traffic
from thinwire.errors import InputError, check_choices
from thinwire.methods._replanning import steps_until_check, was_warming_up
from thinwire.methods.base import (
    Look,
    Method,
    Paper,
    Traits,
    Wishes,
    lockstep_traits,
    repr_without_defaults,
)
from thinwire.methods.ps import Via, sum_via
from thinwire.methods.sending import (
    Program,
    Sending,
    agree,
    all_reduce_layers,
    assumed_order,
    seen_order,
)
from thinwire.schedule import DDP_LIMIT, Groups, buckets, merged, optimal, per_tensor, whole
from thinwire.schedule.costs import Cost, fit_cost
from thinwire.worker import Batch, Worker

_LOOKS = 3
"""Steps that are measured before messages are chosen by time."""


@dataclass(frozen=True, kw_only=True)
class WFBP(Method):
    """S-SGD whose messages travel beside the backward pass instead of after it.

    Exact: the same as one process with the union of the batches. As many bytes as `ssgd`:
    2·m·(P−1)/P values a worker and step, in more messages. No staleness, no memory beyond the
    gradient. It hides at most the smaller of the backward pass and the exchange. Waits for the
    slowest worker.

    Update rule: when the last gradient of a message is complete, its sum over the workers begins,
    `s = Σ_r w_r·g_r`; after backward all sums are waited for, and `x ← x − lr · s`.

    Which tensors travel together is `groups`. "merged" is MG-WFBP's rule and "optimal" the best
    grouping by the same model, a channel on which a message of n bytes takes a + b·n. Their first
    steps look at the order of the gradients, at when the slowest worker has each, and at what
    messages take (three steps, not overlapped). Two steps each then try that grouping, a message a
    tensor and one message, and the fastest of them stays. So a real run follows its
    own clock, and sums of another grouping may differ in the last bits. All others repeat bit for
    bit. In a script, the choice is made once more if a timed step took over twice as long as the
    steps do 32 steps later, as after a warm-up or an early evaluation.

    Departures from the papers: messages share the network instead of queueing for one channel,
    unless `at_once` says so; start-ups then overlap, and there is less for merging to save, which
    is why the model's grouping has to prove itself.

    Args:
        groups: "tensor": a message for each parameter tensor; "buckets": of `bucket_bytes`, in the
            order of the first backward pass; "merged" and "optimal": by measured times; "one": all
            at the end, which is plain S-SGD.
        bucket_bytes: of "buckets", at least 1.
        at_once: messages under way at a time; 0 for as many as are complete.
        via: "all-reduce", or "servers": every worker is the parameter server of one slice of each
            message, as in `ps:shards=0`. That is WFBP-PS: as many bytes, in two hops.

    Example:
        >>> WFBP(groups="buckets", bucket_bytes=2**20).at_once
        0
    """

    groups: Literal["tensor", "buckets", "merged", "optimal", "one"] = "tensor"
    bucket_bytes: int = DDP_LIMIT
    at_once: int = 0
    via: Via = "all-reduce"

    paper: ClassVar[Paper | None] = Paper(
        authors="Zhang, Zheng, Xu, Dai, Ho, Liang, Hu, Wei, Xie and Xing",
        title="Poseidon: An Efficient Communication Architecture for Distributed Deep Learning on "
        "GPU Clusters",
        venue="USENIX ATC",
        year=2017,
        url="https://arxiv.org/abs/1706.03292",
    )
    traits: ClassVar[Traits] = lockstep_traits(
        traffic="8·m·(P−1)/P, during backward", staleness="0", kind="overlapped", packets_only=True
    )

    @classmethod
    def looks(cls, wishes: Wishes) -> Sequence[Look]:
        """See `Method`."""
        return (Look(settings={"groups": "merged"}, slow=True),)

    @property
    def alike_after(self) -> int:
        """See `Method`."""
        return 11 if self.groups in ("merged", "optimal") else 2  # it tries its choice

    @property
    def exact(self) -> bool:
        """See `Method`."""
        return True

    @property
    def form(self) -> str:
        """See `Method`."""
        return "ddp"

    def __repr__(self) -> str:
        return repr_without_defaults(self, "via")

    def __post_init__(self) -> None:
        valid = ("tensor", "buckets", "merged", "optimal", "one")
        if self.groups not in valid:
            raise InputError(f"groups = {self.groups!r}; valid: {', '.join(valid)}")
        if self.bucket_bytes < 1:
            raise InputError(f"bucket_bytes = {self.bucket_bytes}: at least 1 is needed")
        if self.bucket_bytes != DDP_LIMIT and self.groups != "buckets":
            raise InputError(
                f"bucket_bytes = {self.bucket_bytes} has no effect with groups = {self.groups!r}; "
                "it only applies to groups = 'buckets'"
            )
        if self.at_once < 0:
            raise InputError(f"at_once = {self.at_once}: at least 0 is needed; 0 is no limit")
        if self.at_once and self.groups == "one":
            raise InputError(
                f"at_once = {self.at_once} has no effect with groups = 'one'; allowed: 0"
            )
        check_choices(self)

    def sent_bytes(
        self, numel: int, size: int, steps: int, hosts: tuple[int, ...] | None = None
    ) -> Sequence[int] | None:
        """See `Method`: known without the model's tensors where there is one message."""
        if self.groups != "one" or self.via == "servers":
            return None
        return [steps * n for n in traffic.all_reduce(size, numel, hosts=hosts)]

    def worker(self, w: Worker) -> None:
        """See `Method`."""
        unknown = torch.full((2, len(w.layers)), -1, dtype=torch.int64, device="cpu")
        found = w.remember("messages", unknown, ranks="alike")
        groups = self._learn(w, found) if int(found[0, 0]) < 0 else _groups(found)
        for batch in w.batches():
            self._step(w, batch, groups)

    def _step(
        self, w: Worker, batch: Batch, groups: Groups
    ) -> tuple[list[int], tuple[float, float]]:
        """Train on a batch; the order in which the gradients came, and when the last had come and
        the last message had been summed."""
        order: list[int] = []
        parts: dict[int, torch.Tensor] = {}

        def message(number: int) -> Program:
            group = groups[number]
            layers = [w.layers[tensor] for tensor in group]
            return self.message_of(layers, [parts[t] for t in group])

        def on_layer(tensor: int, gradient: torch.Tensor) -> None:
            order.append(tensor)
            with w.phase("encode"):
                parts[tensor] = _weighted(gradient, batch, w.size)
                sending.ready(tensor)

        sending = Sending(w.comm, groups, message, self.at_once)
        direction = w.gradient(batch, on_layer=on_layer)
        complete = w.comm.now()
        sending.wait()
        summed = w.comm.now()
        w.apply(direction)
        return order, (complete, summed)

    def message_of(self, layers: Sequence[Layer], parts: Sequence[torch.Tensor]) -> Program:
        """What sums these layers' gradients."""
        return all_reduce_layers(layers, parts, via=self.via)

    # Which messages.

    def _learn(self, w: Worker, found: torch.Tensor) -> Groups:
        """Train on as many batches as it takes to know which messages there are to be."""
        order = assumed_order(w)
        if self.groups == "one":
            return whole(order)
        groups = per_tensor(order)
        if w.size == 1 or (self.groups == "tensor" and not self.at_once):
            return groups
        first = self.buckets_of(w, order) if self.groups == "buckets" else groups
        order = seen_order(
            w, lambda batch: self._step(w, batch, first)[0], torch.empty_like(found[0])
        )
        if order is None:
            return first
        if self.groups in ("buckets", "tensor"):
            groups = self.buckets_of(w, order) if self.groups == "buckets" else per_tensor(order)
            agree(w, [order, _numbers(groups)], found)
            return _groups(found)
        groups, longest = self._choose(w, order, found)
        step_times, began = [], w.comm.now()
        for batch in w.batches(steps_until_check(w)):
            complete, summed = self._step(w, batch, groups)[1]
            step_times.append(complete - began)
            began = summed
        if was_warming_up(w, longest, step_times):
            groups, _ = self._choose(w, order, found)
        return groups

    def _choose(self, w: Worker, order: list[int], found: torch.Tensor) -> tuple[Groups, float]:
        """Train on a few batches, and take the model's grouping, or one of the two extremes where
        steps show that it is faster. Also returns this rank's longest time for a timed step."""
        batches = w.batches(min(_LOOKS, w.plan.steps - w.steps))
        looks = [_look(w, batch, order, self.via) for batch in batches]
        if not looks:
            return per_tensor(order), 0.0
        agree(w, [order, _numbers(self._timed(w, order, looks))], found)
        candidates = [_groups(found), per_tensor(order), whole(order)]
        exposed, step_times = zip(*(self._exposed(w, groups) for groups in candidates), strict=True)
        best = candidates[exposed.index(min(exposed))]
        found[1] = torch.tensor(_numbers(best), device="cpu")
        return best, max(median(max(look.ready) for look in looks), *step_times)

    def _exposed(self, w: Worker, groups: Groups) -> tuple[float, float]:
        """Train on two batches; by how much the second step took longer than the slowest worker's
        computing, which varies by chance. The first is there because workers that have their sums
        early begin the next step early. Also returns this rank's longer time outside the waits."""
        with w.phase("merge"):
            collectives.barrier(w.comm)
        start, seen = w.comm.now(), [0.0, 0.0, 0.0]
        longest, ended = 0.0, start
        for batch in w.batches(min(2, w.plan.steps - w.steps)):
            complete, summed = self._step(w, batch, groups)[1]
            longest = max(longest, complete - start - seen[1])
            # What a script does between two steps, such as an evaluation, is no cost of messages.
            seen = [seen[1], summed - start, complete - ended]
            ended = w.comm.now()
        of_all = w.all_gather(torch.tensor(seen, dtype=torch.float64, device="cpu"))
        before, after, computing = torch.stack(of_all).amax(0).tolist()
        return after - before - computing, longest

    def buckets_of(self, w: Worker, order: Sequence[int]) -> Groups:
        """The messages of groups = "buckets"."""
        nbytes = [w.layers[t].numel * w.params.itemsize for t in order]
        return buckets(order, nbytes, self.bucket_bytes)

    def _timed(self, w: Worker, order: Sequence[int], looks: Sequence[_Look]) -> Groups:
        """By the medians of what was measured: a message can't be summed before the slowest worker
        has its part."""
        nbytes = [w.layers[t].numel * w.params.itemsize for t in order]
        own = [median(times) for times in zip(*(look.ready for look in looks), strict=True)]
        of_all = w.all_gather(torch.tensor(own, dtype=torch.float64, device="cpu"))
        latest = torch.stack(of_all).amax(0).cummax(0).values
        ready = (latest - latest[0]).tolist()
        seconds = [min(times) for times in zip(*(look.seconds for look in looks), strict=True)]
        cost = _cost(nbytes, seconds)
        if self.groups == "merged":
            return merged(order, ready, nbytes, cost.startup, cost.per_byte)
        return optimal(order, ready, nbytes, cost)


def _numbers(groups: Groups) -> list[int]:
    """The message of each tensor, in backward order."""
    return [number for number, group in enumerate(groups) for _ in group]


def _groups(found: torch.Tensor) -> Groups:
    """From tensors in backward order, and the message of each."""
    order, numbers = found.tolist()
    groups: list[list[int]] = [[] for _ in range(numbers[-1] + 1)]
    for tensor, number in zip(order, numbers, strict=True):
        groups[number].append(tensor)
    return tuple(map(tuple, groups))


@dataclass(frozen=True)
class _Look:
    """What one step has shown, by place in the order: seconds from the step's beginning until each
    gradient is complete, and of the exchange of each."""

    ready: list[float]
    seconds: list[float]


def _look(w: Worker, batch: Batch, order: Sequence[int], via: Via) -> _Look:
    """Train on a batch without overlap, by the clock."""
    ready: dict[int, float] = {}
    parts: dict[int, torch.Tensor] = {}

    def on_layer(tensor: int, gradient: torch.Tensor) -> None:
        ready[tensor] = w.comm.now()
        parts[tensor] = _weighted(gradient, batch, w.size)

    start = w.comm.now()
    direction = w.gradient(batch, on_layer=on_layer)
    seconds = []
    with w.phase("merge"):
        collectives.barrier(w.comm)  # what the slowest takes longer is no cost of a message
        for tensor in order:
            began = w.comm.now()
            sum_via(via, w.comm, parts[tensor])
            seconds.append(w.comm.now() - began)
    w.apply(direction)
    return _Look([ready[tensor] - start for tensor in order], seconds)


def _cost(nbytes: Sequence[int], seconds: Sequence[float]) -> Cost:
    """The line through what the messages took; through one size, all of it is start-up."""
    if len(set(nbytes)) < 2:
        return Cost(startup=min(seconds))
    return fit_cost(nbytes, seconds)


def _weighted(gradient: torch.Tensor, batch: Batch, size: int) -> torch.Tensor:
    """This worker's part of the sum, in the place of the gradient."""
    return gradient if size == 1 else gradient.mul_(batch.weight)
