"""A fragment of the model under `continuous`, and where it is coded.

    worker: offer ──► task: take, sum ──► absorb into θ ──► worker: merge into the weights

With the common model θ in main memory, the worker only copies, and the task codes. With θ on a GPU,
the worker queues the coding behind its step, and only the codes cross to the host. In neither case
does the worker wait for the GPU.

A round has all values in 4 bits, or only the signs of the largest. In that case most of a worker's
difference from θ stays in its weights, and grows until it is among the largest.

Shape suffixes: P all parameters.
"""

from __future__ import annotations

import threading
import weakref
from collections.abc import Callable, Iterable, Sequence
from typing import NamedTuple

import torch

from thinwire._base.devices import spare_memory
from thinwire._base.flat import pieces
from thinwire.collectives._moves import rank_in_run
from thinwire.compress._signs import (
    Signs,
    largest_on_device,
    largest_signs,
    no_signs,
    signs_of_unsorted,
)
from thinwire.compress.cost import dequantise_work, quantise_work, scatter_work, selection_work
from thinwire.compress.few_bits import BLOCK, from_e3m0, to_e3m0
from thinwire.methods._coded_sums import (
    Codes,
    FourBits,
    SparseSigns,
    Unsent,
    WireTimer,
    add_signs,
    coded_sum,
)
from thinwire.methods.background import decode_piece
from thinwire.wire._survivors import among_survivors
from thinwire.wire.base import Comm
from thinwire.wire.staging import HostCopy, copied_to, on_accelerator

_LARGEST = 1 << 23
"""Values of a fragment. That bounds what a step copies or codes beyond the link's rate, and lets a
copy go to pinned memory."""

_TEMPORARIES = 6
"""Float32 copies of a fragment that coding it on a GPU needs at once."""

_ROOM = 0.25
"""The part of a GPU's spare memory that the method may take. The script's peak may still grow."""

_BACKLOG = 4
"""Sums that wait for a worker with a GPU. If more come, as while the script evaluates, the task
adds them up itself."""


