"""What handling sparse entries costs a node, for the virtual clock.

Each figure is the number of times the data could be read at the node's memory rate in the time that
a good CPU kernel takes; sorting and scattering are slower than reading, so most are far above one.
Those that the planner needs too are in `thinwire._base.passes`, which loads no torch.
"""

from __future__ import annotations

from thinwire._base.passes import code_bytes, merge_bytes, scatter_bytes, selection_bytes
from thinwire.wire.base import Work

QUANTISE_PASSES = 65
"""Over the 4-byte vector that is rounded at random; most goes into the random numbers."""

DEQUANTISE_PASSES = 15
"""Over the 4-byte vector that comes of a quantised one."""

FACTOR_PASSES = 8
"""Over the 4-byte matrix, for each column of its factors: M q 2, transposed 3, two products 3."""

SCAN_PASSES = 6
"""Over the 4-byte vector: look at the gradient 1, add it to the memory 3, collect what passes a
known threshold 2."""

ROUND_PASSES = {"none": (3, 5), "bf16": (3, 4), "fp16": (6, 5), "int8": (10, 5)}
"""Over the 4-byte vector, by form: rounding it to the nearest, and widening and adding it."""

OFFER_PASSES = {"4 bits": 9, "signs": 6}
"""Over the 4-byte vector, by form: coding its difference from another one."""

MERGE_PASSES, TERM_PASSES = 8, 0.7
"""Over the 4-byte vector: adding a sum to it and to a second one, and decoding each term."""

ENTRY_PASSES = 23
"""Over the 4 bytes of one sign that is coded or merged. `benchmarks/overheads/continuous.py`
measures a whole round's."""

_MOMENTUM_PASSES = 4
"""Over the 4-byte velocity: scale it, add the gradient."""

_VALUE = 4


def selection_work(numel: int) -> Work:
    """Error feedback and top-k selection on a vector.

    >>> selection_work(1000).memory_bytes
    172000.0
    """
    return Work(memory_bytes=selection_bytes(numel), kind="select")


def merge_work(num_entries: int) -> Work:
    """Merging two sets of this many entries together, and cutting the sum."""
    return Work(memory_bytes=merge_bytes(num_entries), kind="merge")


def code_work(num_entries: int) -> Work:
    """Coding the indices of this many entries, or reading them again."""
    return Work(memory_bytes=code_bytes(num_entries), kind="code")


def scatter_work(num_entries: int) -> Work:
    """Adding this many entries into a dense vector."""
    return Work(memory_bytes=scatter_bytes(num_entries), kind="scatter")


def scan_work(numel: int) -> Work:
    """Error feedback, and selection by a threshold that is known."""
    return Work(memory_bytes=float(SCAN_PASSES * _VALUE * numel), kind="scan")


def momentum_work(numel: int) -> Work:
    """Momentum on a vector before it is selected from."""
    return Work(memory_bytes=float(_MOMENTUM_PASSES * _VALUE * numel), kind="momentum")


def quantise_work(numel: int) -> Work:
    """Rounding a vector to a few levels at random."""
    return Work(memory_bytes=float(QUANTISE_PASSES * _VALUE * numel), kind="quantise")


def dequantise_work(numel: int) -> Work:
    """Quantised vectors of this many elements together, back to numbers and summed."""
    return Work(memory_bytes=float(DEQUANTISE_PASSES * _VALUE * numel), kind="dequantise")


def round_work(numel: int, form: str) -> Work:
    """Rounding a vector to the nearest values of a form."""
    return Work(memory_bytes=float(ROUND_PASSES[form][0] * _VALUE * numel))


def widen_work(numel: int, form: str) -> Work:
    """Values of a form back to numbers, and added to a vector."""
    return Work(memory_bytes=float(ROUND_PASSES[form][1] * _VALUE * numel))


def factor_work(numel: int, rank: int) -> Work:
    """Error feedback on matrices of this many elements, and PowerSGD's step on them."""
    return Work(memory_bytes=float((3 + FACTOR_PASSES * rank) * _VALUE * numel), kind="factor")


def offer_work(numel: int, form: str, num_terms: int) -> Work:
    """Coding the difference of two vectors, less so many coded changes."""
    return Work(memory_bytes=float((OFFER_PASSES[form] + TERM_PASSES * num_terms) * _VALUE * numel))


def sum_work(numel: int, num_terms: int) -> Work:
    """Adding so many changes in 4 bits to the common model and to the weights."""
    return Work(memory_bytes=float((MERGE_PASSES + TERM_PASSES * num_terms) * _VALUE * numel))


def entries_work(num_entries: int) -> Work:
    """Coding so many selected signs, or adding them to the common model and to the weights."""
    return Work(memory_bytes=float(ENTRY_PASSES * _VALUE * num_entries))
