"""Coding the difference of two vectors in 4 bits or as signs, and adding such changes up.

Each function is written in torch's operations, which run on any device and never wait for it. On a
CPU, `_numba_changes.py` gives the same bits several times as fast, by crossing the memory once. It
needs float32 beside weights in half or single precision.

Shape suffixes: B blocks, T tables of signs, C a block's columns, K all columns.
"""

from __future__ import annotations

import functools
from collections.abc import Sequence
from types import ModuleType
from typing import Any, NamedTuple, TypeAlias

import numpy as np
import torch

from thinwire._base.scattered import Scattered
from thinwire._base.thin_rounds import SIGN_BYTES, code_bits
from thinwire.compress._native import change_kernels
from thinwire.compress._signs import Entries, Signs, entries_of, room_for, table_of, to_signs
from thinwire.compress.few_bits import BLOCK, from_e3m0, to_e3m0
from thinwire.errors import InputError
from thinwire.wire.staging import copied_to

CODE_BYTES = BLOCK // 2
"""Of a block in 4 bits."""

DTYPES = (torch.float32, torch.bfloat16, torch.float16)
"""Those of the weights and gradients that the kernels read."""

MOST_TERMS = 4
"""That the kernels take at once, since each length of a tuple is compiled anew. A round has at most
three, and more take the form in torch operations."""

_TRIED = 4099
"""Values with which a device is tried. They fill no whole block or table."""

_NO_WORDS = np.empty(0, np.uint16), 0
_NO_PARTS = np.empty((0, 3), np.int64), 0
_NO_FLOATS = np.empty(0, np.float32)
_NO_TERM = np.empty((0, 0), np.uint8), _NO_FLOATS
_NO_ENTRIES = np.empty(0, np.int32), _NO_FLOATS


class Blocks(NamedTuple):
    """A vector in 4 bits. It has tensors on a GPU, and numpy's arrays in main memory.

    Attributes:
        bits: uint8, with a row of codes for each block. The last is filled up with zeros.
        scale_B: float32, the largest magnitude.
    """

    bits: Any
    scale_B: Any


Change: TypeAlias = Blocks | Signs


