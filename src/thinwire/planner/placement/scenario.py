"""Scenarios: a cluster file whose `[placement]` table names tasks, edge servers and a cloud."""

from __future__ import annotations

import os
from collections.abc import Callable, Collection, Iterator, Sequence
from dataclasses import dataclass
from importlib import resources
from pathlib import Path
from types import MappingProxyType
from typing import Any, TypeVar

import numpy as np

from thinwire._base.files import read_text
from thinwire.cluster import PRESETS, Cluster
from thinwire.cluster._read import ClusterFile, read_cluster_file
from thinwire.cluster._table import Table, number_of, text_of
from thinwire.errors import InputError, nearest
from thinwire.planner.placement.problem import Problem
from thinwire.units import parse_count, parse_power, parse_size

T = TypeVar("T")

SCENARIOS = MappingProxyType(
    {"cameras": "six shop cameras, a gateway with an accelerator, a GPU in the cloud"}
)
"""The scenarios that come with the library, by name, with one line each."""

_MAX_DEVICES = 100
_MAX_TASKS = 7
"""Of a device: the bound is found by trying each of their 3^7 placements."""
_ADD_PLACEMENT = (
    "add [placement] with edges, cloud and delay_price, and [[placement.tasks]]; "
    f"copy them from {Path(__file__).with_name('scenarios') / 'cameras.toml'}"
)


@dataclass(frozen=True, kw_only=True)
class Scenario:
    """Tasks to be placed again and again, while loads and channels change.

    Args:
        name: for headings.
        description: one line, or "".
        problem: as described, before anything changes.
        devices: a name for each device of the problem.
        tasks: device and task, for each task of the problem.
        load_change: a task's load is drawn from 1 - this to 1 + this; from 0, below 1.
        signal_change: a device's signal is drawn from 1 - this to 1 of what it is; as above.
        notes: what was filled in, chosen or ignored when the file was read.
    """

    name: str
    description: str = ""
    problem: Problem
    devices: tuple[str, ...]
    tasks: tuple[tuple[str, str], ...]
    load_change: float = 0.0
    signal_change: float = 0.0
    notes: tuple[str, ...] = ()

    def draw(self, rng: np.random.Generator) -> Problem:
        """The problem of one moment."""
        load, signal = self.load_change, self.signal_change
        return self.problem.changed(
            rng.uniform(1 - load, 1 + load, self.problem.num_tasks),
            rng.uniform(1 - signal, 1, len(self.devices)),
        )


def load_scenario(name_or_path: str | os.PathLike[str]) -> Scenario:
    """A shipped scenario by name, or a cluster file (see docs/guides/placement.md) by path.

    Raises:
        InputError: there is none, or it has a mistake (file and line named).
    """
    name = os.fspath(name_or_path)
    if name in SCENARIOS:
        file = resources.files("thinwire.planner.placement").joinpath(f"scenarios/{name}.toml")
        return scenario_from_toml(file.read_text("utf-8"), f"scenario {name}")
    if not Path(name).exists():
        if name in PRESETS:
            raise InputError(f"the preset {name!r} has no tasks: in a file, {_ADD_PLACEMENT}")
        hint = nearest(name, SCENARIOS)
        raise InputError(f"no scenario {name!r}: it is neither a file nor a shipped one; {hint}")
    return scenario_from_toml(read_text(name), name, Path(name).parent)


