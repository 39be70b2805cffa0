"""How much a round of `continuous` carries on a link. The method steers by it, and a plan predicts
by it, so this file loads no torch.

The loss suffers when gradients are taken at weights that have drifted apart. So a slow link makes a
round thinner and not longer: it then carries only the signs of the largest entries.
"""

from __future__ import annotations

import math

DENSE_BITS = 4.125
"""For each weight in a dense round: four bits, and its share of a block's scale."""

SIGNS_BELOW = 3.5
"""The bits for each weight below which a link gets signs. Above, dense rounds are short enough."""

AVERAGE_BITS = 1.0
"""So many bits of signs for each weight count as one average. A link that can't carry these within
`max_steps` makes the workers wait, or their weights would drift apart without bound."""

MOST_ROUNDS = 4
"""Rounds that may be under way at once. With a longer latency, a round has several steps."""

_HIGHEST_DENSITY = 0.4
"""More signs would be those of small entries, which the common size distorts."""

_FILL = 0.85
"""The part of its steps that a round should take. One that is a little late misses a whole step."""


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


def waiting_bits(num_ranks: int, has_soared: bool = False) -> float:
    """The least bits for each weight while the steps wait for their rounds.

    A thinner round would leave most of the drift that they wait to be rid of. A sum of more than
    two ranks' signs is thinned again, and so comes late however long they wait.
    """
    return DENSE_BITS if has_soared or num_ranks > 2 else AVERAGE_BITS


def least_bits(min_steps: int, max_steps: int) -> float:
    """Of a round. With fewer, the workers would wait as long, and code more often."""
    return AVERAGE_BITS * min_steps / max_steps


def bits_of(density: float) -> float:
    """For each weight, if this share of them is sent as a sign and a coded index."""
    return density * (math.log2(math.e / density) + 1.1 - density)


MOST_SIGN_BITS = bits_of(_HIGHEST_DENSITY)


def density_of(bits: float) -> float:
    """The share of the weights whose signs take so many bits for each weight.

    >>> round(density_of(bits_of(0.01)), 4), density_of(4.0)
    (0.01, 0.4)
    """
    density = _HIGHEST_DENSITY
    for _ in range(6):  # an entry's cost changes only with the density's logarithm
        density = min(density * bits / bits_of(density), _HIGHEST_DENSITY)
    return density