def parts_of(numel: int, least: int) -> list[slice]:
    """The fragments' places, which begin with a block of the codes.

    >>> [part.stop for part in parts_of(1000, 3)], parts_of(10, 4)
    ([256, 512, 1000], [slice(0, 10, None)])
    """
    blocks = -(-numel // BLOCK)
    count = min(max(least, -(-numel // _LARGEST)), blocks)
    starts = [blocks * index // count * BLOCK for index in range(count)]
    return [slice(start, stop) for start, stop in zip(starts, [*starts[1:], numel], strict=True)]


def has_room(params_P: torch.Tensor, parts: Sequence[slice]) -> bool:
    """Whether the parameters are on a GPU that can also hold θ, a backlog, and the coding."""
    if not on_accelerator(params_P):
        return False
    longest = max(part.stop - part.start for part in parts)
    value_bytes = max(params_P.element_size(), 4)
    needed = value_bytes * (2 * len(params_P) + _TEMPORARIES * longest)
    return needed <= _ROOM * spare_memory(params_P.device)


class Offer(NamedTuple):
    """A worker's fragment after one of its steps.

    Attributes:
        values: its weights or, if θ is on a GPU, the codes of their difference from θ.
        is_sparse: whether such codes are the places and values of the largest entries.
        step: the worker's steps up to then.
        share: the worker's weight in the sum.
        shares: all workers' samples in a step.
    """

    values: HostCopy
    is_sparse: bool
    step: int
    share: float
    shares: Sequence[int]

    def share_among(self, living: Comm) -> float:
        """The worker's weight in a sum over these ranks. The weights must still add up to 1."""
        if living.size == len(self.shares):
            return self.share
        kept = (self.shares[rank_in_run(living, rank)] for rank in range(living.size))
        return self.share * sum(self.shares) / sum(kept)


class _DenseSum(NamedTuple):
    terms: Sequence[Codes]
    own: Codes | None

    def add_to(self, theta: torch.Tensor, correction: torch.Tensor | None = None) -> None:
        """The correction gets the sum without the worker's own term."""
        first, *others = (Codes(*_beside(theta, term)) for term in self.terms)
        own = self.own and Codes(*_beside(theta, self.own))
        # Pieces stay in a processor's cache, but would cost a GPU more kernels.
        for piece in [slice(0, len(theta))] if on_accelerator(theta) else pieces(theta):
            change = decode_piece(first, piece)
            for term in others:
                change.add_(decode_piece(term, piece))
            theta[piece].add_(change)
            if correction is not None:
                if own is not None:
                    change.sub_(decode_piece(own, piece))
                correction[piece].add_(change)


class _SparseSum(NamedTuple):
    terms: Sequence[Signs]
    own: Signs

    def add_to(self, theta: torch.Tensor, correction: torch.Tensor | None = None) -> None:
        """As `_DenseSum.add_to`. A term has each place once, so even a GPU adds it in one way."""
        for term in self.terms:
            signs = Signs(*_beside(theta, term))
            add_signs(theta, signs)
            if correction is not None:
                add_signs(correction, signs)
        if correction is not None:
            add_signs(correction, Signs(*_beside(theta, self.own)), -1)


def _beside(theta: torch.Tensor, tensors: Iterable[torch.Tensor]) -> list[torch.Tensor]:
    return [copied_to(x, theta.device) if on_accelerator(theta) else x for x in tensors]


class Fragment:
    """A part of the common model, with what is on its way between the worker and the task.

    Args:
        theta_P: the common model.
        part: this fragment's place in it.

    Attributes:
        averaged: the worker's steps whose average is in its weights. Signs count as a part of
            an average.
    """

    def __init__(self, theta_P: torch.Tensor, part: slice):
        self.part = part
        self.averaged = 0.0
        self._theta = theta_P[part]
        self._is_on_device = on_accelerator(theta_P)
        self._lock = threading.Lock()
        self._offer: Offer | None = None
        self._is_travelling = False
        self._offered = 0
        self._arrived = 0.0
        self._sums: list[_DenseSum | _SparseSum] = []
        self._correction: torch.Tensor | None = None
        self._replaces_weights = False
        self._errors: dict[str, torch.Tensor] = {}
        self._unsent: Unsent = {}
        self._num_summing = 0
        self._mirror: Callable[[], torch.Tensor | None] = lambda: None

    @property
    def has_news(self) -> bool:
        """Whether a sum has arrived that the worker's weights lack."""
        return bool(self._sums) or self._correction is not None

    # The worker.

    def offer(
        self, params_P: torch.Tensor, step: int, share: float, shares: Sequence[int], density: float
    ) -> None:
        """Replace the offer. The task can't read the weights, which a script may change for a
        while between two steps. An offer needs weights that hold all sums so far.

        Args:
            params_P: the worker's weights.
            step: see `Offer`.
            share: see `Offer`.
            shares: see `Offer`.
            density: that of the last round, or 0 if it was dense. A GPU codes by it.
        """
        if self._is_travelling or step == self._offered:  # without waiting for the task's lock
            return
        with self._lock:
            if self._is_travelling or self.has_news:
                return
            x = params_P[self.part]
            if not self._is_on_device:
                values = HostCopy(x if on_accelerator(x) else x.clone())
            elif density:
                values = HostCopy(*largest_on_device(x - self._theta, density))
            else:
                values = HostCopy(*to_e3m0(x - self._theta))
            self._offer = Offer(values, density > 0, step, share, shares)
            self._offered = step

    def mirror_in(self, mirror_P: torch.Tensor) -> None:
        """Copy θ to main memory, where the task then adds each sum too, while that copy is used."""
        with self._lock:
            self._absorb()
            mirror_P[self.part].copy_(self._theta)
            self._mirror = weakref.ref(mirror_P)

    def offer_again(self) -> None:
        """Let the worker replace its offer without a step, since signs have left much unsent."""
        self._offered = -1

    def merge(self, params_P: torch.Tensor, spans: Sequence[slice]) -> None:
        """Give these spans of the weights what has arrived, in place of what they have sent."""
        with self._lock:
            self._absorb()
            correction, self._correction = self._correction, None
            replaces, self._replaces_weights = self._replaces_weights, False
            self.averaged = self._arrived
        if correction is None:
            return
        for span in spans:
            x = params_P[span].zero_() if replaces else params_P[span]
            change = correction[span.start - self.part.start : span.stop - self.part.start]
            for piece in pieces(x):
                is_apart = change.device != x.device
                x[piece].add_(copied_to(change[piece], x.device) if is_apart else change[piece])

    # The task.

    def take(self, is_sparse: bool) -> Offer | None:
        """Return the offer, if the worker has made one for such a round since the last one."""
        with self._lock:
            offer, self._offer = self._offer, None
            self._is_travelling = True
            if offer is not None and self._is_on_device and offer.is_sparse != is_sparse:
                self.offer_again()
                return None
        return offer

    def sum(self, comm: Comm, offer: Offer | None, timer: WireTimer | None = None) -> None:
        """Sum the workers' offers in 4 bits. All tasks call. Blocks."""
        count = len(self._theta)
        own = spare = None
        if offer is not None:
            own, spare = self._codes_of(comm, offer)

        def sum_among(living: Comm) -> list[Codes]:
            self._note_owners(living)
            if offer is None or own is None:
                sent = _zeros(count, self._theta.is_meta)
            else:
                sent = Codes(own.codes, own.scales * offer.share_among(living))
            return coded_sum(living, FourBits(count, self._errors), self._with_unsent(sent), timer)

        terms = among_survivors(comm, sum_among)
        comm.spend(dequantise_work((len(terms) + (own is not None)) * count))
        self._receive(_DenseSum(terms, own), spare, offer.step if offer else self._arrived)

    def _note_owners(self, living: Comm) -> None:
        if living.size != self._num_summing:  # the parts of the sum have other owners now
            self._num_summing = living.size
            self._errors = {}
            self._unsent = {}

    def _with_unsent(self, sent: Codes) -> Codes:
        """The workers' weights no longer hold what this task has kept back from sums of signs."""
        if not self._unsent:
            return sent
        total = from_e3m0(*sent, len(self._theta))
        while self._unsent:
            (part, num_parts), values = self._unsent.popitem()
            total[part::num_parts] += values
        return Codes(*to_e3m0(total))

    def _receive(
        self, total: _DenseSum | _SparseSum, spare: torch.Tensor | None, arrived: float
    ) -> None:
        with self._lock:
            self._sums.append(total)
            if (mirror_P := self._mirror()) is not None:
                total.add_to(mirror_P[self.part])
            if not self._is_on_device or len(self._sums) > _BACKLOG:
                self._absorb(spare)
            self._arrived = arrived
            self._is_travelling = False

    def jump(self, weights_P: torch.Tensor, own_P: torch.Tensor | None) -> None:
        """Make these weights the common model, and forget all that belongs to the former one.

        Args:
            weights_P: in main memory, with the same bits on all ranks.
            own_P: what the worker's weights were when it jumped, so that it keeps the steps since.
                With None, it gets the common model at its next merge.
        """
        correction = weights_P[self.part].to(self._theta.dtype, copy=True)
        with self._lock:
            self._theta.copy_(_beside(self._theta, [correction])[0])
            if own_P is not None:
                correction.sub_(own_P[self.part])
            (self._correction,) = _beside(self._theta, [correction])
            self._replaces_weights = own_P is None
            if (mirror_P := self._mirror()) is not None:
                mirror_P[self.part].copy_(weights_P[self.part])
            self._sums = []
            self._errors = {}
            self._unsent = {}
            self._offer = None
            self._offered = 0

    def _codes_of(self, comm: Comm, offer: Offer) -> tuple[Codes, torch.Tensor | None]:
        """The offer's codes, and memory of the fragment's size that is free from now on."""
        values = offer.values.wait(comm)
        comm.spend(quantise_work(len(self._theta)))
        if self._is_on_device:
            return Codes(*values), None
        change = values[0].to(self._theta.dtype).sub_(self._theta)
        return Codes(*to_e3m0(change)), change

    def _signs_of(
        self, comm: Comm, offer: Offer | None, density: float
    ) -> tuple[Signs, torch.Tensor | None]:
        """As `_codes_of`."""
        if offer is None:
            return no_signs(), None
        values = offer.values.wait(comm)
        comm.spend(selection_work(len(self._theta)))
        if self._is_on_device:
            return signs_of_unsorted(*values), None
        change = values[0].to(self._theta.dtype).sub_(self._theta)
        return largest_signs(change, density), change

    # Either.

    def absorb(self) -> None:
        """Add the sums that have arrived to θ."""
        with self._lock:
            self._absorb()

    def _absorb(self, spare: torch.Tensor | None = None) -> None:
        """One sum after the other, so that θ has the same bits on all workers."""
        sums, self._sums = self._sums, []
        if sums and self._correction is None:
            self._correction = torch.zeros_like(self._theta) if spare is None else spare.zero_()
        for total in sums:
            assert self._correction is not None
            total.add_to(self._theta, self._correction)


def sum_signs(
    comm: Comm, group: Sequence[Fragment], density: float, worth: float, timer: WireTimer | None
) -> None:
    """Take the offers of these fragments, and sum their signs together. All tasks call. Blocks.

    Args:
        comm: the task's endpoint.
        group: the fragments.
        density: the share of the weights whose signs travel.
        worth: the steps that count as averaged by these signs.
        timer: see `coded_sum`.
    """
    offers = [fragment.take(is_sparse=True) for fragment in group]
    coded = [x._signs_of(comm, offer, density) for x, offer in zip(group, offers, strict=True)]

    def sum_among(living: Comm) -> list[list[Signs]]:
        sent = []
        for fragment, offer, (own, _) in zip(group, offers, coded, strict=True):
            fragment._note_owners(living)
            share = offer.share_among(living) if offer else 0.0
            sent.append(Signs(own.index_K, own.value_K * share))
        form = SparseSigns([x._theta for x in group], [x._unsent for x in group], density)
        return coded_sum(living, form, sent, timer)

    terms = among_survivors(comm, sum_among)
    for fragment, offer, (own, spare), *own_terms in zip(group, offers, coded, *terms, strict=True):
        comm.spend(scatter_work(5 * len(own.index_K)))
        arrived = fragment._arrived
        if offer is not None:
            arrived = min(arrived + worth, offer.step)
            if arrived < offer.step:  # the worker may be waiting for the rest
                fragment.offer_again()
        fragment._receive(_SparseSum(own_terms, own), spare, arrived)


def _zeros(count: int, is_meta: bool) -> Codes:
    device = "meta" if is_meta else "cpu"
    codes = torch.zeros(-(-count // 2), dtype=torch.uint8, device=device)
    return Codes(codes, torch.zeros(-(-count // BLOCK), dtype=torch.float32, device=device))
