"""How much a round of `continuous` carries on a link. The method steers by it, and a plan predicts
by it, so this file loads no torch.

The loss suffers when gradients are taken at weights that have drifted apart. So a slow link makes a
round thinner and not longer: it then carries only the signs of the largest entries.
"""

from __future__ import annotations

import bisect
import math
from typing import NamedTuple

DENSE_BITS = 4.125
"""For each weight in a dense round: four bits, and its share of a block's scale."""

SIGNS_BELOW = 3.5
"""The bits for each weight below which a link gets signs. Above, dense rounds are short enough."""

AVERAGE_BITS = 1.0
"""So many bits of signs for each weight count as one average. A link that can't carry these within
`max_steps` makes the workers wait, unless they have measured that their drift is harmless."""

MOST_ROUNDS = 4
"""Rounds that may be under way at once. With a longer latency, a round has several steps."""

COMPILED_FROM = 1 << 14
"""Weights from which the compiled kernels pay for their loading, since rounds are frequent."""

SIGN_BYTES = 64
"""The codes of signs that share a size, which takes 4 bytes more; see `compress/_signs.py`."""

LEAST_HEIGHT, MOST_HEIGHT = 3, 2**20 - 1
"""Of a table of signs. More signs would be those of small entries, which one size distorts."""

_FILL = 0.85
"""The part of its steps that a round should take. One that is a little late misses a whole step."""

_WAITING_FILL = 0.25
"""The same while the steps wait, when each byte costs time. A step then includes the latency."""

_LONGEST_WAIT = 6.0
"""Steps that the bytes of such a round may take, until the ranks measure that it needs more."""

_RETURN = 1.2
"""Dense rounds return at so many times the bits at which they ended, lest the forms flicker."""

_GROWTH = 2
"""The most by which a round outgrows the last. A shaper lets a short burst pass at once."""

_BYTE_SECONDS = 30e-9
"""The processor time for a byte of signs that is sent or received. A sixth is for TLS and the
kernel, and the rest for coding and merging its entries."""

_SPARE_SHARE, _THRIFTY_BITS = 0.03, 0.3
"""The share of a step that bytes may cost while they are hardly needed, but for so many bits."""

_HEADERS = 400
"""The bytes of a round's news and headers, for each other rank."""


class RoundForm(NamedTuple):
    """What a rank's round carries.

    Attributes:
        bits: for each weight.
        height: one in so many weights may send its sign, or 0 if all travel in 4 bits.
        most_rounds: so many may be under way at once. More would only queue on the link.
    """

    bits: float = DENSE_BITS
    height: int = 0
    most_rounds: int = 2


def choose_form(
    *,
    step: float,
    latency: float,
    bit_time: float,
    headers: float,
    min_steps: int,
    max_steps: int,
    least: float = 0.0,
    most: float = math.inf,
    is_calm: bool = False,
    may_thin: bool = True,
    least_seconds: float = 0.0,
    last: RoundForm | None = None,
) -> RoundForm:
    """The form of a round. Times are seconds.

    Args:
        step: from one step of the ranks to the next; 0 if unknown.
        latency: that of a round without bytes.
        bit_time: a round on the wire, for each bit that it carries of every weight; 0 if unknown.
        headers: from `header_bits`.
        min_steps: from one offer to the next.
        max_steps: in which the link must carry an average.
        least: `waiting_bits` if each step waits for its own round, and otherwise 0.
        most: the bits that signs get at most.
        is_calm: whether the ranks drift so little that they need no average in `max_steps`.
        may_thin: whether a slow link gets signs.
        least_seconds: the time that a round's bytes get at least.
        last: the form of the round before, if there was one.
    """
    if not (step and bit_time):
        return RoundForm(most_rounds=MOST_ROUNDS if latency > step else 2)
    period = min_steps * step
    seconds = _WAITING_FILL * (step + latency) if least else wire_seconds(period, latency)
    seconds = max(seconds, least_seconds)
    bits = seconds / bit_time - headers
    if bits < SIGNS_BELOW:
        bits = min(bits, most)
    if last is not None and last.height:
        bits = min(bits, _GROWTH * last.bits) if last.bits < MOST_SIGN_BITS else bits / _RETURN
    thinnest = headers / 2 if is_calm else least_bits(min_steps, max_steps, headers)
    if bits < thinnest:
        # Rounds get rarer then, and shouldn't be mostly headers. Two must fit into `max_steps`.
        bits = max(thinnest, min(3 * headers, AVERAGE_BITS / 2))
    bits = max(bits, least)
    height = 0
    if bits < SIGNS_BELOW and may_thin:
        bits = min(bits, MOST_SIGN_BITS)
        height = height_for(bits)
    else:
        bits = DENSE_BITS
    # A further round hides the latency, and another the ranks' uneven steps.
    further = (latency + step) / max((bits + headers) * bit_time, period)
    most_rounds = min(int(1.2 + further), MOST_ROUNDS)
    if height and not is_calm and bits <= AVERAGE_BITS * min_steps / max_steps:
        # The steps wait for such rounds. With one at a time, the link would idle during each step.
        most_rounds = max(most_rounds, 2)
    return RoundForm(bits, height, most_rounds)


