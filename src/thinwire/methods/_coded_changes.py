"""The arithmetic of `continuous`: how a fragment's change is coded, summed and merged.

    worker: code ──► task: Coded.on_host, coded_sum with Changes ──► worker: merge

A change has all values in 4 bits, or only the signs of the largest. Each rank chooses that by
itself, so one sum may have terms of both kinds. Nothing here makes the worker wait for a GPU.

Shape suffixes: K kept entries.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple, TypeAlias

import numpy as np
import torch
import torch.nn.functional as F

from thinwire.compress._signs import (
    Signs,
    largest_on_device,
    largest_signs,
    pack_signs,
    signs_of_unsorted,
    unpack_signs,
)
from thinwire.compress.cost import (
    code_work,
    dequantise_work,
    quantise_work,
    scatter_work,
    selection_work,
)
from thinwire.compress.few_bits import BLOCK, from_e3m0, to_e3m0
from thinwire.methods._coded_sums import Buffers, Codes
from thinwire.wire.base import Comm
from thinwire.wire.staging import HostCopy, copied_to, on_accelerator

Change: TypeAlias = Codes | Signs

Round: TypeAlias = list[Change | None]
"""A change for each fragment. It is None where a rank has nothing to send."""

Rests: TypeAlias = dict[tuple[int, int, int], torch.Tensor]
"""What a task's coded sums have left out, by the fragment, the part and the number of parts."""


class Coded:
    """A worker's own change. It stays on the device of θ, and a copy is on its way to the host."""

    def __init__(self, change: Change):
        self.change = change
        self._copy = HostCopy(*change)

    def on_host(self, comm: Comm) -> Change:
        """The change in main memory. Blocks, while the other programs of the thread go on."""
        copies = self._copy.wait(comm)
        if isinstance(self.change, Codes):
            return Codes(*copies)
        return signs_of_unsorted(*copies) if on_accelerator(self.change[0]) else Signs(*copies)


def code(
    comm: Comm, x: torch.Tensor, theta: torch.Tensor, sent: Sequence[Coded], density: float
) -> Coded:
    """Code `x − theta − Σ sent`, where `x` may be in half precision.

    Args:
        comm: is charged with the work in a simulation.
        x: a fragment of the worker's weights.
        theta: the same fragment of the common model, on the same device.
        sent: the worker's earlier changes that `theta` still lacks.
        density: the share of the entries whose signs travel, or 0 for all in 4 bits.
    """
    change = x - theta
    for earlier in sent:
        _add(comm, change, earlier.change, -1)
    return Coded(_coded(comm, change, density))


def merge(
    comm: Comm,
    theta: torch.Tensor,
    terms: Sequence[Change],
    x: torch.Tensor | None = None,
    own: Coded | None = None,
    grad: torch.Tensor | None = None,
) -> torch.Tensor | float:
    """Add the terms to `theta`, with the same bits on all devices. Add them also to `x`, which
    loses its `own` change instead. Returns the product of `grad` and what `x` has got."""
    change = torch.zeros_like(theta)
    for term in terms:
        if on_accelerator(theta):
            term = type(term)(*(copied_to(values, theta.device) for values in term))
        _add(comm, change, term)
    theta.add_(change)
    if x is None:
        return 0.0
    if own is not None:
        _add(comm, change, own.change, -1)
    x.add_(change)
    return 0.0 if grad is None else grad.to(change.dtype).dot(change)


def scaled(change: Change, factor: float) -> Change:
    """The change with a rank's weight in the sum."""
    return type(change)(change[0], change[1] * factor)


def _coded(comm: Comm, x: torch.Tensor, density: float) -> Change:
    if not density:
        comm.spend(quantise_work(len(x)))
        return Codes(*to_e3m0(x))
    comm.spend(selection_work(len(x)))
    return largest_on_device(x, density) if on_accelerator(x) else largest_signs(x, density)


def _add(comm: Comm, x: torch.Tensor, change: Change, factor: int = 1) -> None:
    if isinstance(change, Codes):
        comm.spend(dequantise_work(len(x)))
        x.add_(from_e3m0(*change, len(x)), alpha=factor)
        return
    comm.spend(scatter_work(len(change.index_K)))
    if not x.is_meta:  # a change has each place once, so even a GPU adds it in one way
        x.index_add_(0, change.index_K, change.value_K.to(x.dtype), alpha=factor)


