"""Closed forms that the simulated schedules and the reproduction of LAGS are compared with."""

from itertools import accumulate, pairwise


def next_budgets(ready):
    """Seconds from each gradient's completion to the next one's, and 0 for the last gradient."""
    return (*(after - before for before, after in pairwise(ready)), 0.0)[: len(ready)]


def _spans(groups):
    """Where each group begins and ends, by position in backward order."""
    return pairwise(accumulate(map(len, groups), initial=0))


def finish(groups, ready, nbytes, cost):
    """Seconds from the start of backward until the last message has ended."""
    end = 0.0
    for first, last in _spans(groups):
        end = max(end, ready[last - 1]) + cost(sum(nbytes[first:last]))
    return end


def sparse_finish(groups, ready, numel, density, select, gather):
    """When the last entries are chosen, and when the last gather ends, from the start of backward.

    The arguments are those of `sparse_merged`, by position in backward order.
    """
    clock = end = before = 0.0
    for first, last in _spans(groups):
        held = sum(numel[first:last])
        clock += ready[last - 1] - before + select(held)
        before = ready[last - 1]
        end = max(end, clock) + gather(max(1, int(density * held)) if held else 0)
    return clock, end
