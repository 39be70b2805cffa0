"""Compiled loops of `continuous`. `changes.py` and `_sign_code.py` have the same without numba.

An offer and a merge each cross the memory once. They work on a chunk at a time, which stays in the
cache while all terms are added to it. Nothing is fused or reordered unless a signature says so, and
no instruction is special to one processor, so all give the same bits.

The callers check all lengths. Weights and gradients come as their 16-bit words, with their type's
place in `changes.DTYPES`. The *terms* are `changes.MOST_TERMS` pairs of bits and scales, of which
the last may be empty.
"""

from __future__ import annotations

from typing import Any

import numba
import numpy as np

from thinwire.compress import _sign_code
from thinwire.compress._lanes import (
    LANES,
    add_e3m0_lanes,
    add_signed_lanes,
    count_bits,
    lanes_from,
    load_word,
    nonzero_lanes,
    prefetch,
    store_word,
    words_at,
)
from thinwire.compress._numba_rounds import _MAGNITUDE, _compiled, _count_from, _threshold, to_e3m0
from thinwire.compress._sign_code import MOST_BITS, SEGMENT
from thinwire.compress._signs import GROUP, OVERSHOOT, SIGN_BYTES, TINY
from thinwire.compress.changes import MOST_TERMS
from thinwire.compress.few_bits import BLOCK

_FLOAT32, _BFLOAT16 = 0, 1

_CHUNK = 4 * BLOCK

_LINE = 16
"""Float32 in a line of the cache. A sample with a shorter stride reads all the memory anyway."""

_INFINITY = 255 << 23

_TERMS = f"UniTuple(Tuple((uint8[:, ::1], float32[::1])), {MOST_TERMS})"
_DIFFERENCE = f"uint16[::1], int64, float32[::1], {_TERMS}"


def _borrowing(signature: str) -> Any:
    """For a function that allocates nothing. It then needn't count the references to its arrays,
    which takes longer than a chunk's arithmetic."""
    options: dict[str, Any] = {"_nrt": False}  # numba's stubs lack it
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


@_borrowing("void(uint16[::1], int64, int64)")
def _fetch_next(words, dtype, start):
    """Begin to load the chunk after that at `start`. The processor wouldn't, since the vectors take
    turns, and each turn would wait for the memory."""
    width = 2 if dtype == _FLOAT32 else 1
    first = width * (start + _CHUNK)
    for at in range(first, min(first + width * _CHUNK, words.size), 2 * _LINE):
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


