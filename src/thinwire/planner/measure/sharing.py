"""Inferring the capacities of nodes, pairs and sites from measured stream rates.

Rates are bytes per second from i to j: `alone` on an idle network, `together` while all ranks send
to all. The rules, in order:

1. A node's egress is its best stream alone, or the sum of its streams together if that is more.
   So is its ingress. Rates within 3 % of each other are made equal.
2. Ranks form sites if they share hosts, or if pairs split into near and far: by a factor of 3 in
   latency (and 0.5 ms) or of 2 in rate, with at least two sites of two ranks.
3. If a site sends or receives together less than 85 % of its max-min fair share under rule 1, that
   amount is its uplink or downlink.
4. Without such a site, the total throughput decides. Below 85 % of the expected one, nodes get
   their rates under load: a switch, processor or half-duplex medium is shared. From 96 % to 100 %,
   all rates are scaled by that share, the cost of acknowledgements in two-way traffic. In between
   the cause is unknown, and the rates of rule 1 stay.
5. A pair gets its own rate if it stays below 90 % of what its nodes and sites allow.
"""

from __future__ import annotations

import itertools
import statistics
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field

Edge = tuple[int, int]

_EQUAL = 0.03
_PLATEAU = 0.95
_SHORT = 0.85
_IN_USE = 0.96
_OWN = 0.9
_FAR_LATENCY, _FAR_BY, _FAR_RATE = 3.0, 0.5e-3, 2.0


@dataclass
class Capacities:
    """Rates in bytes per second: `egress` and `ingress` by rank, `own` by pair (rule 5).

    Attributes:
        groups: the ranks of each site. `uplink` and `downlink` are keyed by index in this list.
        why_groups: how the sites were recognized.
        passed: measured over expected all-to-all throughput; 0 if it was not measured.
        under_load: the nodes' rates are those of the all-to-all test (rule 4).
        in_use: the factor for two-way traffic that the rates include (rule 4).
    """

    egress: dict[int, float]
    ingress: dict[int, float]
    own: dict[Edge, float] = field(default_factory=dict)
    groups: list[list[int]] = field(default_factory=list)
    uplink: dict[int, float] = field(default_factory=dict)
    downlink: dict[int, float] = field(default_factory=dict)
    why_groups: str = ""
    under_load: bool = False
    passed: float = 0.0
    in_use: float = 1.0


def find_capacities(
    alone: Mapping[Edge, float],
    together: Mapping[Edge, float],
    latencies: Mapping[Edge, float],
    hosts: Mapping[int, str],
) -> Capacities:
    """Apply the rules above to the ranks in `hosts`.

    `alone` needs a stream from and to each rank, and `together` may be empty. `latencies` are
    keyed by (low, high).
    """
    ranks = sorted(hosts)
    lines = Capacities(
        egress={r: _rate(r, 0, alone, together) for r in ranks},
        ingress={r: _rate(r, 1, alone, together) for r in ranks},
    )
    _make_equal(lines)
    lines.own = _own_rates(lines, alone)
    if together:
        lines.groups, lines.why_groups = _groups(ranks, latencies, alone, hosts)
        expected = shares(together, lines.egress, lines.ingress, lines.own)
        lines.passed = sum(together.values()) / sum(expected.values())
        sites = dict(enumerate(lines.groups))
        lines.uplink = _shortfalls(sites, 0, together, expected)
        lines.downlink = _shortfalls(sites, 1, together, expected)
        if not (lines.uplink or lines.downlink):
            if lines.passed < _SHORT:
                lines.under_load, nodes = True, {r: [r] for r in ranks}
                lines.egress |= _shortfalls(nodes, 0, together, expected)
                lines.ingress |= _shortfalls(nodes, 1, together, expected)
                _make_equal(lines)
            elif _IN_USE <= lines.passed < 1:
                lines.in_use = lines.passed
                for rates in (lines.egress, lines.ingress):
                    rates.update({r: lines.passed * rate for r, rate in rates.items()})
    lines.own = {
        pair: rate
        for pair, rate in _own_rates(lines, alone).items()
        if not _explained_by_site(lines, *pair, rate)
    }
    return lines


def _rate(
    rank: int, end: int, alone: Mapping[Edge, float], together: Mapping[Edge, float]
) -> float:
    rates = [rate for pair, rate in alone.items() if pair[end] == rank]
    best = max(rates)
    plateau = statistics.median([rate for rate in rates if rate >= _PLATEAU * best])
    total = sum(rate for pair, rate in together.items() if pair[end] == rank)
    return total if total > plateau * (1 + _EQUAL) else plateau


def _make_equal(lines: Capacities) -> None:
    """Rates close to each other become their median, so that like machines are alike."""
    every = sorted([*lines.egress.values(), *lines.ingress.values()])
    runs: list[list[float]] = []
    for rate in every:
        if runs and rate <= runs[-1][0] * (1 + _EQUAL):
            runs[-1].append(rate)
        else:
            runs.append([rate])
    common = {rate: statistics.median(run) for run in runs for rate in run}
    for rates in (lines.egress, lines.ingress):
        for rank, rate in rates.items():
            rates[rank] = common[rate]


