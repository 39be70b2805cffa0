"""The common model θ of `continuous`, with what is on its way between the worker and the rounds.

    worker: offer ──► a round's task: changes_of, receive ──► worker: merge

The worker's weights are always θ, plus its offers that are under way, plus what it has yet to send.
It codes an offer and merges a sum where its weights are. If θ doesn't fit on their GPU, the worker
only copies, and the task codes in main memory. In neither case does the worker wait for the GPU.

Shape suffixes: P all parameters.
"""

from __future__ import annotations

import threading
import weakref
from collections import deque
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from typing import NamedTuple

import torch

from thinwire._base.captures import outside_captures
from thinwire._base.devices import spare_memory
from thinwire._base.flat import Layer, pieces
from thinwire._base.scattered import Scattered
from thinwire.collectives._moves import rank_in_run
from thinwire.compress.few_bits import BLOCK
from thinwire.methods.continuous._coded_changes import (
    Coded,
    Round,
    code,
    is_dense,
    is_finite,
    merge,
)
from thinwire.methods.outer import outside
from thinwire.wire.base import Comm
from thinwire.wire.staging import HostCopy, copied_to, on_accelerator

_SMALL, _LARGE = 1 << 23, 1 << 25
"""Values of a fragment. Each costs a GPU about fifty launches in a round, so they are large where
there is room for their temporaries. A copy of a small one goes to pinned memory."""

_TEMPORARIES = 6
"""Float32 copies of a fragment that coding or merging it on a GPU needs at once, at most."""

_ROOM = 0.25
"""The part of a GPU's spare memory that the method may take. The script's peak may still grow."""

_BACKLOG = 6
"""Sums that wait for the worker. If more come, as while the script evaluates, the task adds them up
itself."""


