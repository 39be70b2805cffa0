"""What a page shows of a cluster: sites, machines, their speed and their links."""

from __future__ import annotations

import math
from collections.abc import Sequence
from itertools import groupby
from typing import Any

from thinwire.cluster import Cluster, Node, cluster_from_toml
from thinwire.errors import ThinwireError
from thinwire.report.table import Cell, Table
from thinwire.units import format_compute, format_rate, format_time

_SLOWER = 1.05
_MANY = 24


def cluster_of(text: str) -> Cluster | None:
    """The cluster of a record's header; None if there is none or this version cannot read it."""
    if not text.strip():
        return None
    try:
        return cluster_from_toml(text, "the record's cluster")
    except ThinwireError:
        return None


def slowness(cluster: Cluster | None, nodes: Sequence[str]) -> list[float]:
    """Per worker, how many times longer it computes than the fastest node of the cluster."""
    if cluster is None:
        return [1.0] * len(nodes)
    speeds = cluster.relative_speeds()
    by_name = {node.name: 1 / speed for node, speed in zip(cluster.nodes, speeds, strict=True)}
    return [by_name.get(name, 1.0) for name in nodes]


def topology(cluster: Cluster) -> dict[str, Any]:
    """The values of the cluster's section in `record.html`."""
    sites = {site.name: site for site in cluster.sites}
    names = list(dict.fromkeys(node.site for node in cluster.nodes))
    slower = slowness(cluster, [node.name for node in cluster.nodes])
    boxes = []
    for name in names:
        members = [
            (node, slow)
            for node, slow in zip(cluster.nodes, slower, strict=True)
            if node.site == name
        ]
        shared = []
        if name and (site := sites.get(name)):
            if site.uplink:
                shared.append(f"shared uplink {format_rate(site.uplink)}")
            if site.downlink:
                shared.append(f"shared downlink {format_rate(site.downlink)}")
        title = name or ("network" if len(names) == 1 else "at no site")
        boxes.append((title, ", ".join(shared), _cards(members)))
    return {"sites": boxes, "network": _network(cluster), "matrix": _matrix(cluster)}


def _cards(members: list[tuple[Node, float]]) -> list[tuple[Any, ...]]:
    """One for each machine; in a large site, one for each run of equal machines."""
    if len(members) > _MANY:
        groups = [
            list(group) for _, group in groupby(members, key=lambda m: (_facts(m[0]), _traits(*m)))
        ]
    else:
        groups = [[member] for member in members]
    cards = []
    for (node, slow), *others in groups:
        name = f"{len(others) + 1} × {node.name} …" if others else node.name
        marked = slow >= _SLOWER or node.speed is not None
        cards.append((name, marked, 1 / slow, _facts(node), _traits(node, slow)))
    return cards


def _facts(node: Node) -> list[str]:
    rate = format_rate(node.egress)
    if node.ingress != node.egress:
        rate = f"{rate} out, {format_rate(node.ingress)} in"
    devices = f", {node.devices} devices" if node.devices > 1 else ""
    return [format_compute(node.rate) + devices, rate]


def _traits(node: Node, slow: float) -> list[str]:
    traits = []
    if slow >= _SLOWER:
        traits.append(f"{slow:.2g}× slower")
    if node.speed is not None:
        traits.append("changing speed")
    if node.egress_scale is not None or node.ingress_scale is not None:
        traits.append("changing link")
    for start, until in node.away:
        if until == math.inf:
            traits.append(f"leaves at {format_time(start)}")
        elif start == 0:
            traits.append(f"joins at {format_time(until)}")
        else:
            traits.append(f"away from {format_time(start)} to {format_time(until)}")
    return traits


def _network(cluster: Cluster) -> str:
    if not cluster.links:
        told = f"{format_time(cluster.default_latency)} one way between any two machines"
    else:
        rates = sorted(link.rate for link in cluster.links.values() if link.rate)
        delays = sorted(link.latency for link in cluster.links.values())
        told = f"{len(cluster.links)} links of their own"
        if rates:
            told += f", {_between(format_rate(rates[0]), format_rate(rates[-1]))}"
        told += f", {_between(format_time(delays[0]), format_time(delays[-1]))} one way"
    overhead = cluster.message_overhead
    extra = f"; {format_time(overhead)} of software per message" if overhead else ""
    return f"{told}{extra}. The bar shows a machine's speed against the fastest."


def _between(low: str, high: str) -> str:
    return low if low == high else f"{low} to {high}"


def _matrix(cluster: Cluster) -> Table | None:
    """Pair rates as a table of shades, where pairs have rates of their own."""
    count = cluster.size
    rates = {pair: link.rate for pair, link in cluster.links.items() if link.rate}
    if not rates or count > _MANY:
        return None
    top, names = max(rates.values()), [node.name for node in cluster.nodes]
    rows = [[Cell(f"{i} {name}"), *[Cell("")] * count] for i, name in enumerate(names)]
    for (src, dst), rate in rates.items():
        hint = f"{names[src]} to {names[dst]}: {format_rate(rate)}"
        rows[src][1 + dst] = Cell(f"{rate * 8 / 1e6:.3g}", hint=hint, shade=(rate / top) ** 0.5)
    titles = map(str, range(count))
    return Table("", *titles, rows=rows, title="Mbit/s from row to column", css="matrix")
