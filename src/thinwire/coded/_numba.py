"""Compiled loops over slabs: rows of a matrix that a code moves together.

Every loop has explicit signatures, so that it is compiled when this module is first imported and
never later; the result is kept on disk. Integers wrap around, as torch's do, and stay exact.
"""

from __future__ import annotations

from typing import Any

import numba

_TYPES = ("float32", "float64", "int32", "int64")

_TILE = 1024
"""Elements of a row that are done at a time: a few rows of them stay in the first cache."""


def _compiled(signature: str) -> Any:
    signatures = [signature.replace("T", kind) for kind in _TYPES]
    return numba.njit(signatures, cache=True, nogil=True, fastmath={"contract"})


@_compiled("void(int64[::1], int64[::1], T[::1], int64[::1], boolean, T[:, ::1], T[:, ::1])")
def sum_slabs(start, slab, weight, target, add, source, out):
    """`out[target[r]] = sum of weight[t] · source[slab[t]]` for t from start[r] to start[r + 1].

    One row after the other, so that a row may take what an earlier one has made.

    Args:
        start: rows, and one more.
        slab: row of the source.
        weight: as many.
        target: row of out, not among its own terms.
        add: to what is there.
        source: (slabs, width); may be out.
        out: (slabs, width); changed in place.
    """
    width = out.shape[1]
    for begin in range(0, width, _TILE):
        end = min(begin + _TILE, width)
        for r in range(target.size):
            into, t = out[target[r], begin:end], start[r]
            if not add:
                into[:] = 0
            while t + 4 <= start[r + 1]:  # four at once: the sum is read and written less often
                v, w, x, y = weight[t], weight[t + 1], weight[t + 2], weight[t + 3]
                a, b = source[slab[t], begin:end], source[slab[t + 1], begin:end]
                c, d = source[slab[t + 2], begin:end], source[slab[t + 3], begin:end]
                for i in range(into.size):
                    into[i] += v * a[i] + w * b[i] + x * c[i] + y * d[i]
                t += 4
            for rest in range(t, start[r + 1]):
                v, a = weight[rest], source[slab[rest], begin:end]
                for i in range(into.size):
                    into[i] += v * a[i]