# Terms.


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
            if width == SIGN_BYTES:
                for lane in range(0, BLOCK, LANES):
                    positive = load_word(bits, row + lane // 8)
                    negative = load_word(bits, row + (BLOCK + lane) // 8)
                    add_signed_lanes(chunk, at + lane, positive, negative, scale)
            else:
                for lane in range(0, BLOCK, LANES):
                    add_e3m0_lanes(chunk, at + lane, bits, row + lane // 2, scale)


@_compiled("float64(float32[::1], float32[::1])", "reassoc")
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
    _fetch_next(words, dtype, first - part[0])
    _read(words, dtype, first - part[0], spare[: stop - first])
    return _dot(spare[: stop - first], chunk[first - start :])


_MERGE = f"float32[::1], {_TERMS}, int64, uint16[::1], int64, int64[:, ::1], int64"


@_borrowing(f"float64({_MERGE}, float32[::1], float32[::1])")
def _merge(theta, terms, num_added, x, x_dtype, grad, grad_dtype, chunk, spare):
    product = 0.0
    part = 0
    for start in range(0, theta.size, _CHUNK):
        common = theta[start : start + _CHUNK]
        _fetch_next(theta.view(np.uint16), _FLOAT32, start)
        for i in range(_CHUNK):
            chunk[i] = 0
        _add_terms(chunk, start, terms, 0, num_added, np.float32(1))
        _fetch_next(x, x_dtype, start)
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


# Offers. Each codes `x − theta − Σ terms`, where an empty `theta` stands for zeros.


@_borrowing("int64(uint16[::1], int64)")
def _length(words, dtype):
    return words.size // 2 if dtype == _FLOAT32 else words.size


@_borrowing(f"int64({_DIFFERENCE}, int64, float32[::1])")
def _difference(x, dtype, theta, terms, start, chunk):
    """Write the chunk at `start`, with zeros behind the vector's end. Returns its length."""
    count = min(_CHUNK, _length(x, dtype) - start)
    _fetch_next(x, dtype, start)
    _read(x, dtype, start, chunk[:count])
    common = theta[start : start + count]
    for i in range(common.size):
        chunk[i] -= common[i]
    _fetch_next(theta.view(np.uint16), _FLOAT32, start)
    _add_terms(chunk, start, terms, 0, MOST_TERMS, np.float32(-1))
    for i in range(count, _CHUNK):
        chunk[i] = 0
    return count


@_compiled(f"void({_DIFFERENCE}, int64, float32[::1])")
def _far_apart(x, dtype, theta, terms, stride, sample):
    """Write every `stride`-th difference, without reading the others."""
    floats = x[: x.size // 2 * 2].view(np.float32)
    for i in range(sample.size):
        at = i * stride
        if dtype == _FLOAT32:
            sample[i] = floats[at]
        else:
            sample[i] = _from_bfloat16(x[at]) if dtype == _BFLOAT16 else _from_float16(x[at])
        if theta.size:
            sample[i] -= theta[at]
    for bits, scales in terms:
        for i in range(sample.size if scales.size else 0):
            block, inside = divmod(i * stride, BLOCK)
            if bits.shape[1] == SIGN_BYTES:
                positive = np.int64(bits[block, inside // 8]) >> inside % 8 & 1
                negative = np.int64(bits[block, (BLOCK + inside) // 8]) >> inside % 8 & 1
                level = np.float32(positive - negative)
            else:
                code = np.int64(bits[block, inside // 2]) >> inside % 2 * 4
                size = np.float32((1 << (code & 7)) / 128 if code & 7 else 0)
                level = -size if code & 8 else size
            sample[i] -= level * scales[block]


@_compiled("float64(float32[::1], float32)", "reassoc")
def _sum_from(values, limit):
    """Of the sizes that aren't below the limit, NaN included."""
    total = 0.0
    for i in range(values.size):
        size = abs(values[i])
        total += np.float32(0) if size < limit else size
    return total


@_compiled("int32(int32[::1], int32)")
def _least_from(sizes, limit):
    least = _MAGNITUDE
    for i in range(sizes.size):
        least = min(least, sizes[i] if sizes[i] >= limit else _MAGNITUDE)
    return least


@_compiled("int64(int32[::1], int32, int64)")
def _place_of(sizes, size, number):
    """Where this size occurs for the `number`-th time, or 0."""
    for start in range(0, sizes.size if number else 0, BLOCK):
        block = sizes[start : start + BLOCK]
        count = _count_from(block, size) - _count_from(block, size + 1)
        if count >= number:
            for i in range(block.size):
                number -= block[i] == size
                if not number:
                    return start + i
        number -= count
    return 0


@_compiled("float32(float32)")
def _next_float(value):
    return np.int32(np.float32(value).view(np.int32) + 1).view(np.float32)


@_compiled(f"Tuple((float32, int64, int64))({_DIFFERENCE}, int64, int64, float64)")
def threshold(x, dtype, theta, terms, stride, num_top, overshoot):
    """The threshold of a sample, the place from which on an entry must exceed it, and the number of
    the sample's largest that reach it. `_signs._limits` has the reasons."""
    length = _length(x, dtype)
    sizes = np.empty(-(-length // stride), np.float32)
    if stride > _LINE:
        _far_apart(x, dtype, theta, terms, stride, sizes)
    else:
        chunk = np.empty(_CHUNK, np.float32)
        for start in range(0, length, _CHUNK):
            count = _difference(x, dtype, theta, terms, start, chunk)
            sampled = sizes[-(-start // stride) : -(-(start + count) // stride)]
            source = chunk[-start % stride :]
            for i in range(sampled.size):
                sampled[i] = source[np.uint64(i * stride)]
    ordered = sizes.view(np.int32)
    for i in range(ordered.size):
        ordered[i] = min(np.int32(ordered[i] & _MAGNITUDE), np.int32(_INFINITY))
    limit = _least_from(ordered, _threshold(ordered, num_top, 0)[0])
    size = np.int32(limit).view(np.float32)
    num_above = _count_from(ordered, limit + 1)
    num_ties = num_top - num_above
    total = _sum_from(sizes, _next_float(size)) + num_ties * np.float64(size)
    mean = total / max(num_top if limit else num_above, 1)
    least = max(np.float32(overshoot / 2 * mean), np.float32(TINY))
    if least > size:
        size = least
        limit = np.float32(least).view(np.int32)
        num_above = _count_from(ordered, limit + 1)
        num_ties = _count_from(ordered, limit) - num_above
    last = _place_of(ordered, limit, num_ties)
    return size, last * stride // 8 * 8 + 8, num_above + num_ties


@_compiled(f"int64({_DIFFERENCE}, float32, int64, uint8[::1], float32[::1])")
def code_signs(x, dtype, theta, terms, limit, ties_end, bits, scales):
    """Write the bitmaps and each block's size. Returns the number of entries."""
    chunk = np.empty(_CHUNK, np.float32)
    above = _next_float(limit)
    totals = np.zeros(-(-_length(x, dtype) // GROUP), np.float64)
    counts = np.zeros(totals.size, np.int64)
    for start in range(0, _length(x, dtype), _CHUNK):
        num_kept = 0
        count = _difference(x, dtype, theta, terms, start, chunk)
        num_early = min(max(ties_end - start, 0), count)
        total = _sum_from(chunk[:num_early], limit) + _sum_from(chunk[num_early:count], above)
        for at in range(0, count + -count % BLOCK, LANES):
            positive, negative = lanes_from(chunk, at, limit if at + LANES <= num_early else above)
            if at < num_early < at + LANES:
                early = (np.uint64(1) << np.uint64(num_early - at)) - np.uint64(1)
                ties = lanes_from(chunk, at, limit)
                positive |= ties[0] & early
                negative |= ties[1] & early
            place = (start + at) // BLOCK * SIGN_BYTES + at % BLOCK // 8
            store_word(bits, place, positive)
            store_word(bits, place + BLOCK // 8, negative)
            num_kept += count_bits(positive | negative)
        totals[start // GROUP] += total
        counts[start // GROUP] += num_kept
    common = OVERSHOOT * (totals.sum() / max(counts.sum(), 1))
    for group in range(totals.size):
        mean = totals[group] / max(counts[group], 1)
        first = group * (GROUP // BLOCK)
        scales[first : first + GROUP // BLOCK] = OVERSHOOT * mean if mean > common else common
    return counts.sum()


@_compiled(f"void({_DIFFERENCE}, uint8[::1], float32[::1])")
def code_e3m0(x, dtype, theta, terms, codes, scales):
    """Write the codes in 4 bits, for whole blocks."""
    chunk = np.empty(_CHUNK, np.float32)
    for start in range(0, _length(x, dtype), _CHUNK):
        _difference(x, dtype, theta, terms, start, chunk)
        own_scales = scales[start // BLOCK : (start + _CHUNK) // BLOCK]
        to_e3m0(chunk, BLOCK, codes[start // 2 :], own_scales)


# The code of signs; see `_sign_code.py`. An *entry* is twice its place in the segment, plus 1 if it
# is negative. *Flags* are bits that have a byte each, so that plain loops over them are vectorised.

_LENGTH = SEGMENT * BLOCK

_rice_parameter = _compiled("int64(int64, int64)")(_sign_code.rice_parameter)


def _entries_of(positive: int, negative: int) -> list[int]:
    places = [place for place in range(4) if (positive | negative) >> place & 1]
    return [2 * place + (negative >> place & 1) for place in places] + [0] * (4 - len(places))


_ENTRIES = np.array([_entries_of(i & 15, i >> 4) for i in range(256)], "<u2").view("<u8").ravel()
"""The entries of four weights in one word, by four positive and four negative bits."""

_NEXT_FOUR = np.uint64(0x0008_0008_0008_0008)
"""Moves the entries of such a word on by four places."""

_FLAGS = np.unpackbits(np.arange(256, dtype=np.uint8), bitorder="little").view("<u8")
"""The eight flags of each byte."""


@_borrowing("int64(uint16[::1], int64, int64, uint64, uint64)")
def _append_entries(entries, count, place, positive, negative):
    """Write the entries of 64 weights, and up to four more. Returns the new count. A loop over the
    set bits would end with a mispredicted branch."""
    offset = np.uint64(place // 4) * _NEXT_FOUR
    nibble = np.uint64(15)
    for _ in range(LANES // 4):
        four = positive & nibble | (negative & nibble) << np.uint64(4)
        store_word(entries, count, _ENTRIES[four] + offset)
        count += count_bits(four)
        offset += _NEXT_FOUR
        positive >>= np.uint64(4)
        negative >>= np.uint64(4)
    return count


@_compiled("void(uint8[::1], int64, uint8[::1])")
def _to_bits(flags, count, out):
    """Write whole words of bits, for which both arrays have room."""
    for at in range(0, count, LANES):
        store_word(out, at // 8, nonzero_lanes(flags, at))


@_compiled("int64(uint8[::1], uint8[::1])")
def pack_signs(bits, code):
    """Write the code, and up to eight bytes more. Returns its length. No entry has both signs."""
    entries = np.empty(_LENGTH + 4, np.uint16)
    gaps = np.empty(_LENGTH, np.uint16)
    flags = np.empty(MOST_BITS * _LENGTH + LANES, np.uint8)
    at = 0
    for first in range(0, bits.size, SEGMENT * SIGN_BYTES):
        length = min(_LENGTH, (bits.size - first) // SIGN_BYTES * BLOCK)
        count = 0
        for place in range(0, length, LANES):
            word = first + place // BLOCK * SIGN_BYTES + place % BLOCK // 8
            positive, negative = load_word(bits, word), load_word(bits, word + BLOCK // 8)
            count = _append_entries(entries, count, place, positive & ~negative, negative)
        code[at], code[at + 1] = count & 255, count >> 8
        at += 2
        if not count:
            continue
        parameter = _rice_parameter(count, length)
        gaps[0] = entries[0] >> 1
        for i in range(count - 1):
            gaps[i + 1] = (entries[i + 1] >> 1) - (entries[i] >> 1) - 1
        for i in range(count + (length - count >> parameter)):
            flags[i] = 0
        end = 0
        for i in range(count):
            end += (np.int64(gaps[i]) >> parameter) + 1
            flags[np.uint64(end - 1)] = 1
        for plane in range(parameter + 1):
            source, mask = (gaps, 1 << plane) if plane < parameter else (entries, 1)
            target = flags[end:]
            for i in range(count):
                target[i] = np.uint16(source[i] & mask) != 0
            end += count
        store_word(flags, end, 0)
        _to_bits(flags, end, code[at:])
        at += (end + 7) // 8
    return at


@_compiled("int64(uint8[::1], int64, int64, uint16[::1])")
def _find_ones(code, count, length, ones):
    """Write at least the first `count` set bits as entries, if the first `length` have so many."""
    found = 0
    for at in range(0, min(code.size, length // 8), 8):
        word = np.uint64(0)
        if at + 8 <= code.size:
            word = load_word(code, at)
        else:
            for i in range(code.size - at):
                word |= np.uint64(code[at + i]) << np.uint64(8 * i)
        found = _append_entries(ones, found, 8 * at, word, np.uint64(0))
        if found >= count:
            break
    return found


@_compiled("boolean(uint8[::1], uint8[::1])")
def unpack_signs(code, bits):
    """Write the bitmaps over zeros. False if the bytes, which may be any, are no code of them."""
    ones = np.empty(_LENGTH + 4, np.uint16)
    remainders = np.empty(_LENGTH, np.uint16)
    places = np.empty(_LENGTH, np.uint32)
    flags = np.empty(MOST_BITS * _LENGTH, np.uint8)
    is_set = np.empty(2 * _LENGTH, np.uint8)
    for first in range(0, bits.size, SEGMENT * SIGN_BYTES):
        length = min(_LENGTH, (bits.size - first) // SIGN_BYTES * BLOCK)
        if code.size < 2:
            return False
        count = np.int64(code[0]) | np.int64(code[1]) << 8
        code = code[2:]
        if not count:
            continue
        if _find_ones(code, count, length, ones) < count:
            return False
        parameter = _rice_parameter(count, length)
        start = np.int64(ones[count - 1]) // 2 + 1
        nbytes = (start + (parameter + 1) * count + 7) // 8
        if nbytes > code.size:
            return False
        for i in range(start // 8, nbytes):
            store_word(flags, 8 * i, _FLAGS[code[np.uint64(i)]])
        for i in range(count):
            remainders[i] = 0
        for plane in range(parameter):
            source = flags[start + plane * count :]
            weight = np.uint16(1 << plane)
            for i in range(count):
                remainders[i] |= source[i] * weight
        skipped = 0
        for i in range(count):
            skipped += np.int64(remainders[i])
            remainders[i] = skipped
        is_negative = flags[start + parameter * count :]
        weight = np.uint32(1 << parameter)
        if (start - count << parameter) + skipped + count > length:
            return False
        for i in range(count):
            place = np.uint32(np.uint32((ones[i] >> 1) - i) * weight + remainders[i] + i)
            places[i] = place + (place & -BLOCK) + is_negative[i] * BLOCK
        for i in range(2 * length):
            is_set[i] = 0
        for i in range(count):
            is_set[places[i]] = 1
        _to_bits(is_set, 2 * length, bits[first:])
        code = code[nbytes:]
    return code.size == 0