def scenario_from_toml(
    text: str, source: str = "<text>", folder: str | os.PathLike[str] | None = None
) -> Scenario:
    """Read a scenario.

    Args:
        text: a cluster description with a `[placement]` table.
        source: the name for messages, usually the file's.
        folder: where files that the text names are looked for.

    Raises:
        InputError: anything wrong, as "source:line: what, and what is allowed".
    """
    file = read_cluster_file(text, source, folder)
    cluster, table = file.cluster, file.top.table("placement")
    if table is None:
        file.top.fail("placement", f"this cluster has no tasks to place: {_ADD_PLACEMENT}")
    table.only(("edges", "cloud", "delay_price", "changes", "tasks"), "placement")
    edges = _need(table, "edges", file.nodes_named, '["gateway"]')
    cloud, *others = _need(table, "cloud", file.nodes_named, '"gpu"')
    if others or cloud in edges:
        table.fail("cloud", "cloud must name one node that is not among the edges")
    delay_price = _need(table, "delay_price", _positive(parse_power), '"1 W" (joules a second)')
    changes = table.table("changes") or Table(table.source, (), {})
    changes.only(("load", "signal"), "changes")
    tasks = _tasks(file, table, [*edges, cloud])
    named = tuple((cluster.nodes[task.node].name, task.name) for task in tasks)
    edge_of = _edges_of(cluster, dict.fromkeys(task.node for task in tasks), edges)
    return Scenario(
        name=cluster.name,
        description=cluster.description,
        problem=_problem(cluster, tasks, edge_of, cloud, delay_price),
        devices=tuple(dict.fromkeys(device for device, _ in named)),
        tasks=named,
        load_change=changes.get("load", _part, 0.0),
        signal_change=changes.get("signal", _part, 0.0),
        notes=tuple(_assumptions(cluster, edge_of, edges, cloud)),
    )


def _tasks(file: ClusterFile, placement: Table, servers: list[int]) -> list[DeviceTask]:
    """The tasks of all devices, in the order of the nodes."""
    by_node: dict[int, list[DeviceTask]] = {}
    for table in placement.tables("tasks"):
        table.only(("name", "on", "input", "operations"), "a task")
        name = _need(table, "name", text_of, '"find people"')
        size = _need(table, "input", parse_size, '"120 kB"')
        operations = _need(table, "operations", _positive(parse_count), '"1.6G"')
        for index in _need(table, "on", file.nodes_named, '["camera"]'):
            node, own = file.cluster.nodes[index], by_node.setdefault(index, [])
            if index in servers:
                table.fail("on", f"{node.name!r} is an edge or the cloud: name devices only")
            if any(task.name == name for task in own):
                table.fail("name", f"{node.name!r} has the task {name!r} twice")
            if len(own) == _MAX_TASKS:
                table.fail("on", f"{node.name!r} has too many tasks: {_MAX_TASKS} at most")
            if len(by_node) > _MAX_DEVICES:
                table.fail("on", f"too many devices: at most {_MAX_DEVICES} are placed together")
            if node.power_busy is None:
                file.node_tables[index].fail(
                    "name", f"{node.name!r} has tasks, so it needs power_idle and power_busy"
                )
            own.append(DeviceTask(name=name, node=index, size=size, operations=operations))
    if not by_node:
        placement.fail("tasks", "there are no tasks: describe one below [[placement.tasks]]")
    return [task for index in sorted(by_node) for task in by_node[index]]


def _need(table: Table, key: str, read: Callable[[Any], T], example: str) -> T:
    return table.need(key, read, f"{key} is missing: add {key} = {example}")


def _positive(read: Callable[[Any], float]) -> Callable[[Any], float]:
    def checked(value: Any) -> float:
        if not (number := read(value)) > 0:
            raise InputError(f"{value!r} must be above 0")
        return number

    return checked


def _part(value: Any) -> float:
    if not 0 <= (number := number_of(value)) < 1:
        raise InputError(f"{value!r} must be from 0 to below 1")
    return number


@dataclass(frozen=True, kw_only=True)
class DeviceTask:
    """One task of one device.

    Args:
        name: for tables.
        node: the device's index in the cluster.
        size: bytes of the input.
        operations: floating-point operations.
    """

    name: str
    node: int
    size: float
    operations: float


