"""The times and energies of tasks, from the nodes and links of a cluster."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import dataclass

import numpy as np

from thinwire.cluster import Cluster
from thinwire.placement.problem import Problem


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


def problem_of(
    cluster: Cluster,
    tasks: Sequence[DeviceTask],
    edges: Sequence[int],
    cloud: int,
    delay_price: float,
) -> Problem:
    """Each device gets an equal part of its edge, of the cloud and of the path between them.

    Args:
        cluster: has all the nodes.
        tasks: ordered by device.
        edges: indices of the edge servers.
        cloud: index of the cloud.
        delay_price: see `Problem`.
    """
    nodes = cluster.nodes
    devices = list(dict.fromkeys(task.node for task in tasks))
    edge_N = _edges_of(cluster, devices, edges)
    pairs, used = list(zip(devices, edge_N, strict=True)), list(dict.fromkeys(edge_N))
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
        delay_price=delay_price,
    )


def assumptions(
    cluster: Cluster, tasks: Sequence[DeviceTask], edges: Sequence[int], cloud: int
) -> Iterator[str]:
    """What `problem_of` fills in, chooses or ignores."""
    nodes, devices = cluster.nodes, list(dict.fromkeys(task.node for task in tasks))
    edge_of = dict(zip(devices, _edges_of(cluster, devices, edges), strict=True))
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


def _edges_of(cluster: Cluster, devices: Sequence[int], edges: Sequence[int]) -> list[int]:
    """For each device: an edge of its site, then the one where its share of the path is fastest."""
    chosen: list[int] = []
    for device in devices:
        site = cluster.nodes[device].site
        ranked = (
            (cluster.nodes[e].site != site, (chosen.count(e) + 1) / cluster.rate(device, e), e)
            for e in edges
        )
        chosen.append(min(ranked)[-1])
    return chosen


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
