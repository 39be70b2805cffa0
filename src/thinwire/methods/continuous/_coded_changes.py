"""The arithmetic of `continuous`: how a fragment's change is coded, summed and merged.

    worker: code ──► task: Coded.on_host, coded_sum with Changes ──► worker: merge

A change has all values in 4 bits, or only the signs of the largest; see `compress/changes.py`. Each
rank chooses that by itself, so one sum may have terms of both kinds. A GPU makes the bytes of the
wire and reads them, and its host only passes them on. Nothing here makes the worker wait for it.
"""

from __future__ import annotations

import contextlib
import math
from collections.abc import Iterator, Sequence
from typing import NamedTuple, TypeAlias

import numpy as np
import torch

from thinwire._base.captures import outside_captures
from thinwire._base.scattered import Scattered
from thinwire._base.thin_rounds import MOST_HEIGHT, SIGN_BYTES
from thinwire.compress._native import load_change_kernels
from thinwire.compress._signs import Signs, part_length, table_of
from thinwire.compress.changes import (
    CODE_BYTES,
    MOST_TERMS,
    Blocks,
    add_changes,
    blocks_in,
    check_change,
    code_difference,
)
from thinwire.compress.cost import entries_work, offer_work, sum_work
from thinwire.errors import InputError
from thinwire.methods._coded_sums import Buffers
from thinwire.wire.base import Comm
from thinwire.wire.staging import HostCopy

_SCALE_BYTES = 4


class _Layout(NamedTuple):
    """What a round's head says of a change. In a simulation without values, it is the change.

    Attributes:
        num_blocks: of each table of signs, or of the whole change in 4 bits. 0 if it is absent.
        height: of the tables, or 0 in 4 bits.
        first: the part that the first table covers. The others follow it.
        num_tables: 1 in 4 bits.
        num_parts: those of the whole fragment.
    """

    num_blocks: int = 0
    height: int = 0
    first: int = 0
    num_tables: int = 1
    num_parts: int = 1

    @property
    def nbytes(self) -> int:
        code_bytes = SIGN_BYTES if self.height else CODE_BYTES
        return self.num_tables * self.num_blocks * (_SCALE_BYTES + code_bytes)


Change: TypeAlias = Blocks | Signs | _Layout

Round: TypeAlias = list[Change | None]
"""A change for each fragment. It is None where a rank has nothing to send."""


def _layout_of(change: Change | None) -> _Layout:
    if isinstance(change, Blocks):
        return _Layout(len(change.bits))
    if isinstance(change, Signs):
        num_tables, num_blocks = change.scale_B.shape
        return _Layout(num_blocks, change.height, change.parts[0], num_tables, change.num_parts)
    return change or _Layout()


def prepare_changes(theta: torch.Tensor, least: int) -> None:
    """Load the compiled kernels if the model has so many weights. Nothing else here loads them."""
    if len(theta) >= least and not theta.is_meta:
        load_change_kernels()


class Coded:
    """A change that this rank has coded. One on a GPU stays there, and a copy goes to the host."""

    def __init__(self, change: Change):
        self.change = change
        self._on_host = change
        self._copy = None
        if not isinstance(change, _Layout) and isinstance(change.bits, torch.Tensor):
            self._copy = HostCopy(change.bits, change.scale_B)

    def on_host(self, comm: Comm) -> Change:
        """The change in main memory. Blocks, while the other programs of the thread go on."""
        if self._copy is not None and not isinstance(self.change, _Layout):
            bits, scale_B = (copy.numpy() for copy in self._copy.wait(comm))
            self._on_host = self.change._replace(bits=bits, scale_B=scale_B)
            self._copy = None
        return self._on_host

    def among(self, terms: Sequence[Blocks | Signs]) -> tuple[list[Blocks | Signs], Blocks | Signs]:
        """A sum's terms and this change, as they are merged best. It must have reached the host."""
        own, on_host = self.change, self._on_host
        assert not isinstance(on_host, _Layout)
        if not isinstance(own, Blocks):  # few signs are sooner decoded along with the others
            return [*terms], on_host
        # Between two hosts, one term has this change's codes. They needn't go back to the GPU.
        return [x._replace(bits=own.bits) if x.bits is on_host.bits else x for x in terms], own


