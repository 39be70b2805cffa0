"""A `Cluster` as TOML that reads back equal, float by float."""

from __future__ import annotations

import dataclasses
import math
from collections.abc import Callable, Iterator
from decimal import Context, Decimal, localcontext
from typing import Any

from thinwire._base.toml_text import toml_text
from thinwire.cluster.spec import Cluster, Link, Node, Site
from thinwire.cluster.trace import Trace
from thinwire.units import Quantity, exact_text, parse_rate, parse_time

_QUANTITIES: dict[str, Quantity] = {
    "flops": "compute",
    "memory_rate": "byte_rate",
    "memory": "size",
    "host_memory": "size",
    "egress": "rate",
    "ingress": "rate",
    "power_idle": "power",
    "power_busy": "power",
    "power_network": "power",
}
_NODE_DEFAULTS = {
    f.name: f.default for f in dataclasses.fields(Node) if f.default is not dataclasses.MISSING
}


def cluster_to_toml(cluster: Cluster) -> str:
    """The cluster as schema 1: `cluster_from_toml` makes an equal one of it.

    Runs of like nodes named x-0, x-1 ... are written once with a count.
    """
    return toml_text(cluster_values(cluster))


def cluster_values(cluster: Cluster) -> dict[str, Any]:
    """The keys and tables of a cluster's file. A key whose value is None isn't written."""
    nodes = [
        {"name": name, "count": count or None, **dict(_node_values(node))}
        for name, count, node in _runs(cluster)
    ]
    return {
        "schema": 1,
        "name": cluster.name,
        "description": cluster.description,
        "latency": _quantity(cluster.default_latency, "time"),
        "message_overhead": _quantity(cluster.message_overhead or None, "time"),
        "latency_jitter": cluster.latency_jitter or None,
        "measured_links": cluster.measured_links or None,
        "servers": list(cluster.servers) or None,
        "sites": list(map(_site, cluster.sites)) or None,
        "nodes": nodes,
        **_network(cluster),
    }


def _quantity(value: float | None, quantity: Quantity) -> str | None:
    return None if value is None else exact_text(value, quantity)


def _site(site: Site) -> dict[str, Any]:
    price = site.traffic_price
    return {
        "name": site.name,
        "uplink": _quantity(site.uplink, "rate"),
        "downlink": _quantity(site.downlink, "rate"),
        "traffic_price": None if price is None else f"{float(price)!r} /GB",
        "host": site.host or None,
    }


def _runs(cluster: Cluster) -> Iterator[tuple[str, int, Node]]:
    """Name, count (0: a node by itself) and a node of every entry to be written."""
    taken = {node.name for node in cluster.nodes} | {site.name for site in cluster.sites}
    i = 0
    while i < cluster.size:
        node = cluster.nodes[i]
        group = node.name.removesuffix("-0")
        count = 0
        if group != node.name and group == group.strip() != "" and group not in taken:
            while i + count < cluster.size and cluster.nodes[i + count] == dataclasses.replace(
                node, name=f"{group}-{count}"
            ):
                count += 1
        if count > 1:
            yield group, count, node
        else:
            yield node.name, 0, node
        i += max(count, 1)


def _node_values(node: Node) -> Iterator[tuple[str, Any]]:
    for field in dataclasses.fields(Node):
        key, value = field.name, getattr(node, field.name)
        if key == "name" or value == {} or (key in _NODE_DEFAULTS and value == _NODE_DEFAULTS[key]):
            continue
        if isinstance(value, Trace):
            period = _quantity(value.period, "time")
            value = {"times_s": list(value.times), "values": list(value.values), "period": period}
        elif key == "kernel_rates":
            value = {kind: _quantity(rate, "byte_rate") for kind, rate in value.items()}
        elif isinstance(value, Link):
            value = _link(value)
        elif key == "away":
            value = [_interval(*each) for each in value]
        elif key == "price":
            value = f"{float(value)!r} /h"
        elif value == math.inf:
            value = "enough"
        elif key in _QUANTITIES:
            value = _quantity(value, _QUANTITIES[key])
        yield key, value


def _interval(start: float, until: float) -> dict[str, Any]:
    end = None if until == math.inf else until
    return {"from": _quantity(start, "time"), "until": _quantity(end, "time")}


def _link(link: Link) -> dict[str, Any]:
    return {"rate": _quantity(link.rate, "rate"), "latency": _quantity(link.latency, "time")}


def _network(cluster: Cluster) -> dict[str, Any]:
    """Matrices where every pair has a rate of its own, links otherwise."""
    links, n = cluster.links, cluster.size
    full = bool(links) and len(links) == n * (n - 1)
    if not full or any(link.rate is None for link in links.values()):
        return {"links": list(_link_tables(cluster)) or None}
    rates = _matrix(cluster, lambda link: link.rate or 0.0, parse_rate, ("Mbit/s", "B/s"))
    if all(link.latency == cluster.default_latency for link in links.values()):
        return {"rates": rates}
    latencies = _matrix(cluster, lambda link: link.latency, parse_time, ("ms", "s"))
    return {"rates": rates, "latencies": latencies}


def _matrix(
    cluster: Cluster,
    value: Callable[[Link], float],
    parse: Callable[[str], float],
    units: tuple[str, str],
) -> dict[str, Any]:
    """Rows of numbers, in the second unit where the first would not be exact."""
    n = cluster.size
    numbers = [[value(cluster.links[i, j]) if i != j else 0.0 for j in range(n)] for i in range(n)]
    unit = units[1]
    scaled = [[_plain(Decimal(repr(float(x)))) for x in row] for row in numbers]
    with localcontext(Context(prec=60)):
        scale = Decimal(repr(parse(f"1 {units[0]}")))
        rows = [[_plain(Decimal(repr(float(x))) / scale) for x in row] for row in numbers]
    if all(
        parse(f"{float(cell)!r} {units[0]}") == x
        for row, cells in zip(numbers, rows, strict=True)
        for x, cell in zip(row, cells, strict=True)
    ):
        unit, scaled = units[0], rows
    return {"unit": unit, "matrix": scaled}


def _plain(number: Decimal) -> float:
    return float(number) if number != number.to_integral_value() else int(number)


def _link_tables(cluster: Cluster) -> Iterator[dict[str, Any]]:
    """Links gathered: one table for all sources with like links to the same targets."""
    targets: dict[Link, dict[int, list[int]]] = {}
    for (src, dst), link in sorted(cluster.links.items()):
        targets.setdefault(link, {}).setdefault(src, []).append(dst)
    for link, by_source in targets.items():
        sources: dict[tuple[int, ...], list[int]] = {}
        for src, found in by_source.items():
            sources.setdefault(tuple(found), []).append(src)
        for found, together in sources.items():
            yield {
                "from": [cluster.nodes[i].name for i in together],
                "to": [cluster.nodes[i].name for i in found],
                "both_ways": False,
                **_link(link),
            }