def blocks_in(count: int) -> int:
    """Those of a vector of this length in 4 bits."""
    return -(-count // BLOCK)


def check_change(change: Change, count: int) -> None:
    """Raise an InputError unless the change, which another rank may have sent, has this length."""
    if isinstance(change, Blocks):
        shape = (blocks_in(count),)
    else:
        shape = len(change.parts), table_of(count, change.height, change.num_parts).num_blocks
    if not change.bits.shape[:-1] == change.scale_B.shape == shape:
        raise InputError(
            f"a rank has sent a change of {change.bits.shape[-2]} blocks for {shape[-1]}"
        )


def prepare_device(device: torch.device) -> bool:
    """Bring the tables of the codes to a GPU now, and try them there. That waits for it.

    Returns:
        Whether its codes come near a vector, and it reads them as a CPU does. Torch's operators
        differ between devices, and a wrong reading would spoil the model without any error.
    """
    x = torch.arange(_TRIED, dtype=torch.float32, device="cpu").sin()
    for height in (0, 3, 191):
        change = code_difference(x.to(device), None, [], height)
        on_device, on_cpu = torch.zeros_like(x, device=device), torch.zeros_like(x)
        add_changes(on_device, [change])
        if on_device.is_meta:
            continue
        bits, scale_B = (torch.as_tensor(y, device="cpu").numpy() for y in change[:2])
        add_changes(on_cpu, [change._replace(bits=bits, scale_B=scale_B)])
        if not (on_device.cpu().equal(on_cpu) and (x - on_cpu).norm() < x.norm()):
            return False
    return True


# Offers.


def code_difference(
    x: torch.Tensor,
    theta: torch.Tensor | None,
    terms: Sequence[Change],
    height: int,
    num_parts: int = 1,
    frozen: Sequence[int] = (),
) -> Change:
    """Code `x − theta − Σ terms` on the device of `x`, which isn't empty.

    Args:
        x: may be in half precision.
        theta: float32 or float64, or None for zeros.
        terms: in main memory, or on that device.
        height: of the tables of signs, or 0 for all values in 4 bits.
        num_parts: that have a table each.
        frozen: the starts and ends of spans that count as unchanged.
    """
    count = x.numel()
    for term in terms:
        check_change(term, count)
    native = _kernels_for(len(terms), x if theta is None else theta, x)
    if native is not None:
        # The form changes seldom, so a kernel reads only terms of the form that it writes.
        if frozen or any(_parts_in(term) != (num_parts if height else 0) for term in terms):
            x, theta, terms = _difference(x, theta, terms, count, frozen), None, ()
        if height:
            return _signs_natively(native, x, theta, terms, height, num_parts)
        scale_B = np.empty(blocks_in(count), np.float32)
        bits = np.empty((len(scale_B), CODE_BYTES), np.uint8)
        native.code_e3m0(*_words(x), _floats(theta), _table(terms), bits.reshape(-1), scale_B)
        return Blocks(bits, scale_B)
    if height:
        padded = _difference(x, theta, terms, room_for(count, height, num_parts), frozen)
        change = to_signs(padded.float(), count, height, num_parts)
    else:
        codes, scale_B = to_e3m0(_difference(x, theta, terms, BLOCK * blocks_in(count), frozen))
        change = Blocks(codes.view(-1, CODE_BYTES), scale_B)
    if x.is_cpu:
        return change._replace(bits=change.bits.numpy(), scale_B=change.scale_B.numpy())
    return change


def _parts_in(term: Change) -> int:
    """0 for a term in 4 bits, and -1 for one that lacks some of its parts."""
    if isinstance(term, Blocks):
        return 0
    return term.num_parts if len(term.parts) == term.num_parts else -1


def _difference(
    x: torch.Tensor,
    theta: torch.Tensor | None,
    terms: Sequence[Change],
    length: int,
    frozen: Sequence[int],
) -> torch.Tensor:
    """A new vector, which is filled up to this length with zeros."""
    count = len(x)
    dtype = torch.promote_types(x.dtype if theta is None else theta.dtype, torch.float32)
    padded = x.new_empty(length, dtype=dtype)
    change = padded[:count]
    if theta is None:
        change.copy_(x)
    else:
        torch.sub(x, theta, out=change)
    if length > count:
        padded[count:].zero_()
    for term in terms:
        if isinstance(term, Blocks):
            values = _levels_of(term, change).mul_(_beside(change, term.scale_B)[:, None])
            change.sub_(values.view(-1)[:count])
        else:
            place_TK, sign_TBC = _entries(term, change)
            value_TK = _values(sign_TBC, term.scale_B, change)
            change.index_add_(0, place_TK.view(-1), value_TK.view(-1), alpha=-1)
    for start, stop in zip(frozen[::2], frozen[1::2], strict=True):
        change[start:stop].zero_()
    return padded


def _signs_natively(
    native: ModuleType,
    x: torch.Tensor,
    theta: torch.Tensor | None,
    terms: Sequence[Any],
    height: int,
    num_parts: int,
) -> Signs:
    table = table_of(len(x), height, num_parts)
    scale_TB = np.empty((num_parts, table.num_blocks), np.float32)
    bits = np.empty((*scale_TB.shape, SIGN_BYTES), np.uint8)
    for part in range(num_parts):
        sent = [_NO_ENTRIES] * MOST_TERMS
        for number, term in enumerate(terms):
            width = table_of(table.length, term.height).width
            arrays = map(np.ascontiguousarray, (term.bits[part], term.scale_B[part]))
            sent[number] = native.entries(*arrays, code_bits(term.height), width, table.length)
        layout = code_bits(height), table.width, part, num_parts, height
        native.code_signs(
            *_words(x), _floats(theta), tuple(sent), *layout, bits[part], scale_TB[part]
        )
    return Signs(bits, scale_TB, height, tuple(range(num_parts)), num_parts)


# Merges.


def add_changes(
    theta: torch.Tensor,
    terms: Sequence[Change],
    x: torch.Tensor | None = None,
    own: Change | None = None,
    grad: Scattered | None = None,
    frozen: Sequence[int] = (),
) -> torch.Tensor | float:
    """Add the terms to `theta`, with the same bits on all devices. Add them to `x` too, less `own`.

    Args:
        theta: float32 or float64.
        terms: several of signs must be in main memory.
        x: may be in half precision.
        own: as the terms. One that has the very same `bits` is decoded with it.
        grad: as long as `x`.
        frozen: the starts and ends of spans in which `x` stays as it is. Only signs heed them.

    Returns:
        A tensor with the product of `grad` and what `x` has got, or 0.0 without either.
    """
    if x is None:
        own = grad = None
    for term in terms if own is None else [*terms, own]:
        check_change(term, len(theta))
    products = []
    dense = [term for term in terms if isinstance(term, Blocks)]
    if dense or isinstance(own, Blocks):
        assert not frozen
        products.append(
            _add_blocks(theta, dense, x, own if isinstance(own, Blocks) else None, grad)
        )
    thin = [term for term in terms if isinstance(term, Signs)]
    if groups := _grouped(thin, own if isinstance(own, Signs) else None):
        native = None if frozen else _kernels_for(0, theta, x, grad and grad.like)
        if native is None:
            grad_P = None if grad is None else grad.gather()
            products += [_add_signs(theta, group, x, grad_P, frozen) for group in groups]
        else:
            products += [_add_signs_natively(native, theta, group, x, grad) for group in groups]
    if grad is None or not products:
        return 0.0
    product = sum(products[1:], products[0])
    return torch.as_tensor(product, dtype=theta.dtype, device=theta.device)


def _add_blocks(
    theta: torch.Tensor,
    terms: Sequence[Blocks],
    x: torch.Tensor | None,
    own: Blocks | None,
    grad: Scattered | None,
) -> torch.Tensor | float:
    all_terms = terms if own is None else [*terms, own]
    if (native := _kernels_for(len(all_terms), theta, x, grad and grad.like)) is not None:
        return native.merge(theta.numpy(), _table(all_terms), len(terms), *_words(x), *_spans(grad))
    own_levels = None if own is None else _levels_of(own, theta)
    total = None
    # The levels are powers of two. So a device that fuses a product with its sum gives equal bits.
    for term in terms:
        scale_B = _beside(theta, term.scale_B)[:, None]
        is_own = own is not None and term.bits is own.bits
        levels = own_levels if is_own and own_levels is not None else _levels_of(term, theta)
        if total is None:
            total = levels * scale_B if is_own else levels.mul_(scale_B)
        else:
            total.addcmul_(levels, scale_B)
    if total is None:
        total = theta.new_zeros(blocks_in(len(theta)), BLOCK)
    change = total.view(-1)[: len(theta)]
    theta.add_(change)
    if x is None:
        return 0.0
    if own is not None and own_levels is not None:
        total.addcmul_(own_levels, _beside(theta, own.scale_B)[:, None], value=-1)
    x.add_(change)
    return 0.0 if grad is None else _dot(grad.gather(), change)


class _Group(NamedTuple):
    """Terms of signs with equal tables, which are decoded at once.

    Attributes:
        signs: all their tables, with the sizes that the weights get.
        theta_scale_TB: the sizes that the common model gets.
        terms: the tables of each term. Their places may meet, so they are added one by one.
    """

    signs: Signs
    theta_scale_TB: Any
    terms: list[slice]


def _grouped(terms: Sequence[Signs], own: Signs | None) -> list[_Group]:
    members: dict[tuple[int, int], list[tuple[Signs, Any]]] = {}
    for term in terms:
        for_x = term
        if own is not None and term.bits is own.bits:
            for_x, own = term._replace(scale_B=term.scale_B - own.scale_B), None
        members.setdefault((term.height, term.num_parts), []).append((for_x, term.scale_B))
    if own is not None:
        taken_back = own._replace(scale_B=-own.scale_B), None
        members.setdefault((own.height, own.num_parts), []).append(taken_back)
    groups = []
    for pairs in members.values():
        signs = [for_x for for_x, _ in pairs]
        joined = signs[0]._replace(
            bits=_joined([term.bits for term in signs]),
            scale_B=_joined([term.scale_B for term in signs]),
            parts=tuple(part for term in signs for part in term.parts),
        )
        scales = [scale_TB for _, scale_TB in pairs if scale_TB is not None]
        spans = []
        for scale_TB in scales:
            start = spans[-1].stop if spans else 0
            spans.append(slice(start, start + len(scale_TB)))
        groups.append(_Group(joined, _joined(scales) if scales else None, spans))
    return groups


def _joined(arrays: Sequence[Any]) -> Any:
    return arrays[0] if len(arrays) == 1 else np.concatenate(arrays)


def _add_signs(
    theta: torch.Tensor,
    group: _Group,
    x: torch.Tensor | None,
    grad_P: torch.Tensor | None,
    frozen: Sequence[int],
) -> torch.Tensor | float:
    place_TK, sign_TBC = _entries(group.signs, theta)
    if group.terms:
        value_TK = _values(sign_TBC[: group.terms[-1].stop], group.theta_scale_TB, theta)
        for term in group.terms:
            theta.index_add_(0, place_TK[term].view(-1), value_TK[term].view(-1))
        del value_TK
    if x is None:
        return 0.0
    places = place_TK.view(-1)
    values = _values(sign_TBC, group.signs.scale_B, theta).view(-1)
    if frozen:
        edges = _beside(theta, np.array(frozen, np.int32))
        is_frozen = torch.bucketize(places, edges, right=True, out_int32=True).bitwise_and_(1)
        values.masked_fill_(is_frozen.bool(), 0)
    x.index_add_(0, places, values.to(x.dtype))
    return 0.0 if grad_P is None else _dot(grad_P.index_select(0, places), values)


def _add_signs_natively(
    native: ModuleType,
    theta: torch.Tensor,
    group: _Group,
    x: torch.Tensor | None,
    grad: Scattered | None,
) -> float:
    signs = group.signs
    width = table_of(len(theta), signs.height, signs.num_parts).width
    theta_scale_TB = group.theta_scale_TB if group.terms else signs.scale_B[:0]
    tables = map(np.ascontiguousarray, (signs.bits, theta_scale_TB, signs.scale_B))
    layout = code_bits(signs.height), width, np.array(signs.parts, np.int64), signs.num_parts
    return native.add_signs(*tables, *layout, theta.numpy(), *_words(x), *_spans(grad))


def _entries(signs: Signs, like: torch.Tensor) -> Entries:
    parts_T = None if signs.num_parts == 1 else _beside(like, np.array(signs.parts, np.int32))
    return entries_of(signs._replace(bits=_beside(like, signs.bits)), len(like), parts_T)


def _values(sign_TBC: torch.Tensor, scale_TB: Any, like: torch.Tensor) -> torch.Tensor:
    return (sign_TBC * _beside(like, scale_TB)[..., None]).flatten(1).to(like.dtype)


def _dot(grad: torch.Tensor, change: torch.Tensor) -> torch.Tensor:
    if change.is_cpu:  # in float64 as in the kernels, so that the order of the sum doesn't show
        return grad.double().dot(change.double())
    return grad.to(change.dtype).dot(change)


def _levels_of(term: Blocks, like: torch.Tensor) -> torch.Tensor:
    """A row for each block, at a scale of 1."""
    pairs = _pairs_on(like.device).index_select(0, _beside(like, term.bits).view(-1).int())
    return pairs.view(torch.float32).view(-1, BLOCK).to(like.dtype)


@functools.cache
def _pairs_on(device: torch.device) -> torch.Tensor:
    """The two float32 values of each byte of codes, as one word."""
    with torch.inference_mode(False):
        codes = torch.arange(256, device="cpu").to(torch.uint8)
        scales = torch.ones(512 // BLOCK, dtype=torch.float32, device="cpu")
        return from_e3m0(codes, scales, 512).view(torch.int64).to(device)


def _beside(like: torch.Tensor, values: np.ndarray | torch.Tensor) -> torch.Tensor:
    """On the device of `like`. Even a CPU gets a copy, since a message's bytes aren't aligned."""
    if isinstance(values, torch.Tensor):
        return values
    return copied_to(torch.from_numpy(values), like.device)


# The kernels' arguments.


def _kernels_for(
    num_terms: int, theta: torch.Tensor, *others: torch.Tensor | None
) -> ModuleType | None:
    native = change_kernels()
    if native is None or theta.dtype != torch.float32 or num_terms > MOST_TERMS:
        return None
    for x in (theta, *others):
        if x is None:
            continue
        assert x.shape == theta.shape  # the kernels check no index
        if not (x.is_cpu and x.dtype in DTYPES and x.is_contiguous()) or x.requires_grad:
            return None
    return native


def _floats(x: torch.Tensor | None) -> np.ndarray:
    return _NO_FLOATS if x is None else x.numpy()


def _words(x: torch.Tensor | None) -> tuple[np.ndarray, int]:
    if x is None:
        return _NO_WORDS
    if x.dtype == torch.bfloat16:  # which numpy lacks
        return x.view(torch.int16).numpy().view(np.uint16), DTYPES.index(x.dtype)
    return x.numpy().view(np.uint16), DTYPES.index(x.dtype)


def _spans(grad: Scattered | None) -> tuple[np.ndarray, int]:
    return _NO_PARTS if grad is None else (grad.table(), DTYPES.index(grad.like.dtype))


def _table(terms: Sequence[Any]) -> tuple[tuple[np.ndarray, np.ndarray], ...]:
    """Terms in 4 bits."""
    pairs = [(np.ascontiguousarray(bits), np.ascontiguousarray(scales)) for bits, scales in terms]
    return (*pairs, *[_NO_TERM] * (MOST_TERMS - len(pairs)))
