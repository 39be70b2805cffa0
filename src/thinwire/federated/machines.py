"""The machines of a simulated federation."""

from __future__ import annotations

from dataclasses import replace

from thinwire.cluster import Cluster, Node

SITES = Cluster(
    name="sites",
    description="clients of 50 GFLOP/s with 10 Mbit/s up and 50 down; a server with 1 Gbit/s",
    nodes=(
        Node(name="site", flops=50e9, memory_rate=8e9, egress=10e6 / 8, ingress=50e6 / 8),
        Node(name="server", flops=50e9, memory_rate=8e9, egress=1e9 / 8, ingress=1e9 / 8),
    ),
    default_latency=0.02,
    servers=("server",),
)
"""The default cluster."""


def machines_for(cluster: Cluster, num_clients: int) -> Cluster:
    """A machine for each client, then one for the server.

    The server's is the first of the cluster's `servers`, or else a copy of its first node. Clients
    take the other nodes in order, and copies of them when they run out.
    """
    (server,) = cluster.server_nodes(1) or (0,)
    free = [i for i, node in enumerate(cluster.nodes) if node.name not in cluster.servers[:1]]
    kinds = [free[i % len(free)] if free else server for i in range(num_clients)]
    nodes = [
        replace(cluster.nodes[kind], name=f"{cluster.nodes[kind].name}.{i}")
        for i, kind in enumerate([*kinds, server])
    ]
    links = {
        new: cluster.links[old]
        for i, kind in enumerate(kinds)
        for new, old in (((i, num_clients), (kind, server)), ((num_clients, i), (server, kind)))
        if old in cluster.links
    }
    sites = tuple(site for site in cluster.sites if any(n.site == site.name for n in nodes))
    return replace(cluster, nodes=tuple(nodes), links=links, sites=sites, servers=(nodes[-1].name,))