def header_bits(numel: int, num_ranks: int) -> float:
    """A round's news and headers, as bits for each of so many weights."""
    return 8 * _HEADERS * (num_ranks - 1) / numel


def wire_seconds(period: float, latency: float) -> float:
    """The time that a round's bytes should take.

    Args:
        period: the seconds from one offer to the next, if the latency allows that.
        latency: that of a round. If it is short, the round should end before the next begins.

    >>> wire_seconds(1.0, 0.1), wire_seconds(1.0, 0.5), wire_seconds(1.0, 6.0)
    (0.75, 0.85, 1.7)
    """
    if latency < _FILL * period / 2:
        return _FILL * period - latency
    return _FILL * max(period, latency / (MOST_ROUNDS - 1))


def waiting_bits(step: float, bit_time: float, has_soared: bool = False) -> float:
    """The least bits for each weight while the steps wait for their rounds; see `choose_form`.

    A thinner round would leave most of the drift that they wait to be rid of. But only a drift
    that has soared, or that lasts during the wait, is worth any time.
    """
    if has_soared:
        return DENSE_BITS
    affordable = _LONGEST_WAIT * step / bit_time if step and bit_time else math.inf
    return min(AVERAGE_BITS, affordable)


def thrifty_bits(step: float, numel: int) -> float:
    """The bits for each weight that don't slow a step which computes on the same processor.

    >>> [round(thrifty_bits(2.0, millions * 10**6), 2) for millions in (1, 11, 80)]
    [8.0, 0.73, 0.3]
    """
    return max(_SPARE_SHARE * step / (2 * numel / 8 * _BYTE_SECONDS), _THRIFTY_BITS)


def least_bits(min_steps: int, max_steps: int, headers: float) -> float:
    """Of a round. With fewer, the workers would wait as long, and code more often."""
    return max(AVERAGE_BITS * min_steps / max_steps, headers / 2)


def code_bits(height: int) -> int:
    """Those of an entry in a table of this height: its row and its sign, or that there is none."""
    return height.bit_length() + 1


def columns_in_block(height: int) -> int:
    """Those whose codes fit into `SIGN_BYTES`. No code crosses a word of 64 bits."""
    return SIGN_BYTES // 8 * (64 // code_bits(height))


def bits_of(height: int) -> float:
    """For each weight, in a table of this height."""
    return 8 * (SIGN_BYTES + 4) / columns_in_block(height) / height


MOST_SIGN_BITS = bits_of(LEAST_HEIGHT)


def _ladder() -> list[int]:
    """Eight heights for each doubling, without those that save hardly any bits beside a lower one.
    Ranks that have measured about the same then have equal tables, which are decoded at once."""
    heights = [LEAST_HEIGHT]
    while (height := heights[-1]) < MOST_HEIGHT:
        while bits_of(height) > 0.97 * bits_of(heights[-1]):
            height += 1 << max((height + 1).bit_length() - 4, 0)
        heights.append(height)
    return heights


_HEIGHTS = _ladder()


def height_for(bits: float) -> int:
    """That of the table whose signs take about so many bits for each weight.

    >>> [height_for(bits) for bits in (4.0, 0.5, 0.05)]
    [3, 11, 191]
    """
    index = bisect.bisect(_HEIGHTS, -bits, key=lambda height: -bits_of(height))
    nearest = _HEIGHTS[max(index - 1, 0) : index + 1]
    return min(nearest, key=lambda height: abs(bits_of(height) - bits))
