"""Compiled loops of methods with rounds. Their callers have the same in torch operations.

Operations are fused only where `fma` says so, so all processors give the same bits.
Inner loops use unsigned indices, since the check for negative ones prevents vectorising.
"""

from __future__ import annotations

from typing import Any

import numba
import numpy as np

from thinwire.compress._lanes import LANES, add_lanes, fma, lowest_bit, prefetch

_MAGNITUDE = np.int32(0x7FFFFFFF)
"""All bits of a float32 but its sign. As integers, magnitudes are in the same order, NaN last."""

_TINY = np.finfo(np.float32).tiny


def _compiled(signature: str, *fast: str) -> Any:
    return numba.njit(signature, cache=True, nogil=True, fastmath=set(fast), error_model="numpy")


@_compiled("void(float32[::1], float32[::1], float32, float32[::1])")
def difference(theta, x, share, out):
    """`out = share · (theta − x)`."""
    for i in range(out.size):
        out[i] = (theta[i] - x[i]) * share


@_compiled("void(float32[::1], float32[::1], float32, float32, float32[::1])")
def accumulate(theta, x, share, decay, error):
    """`error = decay · error + share · (theta − x)`."""
    for i in range(error.size):
        error[i] = fma(theta[i] - x[i], share, error[i] * decay)


@_compiled("void(float32[::1], float32[::1], float32[::1], float32, float32, float32[::1])")
def nesterov(theta, moving, delta, momentum, rate, copy):
    """A step of SGD with Nesterov momentum; the new `theta` is also written to `copy`."""
    for i in range(theta.size):
        now = moving[i] = moving[i] * momentum + delta[i]
        theta[i] = copy[i] = fma(fma(now, momentum, delta[i]), -rate, theta[i])


@_compiled("int32(int32[::1], int32)", "reassoc")
def _count_from(sizes, limit):
    """Counted in float32, whose lanes numba doesn't widen; sums of ones are exact in any order."""
    count = np.float32(0)
    for i in range(sizes.size):
        count += np.float32(1) if sizes[i] >= limit else np.float32(0)
    return np.int32(count)


@_compiled("UniTuple(int64, 2)(int32[::1], int64, int64)")
def _threshold(sizes, k, guess):
    """A limit that the k largest reach, and how many of them may equal it. By bisection, after
    growing steps away from a guess."""
    low, high, above, step = 0, 1 << 31, 0, 1 << 18
    while high - low > 1:
        if not low < guess < high:
            guess, step = (low + high) // 2, 0
        count = _count_from(sizes, guess)
        if count == k:
            return guess, k
        if count > k:
            low, guess = guess, guess + step
        else:
            high, above, guess = guess, count, guess - step
        step *= 4
    return low, k - above