def _own_rates(lines: Capacities, alone: Mapping[Edge, float]) -> dict[Edge, float]:
    return {
        (i, j): rate
        for (i, j), rate in alone.items()
        if rate < _OWN * min(lines.egress[i], lines.ingress[j])
    }


def _explained_by_site(lines: Capacities, src: int, dst: int, rate: float) -> bool:
    limits = [
        line[g]
        for g, group in enumerate(lines.groups)
        for rank, other, line in ((src, dst, lines.uplink), (dst, src, lines.downlink))
        if rank in group and other not in group and g in line
    ]
    return bool(limits) and rate >= _OWN * min(limits)


def _groups(
    ranks: Sequence[int],
    latencies: Mapping[Edge, float],
    alone: Mapping[Edge, float],
    hosts: Mapping[int, str],
) -> tuple[list[list[int]], str]:
    on_host = [[r for r in ranks if hosts[r] == host] for host in dict.fromkeys(hosts.values())]
    if len(on_host) > 1 and max(map(len, on_host)) > 1:
        return on_host, "the ranks of a host share its link"
    found = near_and_far(ranks, latencies, _FAR_LATENCY, _FAR_BY)
    if found:
        return found, "the latencies between them are far above those within"
    both = {(i, j): 1.0 / min(rate, alone.get((j, i), rate)) for (i, j), rate in alone.items()}
    found = near_and_far(ranks, {p: v for p, v in both.items() if p[0] < p[1]}, _FAR_RATE, 0.0)
    return found, "the rates between them are far below those within" if found else ""


def near_and_far(
    ranks: Sequence[int], distances: Mapping[Edge, float], ratio: float, least: float
) -> list[list[int]]:
    """Group ranks at the largest gap in their distances, which are keyed by (low, high).

    The gap must be a factor of `ratio` and a difference of `least`. The result is empty unless all
    groups are far from each other and two of them have several members.
    """
    ordered = sorted(distances.values())
    gaps = [(b / a, a) for a, b in itertools.pairwise(ordered) if a > 0 and b - a >= least]
    if not gaps or max(gaps)[0] < ratio:
        return []
    cut = max(gaps)[1]
    group = {rank: rank for rank in ranks}
    for (i, j), distance in distances.items():
        if distance <= cut:
            old, new = group[j], group[i]
            group = {rank: new if g == old else g for rank, g in group.items()}
    found = [[r for r in ranks if group[r] == g] for g in dict.fromkeys(group.values())]
    apart = all(group[i] != group[j] for (i, j), d in distances.items() if d > cut)
    several = sum(len(members) > 1 for members in found)
    return found if apart and several > 1 else []


def _shortfalls(
    groups: Mapping[int, Sequence[int]],
    end: int,
    together: Mapping[Edge, float],
    expected: Mapping[Edge, float],
) -> dict[int, float]:
    """What groups sent to others (`end` 0) or received (1), where that is far below their share."""
    found = {}
    for key, group in groups.items():
        measured, due = (
            sum(rate for p, rate in rates.items() if p[end] in group and p[1 - end] not in group)
            for rates in (together, expected)
        )
        if 0 < measured < _SHORT * due:
            found[key] = measured
    return found


def shares(
    flows: Mapping[Edge, object],
    egress: Mapping[int, float],
    ingress: Mapping[int, float],
    own: Mapping[Edge, float],
) -> dict[Edge, float]:
    """Max-min fair rates of streams between these pairs, as the virtual network shares lines.

    >>> shares({(0, 1): 1, (2, 1): 1}, {0: 9.0, 2: 3.0}, {1: 10.0}, {})
    {(2, 1): 3.0, (0, 1): 7.0}
    """
    users: dict[tuple[str, object], list[Edge]] = {}
    left: dict[tuple[str, object], float] = {}
    for i, j in flows:
        parts: list[tuple[tuple[str, object], float]] = [
            (("from", i), egress[i]),
            (("to", j), ingress[j]),
        ]
        if (i, j) in own:
            parts.append((("own", (i, j)), own[i, j]))
        for line, rate in parts:
            users.setdefault(line, []).append((i, j))
            left[line] = rate
    rates: dict[Edge, float] = {}
    while users:
        tightest = min(users, key=lambda line: left[line] / len(users[line]))
        rate = left[tightest] / len(users[tightest])
        for pair in users[tightest]:
            rates[pair] = rate
        fixed = users[tightest]
        for line in list(users):
            gone = [pair for pair in users[line] if pair in fixed]
            left[line] = max(0.0, left[line] - rate * len(gone))
            users[line] = [pair for pair in users[line] if pair not in fixed]
            if not users[line]:
                del users[line]
    return rates
