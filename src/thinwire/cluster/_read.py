"""A cluster's TOML (schema 1) into a `Cluster`; every complaint names the file and the line."""

from __future__ import annotations

import dataclasses
import math
import os
import re
from collections.abc import Callable, Mapping
from functools import partial
from pathlib import Path as FilePath
from typing import Any

from thinwire._base.files import parse_toml
from thinwire._base.passes import KERNELS
from thinwire.cluster._fields import FieldError
from thinwire.cluster._matrix import read_matrix
from thinwire.cluster._paths import Paths
from thinwire.cluster._table import Source, Table, number_of, text_of, whole_of
from thinwire.cluster.gpus import find_gpu
from thinwire.cluster.links import link_latency, link_rate
from thinwire.cluster.spec import Cluster, Link, Node, Site
from thinwire.cluster.trace import Trace, slow_episodes
from thinwire.errors import InputError
from thinwire.seeds import seed_for
from thinwire.units import parse_compute, parse_power, parse_rate, parse_size, parse_time

SCHEMA = 1
_MAX_COUNT = 100_000
_PRICE = re.compile(r"\s*([+-]?[\d.]+(?:[eE][+-]?\d+)?)\s*(/\s*\w+)\s*")


def _numbers(value: Any) -> tuple[float, ...]:
    if not isinstance(value, list):
        raise InputError(f"{value!r} must be a list of numbers")
    return tuple(map(number_of, value))


def _count(value: Any) -> int:
    if not 1 <= whole_of(value) <= _MAX_COUNT:
        raise InputError(f"{value!r} must be 1 to {_MAX_COUNT}")
    return value


def _memory(value: Any) -> float:
    return math.inf if value == "enough" else parse_size(value)


def _price(value: Any, example: str, units: Mapping[str, float]) -> float:
    """An amount without a currency, for an hour of a machine or for 10^9 bytes of traffic.

    >>> _hourly_price("2.5 /h"), _hourly_price("12/day"), _traffic_price("0.09 /GB")
    (2.5, 0.5, 0.09)
    """
    found = _PRICE.fullmatch(value) if isinstance(value, str) else None
    unit = "" if found is None else "".join(found[2].split())
    try:
        amount = float(found[1]) if found is not None else math.nan
    except ValueError:
        amount = math.nan
    if unit not in units or not math.isfinite(amount):
        raise InputError(
            f"price {value!r} can't be read: write a number and its unit, such as {example!r}, "
            f"without a currency (use one for the whole file); valid units: {', '.join(units)}"
        )
    if amount < 0:
        raise InputError(f"price {value!r} is negative: it must be 0 or more")
    return amount / units[unit]


_hourly_price = partial(_price, example="2.5 /h", units={"/h": 1.0, "/hour": 1.0, "/day": 24.0})
_traffic_price = partial(_price, example="0.09 /GB", units={"/GB": 1.0, "/TB": 1000.0})

_NODE_READERS: dict[str, Callable[[Any], Any]] = {
    "flops": parse_compute,
    "memory_rate": parse_rate,
    "egress": link_rate,
    "ingress": link_rate,
    "devices": whole_of,
    "slowdown": number_of,
    "jitter": number_of,
    "site": text_of,
    "power_idle": parse_power,
    "power_busy": parse_power,
    "power_network": parse_power,
    "price": _hourly_price,
    "memory": _memory,
    "host_memory": _memory,
}
_TRACES = ("speed", "egress_scale", "ingress_scale")
_DEFAULT_KEYS = (
    *_NODE_READERS,
    "kernel_rates",
    "operation_weights",
    "gpu",
    "link",
    "inner",
    "away",
    *_TRACES,
)
_NODE_KEYS = ("name", "count", *_DEFAULT_KEYS)
_TOP_KEYS = (
    "schema",
    "name",
    "description",
    "latency",
    "message_overhead",
    "latency_jitter",
    "servers",
    "measured_links",
    "defaults",
    "nodes",
    "sites",
    "links",
    "rates",
    "latencies",
    "placement",  # read by thinwire.planner.placement
)
_NEEDED = {
    "flops": 'has no flops: add its effective rate in training, flops = "10 GFLOP/s"',
    "memory_rate": "has no memory_rate: add the rate of its memory-bound work, "
    'memory_rate = "8 GB/s"',
    "egress": 'has no route to the others: add link = "100 Mbit/s" (or egress and ingress)',
    "ingress": 'has no route from the others: add link = "100 Mbit/s" (or egress and ingress)',
}