def _problem(
    cluster: Cluster, tasks: list[DeviceTask], edge_of: dict[int, int], cloud: int, price: float
) -> Problem:
    """Each device gets an equal part of its edge, of the cloud and of the path between them."""
    nodes, devices, edge_N = cluster.nodes, list(edge_of), list(edge_of.values())
    pairs, used = edge_of.items(), list(dict.fromkeys(edge_N))
    owner_T = [devices.index(task.node) for task in tasks]
    hosts_T3 = np.array([(device, edge, cloud) for device, edge in pairs])[owner_T]
    sharers_T3 = np.array([(1, edge_N.count(edge), len(devices)) for edge in edge_N])[owner_T]
    rates = np.array([node.rate for node in nodes])
    powers = np.array([(node.power_busy or 0.0) - (node.power_idle or 0.0) for node in nodes])
    alone_T3 = np.array([[task.operations] for task in tasks]) / rates[hosts_T3]
    return Problem(
        owned_TN=np.eye(len(devices))[owner_T],
        radio_N=np.array([used.index(edge) for edge in edge_N]),
        rate_R=np.array([nodes[edge].ingress for edge in used]),
        size_T=np.array([task.size for task in tasks], dtype=float),
        work_T3=alone_T3 * sharers_T3,
        energy_T3=alone_T3 * powers[hosts_T3],
        send_power_N=np.array([nodes[device].power_network or 0.0 for device in devices]),
        signal_N=np.array([cluster.rate(*pair) / nodes[pair[1]].ingress for pair in pairs]),
        load_T=np.ones(len(tasks)),
        backhaul=np.array([_backhaul(cluster, edge, edge_N, cloud) for edge in edge_N]),
        latency=np.array([_round_trip(cluster, edge, cloud) for edge in edge_N]),
        radio_latency=np.array([_round_trip(cluster, *pair) for pair in pairs]),
        delay_price=price,
    )


def _assumptions(
    cluster: Cluster, edge_of: dict[int, int], edges: Sequence[int], cloud: int
) -> Iterator[str]:
    """What `_problem` fills in, chooses or ignores."""
    nodes, devices = cluster.nodes, list(edge_of)
    used = list(dict.fromkeys(edge_of.values()))

    def note(some: list[int], text: str) -> Iterator[str]:
        if some:
            more = f" and {len(some) - 6} more" if len(some) > 6 else ""
            yield f"{', '.join(nodes[i].name for i in some[:6])}{more}: {text}"

    free = [i for i in devices if nodes[i].power_network is None]
    yield from note(free, 'no power_network, so uploads count as 0 J. Add power_network = "1.5 W"')
    free = [i for i in (*used, cloud) if nodes[i].power_busy is None]
    yield from note(free, "no power_idle and power_busy, so computing there counts as 0 J")
    for key in ("speed", "jitter", "egress_scale", "ingress_scale", "away", "price"):
        given = [i for i in (*devices, *used, cloud) if getattr(nodes[i], key)]
        yield from note(given, f"placement ignores {key}")
    given = [i for i in (*used, cloud) if nodes[i].power_network]
    yield from note(given, "placement ignores the power_network of servers")
    for edge in used if len(edges) > 1 else ():
        yield from note([i for i in devices if edge_of[i] == edge], f"served by {nodes[edge].name}")
    yield from note([i for i in edges if i not in used], "no device uses this edge")


def _edges_of(cluster: Cluster, devices: Collection[int], edges: Sequence[int]) -> dict[int, int]:
    """For each device: an edge of its site, then the one where its share of the path is fastest."""
    chosen: list[int] = []
    for device in devices:
        site = cluster.nodes[device].site
        ranked = (
            (cluster.nodes[e].site != site, (chosen.count(e) + 1) / cluster.rate(device, e), e)
            for e in edges
        )
        chosen.append(min(ranked)[-1])
    return dict(zip(devices, chosen, strict=True))


def _backhaul(cluster: Cluster, edge: int, edge_N: list[int], cloud: int) -> float:
    """Bytes per second from an edge to the cloud for one device, when all devices send."""
    leaves, enters = cluster.path_sites(edge, cloud)
    paths = [cluster.path_sites(other, cloud) for other in edge_N]
    shared = (
        (cluster.rate(edge, cloud), edge_N.count(edge)),
        (leaves and leaves.uplink, sum(path[0] is leaves for path in paths)),
        (enters and enters.downlink, sum(path[1] is enters for path in paths)),
        (cluster.nodes[cloud].ingress, len(edge_N)),
    )
    return min(rate / count for rate, count in shared if rate is not None)


def _round_trip(cluster: Cluster, a: int, b: int) -> float:
    return cluster.latency(a, b) + cluster.latency(b, a)