def parts_of(numel: int, least: int, are_large: bool = True) -> list[slice]:
    """The fragments' places, which begin with a block of the codes. There are at least `least`,
    unless that would make them smaller than the small ones.

    >>> [len(parts_of(millions * 10**6, 4)) for millions in (1, 20, 124, 1000)]
    [1, 2, 4, 30]
    """
    blocks = -(-numel // BLOCK)
    count = max(min(least, numel // _SMALL), -(-numel // (_LARGE if are_large else _SMALL)))
    starts = [blocks * index // count * BLOCK for index in range(count)]
    return [slice(start, stop) for start, stop in zip(starts, [*starts[1:], numel], strict=True)]


def has_room(params_P: torch.Tensor, parts: Sequence[slice], added_up: float = 0.0) -> bool:
    """Whether the parameters are on a GPU that can also hold θ, and a backlog or the coding.

    Args:
        params_P: the worker's weights.
        parts: the fragments' places.
        added_up: the share of the model whose sums the GPU should add up too, in another stream.
    """
    if not on_accelerator(params_P):
        return False
    temporaries = _TEMPORARIES * max(part.stop - part.start for part in parts)
    values = len(params_P) + max(len(params_P), temporaries)
    values += added_up * len(params_P) + min(added_up, 1) * temporaries
    return max(params_P.element_size(), 4) * values <= _ROOM * spare_memory(params_P.device)


@dataclass(eq=False, kw_only=True)
class Offer:
    """What a worker gives to a round.

    Attributes:
        step: the worker's steps up to then.
        num_steps: those since its last offer.
        averages: the part of an average that it counts for, which is 1 unless it has few signs.
        worth: the most steps that count as averaged by it.
        height: of its tables of signs, or 0 if all weights travel in 4 bits.
        num_parts: the tables of each fragment.
        gain: multiplies the coded change.
        frozen: the layers that it leaves out.
        share: the worker's weight in the sum.
        shares: all workers' samples in a step.
        coded: the change of each fragment.
        weights: the worker's fragments, until the task has coded them.
        is_sent: False if the sum has had to leave it out.
    """

    step: int
    num_steps: int
    averages: float
    worth: float
    height: int
    num_parts: int
    gain: float
    frozen: Sequence[Layer]
    share: float
    shares: Sequence[int]
    coded: list[Coded] = field(default_factory=list)
    weights: list[HostCopy] = field(default_factory=list)
    is_sent: bool = True

    def share_among(self, living: Comm) -> float:
        """The worker's weight in a sum over these ranks. The weights must still add up to 1."""
        if living.size == len(self.shares):
            return self.share
        kept = (self.shares[rank_in_run(living, rank)] for rank in range(living.size))
        return self.share * sum(self.shares) / sum(kept)


class _Sum(NamedTuple):
    terms: Sequence[Round]
    own: Offer | None

    @property
    def is_thin(self) -> bool:
        changes = (change for term in self.terms for change in term if change)
        return (self.own is None or self.own.height > 0) and not any(map(is_dense, changes))


class CommonModel:
    """θ and its arithmetic. The worker and the rounds' tasks share it.

    Args:
        theta_P: the common model.
        parts: the fragments' places.
        device: that of the worker's weights.

    Attributes:
        averaged: the worker's steps whose average is in its weights.
        spoilt: an offer that wasn't finite, and so has been held back.
    """

    def __init__(self, theta_P: torch.Tensor, parts: Sequence[slice], device: torch.device):
        self.theta_P = theta_P
        self.parts = parts
        self.averaged = 0.0
        self.spoilt: Offer | None = None
        self._is_apart = theta_P.device != device
        self._lock = threading.Lock()
        self._offers: deque[Offer] = deque()  # those that θ lacks
        self._sums: deque[_Sum] = deque()
        self._arrived = 0.0
        self._correction_P: torch.Tensor | None = None  # what θ has got and the weights haven't
        self._newest_own: Offer | None = None
        self._has_jumped = False
        self._replaces_weights = False
        self._mirror: Callable[[], torch.Tensor | None] = lambda: None

    @property
    def has_news(self) -> bool:
        """Whether a sum has arrived that the worker's weights lack, and `merge` would take it."""
        return (bool(self._sums) or self._correction_P is not None) and not self._is_coding

    @property
    def num_offers(self) -> int:
        """The worker's offers that are under way."""
        return len(self._offers)

    @property
    def _is_coding(self) -> bool:
        """The task compares a copy of the weights with θ, so no merge may come in between."""
        return any(offer.weights for offer in tuple(self._offers))

    # The worker.

    def offer(self, comm: Comm, params_P: torch.Tensor, offer: Offer) -> bool:
        """Fill in an offer, or return False if it must wait for a merge. The task can't read the
        weights itself, since a script may change them for a while between two steps."""
        if self._is_coding:
            return False
        with self._lock:
            if self._replaces_weights:
                return False
            if self._is_apart:
                offer.weights = [HostCopy(params_P[part]) for part in self.parts]
            else:
                self._code(comm, offer, [params_P[part] for part in self.parts])
            self._offers.append(offer)
        return True

    def merge(
        self,
        comm: Comm,
        params_P: torch.Tensor,
        frozen: Sequence[Layer],
        grad_P: Scattered | None,
        step: int,
    ) -> torch.Tensor | float:
        """Give the weights what has arrived, in place of what they have sent.

        Args:
            comm: the worker's endpoint.
            params_P: its weights.
            frozen: the layers that stay as they are.
            grad_P: its newest gradient, or None.
            step: the number of that gradient's step.

        Returns:
            The gradient's product with the corrections; see `_gap.py`.
        """
        with self._lock:
            self.averaged = self._arrived
            needs_spans = frozen and not all(total.is_thin for total in self._sums)
            if self._correction_P is not None or needs_spans or self._is_apart:
                lateness = 0.0 if self._has_jumped else _lateness(self._newest_own, step)
                self._has_jumped = False
                self._absorb(comm)
                return lateness * self._correct(params_P, frozen, grad_P if lateness else None)
            slope = 0.0
            while self._sums:
                total = self._sums.popleft()
                lateness = _lateness(total.own, step)
                grad = grad_P if lateness else None
                slope += lateness * self._add(comm, total, params_P, grad, frozen)
            return slope

    def _correct(
        self, params_P: torch.Tensor, frozen: Sequence[Layer], grad_P: Scattered | None
    ) -> torch.Tensor | float:
        correction_P, self._correction_P = self._correction_P, None
        replaces, self._replaces_weights = self._replaces_weights, False
        slope = 0.0
        if correction_P is None:
            return slope
        for span in outside(slice(0, len(params_P)), frozen):
            x = params_P[span].zero_() if replaces else params_P[span]
            for piece in pieces(x):
                change = correction_P[span][piece]
                if self._is_apart:
                    change = copied_to(change, x.device)
                x[piece].add_(change)
                if grad_P is not None:
                    slope += grad_P[span][piece].gather().to(change.dtype).dot(change)
        return slope

    def on_host(self, comm: Comm) -> torch.Tensor:
        """θ, or a copy in main memory that gets each sum too, for as long as it is used. A task
        mustn't wait for the GPU, where a collective of the script may be waiting for that task."""
        if not on_accelerator(self.theta_P):
            return self.theta_P
        with self._lock, torch.inference_mode(False):
            if (mirror_P := self._mirror()) is None:
                mirror_P = self.theta_P.to("cpu", copy=True)
                for total in self._sums:  # on the GPU, they would need room for a correction
                    self._add_to_mirror(comm, total.terms, mirror_P)
                self._mirror = weakref.ref(mirror_P)
        return mirror_P

    # The tasks.

    def changes_of(self, comm: Comm, offer: Offer | None) -> Round:
        """The offer in main memory. Blocks."""
        if offer is not None and offer.weights:
            weights = [copy.wait(comm)[0] for copy in offer.weights]
            with self._lock:
                if offer in self._offers:  # or a jump has made it void
                    self._code(comm, offer, weights)
                offer.weights = []
        changes = [coded.on_host(comm) for coded in offer.coded] if offer else []
        if changes and all(map(is_finite, changes)):
            return [*changes]
        if changes:
            self.spoilt = self.spoilt or offer
        return [None] * len(self.parts)

    def receive(self, comm: Comm, terms: Sequence[Round], own: Offer | None) -> None:
        """Take a round's sum. All ranks do so in one order, so that θ has the same bits."""
        with outside_captures(), self._lock:
            if own is not None:
                self._arrived = min(self._arrived + own.worth, own.step)
            self._newest_own = own
            self._sums.append(_Sum(terms, own))
            if (mirror_P := self._mirror()) is not None:
                self._add_to_mirror(comm, terms, mirror_P)
            if self._is_apart or len(self._sums) > _BACKLOG:
                self._absorb(comm)

    def jump(self, weights_P: torch.Tensor, own_P: torch.Tensor | None) -> None:
        """Make these weights the common model, and forget the sums of the former one.

        Args:
            weights_P: in main memory, with the same bits on all ranks.
            own_P: what the worker's weights were when it jumped, so that it keeps the steps since.
                With None, it gets the common model at its next merge.
        """
        theta_P = self.theta_P
        with outside_captures(), self._lock:
            self._correction_P = torch.empty_like(theta_P)
            for part in self.parts:
                values = weights_P[part].to(theta_P.dtype, copy=True)
                theta_P[part].copy_(_beside(theta_P, values))
                if own_P is not None:
                    values.sub_(own_P[part])
                self._correction_P[part].copy_(_beside(theta_P, values))
            self._has_jumped = True
            self._replaces_weights = own_P is None
            if (mirror_P := self._mirror()) is not None:
                mirror_P.copy_(weights_P)
            self._sums.clear()
            self._offers.clear()

    # Either.

    def absorb(self, comm: Comm) -> None:
        """Add the sums that have arrived to θ, and keep them for the worker's next merge."""
        with outside_captures(), self._lock:
            self._absorb(comm)

    def _absorb(self, comm: Comm) -> None:
        if self._sums and self._correction_P is None:
            with torch.inference_mode(False):
                self._correction_P = torch.zeros_like(self.theta_P)
        while self._sums:
            assert self._correction_P is not None
            self._add(comm, self._sums.popleft(), self._correction_P, None)

    def _add(
        self,
        comm: Comm,
        total: _Sum,
        x_P: torch.Tensor,
        grad_P: Scattered | None,
        frozen: Sequence[Layer] = (),
    ) -> torch.Tensor | float:
        own: Sequence[Coded | None] = [None] * len(self.parts)
        if total.own is not None and total.own in self._offers:
            self._offers.remove(total.own)
            own = total.own.coded if total.own.is_sent else own
        slope = 0.0
        for part, coded, *changes in zip(self.parts, own, *total.terms, strict=True):
            grad = None if grad_P is None else grad_P[part]
            terms = [*filter(None, changes)]
            edges = _edges(frozen, part)
            slope += merge(comm, self.theta_P[part], terms, x_P[part], coded, grad, edges)
        return slope

    def _add_to_mirror(self, comm: Comm, terms: Sequence[Round], mirror_P: torch.Tensor) -> None:
        for part, *changes in zip(self.parts, *terms, strict=True):
            merge(comm, mirror_P[part], [*filter(None, changes)])

    def _code(self, comm: Comm, offer: Offer, weights: Sequence[torch.Tensor]) -> None:
        earlier = [other for other in self._offers if other.coded]
        for number, (part, x) in enumerate(zip(self.parts, weights, strict=True)):
            if self._correction_P is not None:
                x = x + self._correction_P[part]
            sent = [other.coded[number] for other in earlier]
            form = offer.height, offer.num_parts, offer.gain, _edges(offer.frozen, part)
            offer.coded.append(code(comm, x, self.theta_P[part], sent, *form))


def _edges(layers: Sequence[Layer], part: slice) -> list[int]:
    """Where each run of these layers starts and ends in a fragment."""
    edges: list[int] = []
    for layer in layers:
        start, stop = max(layer.start, part.start), min(layer.stop, part.stop)
        if start >= stop:
            continue
        if edges and edges[-1] == start - part.start:
            edges.pop()
        else:
            edges.append(start - part.start)
        edges.append(stop - part.start)
    return edges


def _lateness(own: Offer | None, step: int) -> float:
    """The gradients that were taken at the drift which a sum takes back, in the mean. It is 0 if
    the offer holds this very step, whose gradient has then caused that drift."""
    if own is None:
        return 1.0
    if step == own.step:
        return 0.0
    # A change waits for the next offer and, if it is small, for a whole average of signs.
    unsent = own.num_steps * (1 / own.averages - 1) + max(own.num_steps - 1, 0) / 2
    return unsent + step - own.step


def _beside(theta_P: torch.Tensor, x: torch.Tensor) -> torch.Tensor:
    return copied_to(x, theta_P.device) if on_accelerator(theta_P) else x
