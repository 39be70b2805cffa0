"""The arithmetic of `continuous`: how a fragment's change is coded, summed and merged.

    worker: code ──► task: Coded.on_host, coded_sum with Changes ──► worker: merge

A change has all values in 4 bits, or only the signs of the largest; see `compress/changes.py`. Each
rank chooses that by itself, so one sum may have terms of both kinds. Nothing here makes the worker
wait for a GPU.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from typing import NamedTuple, TypeAlias

import numpy as np
import torch

from thinwire._base.scattered import Scattered
from thinwire._base.thin_rounds import bits_of
from thinwire.compress._native import load_change_kernels
from thinwire.compress._sign_code import pack_signs, unpack_signs
from thinwire.compress.changes import (
    CODE_BYTES,
    MOST_TERMS,
    Blocks,
    add_changes,
    blocks_in,
    check_blocks,
    code_difference,
)
from thinwire.compress.cost import offer_work, pack_work, sum_work
from thinwire.compress.few_bits import BLOCK
from thinwire.errors import InputError
from thinwire.methods.continuous._coded_sums import Buffers
from thinwire.wire.base import Comm
from thinwire.wire.staging import HostCopy

_ABSENT, _DENSE, _SIGNS = _KINDS = range(3)
"""The kinds of change on the wire."""

_SCALE_BYTES = 4


class _Blank(NamedTuple):
    """A change in a simulation without values. `nbytes` is what it would take on the wire."""

    num_blocks: int
    is_dense: bool
    nbytes: int


Change: TypeAlias = Blocks | _Blank

Round: TypeAlias = list[Change | None]
"""A change for each fragment. It is None where a rank has nothing to send."""

Rests: TypeAlias = dict[tuple[int, int, int], torch.Tensor]
"""What a task's coded sums have left out, by the fragment, the part and the number of parts."""


def prepare_changes(theta: torch.Tensor, least: int) -> None:
    """Load the compiled kernels if the model has so many weights. Nothing else here loads them."""
    if len(theta) >= least and not theta.is_meta:
        load_change_kernels()


class Coded:
    """A worker's own change. It stays on the device of θ, and a copy is on its way to the host."""

    def __init__(self, change: Change):
        self.change = change
        self._copy = None
        if isinstance(change, Blocks) and isinstance(change.bits, torch.Tensor):
            self._copy = HostCopy(*change)

    def on_host(self, comm: Comm) -> Change:
        """The change in main memory. Blocks, while the other programs of the thread go on."""
        if self._copy is None:
            return self.change
        return Blocks(*(copy.numpy() for copy in self._copy.wait(comm)))


def code(
    comm: Comm,
    x: torch.Tensor,
    theta: torch.Tensor,
    sent: Sequence[Coded],
    density: float,
    gain: float = 1.0,
) -> Coded:
    """Code `x − theta − Σ sent`, where `x` may be in half precision.

    Args:
        comm: is charged with the work in a simulation.
        x: a fragment of the worker's weights.
        theta: the same fragment of the common model, on the same device.
        sent: the worker's earlier changes that `theta` still lacks.
        density: the share of the entries whose signs travel, or 0 for all in 4 bits.
        gain: multiplies the change.
    """
    change = _coded(comm, x, theta, [earlier.change for earlier in sent], density)
    return Coded(change if gain == 1 else scaled(change, gain))


def merge(
    comm: Comm,
    theta: torch.Tensor,
    terms: Sequence[Change],
    x: torch.Tensor | None = None,
    own: Coded | None = None,
    grad: Scattered | None = None,
) -> torch.Tensor | float:
    """Add the terms to `theta`, with the same bits on all devices. Add them also to `x`, which
    loses its `own` change instead. Returns the product of `grad` and what `x` has got."""
    if not terms and own is None:
        return 0.0
    comm.spend(sum_work(theta.numel(), len(terms) + (own is not None)))
    if theta.is_meta:
        return 0.0 if grad is None else theta.new_empty(())
    own_blocks = None if own is None else _with_values([own.change])[0]
    return add_changes(theta, _with_values(terms), x, own_blocks, grad)