@dataclasses.dataclass(frozen=True, kw_only=True)
class ClusterFile:
    """A cluster with the text it came from, for those who read a table of their own in it.

    Args:
        cluster: what the file describes.
        top: the file's top table.
        node_tables: the table of each node.
        paths: knows the names of nodes, groups and sites.
    """

    cluster: Cluster
    top: Table
    node_tables: list[Table]
    paths: Paths

    def nodes_named(self, value: Any) -> list[int]:
        """Indices of the nodes that a name or a list of names stands for, each once."""
        return list(dict.fromkeys(self.paths.find(_names(value))))


def cluster_from_toml(
    text: str, source: str = "<text>", folder: str | os.PathLike[str] | None = None
) -> Cluster:
    """Read a cluster description.

    Args:
        text: TOML of schema 1, see docs/reference/cluster.md.
        source: the name for messages, usually the file's.
        folder: where files that the text names are looked for; None: it may name none.

    Raises:
        InputError: anything wrong, as "source:line: what, and what is allowed".
    """
    return read_cluster_file(text, source, folder).cluster


def read_cluster_file(text: str, source: str, folder: str | os.PathLike[str] | None) -> ClusterFile:
    """As `cluster_from_toml`, with the tables that the cluster came from."""
    text = text.removeprefix("\ufeff")
    place = Source(name=source, text=text, folder=None if folder is None else FilePath(folder))
    top = Table(place, (), parse_toml(text, source))
    schema = top.need("schema", whole_of, f"schema is missing: add schema = {SCHEMA} as first line")
    if schema != SCHEMA:
        top.fail("schema", f"schema = {schema}: this version of thinwire reads schema {SCHEMA}")
    top.only(_TOP_KEYS, "a cluster")
    return _cluster(top)


def _cluster(top: Table) -> ClusterFile:
    sites = tuple(map(_site, top.tables("sites")))
    nodes, tables, groups = _nodes(top)
    paths = Paths(nodes, groups | _members(sites, nodes))
    default_latency = top.need(
        "latency", link_latency, 'latency is missing: add the one-way latency, latency = "0.3 ms"'
    )
    # Without links first, since a link to a misspelt site would only seem to have no nodes.
    try:
        cluster = Cluster(
            name=top.need("name", text_of, 'name is missing: add name = "office"'),
            description=top.get("description", text_of, ""),
            nodes=tuple(nodes),
            sites=sites,
            default_latency=default_latency,
            message_overhead=top.get("message_overhead", parse_time, 0.0),
            latency_jitter=top.get("latency_jitter", number_of, 0.0),
            servers=top.get("servers", _server_names, ()),
            measured_links=top.get("measured_links", _flag, False),
        )
        _read_links(top, paths)
        cluster = dataclasses.replace(cluster, links=paths.links(default_latency))
    except FieldError as error:
        match error.path:
            case ("nodes", int(index), str(key)):
                tables[index].fail(key, error)
            case path:
                top.source.fail(path, error)
    return ClusterFile(cluster=cluster, top=top, node_tables=tables, paths=paths)


def _read_links(top: Table, paths: Paths) -> None:
    for key in ("rates", "latencies"):
        if (matrix := top.table(key)) is not None:
            read_matrix(matrix, key, paths)
    for table in top.tables("links"):
        _link_entry(table, paths)


def _server_names(value: object) -> tuple[str, ...]:
    if isinstance(value, str):
        return (value,)
    if not isinstance(value, list):
        raise InputError(f'{value!r}: names of nodes are needed, as in ["a", "b"]')
    return tuple(map(text_of, value))