class Changes(NamedTuple):
    """The `Form` of a round. A part has every so many blocks of each fragment, since large entries
    crowd in some layers.

    Attributes:
        counts: the length of each fragment.
        rests: is updated by `add_up`.
        density: in which this rank codes the sums of its part; see `code`.
        device: "cpu", or "meta" in a simulation without values.
    """

    counts: Sequence[int]
    rests: Rests
    density: float
    device: str

    def pack(self, comm: Comm, x: Round) -> Buffers:
        """The head has the size of each fragment's signs and their bytes, or 0 and minus its
        number of values in 4 bits."""
        head = np.zeros((len(x), 3), np.int32)
        body = [torch.empty(0, dtype=torch.uint8, device=self.device)]
        for row, change, count in zip(head, x, self.counts, strict=True):
            if isinstance(change, Codes):
                row[1:] = -len(change.scales), len(change.codes)
                scales = change.scales.new_empty(len(change.scales)).copy_(change.scales)
                body += [scales.view(torch.uint8), change.codes]
            elif change is not None and len(change.index_K):
                # In a simulation without values, what arrives has no entries to count.
                comm.spend(code_work(2 * len(change.index_K)))
                sizes, packed = pack_signs([change], [count])
                row[:] = *sizes.tolist(), len(packed)
                body.append(packed)
        return torch.from_numpy(head.ravel()), torch.cat(body)

    def unpack(self, comm: Comm, buffers: Buffers) -> Round:
        head, body = buffers
        changes: Round = []
        for row, count in zip(head.view(-1, 3), self.counts, strict=True):
            _, length, nbytes = row.tolist()
            if length < 0:
                scales, body = body[: -4 * length].clone().view(torch.float32), body[-4 * length :]
                changes.append(Codes(body[:nbytes], scales))
            elif nbytes:
                changes += unpack_signs((row[:2], body[:nbytes]), [count])
            else:
                changes.append(None)
            body = body[nbytes:]
        return changes

    def cut(self, x: Round, num_parts: int) -> list[Round]:
        by_fragment = [_cut(change, num_parts) for change in x]
        return [list(part) for part in zip(*by_fragment, strict=True)]

    def join(self, parts: Sequence[Round]) -> list[Round]:
        """Each part of signs stays a term, since it has a size of its own."""
        by_fragment = zip(self.counts, zip(*parts, strict=True), strict=True)
        return [list(x) for x in zip(*(_join(*pair) for pair in by_fragment), strict=True)]

    def add_up(self, comm: Comm, terms: Sequence[Round], part: int, num_parts: int) -> Round:
        sums: Round = []
        for number, (count, *changes) in enumerate(zip(self.counts, *terms, strict=True)):
            length = BLOCK * len(range(part, -(-count // BLOCK), num_parts))
            length = count if num_parts == 1 else length
            if not (length and any(changes)):
                sums.append(None)
                continue
            if (number, part, num_parts) not in self.rests:
                zeros = torch.zeros(length, dtype=torch.float32, device=self.device)
                self.rests[number, part, num_parts] = zeros
            total = self.rests[number, part, num_parts]
            for change in filter(None, changes):
                _add(comm, total, change)
            sums.append(coded := _coded(comm, total, self.density))
            _add(comm, total, coded, -1)
        return sums


def _cut(change: Change | None, num_parts: int) -> Sequence[Change | None]:
    parts = range(num_parts)
    if change is None:
        return [None] * num_parts
    if isinstance(change, Codes):
        blocks = F.pad(change.codes, (0, -len(change.codes) % (BLOCK // 2))).view(-1, BLOCK // 2)
        return [
            Codes(blocks[part::num_parts].flatten(), change.scales[part::num_parts].clone())
            if part < len(blocks)
            else None
            for part in parts
        ]
    if change.index_K.is_meta:
        return [Signs(*(values[part::num_parts] for values in change)) for part in parts]
    block_K, inside_K = np.divmod(change.index_K.numpy(), BLOCK)
    block_K, part_K = np.divmod(block_K, num_parts)
    place_K, value_K = block_K * BLOCK + inside_K, change.value_K.numpy()
    chosen = (np.flatnonzero(part_K == part) for part in parts)
    return [Signs(torch.from_numpy(place_K[at]), torch.from_numpy(value_K[at])) for at in chosen]


def _join(count: int, parts: Sequence[Change | None]) -> list[Change | None]:
    """The first term has all parts in 4 bits, and each further one a part of signs."""
    terms: list[Change | None] = [None] * (len(parts) + 1)
    if dense := [(part, x) for part, x in enumerate(parts) if isinstance(x, Codes)]:
        scales = dense[0][1].scales.new_zeros(-(-count // BLOCK))
        blocks = dense[0][1].codes.new_zeros(len(scales), BLOCK // 2)
        for part, codes in dense:
            blocks[part :: len(parts)] = codes.codes.view(-1, BLOCK // 2)
            scales[part :: len(parts)] = codes.scales
        terms[0] = Codes(blocks.flatten()[: -(-count // 2)], scales)
    for part, signs in enumerate(parts):
        if isinstance(signs, Signs):
            block_K, inside_K = signs.index_K // BLOCK, signs.index_K % BLOCK
            terms[part + 1] = Signs((block_K * len(parts) + part) * BLOCK + inside_K, signs.value_K)
    return terms
