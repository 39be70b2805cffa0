"""Any number of spans reduced to one line of fixed size for each worker."""

from __future__ import annotations

from collections.abc import Iterable

import numpy as np

from thinwire.report.record import Activity

_INTERVALS = 400
_STATES = ("compute", "send", "wait")
"""Where spans overlap, the first of these counts."""


def activity_lines(
    run: str, spans: Iterable[tuple[int, str, int, int, int, int]], size: int
) -> list[Activity]:
    """What each worker did from time 0 until the last span ends.

    Args:
        run: its id in the record.
        spans: (rank, what, start ns, end ns, peer, bytes), as the virtual cluster keeps them.
        size: number of workers; servers are left out.
    """
    by_rank: list[list[tuple[int, int, int]]] = [[] for _ in range(size)]
    last = 0
    for rank, what, start, end, _, _ in spans:
        if rank < size and what in _STATES and end > start:
            by_rank[rank].append((start, end, _STATES.index(what)))
            last = max(last, end)
    if not last:
        return []
    edges, interval = np.linspace(0, last, _INTERVALS + 1), last / 1e9 / _INTERVALS
    lines = []
    for rank, own in enumerate(by_rank):
        table = np.array(sorted(own), dtype=np.int64).reshape(-1, 3)
        stacked = [_covered(table[table[:, 2] <= i], edges) for i in range(len(_STATES))]
        compute, send, wait = np.diff(np.maximum.accumulate(stacked), axis=0, prepend=0).tolist()
        lines.append(
            Activity(run=run, rank=rank, interval=interval, compute=compute, send=send, wait=wait)
        )
    return lines


def _covered(spans: np.ndarray, edges: np.ndarray) -> np.ndarray:
    """Per cent of each interval that lies in any of the spans, which are sorted by their start."""
    if not len(spans):
        return np.zeros(len(edges) - 1, dtype=int)
    ends = np.maximum.accumulate(spans[:, 1])
    starts = np.maximum(spans[:, 0], np.r_[0, ends[:-1]])
    total = np.cumsum(ends - starts)
    so_far = np.interp(edges, np.c_[starts, ends].ravel(), np.r_[0, total.repeat(2)[:-1]])
    return np.rint(100 * np.diff(so_far) / np.diff(edges)).astype(int)
