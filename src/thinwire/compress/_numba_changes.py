"""Compiled loops of `continuous` for a CPU. `changes.py` and `_signs.py` have the same in torch.

An offer, and a merge in 4 bits, each cross the memory once. They work on a chunk at a time, which
stays in the cache while all terms are added to it. Nothing is fused or reordered unless a signature
says so, and no instruction is special to one processor, so all give the same bits.

The callers check all lengths. Weights and gradients come as their 16-bit words, with their type's
place in `changes.DTYPES`. The *terms* are `changes.MOST_TERMS` pairs of arrays, of which the last
may be empty. An empty `theta` stands for zeros.
"""

from __future__ import annotations

from typing import Any

import numba
import numpy as np

from thinwire._base.thin_rounds import SIGN_BYTES
from thinwire.compress._lanes import (
    LANES,
    add_e3m0_lanes,
    load_word,
    prefetch,
    store_word,
    words_at,
)
from thinwire.compress._numba_rounds import _MAGNITUDE, _compiled, to_e3m0
from thinwire.compress._signs import LEAST_SIZE, OVERSHOOT
from thinwire.compress.changes import MOST_TERMS
from thinwire.compress.few_bits import BLOCK

_FLOAT32, _BFLOAT16 = 0, 1

_CHUNK = 4 * BLOCK

_LINE = 16
"""Float32 in a line of the cache."""

_INFINITY = 255 << 23

_TERMS = f"UniTuple(Tuple((uint8[:, ::1], float32[::1])), {MOST_TERMS})"


def _borrowing(signature: str, *fast: str) -> Any:
    """For a function that allocates nothing. It then needn't count the references to its arrays,
    which takes longer than a chunk's arithmetic."""
    options: dict[str, Any] = {"_nrt": False, "fastmath": set(fast)}  # the stubs lack `_nrt`
    return numba.njit(signature, cache=True, nogil=True, error_model="numpy", **options)


# Half precision, in integers. LLVM's own conversions need a library on some processors.


@_compiled("float32(uint16)")
def _from_bfloat16(word):
    return np.uint32(word << 16).view(np.float32)


@_compiled("uint16(float32)")
def _to_bfloat16(value):
    bits = np.float32(value).view(np.uint32)
    rounded = np.uint32(bits + 0x7FFF + (bits >> 16 & 1)) >> 16
    return np.uint16(0x7FC0) if np.isnan(value) else np.uint16(rounded)


@_compiled("float32(uint16)")
def _from_float16(word):
    size = np.int32((word & 0x7FFF) << 13)
    normal = np.int32(size + (224 << 23 if size >= 31 << 23 else 112 << 23))
    small = np.int32(size + (113 << 23)).view(np.float32) - np.float32(2.0**-14)
    bits = np.float32(small).view(np.int32) if size < 1 << 23 else normal
    return np.int32(bits | (word & 0x8000) << 16).view(np.float32)


@_compiled("uint16(float32)")
def _to_float16(value):
    bits = np.float32(value).view(np.int32)
    size = np.int32(bits & _MAGNITUDE)
    normal = np.int32(np.int32(size - (112 << 23) + 0xFFF + (size >> 13 & 1)) >> 13)
    # Beside 0.5, a float32 has the steps of float16's subnormal numbers, so the sum rounds.
    small = np.int32(np.float32(abs(value) + np.float32(0.5)).view(np.int32) - (126 << 23))
    word = small if size < 113 << 23 else min(normal, np.int32(0x7C00))
    word = np.int32(0x7E00) if size > _INFINITY else word
    return np.uint16(word | bits >> 16 & 0x8000)


@_borrowing("void(uint16[::1], int64, int64, float32[::1])")
def _read(words, dtype, start, out):
    if dtype == _FLOAT32:
        values = words[2 * start :].view(np.float32)
        for i in range(out.size):
            out[i] = values[i]
        return
    halves = words[start:]
    if dtype == _BFLOAT16:
        for i in range(out.size):
            out[i] = _from_bfloat16(halves[i])
    else:
        for i in range(out.size):
            out[i] = _from_float16(halves[i])


@_borrowing("void(uint16[::1], int64, int64, int64)")
def _fetch(words, dtype, start, count):
    """Begin to load so many values. The processor wouldn't, since the vectors take turns, and each
    turn would wait for the memory."""
    width = 2 if dtype == _FLOAT32 else 1
    for at in range(width * start, min(width * (start + count), words.size), 2 * _LINE):
        prefetch(words, at)