def code(
    comm: Comm,
    x: torch.Tensor,
    theta: torch.Tensor,
    sent: Sequence[Coded],
    height: int,
    num_parts: int = 1,
    gain: float = 1.0,
    frozen: Sequence[int] = (),
) -> Coded:
    """Code `x − theta − Σ sent`, where `x` may be in half precision.

    Args:
        comm: is charged with the work in a simulation.
        x: a fragment of the worker's weights.
        theta: the same fragment of the common model, on the same device.
        sent: the worker's earlier changes that `theta` still lacks.
        height: of the tables of signs, or 0 for all values in 4 bits.
        num_parts: into which the sum will cut the change.
        gain: multiplies the change.
        frozen: see `code_difference`.
    """
    earlier = [coded.change for coded in sent]
    _charge_offer(comm, len(x), earlier, height)
    change = _coded(x, theta, earlier, height, num_parts, frozen)
    return Coded(change if gain == 1 else scaled(change, gain))


def merge(
    comm: Comm,
    theta: torch.Tensor,
    terms: Sequence[Change],
    x: torch.Tensor | None = None,
    own: Coded | None = None,
    grad: Scattered | None = None,
    frozen: Sequence[int] = (),
) -> torch.Tensor | float:
    """Add the terms to `theta`, with the same bits on all devices. Add them also to `x`, which
    loses its `own` change instead. Returns the product of `grad` and what `x` has got. See
    `add_changes` for `frozen`."""
    if not terms and own is None:
        return 0.0
    _charge_merge(comm, len(theta), terms if own is None else [*terms, own.change])
    if theta.is_meta:
        return 0.0 if grad is None else theta.new_empty(())
    if own is None:
        return add_changes(theta, _with_values(terms), x, None, grad, frozen)
    all_terms, own_change = own.among(_with_values(terms))
    return add_changes(theta, all_terms, x, own_change, grad, frozen)


def scaled(change: Change, factor: float) -> Change:
    """The change with a rank's weight in the sum."""
    if isinstance(change, _Layout):
        return change
    with np.errstate(all="ignore"):  # a change that has diverged is no reason for a warning
        return change._replace(scale_B=change.scale_B * np.float32(factor))


def is_finite(change: Change) -> bool:
    """Whether a change in main memory has no NaN or infinity, which its scales would show."""
    return isinstance(change, _Layout) or bool(np.isfinite(change.scale_B).all())


def is_dense(change: Change) -> bool:
    """Whether it has all values in 4 bits."""
    return not _layout_of(change).height


def _with_values(changes: Sequence[Change]) -> list[Blocks | Signs]:
    return [change for change in changes if not isinstance(change, _Layout)]


def _coded(
    x: torch.Tensor,
    theta: torch.Tensor | None,
    sent: Sequence[Change],
    height: int,
    num_parts: int,
    frozen: Sequence[int] = (),
) -> Change:
    if not x.is_meta:
        return code_difference(x, theta, _with_values(sent), height, num_parts, frozen)
    if not height:
        return _Layout(blocks_in(len(x)))
    return _Layout(table_of(len(x), height, num_parts).num_blocks, height, 0, num_parts, num_parts)