def scaled(change: Change, factor: float) -> Change:
    """The change with a rank's weight in the sum."""
    if isinstance(change, _Blank):
        return change
    with np.errstate(all="ignore"):  # a change that has diverged is no reason for a warning
        return Blocks(change.bits, change.scale_B * np.float32(factor))


def is_finite(change: Change) -> bool:
    """Whether a change in main memory has no NaN or infinity, which its scales would show."""
    return isinstance(change, _Blank) or bool(np.isfinite(change.scale_B).all())


def _with_values(changes: Sequence[Change]) -> list[Blocks]:
    return [change for change in changes if isinstance(change, Blocks)]


def _coded(
    comm: Comm, x: torch.Tensor, theta: torch.Tensor | None, sent: Sequence[Change], density: float
) -> Change:
    count = x.numel()
    comm.spend(offer_work(count, "signs" if density else "4 bits", len(sent)))
    if not x.is_meta:
        return code_difference(x, theta, _with_values(sent), density)
    num_blocks = blocks_in(count)
    if density:
        return _Blank(num_blocks, False, 2 * _SCALE_BYTES + math.ceil(bits_of(density) * count / 8))
    return _Blank(num_blocks, True, num_blocks * (_SCALE_BYTES + CODE_BYTES))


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
        """The head has two int32 for each fragment: 3 · its blocks + its kind, and its bytes in the
        body. Those are its scales in float32 and its codes, or its runs of sizes and the code of
        its signs."""
        head: list[int] = []
        body = [np.empty(0, np.uint8)]
        for change in x:
            if change is None:
                head += _ABSENT, 0
                continue
            if isinstance(change, _Blank):
                kind, nbytes = _DENSE if change.is_dense else _SIGNS, change.nbytes
            else:
                kind, scales, codes = _packed(change)
                body += scales, codes
                nbytes = len(scales) + len(codes)
            head += len(_KINDS) * change.num_blocks + kind, nbytes
            if kind != _DENSE:
                comm.spend(pack_work(BLOCK * change.num_blocks, nbytes))
        numbers = torch.from_numpy(np.array(head, np.int32))
        if self.device == "meta":
            return numbers, torch.empty(sum(head[1::2]), dtype=torch.uint8, device="meta")
        return numbers, torch.from_numpy(np.concatenate(body))

    def unpack(self, comm: Comm, buffers: Buffers) -> Round:
        """Raises an InputError if the buffers are no round of these fragments."""
        head, body = buffers
        if (head.dtype, body.dtype, body.dim()) != (torch.int32, torch.uint8, 1):
            raise _damaged("its buffers have other types")
        numbers = head.tolist()
        if head.shape != (2 * len(self.counts),) or sum(numbers[1::2]) != body.numel():
            raise _damaged("its head doesn't fit its body")
        data = None if body.is_meta else np.ascontiguousarray(body.numpy())
        changes: Round = []
        for count, form, nbytes in zip(self.counts, numbers[::2], numbers[1::2], strict=True):
            num_blocks, kind = divmod(form, len(_KINDS))
            if kind == _ABSENT and not nbytes:
                changes.append(None)
                continue
            if kind == _ABSENT or nbytes <= 0 or not 0 < num_blocks <= blocks_in(count):
                raise _damaged(f"it has {num_blocks} blocks in {nbytes} bytes for {count} weights")
            if kind != _DENSE:
                comm.spend(pack_work(BLOCK * num_blocks, nbytes))
            if data is None:
                changes.append(_Blank(num_blocks, kind == _DENSE, nbytes))
            else:
                changes.append(_unpacked(kind, num_blocks, data[:nbytes]))
                data = data[nbytes:]
        return changes

    def cut(self, x: Round, num_parts: int) -> list[Round]:
        return [[_part(change, part, num_parts) for change in x] for part in range(num_parts)]

    def join(self, parts: Sequence[Round]) -> list[Round]:
        """A term for all parts in 4 bits, and one for all parts of signs."""
        by_fragment = list(zip(self.counts, zip(*parts, strict=True), strict=True))
        terms = [
            [_joined(blocks_in(count), changes, is_dense) for count, changes in by_fragment]
            for is_dense in (True, False)
        ]
        return [term for term in terms if any(term)] or terms[:1]

    def add_up(self, comm: Comm, terms: Sequence[Round], part: int, num_parts: int) -> Round:
        sums: Round = []
        for number, (count, *changes) in enumerate(zip(self.counts, *terms, strict=True)):
            length = BLOCK * len(range(part, blocks_in(count), num_parts))
            length = count if num_parts == 1 else length
            if not (length and any(changes)):
                sums.append(None)
                continue
            if (number, part, num_parts) not in self.rests:
                zeros = torch.zeros(length, dtype=torch.float32, device=self.device)
                self.rests[number, part, num_parts] = zeros
            total = self.rests[number, part, num_parts]
            present = [*filter(None, changes)]
            for first in range(0, len(present), MOST_TERMS):
                merge(comm, total, present[first : first + MOST_TERMS])
            coded = _coded(comm, total, None, [], self.density)
            merge(comm, total, [scaled(coded, -1)])
            sums.append(coded)
        return sums