def _members(sites: tuple[Site, ...], nodes: list[Node]) -> dict[str, list[int]]:
    members: dict[str, list[int]] = {site.name: [] for site in sites}
    for i, node in enumerate(nodes):
        if node.site in members:
            members[node.site].append(i)
    return members


def _site(table: Table) -> Site:
    table.only(("name", "uplink", "downlink", "traffic_price", "host"), "a site")
    return table.build(
        Site,
        name=table.need("name", text_of, "a site needs a name"),
        uplink=table.get("uplink", parse_rate, None),
        downlink=table.get("downlink", parse_rate, None),
        traffic_price=table.get("traffic_price", _traffic_price, None),
        host=table.get("host", _flag, False),
    )


def _nodes(top: Table) -> tuple[list[Node], list[Table], dict[str, list[int]]]:
    """The nodes, the table each came from, and the indices in each group (`count`)."""
    defaults = top.table("defaults")
    if defaults is not None:
        defaults.only(_DEFAULT_KEYS, "defaults")
        _expand_link(defaults)
        _expand_gpu(defaults)
    nodes: list[Node] = []
    tables: list[Table] = []
    groups: dict[str, list[int]] = {}
    for table in top.tables("nodes"):
        table.only(_NODE_KEYS, "a node")
        _expand_link(table)
        _expand_gpu(table)
        if defaults is not None:
            table.items = {**defaults.items, **table.items}
        name = table.need("name", text_of, "a node needs a name")
        if "count" not in table.items:
            nodes.append(_node(table, name))
            tables.append(table)
            continue
        if name in groups:
            table.fail("name", f"the group {name!r} is defined twice")
        count = table.get("count", _count, 1)
        first = _node(table, f"{name}-0")
        groups[name] = list(range(len(nodes), len(nodes) + count))
        for own in (f"{name}-{i}" for i in range(count)):
            nodes.append(dataclasses.replace(first, name=own, **_episodes(table, own)))
        tables += [table] * count
    _check_groups(top, nodes, tables, groups)
    return nodes, tables, groups


def _check_groups(
    top: Table, nodes: list[Node], tables: list[Table], groups: dict[str, list[int]]
) -> None:
    taken = {node.name for node in nodes}
    taken.update(str(site.items["name"][0]) for site in top.tables("sites"))
    for name, indices in groups.items():
        if name in taken:
            tables[indices[0]].fail(
                "name", f"the name {name!r} of a group is also that of a node or site"
            )


def _expand_link(table: Table) -> None:
    """Turn `link` into egress and ingress, remembering where it was written."""
    if "link" not in table.items:
        return
    for key in ("egress", "ingress"):
        if key in table.items:
            table.fail(
                key,
                f"{key} conflicts with link, which sets both directions: give link, or egress and "
                "ingress",
            )
    table.get("link", link_rate, 0.0)
    link = table.items.pop("link")
    table.items.update(egress=link, ingress=link)


def _expand_gpu(table: Table) -> None:
    """Turn `gpu` into the rates and the memory that the same table doesn't give."""
    gpu = table.get("gpu", find_gpu, None)
    if gpu is not None:
        _, place = table.items["gpu"]
        table.items.setdefault("flops", (f"{gpu.flops} FLOP/s", place))
        table.items.setdefault("memory_rate", (f"{gpu.memory_rate} B/s", place))
        table.items.setdefault("memory", (f"{gpu.memory} B", place))


def _node(table: Table, name: str) -> Node:
    for key, hint in _NEEDED.items():
        if key not in table.items:
            table.fail("name", f"node {name!r} {hint}")
    fields = {
        key: table.get(key, read, None) for key, read in _NODE_READERS.items() if key in table.items
    }
    if (gpu := table.get("gpu", find_gpu, None)) is not None:
        fields.setdefault("host_memory", gpu.host_memory)
    fields |= _episodes(table, name)
    for key in _TRACES:
        if key not in fields and (trace := table.table(key)) is not None:
            fields[key] = _trace(trace)
    if (kernels := table.table("kernel_rates")) is not None:
        kernels.only(tuple(KERNELS), "kernel_rates")
        fields["kernel_rates"] = {key: kernels.get(key, parse_rate, 0.0) for key in kernels.items}
    if (weights := table.table("operation_weights")) is not None:
        fields["operation_weights"] = {k: weights.get(k, number_of, 0.0) for k in weights.items}
    if (inner := table.table("inner")) is not None:
        fields["inner"] = _inner(inner)
    return table.build(Node, name=name, away=_away(table), **fields)


