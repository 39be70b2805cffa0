"""A fragment of the model under `continuous`, and where it is coded.

    worker: offer ──► task: take, sum ──► absorb into θ ──► worker: merge into the weights

With the common model θ in main memory, the worker only copies, and the task codes. With θ on a GPU,
the worker queues the coding behind its step, and only the codes cross to the host. In neither case
does the worker wait for the GPU.

Shape suffixes: P all parameters.
"""

from __future__ import annotations

import threading
from collections.abc import Sequence
from typing import NamedTuple

import torch

from thinwire._base.devices import spare_memory
from thinwire._base.flat import pieces
from thinwire.collectives._moves import rank_in_run
from thinwire.compress.cost import dequantise_work, quantise_work
from thinwire.compress.few_bits import BLOCK, to_e3m0
from thinwire.methods.background import Codes, decode_piece, sum_of_codes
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
        step: the worker's steps up to then.
        share: the worker's weight in the sum.
        shares: all workers' samples in a step.
    """

    values: HostCopy
    step: int
    share: float
    shares: Sequence[int]


class _Sum(NamedTuple):
    terms: Sequence[Codes]
    own: Codes | None


class Fragment:
    """A part of the common model, with what is on its way between the worker and the task.

    Args:
        theta_P: the common model.
        part: this fragment's place in it.

    Attributes:
        averaged: the worker's steps whose average is in its weights.
    """

    def __init__(self, theta_P: torch.Tensor, part: slice):
        self.part = part
        self.averaged = 0
        self._theta = theta_P[part]
        self._is_on_device = on_accelerator(theta_P)
        self._lock = threading.Lock()
        self._offer: Offer | None = None
        self._is_travelling = False
        self._offered = 0
        self._arrived = 0
        self._sums: list[_Sum] = []
        self._correction: torch.Tensor | None = None
        self._replaces_weights = False
        self._errors: dict[str, torch.Tensor] = {}
        self._num_summing = 0

    @property
    def has_news(self) -> bool:
        """Whether a sum has arrived that the worker's weights lack."""
        return bool(self._sums) or self._correction is not None

    # The worker.

    def offer(self, params_P: torch.Tensor, step: int, share: float, shares: Sequence[int]) -> None:
        """Replace the offer. The task can't read the weights, which a script may change for a
        while between two steps. An offer needs weights that hold all sums so far."""
        if self._is_travelling or step == self._offered:  # without waiting for the task's lock
            return
        with self._lock:
            if self._is_travelling or self.has_news:
                return
            x = params_P[self.part]
            if self._is_on_device:
                values = HostCopy(*to_e3m0(x - self._theta))
            else:
                values = HostCopy(x if on_accelerator(x) else x.clone())
            self._offer = Offer(values, step, share, shares)
            self._offered = step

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

    def take(self) -> Offer | None:
        """Return the offer, if the worker has made one since the last round."""
        with self._lock:
            offer, self._offer = self._offer, None
            self._is_travelling = True
        return offer

    def sum(self, comm: Comm, offer: Offer | None) -> None:
        """Sum the workers' offers. All tasks call. Blocks."""
        count = len(self._theta)
        own = spare = None
        if offer is not None:
            own, spare = self._codes_of(comm, offer)

        def sum_among(living: Comm) -> list[Codes]:
            if living.size != self._num_summing:  # the parts of the sum have other owners now
                self._num_summing = living.size
                self._errors = {}
            if offer is None or own is None:
                return sum_of_codes(living, _zeros(count, self._theta.is_meta), count, self._errors)
            share = offer.share
            if living.size < comm.size:  # the weights must still add up to 1
                kept = (offer.shares[rank_in_run(living, rank)] for rank in range(living.size))
                share *= sum(offer.shares) / sum(kept)
            return sum_of_codes(living, Codes(own.codes, own.scales * share), count, self._errors)

        terms = among_survivors(comm, sum_among)
        comm.spend(dequantise_work((len(terms) + (own is not None)) * count))
        with self._lock:
            self._sums.append(_Sum(terms, own))
            if not self._is_on_device or len(self._sums) > _BACKLOG:
                self._absorb(spare)
            self._arrived = self._arrived if offer is None else offer.step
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
            self._theta.copy_(self._to_theta(correction))
            if own_P is not None:
                correction.sub_(own_P[self.part])
            self._correction = self._to_theta(correction)
            self._replaces_weights = own_P is None
            self._sums = []
            self._errors = {}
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
        # Pieces stay in a processor's cache, but would cost a GPU more kernels.
        whole = [slice(0, len(self._theta))]
        for terms, own in sums:
            assert self._correction is not None
            first, *others = map(self._beside_theta, terms)
            own = own and self._beside_theta(own)
            for piece in whole if self._is_on_device else pieces(self._theta):
                change = decode_piece(first, piece)
                for term in others:
                    change.add_(decode_piece(term, piece))
                self._theta[piece].add_(change)
                if own is not None:
                    change.sub_(decode_piece(own, piece))
                self._correction[piece].add_(change)

    def _beside_theta(self, coded: Codes) -> Codes:
        return Codes(*map(self._to_theta, coded))

    def _to_theta(self, x: torch.Tensor) -> torch.Tensor:
        return copied_to(x, self._theta.device) if self._is_on_device else x


def _zeros(count: int, is_meta: bool) -> Codes:
    device = "meta" if is_meta else "cpu"
    codes = torch.zeros(-(-count // 2), dtype=torch.uint8, device=device)
    return Codes(codes, torch.zeros(-(-count // BLOCK), dtype=torch.float32, device=device))
