"""95 % intervals of scores in 0..1 that stay honest on few test images."""

from __future__ import annotations

import math
from collections.abc import Sequence

Interval = tuple[float, float]

_Z = 1.96


def wilson(share: float, count: float) -> Interval:
    """Wilson's interval for a share of `count` independent trials.

    >>> [round(end, 3) for end in wilson(1.0, 12)]
    [0.757, 1.0]
    """
    ratio = _Z**2 / count
    half = math.sqrt(ratio * share * (1 - share) + ratio**2 / 4)
    low, high = ((share + ratio / 2 + side) / (1 + ratio) for side in (-half, half))
    return max(0.0, min(low, share)), min(1.0, max(high, share))


def share_with_ends(hits: float, trials: float, independent: float) -> list[float] | None:
    """A share and the ends of its interval, if only so many trials count; None without trials."""
    return [hits / trials, *wilson(hits / trials, independent)] if trials else None


def mean_of_shares(shares: Sequence[float], counts: Sequence[float]) -> Interval:
    """The interval of the mean of independent shares, such as a balanced accuracy.

    The distances to the ends of the shares' own intervals add as squares, as in Newcombe's interval
    for a difference. Without the continuity correction, it covers as little as 90 % of the time.
    """
    ends = [_corrected(share, count) for share, count in zip(shares, counts, strict=True)]
    below = math.hypot(*(share - low for share, (low, _) in zip(shares, ends, strict=True)))
    above = math.hypot(*(high - share for share, (_, high) in zip(shares, ends, strict=True)))
    return (sum(shares) - below) / len(shares), (sum(shares) + above) / len(shares)


def _corrected(share: float, count: float) -> Interval:
    """Wilson's interval with the continuity correction of half a trial."""
    half = 0.5 / count
    return wilson(max(0.0, share - half), count)[0], wilson(min(1.0, share + half), count)[1]


def allowing_for_unseen(score: float, interval: Interval, count: float) -> Interval:
    """Widen an interval from resampling, which knows only the kinds of image that were drawn.

    `count` images can miss a kind that makes up z² / (count + z²) of all. The result covers the
    score that would come out if the model got all of those wrong, or all of them right.
    """
    unseen = _Z**2 / (count + _Z**2)
    low, high = score * (1 - unseen), score + (1 - score) * unseen
    return max(0.0, min(low, interval[0])), min(1.0, max(high, interval[1]))


def jackknife(score: float, without: Sequence[float]) -> Interval:
    """The interval of a score, from its values without each of several equal parts of the data."""
    parts = len(without)
    if parts < 3:
        return 0.0, 1.0
    mean, free = sum(without) / parts, parts - 1
    deviation = math.sqrt(free / parts * sum((value - mean) ** 2 for value in without))
    student = _Z + 2.37 / free + 2.82 / free**2 + 3.6 / free**3  # the quantile, to 1 %
    return max(0.0, score - student * deviation), min(1.0, score + student * deviation)