def _charge_offer(comm: Comm, count: int, sent: Sequence[Change], height: int) -> None:
    comm.spend(offer_work(count, "signs" if height else "4 bits", len(sent)))
    if height:
        comm.spend(entries_work(count // height))


def _charge_merge(comm: Comm, count: int, terms: Sequence[Change]) -> None:
    layouts = [_layout_of(term) for term in terms]
    if num_dense := sum(not layout.height for layout in layouts):
        comm.spend(sum_work(count, num_dense))
    thin = [layout for layout in layouts if layout.height]
    if thin:
        num_entries = sum(count * x.num_tables // (x.num_parts * x.height) for x in thin)
        comm.spend(entries_work(num_entries))


class Rests:
    """What a rank's sums of parts have left out. It is added to the next sum of the same part.

    Args:
        device: where they are kept, and so where the parts are added up and coded.
    """

    def __init__(self, device: torch.device):
        self.device = device
        self.vectors: dict[tuple[int, int, int], torch.Tensor] = {}
        """By the fragment, the part and the number of parts."""
        self._stream: torch.Stream | None = None

    @contextlib.contextmanager
    def beside_script(self) -> Iterator[None]:
        """Within, a GPU works in a stream of its own. In the script's, a round would wait for a
        whole step, or for a collective that is waiting for the round. Nothing may block within."""
        if self.device.type in ("cpu", "meta"):
            yield
            return
        module = torch.get_device_module(self.device)
        with outside_captures(), module.device(self.device):
            if self._stream is None:
                self._stream = module.Stream(self.device, priority=-1)
            with module.stream(self._stream):
                yield


class Changes(NamedTuple):
    """The `Form` of a round. A part has every so many blocks of each fragment, since large entries
    crowd in some layers.

    Attributes:
        counts: the length of each fragment.
        rests: is updated by `add_up`. Its device is "meta" in a simulation without values.
        height: in which this rank codes the sums of its part; see `code`.
    """

    counts: Sequence[int]
    rests: Rests
    height: int

    def pack(self, x: Round) -> Buffers:
        """The head has a `_Layout` in int32 for each fragment. The body has each fragment's scales
        in float32, and then its codes."""
        layouts = [_layout_of(change) for change in x]
        head = torch.from_numpy(np.array(layouts, np.int32))
        if self.rests.device.type == "meta":
            nbytes = sum(layout.nbytes for layout in layouts)
            return head, torch.empty(nbytes, dtype=torch.uint8, device="meta")
        body = [np.empty(0, np.uint8)]
        for change in _with_values([*filter(None, x)]):
            body += change.scale_B.ravel().view(np.uint8), change.bits.ravel()
        return head, torch.from_numpy(np.concatenate(body))

    def unpack(self, buffers: Buffers) -> Round:
        """Raises an InputError if the buffers are no round of these fragments."""
        head, body = buffers
        if (head.dtype, body.dtype, body.dim()) != (torch.int32, torch.uint8, 1):
            raise _damaged("its buffers have other types")
        if head.numel() != len(self.counts) * len(_Layout._fields):
            raise _damaged(f"its head doesn't have {len(self.counts)} fragments")
        layouts = [_Layout(*row) for row in head.view(len(self.counts), -1).tolist()]
        for layout in layouts:
            if not _is_possible(layout):
                raise _damaged(f"its head has {tuple(layout)}")
        if sum(layout.nbytes for layout in layouts) != body.numel():
            raise _damaged("its head doesn't fit its body")
        if body.is_meta:
            return [layout if layout.num_blocks else None for layout in layouts]
        data = np.ascontiguousarray(body.numpy())
        changes: Round = []
        for layout in layouts:
            changes.append(_unpacked(layout, data[: layout.nbytes]) if layout.num_blocks else None)
            data = data[layout.nbytes :]
        return changes

    def cut(self, x: Round, num_parts: int) -> list[Round]:
        """Signs must have been coded for so many parts."""
        return [
            [change and _part(change, part, num_parts) for change in x] for part in range(num_parts)
        ]

    def join(self, parts: Sequence[Round]) -> list[Round]:
        """A term for all parts in 4 bits, and one for each part of signs."""
        by_fragment = zip(self.counts, zip(*parts, strict=True), strict=True)
        terms = [[_dense_parts(count, changes) for count, changes in by_fragment]]
        for part, changes in enumerate(parts):
            terms.append([_placed(change, part, len(parts)) for change in changes])
        return [term for term in terms if any(term)] or terms[:1]

    def add_up(
        self, comm: Comm, terms: Sequence[Round], part: int, num_parts: int, cut_into: int = 1
    ) -> Round:
        sums: list[Coded | None] = []
        for number, (count, *changes) in enumerate(zip(self.counts, *terms, strict=True)):
            if not (present := [*filter(None, changes)]):
                sums.append(None)
                continue
            length = part_length(count, num_parts)
            with self.rests.beside_script():
                coded = self._summed((number, part, num_parts), length, present, cut_into)
            _charge_merge(comm, length, present)
            _charge_offer(comm, length, [], self.height)
            _charge_merge(comm, length, [coded.change])
            sums.append(coded)
        return [coded and coded.on_host(comm) for coded in sums]

    def _summed(
        self, key: tuple[int, int, int], length: int, terms: Sequence[Change], cut_into: int
    ) -> Coded:
        vectors = self.rests.vectors
        if key not in vectors:
            vectors[key] = torch.zeros(length, dtype=torch.float32, device=self.rests.device)
        total = vectors[key]
        for first in range(0, len(terms), MOST_TERMS):
            add_changes(total, _with_values(terms[first : first + MOST_TERMS]))
        change = _coded(total, None, [], self.height, cut_into)
        add_changes(total, _with_values([scaled(change, -1)]))
        return Coded(change)


def _is_possible(layout: _Layout) -> bool:
    """Whether it fits its fragment is checked where a change is used."""
    if layout.num_blocks <= 0 or not layout.height:
        return layout == _Layout(max(layout.num_blocks, 0))
    has_parts = 0 <= layout.first < layout.first + layout.num_tables <= layout.num_parts < 1 << 16
    return has_parts and 1 < layout.height <= MOST_HEIGHT


def _unpacked(layout: _Layout, data: np.ndarray) -> Blocks | Signs:
    shape = (layout.num_tables, layout.num_blocks) if layout.height else (layout.num_blocks,)
    start = _SCALE_BYTES * math.prod(shape)
    scale_B = data[:start].view(np.float32).reshape(shape).copy()
    bits = data[start:].reshape(*shape, -1)
    if not layout.height:
        return Blocks(bits, scale_B)
    parts = tuple(range(layout.first, layout.first + layout.num_tables))
    return Signs(bits, scale_B, layout.height, parts, layout.num_parts)


def _damaged(why: str) -> InputError:
    return InputError(f"a round from another rank is damaged: {why}")


def _part(change: Change, part: int, num_parts: int) -> Change:
    """As a change of a vector that has only that part."""
    layout = _layout_of(change)
    assert not layout.height or layout.num_tables == num_parts
    if isinstance(change, Signs):
        return Signs(change.bits[part : part + 1], change.scale_B[part : part + 1], change.height)
    if layout.height:
        return _Layout(layout.num_blocks, layout.height)
    num_blocks = -(-layout.num_blocks // num_parts)
    if isinstance(change, _Layout):
        return _Layout(num_blocks)
    bits, scale_B = change.bits[part::num_parts], change.scale_B[part::num_parts]
    if len(bits) < num_blocks:
        return Blocks(np.pad(bits, [(0, 1), (0, 0)]), np.pad(scale_B, (0, 1)))
    return Blocks(bits, scale_B)


def _placed(change: Change | None, part: int, num_parts: int) -> Change | None:
    """A part's signs as a change of the whole fragment; None for any other change."""
    if change is None or is_dense(change):
        return None
    if isinstance(change, Signs):
        return change._replace(parts=(part,), num_parts=num_parts)
    return _layout_of(change)._replace(first=part, num_parts=num_parts)


def _dense_parts(count: int, parts: Sequence[Change | None]) -> Change | None:
    """The parts in 4 bits as one change, with zeros in the place of the others."""
    chosen = {part: x for part, x in enumerate(parts) if x is not None and is_dense(x)}
    if not chosen:
        return None
    num_blocks = blocks_in(count)
    if any(isinstance(change, _Layout) for change in chosen.values()):
        return _Layout(num_blocks)
    length = part_length(count, len(parts))
    bits = np.zeros((blocks_in(length), len(parts), CODE_BYTES), np.uint8)
    scale_B = np.zeros(bits.shape[:2], np.float32)
    for part, change in zip(chosen, _with_values([*chosen.values()]), strict=True):
        check_change(change, length)
        bits[:, part], scale_B[:, part] = change.bits, change.scale_B
    return Blocks(bits.reshape(-1, CODE_BYTES)[:num_blocks], scale_B.ravel()[:num_blocks])