@_compiled("void(float32[::1], int64[:, ::1], int64[::1], float32[::1])")
def largest(x, regions, index, value):
    """Write the largest entries of each chunk; ties go to the smaller index."""
    bits, first, found, limit = x.view(np.int32), 0, 0, 0
    for start, stride, down, across, height, width, k in regions:
        size = height * width
        offsets = np.arange(size) // width * (stride - width) + np.arange(size)
        sizes = np.zeros(size + -size % LANES, np.int32)
        floats, zeros = sizes.view(np.float32), np.zeros(sizes.size, np.float32)
        spare = np.empty_like(zeros)
        for chunk in range(down * across):
            corner = start + chunk // across * height * stride + chunk % across * width
            for row in range(height):
                source, target = np.uint64(corner + row * stride), np.uint64(row * width)
                for i in range(np.uint64(width)):
                    sizes[target + i] = bits[source + i] & _MAGNITUDE
            limit, ties = _threshold(sizes, k, limit)
            threshold = np.int32(limit).view(np.float32)
            ahead = start + (chunk // across + 1) * height * stride + chunk % across * size
            for base in range(0, size, LANES):
                # The next row of chunks, in memory order: processors don't follow 64 rows at once.
                for line in range(0, LANES, 16):
                    prefetch(x, ahead + base + line)
                reached = add_lanes(floats, zeros, np.float32(0), spare, np.uint64(base), threshold)
                while reached:
                    at = base + np.int64(lowest_bit(reached))
                    reached &= reached - np.uint64(1)
                    ties -= sizes[at] == limit
                    if sizes[at] > limit or (sizes[at] == limit and ties >= 0):
                        index[found], value[found] = first + at, x[corner + offsets[at]]
                        found += 1
            first += size


@_compiled("boolean(float32[::1], int64[:, ::1], int64[:, ::1], float32[:, ::1], float32)")
def add_sum(x, regions, index, value, scale):
    """Add `scale` times the sum of the rows' entries; False if one lies outside its chunk."""
    first, done = 0, 0
    for start, stride, down, across, height, width, k in regions:
        size = height * width
        offsets = np.arange(size) // width * (stride - width) + np.arange(size)
        total = np.zeros(size, np.float32)
        for chunk in range(down * across):
            corner = start + chunk // across * height * stride + chunk % across * width
            own = range(np.uint64(done), np.uint64(done + k))
            for row in range(len(index)):
                for i in own:
                    at = np.uint64(index[row, i] - first)
                    if at >= np.uint64(size):
                        return False
                    total[at] += value[row, i]
                    prefetch(x, corner + offsets[at])
            for row in range(len(index)):
                for i in own:
                    at = np.uint64(index[row, i] - first)
                    x[np.uint64(corner + offsets[at])] += total[at] * scale
                    total[at] = 0
            first, done = first + size, done + k
    return True


@_compiled("void(float32[::1], int64, uint8[::1], float32[::1])")
def to_e3m0(x, block, codes, scales):
    """Write two codes a byte, and a scale for each block."""
    bits, wide = x.view(np.int32), np.zeros(block, np.uint8)
    pairs = wide.view(np.uint16)
    for b in range(scales.size):
        start, count = np.uint64(b * block), min(block, x.size - b * block)
        most = np.int32(0)
        for i in range(np.uint64(count)):
            most = max(most, np.int32(bits[start + i] & _MAGNITUDE))
        scale = scales[b] = np.int32(most).view(np.float32)
        scale = _TINY if scale < _TINY else scale
        for i in range(np.uint64(count)):
            size = np.int32(np.float32(x[start + i] / scale).view(np.int32) & _MAGNITUDE)
            # The exponent of the nearest power of two, counted from 2^-7; halfway rounds down.
            power = np.int32(np.int32(size - (120 << 23) + (1 << 22) - 1) >> 23)
            least = np.int32(size > np.int32(120 << 23))
            wide[i] = min(max(power, least), np.int32(7)) + 8 * (x[start + i] < np.float32(0))
        wide[count:] = 0
        for i in range(np.uint64((count + 1) // 2)):
            codes[(start >> np.uint64(1)) + i] = pairs[i] | pairs[i] >> 4


@_compiled("void(uint8[::1], float32[::1], int64, float32[::1], float32[::1])")
def from_e3m0(codes, scales, block, levels, x):
    """Write the values that `to_e3m0` has coded; `levels` are those of the 16 codes."""
    table, unscaled = np.empty(512, np.float32), np.empty(block, np.float32)
    for byte in range(256):
        table[2 * byte], table[2 * byte + 1] = levels[byte & 15], levels[byte >> 4]
    pair_of, pairs = table.view(np.uint64), unscaled.view(np.uint64)
    for b in range(scales.size):
        start, count, scale = np.uint64(b * block), min(block, x.size - b * block), scales[b]
        for i in range(np.uint64((count + 1) // 2)):
            pairs[i] = pair_of[codes[(start >> np.uint64(1)) + i]]
        for i in range(np.uint64(count)):
            x[start + i] = unscaled[i] * scale


@_compiled("void(float32[::1], int64[::1], uint8[::1], float64[:, ::1])")
def to_two_bits(value, counts, bins, means):
    """Write each value's bin, and the means of each layer's four bins over zeros."""
    for layer, count in enumerate(counts):
        mean, variance, members = 0.0, 0.0, np.zeros(4, np.int64)
        for i in range(count):
            mean += value[i]
        mean /= count
        for i in range(count):
            variance += (value[i] - mean) ** 2
        width = 1.5 * np.sqrt(variance / count)
        for i in range(count):
            away = (value[i] - mean) / width
            bins[i] = 2 + (away > 0.5) - (away < -0.5) - (away <= -1.5)
        for i in range(count):
            means[layer, bins[i]] += value[i]
            members[bins[i]] += 1
        for i in range(4):
            means[layer, i] /= max(members[i], 1)
        value, bins = value[count:], bins[count:]


@_compiled("void(uint8[::1], float32[:, ::1], int64[::1], float32[::1])")
def from_two_bits(codes, means, counts, value):
    """Write the mean of each value's bin; a byte of the codes holds four bins."""
    start = 0
    for layer, count in enumerate(counts):
        for i in range(start, start + count):
            value[np.uint64(i)] = means[layer, codes[np.uint64(i >> 2)] >> 2 * (i & 3) & 3]
        start += count