@_borrowing("void(uint16[::1], int64, int64, float32[::1])")
def _add_to(words, dtype, start, change):
    if dtype == _FLOAT32:
        values = words[2 * start :].view(np.float32)
        for i in range(change.size):
            values[i] += change[i]
        return
    halves = words[start:]
    if dtype == _BFLOAT16:
        for i in range(change.size):
            halves[i] = _to_bfloat16(_from_bfloat16(halves[i]) + change[i])
    else:
        for i in range(change.size):
            halves[i] = _to_float16(_from_float16(halves[i]) + change[i])


# Changes in 4 bits.


@_borrowing(f"void(float32[::1], int64, {_TERMS}, int64, int64, float32)")
def _add_terms(chunk, start, terms, first, stop, factor):
    """Add or subtract the terms `first..stop`, in their order, for the chunk at `start`."""
    for term in range(first, stop):
        bits, scales = terms[term]
        width = bits.shape[1]
        for block in range(start // BLOCK, min((start + _CHUNK) // BLOCK, scales.size)):
            scale = factor * scales[block]
            row = block * width
            at = block * BLOCK - start
            for line in range(0, width, 4 * _LINE):
                prefetch(bits, row + _CHUNK // BLOCK * width + line)
            for lane in range(0, BLOCK, LANES):
                add_e3m0_lanes(chunk, at + lane, bits, row + lane // 2, scale)


@_borrowing("float64(float32[::1], float32[::1])", "reassoc")
def _dot(a, b):
    total = 0.0
    for i in range(a.size):
        total += np.float64(a[i]) * np.float64(b[i])
    return total


@_borrowing("float64(int64[::1], int64, int64, float32[::1], float32[::1])")
def _dot_with_part(part, dtype, start, chunk, spare):
    """Where the chunk at `start` overlaps a row of `Scattered.table`."""
    first, stop = max(part[0], start), min(part[1], start + chunk.size)
    if first >= stop:
        return 0.0
    words = words_at(part[2], (part[1] - part[0]) * (2 if dtype == _FLOAT32 else 1))
    _fetch(words, dtype, first - part[0] + _CHUNK, _CHUNK)
    _read(words, dtype, first - part[0], spare[: stop - first])
    return _dot(spare[: stop - first], chunk[first - start :])


_MERGE = f"float32[::1], {_TERMS}, int64, uint16[::1], int64, int64[:, ::1], int64"


@_borrowing(f"float64({_MERGE}, float32[::1], float32[::1])")
def _merge(theta, terms, num_added, x, x_dtype, grad, grad_dtype, chunk, spare):
    product = 0.0
    part = 0
    for start in range(0, theta.size, _CHUNK):
        common = theta[start : start + _CHUNK]
        _fetch(theta.view(np.uint16), _FLOAT32, start + _CHUNK, _CHUNK)
        for i in range(_CHUNK):
            chunk[i] = 0
        _add_terms(chunk, start, terms, 0, num_added, np.float32(1))
        _fetch(x, x_dtype, start + _CHUNK, _CHUNK)
        for i in range(common.size):
            common[i] += chunk[i]
        if x.size:
            _add_terms(chunk, start, terms, num_added, MOST_TERMS, np.float32(-1))
            _add_to(x, x_dtype, start, chunk[: common.size])
        while part < len(grad):
            product += _dot_with_part(grad[part], grad_dtype, start, chunk[: common.size], spare)
            if grad[part, 1] > start + _CHUNK:
                break
            part += 1
    return product


@_compiled(f"float64({_MERGE})")
def merge(theta, terms, num_added, x, x_dtype, grad, grad_dtype):
    """Add the first terms to `theta` and to `x`, and subtract the others from `x`. Returns the
    product of `grad`, which is a `Scattered.table`, and what `x` has got. Both may be empty."""
    chunk = np.empty(_CHUNK, np.float32)
    spare = np.empty(_CHUNK, np.float32)
    return _merge(theta, terms, num_added, x, x_dtype, grad, grad_dtype, chunk, spare)


@_borrowing("int64(uint16[::1], int64)")
def _length(words, dtype):
    return words.size // 2 if dtype == _FLOAT32 else words.size


@_borrowing("void(uint16[::1], int64, float32[::1], int64, float32[::1])")
def _difference(x, dtype, theta, start, out):
    """Write `x − theta` from `start` on, with zeros behind the vectors' end."""
    count = max(min(out.size, _length(x, dtype) - start), 0)
    _read(x, dtype, start, out[:count])
    common = theta[start : start + count]
    for i in range(common.size):
        out[i] -= common[i]
    for i in range(count, out.size):
        out[i] = 0


@_compiled(f"void(uint16[::1], int64, float32[::1], {_TERMS}, uint8[::1], float32[::1])")
def code_e3m0(x, dtype, theta, terms, codes, scales):
    """Write the codes of `x − theta − Σ terms`, for whole blocks."""
    chunk = np.empty(_CHUNK, np.float32)
    for start in range(0, _length(x, dtype), _CHUNK):
        _fetch(x, dtype, start + _CHUNK, _CHUNK)
        _difference(x, dtype, theta, start, chunk)
        _fetch(theta.view(np.uint16), _FLOAT32, start + _CHUNK, _CHUNK)
        _add_terms(chunk, start, terms, 0, MOST_TERMS, np.float32(-1))
        own_scales = scales[start // BLOCK : (start + _CHUNK) // BLOCK]
        to_e3m0(chunk, BLOCK, codes[start // 2 :], own_scales)


# Signs. A table's *layout* is the bits of its codes, its width, its part and the number of parts.

_LAYOUT = "int64, int64, int64, int64"

_WORDS = SIGN_BYTES // 8

_COLUMNS = 2048
"""About so many are searched at once. Their largest entries then stay in the cache."""

_SPAN = 256
"""Weights for which a merge notes where their gradient lies."""


@_borrowing("int64(int64, int64, int64)")
def _in_vector(place, part, num_parts):
    """Where a place of a part is in the whole vector."""
    return place + (place // BLOCK * (num_parts - 1) + part) * BLOCK


@_borrowing(f"void(uint8[::1], int64, {_LAYOUT}, int64, int32[::1], float32[::1])")
def _decode(bits, block, code_bits, width, part, num_parts, count, places, signs):
    """Write a block's places and signs. Any bytes give places below `count`."""
    for lane in range(64 // code_bits):
        codes = places[lane * _WORDS :]
        for number in range(_WORDS):
            word = np.int64(load_word(bits, 8 * number))
            codes[number] = word << lane * code_bits >> 64 - code_bits
    first, num_beyond = np.int32(block * places.size - width), 0
    for i in range(places.size):
        signs[i] = np.float32(np.int32(min(max(places[i], np.int32(-1)), np.int32(1))))
        place = np.int32(np.int32(abs(places[i])) * np.int32(width) + first + np.int32(i))
        others = np.int32((place // BLOCK) * np.int32(num_parts - 1) + np.int32(part))
        place = np.int32(place + others * BLOCK)
        places[i] = np.int32(place + np.int32(count)) if place < 0 else place
        num_beyond += np.uint32(places[i]) >= np.uint32(count)
    for i in range(places.size if num_beyond else 0):
        places[i] %= count


@_compiled("Tuple((int32[::1], float32[::1]))(uint8[:, ::1], float32[::1], int64, int64, int64)")
def entries(bits, scales, code_bits, width, length):
    """A table's places in its part, and their values."""
    places = np.empty((len(bits), _WORDS * (64 // code_bits)), np.int32)
    values = np.empty(places.shape, np.float32)
    for block in range(len(bits)):
        own_values = values[block]
        _decode(bits[block], block, code_bits, width, 0, 1, length, places[block], own_values)
        for i in range(own_values.size):
            own_values[i] *= scales[block]
    return places.ravel()[:width], values.ravel()[:width]


@_borrowing("void(uint16[::1], int64, int32[::1], float32[::1])")
def _add_at(words, dtype, places, values):
    """As `index_add_`, which takes the values in the weights' type."""
    if dtype == _FLOAT32:
        floats = words.view(np.float32)
        for i in range(values.size):
            floats[np.uint64(places[i])] += values[i]
    elif dtype == _BFLOAT16:
        for i in range(values.size):
            at, value = np.uint64(places[i]), _from_bfloat16(_to_bfloat16(values[i]))
            words[at] = _to_bfloat16(_from_bfloat16(words[at]) + value)
    else:
        for i in range(values.size):
            at, value = np.uint64(places[i]), _from_float16(_to_float16(values[i]))
            words[at] = _to_float16(_from_float16(words[at]) + value)


@_borrowing("void(int64[:, ::1], int64, int64[::1], int32[::1], int64, int64[::1])")
def _find(grad, size, bases, places, nowhere, addresses):
    """Write the addresses of a gradient's values, which have so many bytes, and begin to load them.
    `bases` has that of place 0 for each span that lies in one part, and otherwise 0."""
    for i in range(places.size):
        place = np.int64(places[i])
        address = bases[np.uint64(place) // np.uint64(_SPAN)]
        if address:
            address += size * place
        else:
            address = nowhere
            for first, stop, start in grad:
                if first <= place < stop:
                    address = start + size * (place - first)
                    break
        addresses[i] = address
        prefetch(words_at(address, 1), 0)


@_borrowing("void(int64[::1], int64, float32[::1])")
def _read_at(addresses, dtype, out):
    for i in range(out.size):
        if dtype == _FLOAT32:
            out[i] = words_at(addresses[i], 2).view(np.float32)[0]
        elif dtype == _BFLOAT16:
            out[i] = _from_bfloat16(words_at(addresses[i], 1)[0])
        else:
            out[i] = _from_float16(words_at(addresses[i], 1)[0])


_TABLES = "uint8[:, :, ::1], float32[:, ::1], float32[:, ::1], int64, int64, int64[::1], int64"
_VECTORS = "float32[::1], uint16[::1], int64, int64[:, ::1], int64"
_ROOM = "int64[::1], int32[:, :, ::1], float32[:, :, ::1], int64[:, :, ::1], float32[:, ::1]"


@_borrowing(f"float64({_TABLES}, {_VECTORS}, {_ROOM})")
def _add_signs(
    bits, theta_scales, x_scales, code_bits, width, parts, num_parts,
    theta, x, x_dtype, grad, grad_dtype,
    bases, places, signs, addresses, spare,
):  # fmt: skip
    values, gradient, nowhere = spare[0], spare[1], spare[2].ctypes.data
    x_width, product = 2 if x_dtype == _FLOAT32 else 1, 0.0
    # A block is decoded one turn before it is added, so that its weights are loaded meanwhile.
    for block in range(bits.shape[1] + 1):
        new, old = block % 2, 1 - block % 2
        for table in range(len(bits) if block < bits.shape[1] else 0):
            at = places[new, table]
            layout = code_bits, width, parts[table], num_parts
            _decode(bits[table, block], block, *layout, theta.size, at, signs[new, table])
            for i in range(at.size):
                prefetch(theta, at[i])
                prefetch(x, x_width * at[i])
            if len(grad):
                size = 4 if grad_dtype == _FLOAT32 else 2
                _find(grad, size, bases, at, nowhere, addresses[new, table])
        for table in range(len(bits) if block else 0):
            at, own_signs = places[old, table], signs[old, table]
            if table < len(theta_scales):
                for i in range(at.size):
                    values[i] = own_signs[i] * theta_scales[table, block - 1]
                _add_at(theta.view(np.uint16), _FLOAT32, at, values)
            if x.size:
                for i in range(at.size):
                    values[i] = own_signs[i] * x_scales[table, block - 1]
                _add_at(x, x_dtype, at, values)
            if len(grad):
                _read_at(addresses[old, table], grad_dtype, gradient)
                product += _dot(gradient, values)
    return product


@_compiled(f"float64({_TABLES}, {_VECTORS})")
def add_signs(
    bits, theta_scales, x_scales, code_bits, width, parts, num_parts,
    theta, x, x_dtype, grad, grad_dtype,
):  # fmt: skip
    """Add the first tables to `theta` and all to `x`, each with its sizes. Returns the product of
    `grad`, which is a `Scattered.table`, and what `x` has got. Both may be empty."""
    bases = np.zeros(theta.size // _SPAN + 1, np.int64)
    for first, stop, start in grad:
        base = start - (4 if grad_dtype == _FLOAT32 else 2) * first
        bases[max(-(-first // _SPAN), 0) : max(stop // _SPAN, 0)] = base
    shape = 2, len(bits), _WORDS * (64 // code_bits)
    return _add_signs(
        bits, theta_scales, x_scales, code_bits, width, parts, num_parts,
        theta, x, x_dtype, grad, grad_dtype,
        bases, np.empty(shape, np.int32), np.empty(shape, np.float32), np.empty(shape, np.int64),
        np.zeros((3, shape[2]), np.float32),
    )  # fmt: skip


@_borrowing("void(float32[::1], int64, int32[::1], float32[::1])")
def _take_entries(row, start, places, values):
    """Subtract the entries of another table of the same part from a row that begins at `start`.
    Neighbouring places are neighbouring columns there too."""
    done = 0
    while done < row.size:
        column = (start + done) % places.size
        count = min(row.size - done, places.size - column)
        target, first = row[done : done + count], np.int32(start + done)
        own_places, own_values = places[column:], values[column:]
        for i in range(count):
            value = own_values[i]  # outside the choice, or the loop would branch
            target[i] -= value if own_places[i] == np.int32(first + i) else np.float32(0)
        done += count


@_borrowing("void(uint32[::1], int32, uint32[::1], int32[::1])")
def _keep_larger(row, number, keys, rows):
    """A *key* is a float's magnitude, and then a bit that is set unless the float is negative."""
    for i in range(row.size):
        key = np.uint32(np.uint32(row[i] << 1) | np.uint32(np.uint32(~row[i]) >> 31))
        is_larger = key > keys[i]
        keys[i] = key if is_larger else keys[i]
        rows[i] = number if is_larger else rows[i]


@_borrowing("float32(uint32[::1], int32[::1], int64, uint8[::1], float32[::1])", "reassoc")
def _write_block(keys, rows, code_bits, bits, sizes):
    """Write a block's codes, and return its size."""
    total = 0.0
    for i in range(keys.size):
        sizes[i] = np.uint32(keys[i] >> 1).view(np.float32)
        total += sizes[i]
    least = np.float32(total * (LEAST_SIZE / keys.size))
    mask = np.int32((1 << code_bits) - 1)
    for i in range(keys.size):
        is_kept, row = sizes[i] > least, rows[i]
        sizes[i] *= np.float32(is_kept)
        code = row if keys[i] & 1 else np.int32(-row)
        rows[i] = np.int32(code & mask) if is_kept else np.int32(0)
    total, count = 0.0, 0
    for i in range(keys.size):
        total += sizes[i]
        count += rows[i] != 0
    words = sizes[: 2 * _WORDS].view(np.int64)
    for number in range(_WORDS):
        words[number] = 0
    for lane in range(64 // code_bits):
        codes = rows[lane * _WORDS :]
        for number in range(_WORDS):
            words[number] |= np.int64(codes[number]) << 64 - code_bits * (lane + 1)
    for number in range(_WORDS):
        store_word(bits, 8 * number, words[number])
    return np.float32(total * OVERSHOOT / max(count, 1))


_DIFFERENCE = "uint16[::1], int64, float32[::1]"
_SENT = f"UniTuple(Tuple((int32[::1], float32[::1])), {MOST_TERMS})"


@_compiled(f"void({_DIFFERENCE}, {_SENT}, {_LAYOUT}, int64, uint8[:, ::1], float32[::1])")
def code_signs(x, dtype, theta, sent, code_bits, width, part, num_parts, height, bits, scales):
    """Write the table of `x − theta − Σ sent`. The terms have places in the part, and values."""
    block_columns = _WORDS * (64 // code_bits)
    num_columns = _COLUMNS // block_columns * block_columns
    values = np.empty(num_columns, np.float32)
    keys, rows = np.empty(num_columns, np.uint32), np.empty(num_columns, np.int32)
    for first in range(0, width, num_columns):
        keys[:] = 0
        rows[:] = 0
        row = values[: min(num_columns, width - first)]
        for number in range(height):
            start, done = number * width + first, 0
            while done < row.size:
                count = min(row.size - done, BLOCK - (start + done) % BLOCK)
                # The processor wouldn't foresee the next row.
                ahead = _in_vector(start + done + width, part, num_parts)
                if number + 1 == height:
                    ahead = _in_vector(first + num_columns + done, part, num_parts)
                _fetch(x, dtype, ahead, count)
                _fetch(theta.view(np.uint16), _FLOAT32, ahead, count)
                at = _in_vector(start + done, part, num_parts)
                _difference(x, dtype, theta, at, row[done : done + count])
                done += count
            for places, sent_values in sent:
                if places.size:
                    _take_entries(row, start, places, sent_values)
            _keep_larger(row.view(np.uint32), number + 1, keys, rows)
        for at in range(0, row.size, block_columns):
            block, stop = (first + at) // block_columns, at + block_columns
            scales[block] = _write_block(
                keys[at:stop], rows[at:stop], code_bits, bits[block], values
            )