def _packed(change: Blocks) -> tuple[int, np.ndarray, np.ndarray]:
    words_B = np.ascontiguousarray(change.scale_B).view(np.uint32)
    if change.is_dense:
        return _DENSE, words_B.view(np.uint8), change.bits.ravel()
    # Most blocks have the size of the one before. So the number of changes travels, the blocks at
    # which they occur, and the first size and each new one.
    starts = np.flatnonzero(words_B[1:] != words_B[:-1]) + 1
    runs = np.concatenate([[len(starts)], starts, words_B[:1], words_B[starts]])
    return _SIGNS, runs.astype(np.uint32).view(np.uint8), pack_signs(change.bits)


def _unpacked(kind: int, num_blocks: int, data: np.ndarray) -> Blocks:
    if kind == _DENSE:
        start = _SCALE_BYTES * num_blocks
        if len(data) != start + num_blocks * CODE_BYTES:
            raise _damaged(f"it has {num_blocks} blocks in {len(data)} bytes")
        scale_B = data[:start].view(np.float32).copy()
        return Blocks(data[start:].reshape(num_blocks, CODE_BYTES), scale_B)
    num_runs = int.from_bytes(data[:4], "little") + 1
    start = 2 * _SCALE_BYTES * num_runs
    if len(data) <= start:
        raise _damaged(f"it has {num_runs} sizes in {len(data)} bytes")
    words = data[:start].view(np.uint32)
    edges = np.concatenate([[0], words[1:num_runs], [num_blocks]])
    lengths = edges[1:] - edges[:-1]
    if lengths.min() < 1:
        raise _damaged(f"its sizes don't fit {num_blocks} blocks")
    scale_B = words[num_runs:].view(np.float32).repeat(lengths)
    return Blocks(unpack_signs(data[start:], num_blocks), scale_B)


def _damaged(why: str) -> InputError:
    return InputError(f"a round from another rank is damaged: {why}")


def _part(change: Change | None, part: int, num_parts: int) -> Change | None:
    if change is None or part >= change.num_blocks:
        return None
    if isinstance(change, Blocks):
        return Blocks(change.bits[part::num_parts], change.scale_B[part::num_parts])
    num_blocks = len(range(part, change.num_blocks, num_parts))
    return _Blank(num_blocks, change.is_dense, -(-change.nbytes * num_blocks // change.num_blocks))


def _joined(num_blocks: int, parts: Sequence[Change | None], is_dense: bool) -> Change | None:
    """The parts of one kind, with zeros in the place of the others."""
    chosen = {part: x for part, x in enumerate(parts) if x is not None and x.is_dense == is_dense}
    if not chosen:
        return None
    if blanks := [x.nbytes for x in chosen.values() if isinstance(x, _Blank)]:
        return _Blank(num_blocks, is_dense, sum(blanks))
    changes = _with_values([*chosen.values()])
    bits = np.zeros((num_blocks, changes[0].bits.shape[1]), np.uint8)
    scale_B = np.zeros(num_blocks, np.float32)
    for part, change in zip(chosen, changes, strict=True):
        check_blocks(change, len(range(part, num_blocks, len(parts))))
        bits[part :: len(parts)] = change.bits
        scale_B[part :: len(parts)] = change.scale_B
    return Blocks(bits, scale_B)
