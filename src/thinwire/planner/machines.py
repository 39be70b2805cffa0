"""The clusters of a plan: from a few numbers, at the rates that links deliver, and in part."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import replace

from thinwire.cluster import Cluster, Node
from thinwire.cluster.gpus import GPU
from thinwire.models.table import check_count
from thinwire.planner.workload import Workload
from thinwire.report.words import join_words
from thinwire.units import format_compute, format_rate, format_time

ASSUMED_FLOPS = 5e12
"""What a mid-range accelerator reaches on training kernels in single precision, not its peak."""
ASSUMED_MEMORY_RATE = 300e9
"""Bytes per second of the memory beside such an accelerator."""
ASSUMED_LATENCY = 0.2e-3
"""One way through an Ethernet switch and two kernels' network stacks."""


PAYLOAD = 1448 / 1538
"""TCP's share of an Ethernet frame at an MTU of 1500: 52 bytes are IP and TCP with timestamps,
and 38 more are Ethernet's header, checksum, preamble and gap."""

WORTH = 1.1
"""How much better a choice must be before it replaces a simpler one: predictions are not exact."""

_THIN = 0.25
"""Machines whose line has less than this part of the best one's may hold up all others."""


def quick_cluster(
    nodes: int,
    link: float,
    *,
    latency: float | None = None,
    flops: float | None = None,
    memory_rate: float | None = None,
    workload: Workload | None = None,
    gpu: GPU | None = None,
) -> tuple[Cluster, tuple[str, ...]]:
    """Machines of one kind on one switch, and what had to be assumed about them.

    Args:
        nodes: number of machines, 1 or more.
        link: bytes per second that each can send, and receive at the same time, above 0.
        latency: seconds one way; assumed where None.
        flops: effective FLOP/s of a machine; assumed where None.
        memory_rate: bytes per second of a machine's memory; assumed where None.
        workload: with measured step times no compute rate has to be assumed.
        gpu: of each machine; gives its memory, and the rates that are None.

    Returns:
        The cluster, and a sentence per assumption for the `assumptions` of `plan`.

    Raises:
        InputError: a number out of its range.
    """
    check_count("nodes", nodes)
    assumptions = []
    if gpu is not None:
        if flops is None and not (workload and workload.step_times):
            assumptions.append(gpu.assumption)
        flops = gpu.flops if flops is None else flops
        memory_rate = gpu.memory_rate if memory_rate is None else memory_rate
    if flops is None and not (workload and workload.step_times):
        assumptions.append(
            f"Each machine computes at an effective {format_compute(ASSUMED_FLOPS)} (give a "
            "measured step time, or a compute rate, or a cluster file)."
        )
    if latency is None and nodes > 1:
        assumptions.append(
            f"A message takes {format_time(ASSUMED_LATENCY)} one way beside its bytes "
            "(give a latency, or a cluster file)."
        )
    if memory_rate is None and not (nodes == 1 and workload and workload.step_times):
        assumptions.append(
            f"Memory moves {ASSUMED_MEMORY_RATE / 1e9:.0f} GB/s (give --gpu, or a cluster file)."
        )
    machines = tuple(
        Node(
            name=f"node-{i}",
            flops=ASSUMED_FLOPS if flops is None else flops,
            memory_rate=ASSUMED_MEMORY_RATE if memory_rate is None else memory_rate,
            egress=link,
            ingress=link,
            memory=gpu.memory if gpu else None,
            host_memory=gpu.host_memory if gpu else None,
        )
        for i in range(nodes)
    )
    cluster = Cluster(
        name=f"{nodes} machines on {format_rate(link)}" if nodes > 1 else "one machine",
        nodes=machines,
        default_latency=ASSUMED_LATENCY if latency is None else latency,
    )
    return cluster, tuple(assumptions)


def links_measured(cluster: Cluster) -> bool:
    """Whether its rates are measured payload. Only `thinwire probe` writes rates of kernels."""
    return cluster.measured_links or all(node.kernel_rates for node in cluster.nodes)