def _away(node: Table) -> tuple[tuple[float, float], ...]:
    value, _ = node.items.get("away", ([], ()))
    if not isinstance(value, list) or not all(isinstance(entry, dict) for entry in value):
        node.fail("away", 'away must be a list such as [{ from = "10 s", until = "1 min" }]')
    entries = node.tables("away")
    for entry in entries:
        entry.only(("from", "until"), "away")
    return tuple(
        (entry.get("from", parse_time, 0.0), entry.get("until", parse_time, math.inf))
        for entry in entries
    )


def _inner(table: Table) -> Link:
    table.only(("rate", "latency"), "inner")
    return table.build(
        Link,
        rate=table.get("rate", parse_rate, None),
        latency=table.need("latency", parse_time, 'inner has no latency: add latency = "5 us"'),
    )


def _episodes(node: Table, name: str) -> dict[str, Any]:
    """The traces of a node that are slow episodes; each node has them at times of its own."""
    keys = ("slowdown", "lasting", "every", "seed")
    hint = 'slow episodes are written { slowdown = 4, lasting = "2 s", every = "30 s" }'
    found = {}
    for key in _TRACES:
        if (table := node.table(key)) is not None and any(each in table.items for each in keys):
            table.only(keys, "slow episodes")
            found[key] = table.build(
                slow_episodes,
                slowdown=table.need("slowdown", number_of, hint),
                lasting=table.need("lasting", parse_time, hint),
                every=table.need("every", parse_time, hint),
                seed=seed_for(table.get("seed", whole_of, 0), "episodes", name),
            )
    return found


def _trace(table: Table) -> Trace:
    period = table.get("period", parse_time, None)
    if "file" in table.items:
        table.only(("file", "scale", "period", "column", "trace"), "a trace from a file")
        name = table.need("file", text_of, "")
        scale = table.get("scale", number_of, 1.0)
        path = table.source.file(table.place("file"), name)
        column, trace = table.get("column", text_of, "value"), table.get("trace", str, None)
        return table.build(
            Trace.from_csv, path=path, scale=scale, period=period, column=column, trace=trace
        )
    table.only(("times_s", "values", "period", "file"), "a trace")
    return table.build(
        Trace,
        times=table.need("times_s", _numbers, "a trace needs times_s and values, or file"),
        values=table.need("values", _numbers, "a trace needs times_s and values, or file"),
        period=period,
    )


_ENDS = "the name of a node, group or site, or a list of them"


def _link_entry(table: Table, paths: Paths) -> None:
    table.only(("from", "to", "rate", "latency", "both_ways"), "a link")
    if "rate" not in table.items and "latency" not in table.items:
        table.fail("from", "a link needs a rate or a latency")
    sources, targets = (
        table.need(key, lambda value: paths.find(_names(value)), f"a link needs {key}: {_ENDS}")
        for key in ("from", "to")
    )
    there = [(i, j) for i in sources for j in targets if i != j]
    back = [(j, i) for i, j in there] if table.get("both_ways", _flag, True) else []
    pairs = dict.fromkeys(there + back)
    if not pairs:
        table.fail("to", "the link must join two different nodes")
    for key, read in (("rate", link_rate), ("latency", link_latency)):
        if key in table.items:
            value = table.get(key, read, 0.0)
            place = partial(table.source.at, table.place(key))
            for pair in pairs:
                if problem := paths.set(key, pair, value, place):
                    table.fail(key, problem)


def _flag(value: Any) -> bool:
    if not isinstance(value, bool):
        raise InputError(f"{value!r} must be true or false")
    return value


def _names(value: Any) -> list[str]:
    names = [value] if isinstance(value, str) else value
    if not isinstance(names, list) or not names or not all(isinstance(n, str) for n in names):
        raise InputError(f"{value!r} must be {_ENDS}")
    return names