def delivered(cluster: Cluster) -> Cluster:
    """The cluster with the payload rates of its links: nominal ones lose their headers."""
    if links_measured(cluster):
        return cluster

    def less(rate: float | None) -> float | None:
        return rate and rate * PAYLOAD

    nodes = (replace(n, egress=less(n.egress), ingress=less(n.ingress)) for n in cluster.nodes)
    sites = (replace(s, uplink=less(s.uplink), downlink=less(s.downlink)) for s in cluster.sites)
    links = {pair: replace(link, rate=less(link.rate)) for pair, link in cluster.links.items()}
    return replace(
        cluster, nodes=tuple(nodes), sites=tuple(sites), links=links, measured_links=True
    )


def subsets(cluster: Cluster, times: Sequence[float], able: Sequence[int]) -> list[tuple[int, ...]]:
    """Groups of two or more among the `able` machines that may do better than the whole cluster:
    all of them, those without stragglers, those without thin links, and the strongest site."""
    if len(able) < 2:
        return []
    order = sorted(able, key=lambda i: times[i])
    rates = [count / times[i] for count, i in enumerate(order, start=1)]
    quick = order[: rates.index(max(rates)) + 1] if max(rates) >= WORTH * rates[-1] else able
    links = {i: min(cluster.nodes[i].egress, cluster.nodes[i].ingress) for i in able}
    least = _THIN * max(links.values())
    sites: dict[str, list[int]] = {}
    for i in able:
        sites.setdefault(cluster.nodes[i].site, []).append(i)
    site = max(sites.values(), key=lambda nodes: sum(1 / times[i] for i in nodes))
    groups = able, sorted(quick), [i for i in able if links[i] >= least], site
    return [nodes for nodes in dict.fromkeys(map(tuple, groups)) if 1 < len(nodes) < cluster.size]


def left_out(cluster: Cluster, nodes: Sequence[int]) -> str:
    """The names of the other machines, or of their sites where these are left out whole."""
    used = set(nodes)
    gone = [node for i, node in enumerate(cluster.nodes) if i not in used]
    sites = list(dict.fromkeys(node.site for node in gone))
    whole = "" not in sites and not any(cluster.nodes[i].site in sites for i in nodes)
    return listed(sites if whole else [node.name for node in gone])


def listed(names: Sequence[str]) -> str:
    """Names in prose, the first few of many.

    >>> listed(["a"]), listed(["a", "b", "c"])
    ('a', 'a, b and c')
    """
    if len(names) > 4:
        return f"{', '.join(names[:3])} and {len(names) - 3} more"
    return join_words(names)


def over_time(cluster: Cluster) -> Iterator[str]:
    """What no plan follows, simulated or not."""
    traced = [n.name for n in cluster.nodes if n.speed or n.egress_scale or n.ingress_scale]
    if traced:
        yield f"Changing speed or bandwidth counts by its average: {listed(traced)}."
    if away := [node.name for node in cluster.nodes if node.away]:
        yield (
            f"The plan ignores `away` and counts {listed(away)} as always there. "
            "`thinwire compare` follows it."
        )


def grow(cluster: Cluster, size: int) -> Cluster:
    """A cluster of `size` nodes: the given one's, again and again.

    Sites are repeated with their nodes, so a cluster that describes one rack with its uplink grows
    into a hall of racks. Links of single pairs are repeated within each copy.

    Args:
        cluster: what is repeated; cut off where its size does not divide `size`.
        size: 1 or more.

    Raises:
        InputError: a size below 1.
    """
    check_count("nodes", size)
    if size <= cluster.size:
        return cluster.select(range(size))
    nodes, sites, links = [], [], {}
    for copy in range(-(-size // cluster.size)):
        first = copy * cluster.size
        kept = cluster.nodes[: size - first]
        used = {node.site for node in kept}
        end = f"-{copy}" if copy else ""
        sites += [replace(s, name=s.name + end) for s in cluster.sites if s.name in used]
        for node in kept:
            site = node.site + end if node.site else ""
            nodes.append(replace(node, name=node.name + end, site=site))
        for (src, dst), link in cluster.links.items():
            if max(src, dst) < len(kept):
                links[first + src, first + dst] = link
    return replace(cluster, nodes=tuple(nodes), sites=tuple(sites), links=links)
