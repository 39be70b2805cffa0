"""What a cluster is: machines, what joins them, and what they share.

One description serves the simulator, the planner, the report and the real run. It holds SI numbers
only (seconds, bytes per second, FLOP/s, watts); `cluster/files.py` reads and writes it as TOML.
"""

from __future__ import annotations

import math
from collections.abc import Hashable, Iterable, Mapping
from dataclasses import dataclass, field, replace
from functools import cached_property

from thinwire._base.passes import KERNELS, OPERATIONS
from thinwire.cluster._fields import (
    FieldError,
    check_intervals,
    check_name,
    check_number,
    check_whole,
)
from thinwire.cluster.trace import Trace
from thinwire.errors import InputError, nearest

_POWER = ("power_idle", "power_busy", "power_network")


@dataclass(frozen=True, kw_only=True)
class Link:
    """A directed path between two nodes, or the wire between the devices of one.

    Args:
        rate: bytes per second of this path alone; None: only its two ends limit it.
        latency: seconds one way.
    """

    rate: float | None = None
    latency: float

    def __post_init__(self) -> None:
        if self.rate is not None:
            check_number("rate", self.rate, "bytes per second", above=0.0)
        check_number("latency", self.latency, "seconds")


@dataclass(frozen=True, kw_only=True)
class Site:
    """A place whose machines share one line to everywhere else.

    Args:
        name: unique among sites, groups and nodes.
        uplink: bytes per second of all traffic that leaves the site together; None: no limit.
        downlink: the same for traffic that enters it.
        traffic_price: what 10^9 bytes that leave the site cost, in any currency; None: nothing.
        host: whether the site is one machine, and its nodes are that machine's ranks. Collectives
            then cross its line once for all of them, as in a real run.
    """

    name: str
    uplink: float | None = None
    downlink: float | None = None
    traffic_price: float | None = None
    host: bool = False

    def __post_init__(self) -> None:
        check_name("name", self.name)
        for key in ("uplink", "downlink"):
            value = getattr(self, key)
            if value is not None:
                check_number(key, value, "bytes per second", above=0.0)
        if self.traffic_price is not None:
            check_number("traffic_price", self.traffic_price, "for each GB")


@dataclass(frozen=True, kw_only=True)
class Node:
    """A machine: one replica of the model runs on it.

    Args:
        name: unique in the cluster.
        flops: effective FLOP/s of one device on training kernels: what it reaches, not its peak.
        memory_rate: bytes per second that memory-bound kernels read and write together.
        kernel_rates: the same of single kinds of such work, by a key of `passes.KERNELS`, where it
            was measured and differs from `memory_rate`.
        egress: bytes per second that the machine can send.
        ingress: bytes per second that it can receive at the same time.
        devices: number of devices that share the replica's work.
        inner: the wire between those devices; only with more than one.
        slowdown: 1 or more; everything the node computes, by arithmetic or by memory, takes this
            many times longer: 2 is half as fast.
        speed: multiplies the node's speed over time.
        jitter: relative standard deviation of a step's compute time, 0 or more and below 1.
        egress_scale: multiplies `egress` over time.
        ingress_scale: multiplies `ingress` over time.
        site: the site it stands at; empty: none.
        power_idle: watts drawn while it neither computes nor transfers.
        power_busy: watts drawn, all together, while it computes; given with `power_idle` or not.
        power_network: watts drawn on top of either while it sends or receives; None: none.
        price: what an hour of it costs, in the currency of all others; None: unknown.
        away: seconds (from, until) in which the machine is not there, in order and apart. From 0:
            it joins late; until inf: it never returns.
        operation_weights: for simulated scripts, how many of `flops` a unit of each of
            `passes.OPERATIONS` counts as. By default a FLOP of a product is 1 and the rest is 0.
        memory: bytes that one device can hold; None: unknown.
        host_memory: bytes of main memory beside that, inf for "enough". None: there is only one
            memory, as with a CPU.
    """

    name: str
    flops: float
    memory_rate: float
    egress: float
    ingress: float
    kernel_rates: Mapping[str, float] = field(default_factory=dict)
    devices: int = 1
    inner: Link | None = None
    slowdown: float = 1.0
    speed: Trace | None = None
    jitter: float = 0.0
    egress_scale: Trace | None = None
    ingress_scale: Trace | None = None
    site: str = ""
    power_idle: float | None = None
    power_busy: float | None = None
    power_network: float | None = None
    price: float | None = None
    away: tuple[tuple[float, float], ...] = ()
    operation_weights: Mapping[str, float] = field(default_factory=dict)
    memory: float | None = None
    host_memory: float | None = None

    def __post_init__(self) -> None:
        check_name("name", self.name)
        check_number("flops", self.flops, "FLOP/s", above=0.0)
        for key in ("memory_rate", "egress", "ingress"):
            check_number(key, getattr(self, key), "bytes per second", above=0.0)
        for key in ("memory", "host_memory"):
            if getattr(self, key) not in (None, math.inf):
                check_number(key, getattr(self, key), "bytes", above=0.0)
        self._check_kernels()
        for kind, weight in self.operation_weights.items():
            if kind not in OPERATIONS:
                hint = f"operation_weights: {kind!r}: {nearest(kind, OPERATIONS)}"
                raise FieldError(("operation_weights",), hint)
            check_number("operation_weights", weight, f"the weight of {kind}")
        check_whole("devices", self.devices, "devices of the node")
        check_number("slowdown", self.slowdown, "2 is half as fast", at_least=1.0)
        check_number("jitter", self.jitter, "relative standard deviation", below=1.0)
        if self.inner is not None and self.devices == 1:
            raise FieldError(
                ("inner",),
                f"node {self.name!r}: inner has no effect with devices = 1: it is the link "
                "between a node's devices",
            )
        self._check_traces()
        self._check_power()
        self._check_away()
        if self.price is not None:
            check_number("price", self.price, "for each hour")

    def _check_kernels(self) -> None:
        for kind, rate in self.kernel_rates.items():
            if kind not in KERNELS:
                raise FieldError(
                    ("kernel_rates",), f"kernel_rates: {kind!r}: {nearest(kind, KERNELS)}"
                )
            try:
                check_number(kind, rate, "bytes per second", above=0.0)
            except FieldError as error:
                raise FieldError(("kernel_rates",), f"kernel_rates: {error}") from None

    def _check_traces(self) -> None:
        for key in ("speed", "egress_scale", "ingress_scale"):
            trace = getattr(self, key)
            if trace is not None and not trace.always_finishes:
                raise FieldError(
                    (key,),
                    f"node {self.name!r}: {key} stays 0 for ever, so the node would never finish; "
                    "end it above 0 or give it a period",
                )

    def _check_away(self) -> None:
        check_intervals("away", self.away)
        if (0.0, math.inf) in self.away:
            raise FieldError(
                ("away",), f"node {self.name!r} is always away: give from or until, or remove it"
            )

    def _check_power(self) -> None:
        for key in _POWER:
            value = getattr(self, key)
            if value is not None:
                check_number(key, value, "watts")
        idle, busy = self.power_idle, self.power_busy
        if (idle is None) != (busy is None) or (idle is None and self.power_network is not None):
            key = next(k for k in _POWER if getattr(self, k) is not None)
            raise FieldError(
                (key,),
                f"node {self.name!r}: {key} without the others: give power_idle and power_busy "
                "together (power_network is added to them), or no power at all",
            )
        if idle is not None and busy is not None and busy < idle:
            raise FieldError(
                ("power_busy",),
                f"power_busy = {busy!r}: must be power_idle or more, {idle!r} W: it is the whole "
                "draw while computing",
            )

    @property
    def rate(self) -> float:
        """FLOP/s of the whole node at its nominal speed: flops * devices / slowdown."""
        return self.flops * self.devices / self.slowdown

    def passes(self, kind: str) -> float:
        """By how much a byte of this kind of work counts for more than one at `memory_rate`."""
        return self.memory_rate / self.kernel_rates.get(kind, self.memory_rate)


@dataclass(frozen=True, kw_only=True)
class Cluster:
    """A description of machines and of the network between them, for plans and simulations.

    `tw.load_cluster` reads one from a file or a preset. A *node* is a machine, and a *site* is a
    group of nodes that share one link to the other nodes. Rates are in bytes per second.

    A message from `src` to `dst` passes the egress of `src` and the ingress of `dst`. Between two
    sites it also passes the first site's uplink and the second's downlink. If the pair has a link
    with a rate of its own, it passes that too. It arrives `latency(src, dst)` after it has left.

    Args:
        name: the name in reports.
        description: a text of one line or more.
        nodes: the machines, at least one. A worker's rank is its index here.
        sites: the sites. Each must have at least one node.
        default_latency: the one-way latency in seconds, for pairs that aren't in `links`.
        links: the pairs with a latency or a rate of their own, by (source, destination) index.
        message_overhead: the seconds that software adds to each message's latency.
        latency_jitter: the relative standard deviation of a latency, at least 0 and below 1.
        servers: the names of the nodes that run a method's parameter servers, in turn. If it is
            empty, all servers run on the first worker's node.
        measured_links: whether the rates are measured payload rates. If they aren't, plans deduct
            the headers of TCP/IP.

    Example:
        >>> cluster = Cluster(
        ...     name="pair",
        ...     nodes=tuple(
        ...         Node(name=name, flops=1e10, memory_rate=8e9, egress=12.5e6, ingress=12.5e6)
        ...         for name in ("old", "new")
        ...     ),
        ...     default_latency=0.0003,
        ... )
        >>> cluster.uniform()
        (0.0003, 12500000.0)
    """

    name: str
    description: str = ""
    nodes: tuple[Node, ...]
    sites: tuple[Site, ...] = ()
    default_latency: float
    links: Mapping[tuple[int, int], Link] = field(default_factory=dict)
    message_overhead: float = 0.0
    latency_jitter: float = 0.0
    servers: tuple[str, ...] = ()
    measured_links: bool = False

    def __post_init__(self) -> None:
        check_name("name", self.name)
        check_number("default_latency", self.default_latency, "seconds")
        check_number("message_overhead", self.message_overhead, "seconds")
        check_number(
            "latency_jitter", self.latency_jitter, "relative standard deviation", below=1.0
        )
        if not self.nodes:
            raise FieldError(("nodes",), "a cluster needs at least one node")
        self._check_names()
        for src, dst in self.links:
            if src == dst or not (0 <= src < self.size and 0 <= dst < self.size):
                raise FieldError(
                    ("links",),
                    f"link ({src}, {dst}): must join two different nodes, 0 to {self.size - 1}",
                )

    def _check_names(self) -> None:
        sites = [site.name for site in self.sites]
        for i, name in enumerate(sites):
            if name in sites[:i]:
                raise FieldError(("sites", i, "name"), f"site {name!r} is defined twice")
        known, used, seen = set(sites), set(), set()
        for i, node in enumerate(self.nodes):
            if node.name in seen or node.name in known:
                raise FieldError(
                    ("nodes", i, "name"),
                    f"the name {node.name!r} is used twice: nodes and sites need different names",
                )
            if node.site and node.site not in known:
                raise FieldError(
                    ("nodes", i, "site"),
                    f"node {node.name!r} is at an unknown site, {node.site!r}: "
                    + (nearest(node.site, sites) if sites else "the cluster has no sites"),
                )
            seen.add(node.name)
            used.add(node.site)
        for name in self.servers:
            if name not in seen:
                raise FieldError(
                    ("servers",),
                    f"a server on an unknown node, {name!r}: {nearest(name, sorted(seen))}",
                )
        for i, name in enumerate(sites):
            if name not in used:
                raise FieldError(("sites", i, "name"), f"site {name!r} has no node")

    @property
    def size(self) -> int:
        """The number of nodes."""
        return len(self.nodes)

    @cached_property
    def _site_of(self) -> tuple[Site | None, ...]:
        sites = {site.name: site for site in self.sites}
        return tuple(sites.get(node.site) for node in self.nodes)

    def latency(self, src: int, dst: int) -> float:
        """Return the one-way latency in seconds, with `message_overhead`; 0 within a node."""
        if src == dst:
            return 0.0
        link = self.links.get((src, dst))
        own = self.default_latency if link is None else link.latency
        return own + self.message_overhead

    def pair_rate(self, src: int, dst: int) -> float | None:
        """Return the rate of this pair's own link, or None if only shared links limit it."""
        link = self.links.get((src, dst))
        return None if link is None else link.rate

    def rate(self, src: int, dst: int) -> float:
        """Return the bytes per second between two nodes on an idle network, which is the rate of
        the slowest link on the path."""
        uplink, downlink = self.path_sites(src, dst)
        parts = (
            self.nodes[src].egress,
            self.nodes[dst].ingress,
            self.pair_rate(src, dst),
            uplink and uplink.uplink,
            downlink and downlink.downlink,
        )
        return min(part for part in parts if part is not None)

    def rates(self, nodes: Iterable[int]) -> tuple[tuple[float, ...], ...]:
        """Return `rate` for all pairs of these nodes, as [src][dst]; the diagonal is infinite."""
        key = tuple(nodes)
        if key not in self._rates:
            self._rates[key] = tuple(
                tuple(float("inf") if a == b else self.rate(a, b) for b in key) for a in key
            )
        return self._rates[key]

    @cached_property
    def _rates(self) -> dict[tuple[int, ...], tuple[tuple[float, ...], ...]]:
        return {}  # a plan asks for every method

    def server_nodes(self, count: int) -> tuple[int, ...] | None:
        """Return the node of each of `count` servers, or None if all run on the first worker's."""
        if not self.servers:
            return None
        places = {node.name: i for i, node in enumerate(self.nodes)}
        return tuple(places[self.servers[i % len(self.servers)]] for i in range(count))

    def path_sites(self, src: int, dst: int) -> tuple[Site | None, Site | None]:
        """Return the site whose uplink a message passes, and the site whose downlink it passes.

        Both are None within one site. One is None if the node at that end belongs to no site.
        """
        leaves, enters = self._site_of[src], self._site_of[dst]
        return (None, None) if leaves is enters else (leaves, enters)

    def hosts(self, placement: Iterable[int] | None = None) -> tuple[int, ...] | None:
        """Return, for each worker, the lowest rank on its host; None if no workers share a host.

        `placement` gives each worker's node. By default there is one worker on each node.
        """
        nodes = range(self.size) if placement is None else placement
        return number_hosts(
            site.name if (site := self._site_of[node]) and site.host else node for node in nodes
        )

    def fastest(self) -> int:
        """Return the index of the node that computes fastest; the first one if several tie."""
        return max(range(self.size), key=lambda i: self.nodes[i].rate)

    def relative_speeds(self) -> tuple[float, ...]:
        """Return each node's nominal compute speed as a fraction of the fastest node's."""
        top = self.nodes[self.fastest()].rate
        return tuple(node.rate / top for node in self.nodes)

    def uniform(self) -> tuple[float, float] | None:
        """Return the latency and the rate if all pairs of nodes have the same, and otherwise None.

        The latency includes `message_overhead`. The result is also None if a site's link is shared,
        or if a rate or a latency varies with time, because closed formulas don't hold there.
        Compute speeds may differ.
        """
        first = self.nodes[0]
        rate = first.egress
        for node in self.nodes:
            if node.egress != rate or node.ingress != rate:
                return None
            if node.egress_scale is not None or node.ingress_scale is not None:
                return None
        shared = any(site.uplink is not None or site.downlink is not None for site in self.sites)
        if self.latency_jitter or (shared and any(n.site != first.site for n in self.nodes)):
            return None
        latencies = {link.latency for link in self.links.values()}
        if len(self.links) < self.size * (self.size - 1) or not self.links:
            latencies.add(self.default_latency)
        slower = any(link.rate is not None and link.rate < rate for link in self.links.values())
        if slower or len(latencies) > 1:
            return None
        return latencies.pop() + self.message_overhead, rate

    def always_there(self) -> Cluster:
        """Return a copy in which no node is ever `away`, as plans assume."""
        return replace(self, nodes=tuple(replace(node, away=()) for node in self.nodes))

    def select(self, indices: Iterable[int]) -> Cluster:
        """Return the cluster of only these nodes, in the given order, with their links and sites.

        Raises:
            InputError: an index doesn't exist or is repeated, or there is none.
        """
        chosen = list(indices)
        place = {old: new for new, old in enumerate(chosen)}
        if not chosen or len(place) < len(chosen) or not all(0 <= i < self.size for i in chosen):
            raise InputError(
                f"nodes {chosen} cannot be selected: give at least one index, each 0 to "
                f"{self.size - 1} and once"
            )
        nodes = tuple(self.nodes[i] for i in chosen)
        used = [node.site for node in nodes]
        return replace(
            self,
            nodes=nodes,
            sites=tuple(site for site in self.sites if site.name in used),
            servers=tuple(name for name in self.servers if any(n.name == name for n in nodes)),
            links={
                (place[src], place[dst]): link
                for (src, dst), link in self.links.items()
                if src in place and dst in place
            },
        )


def number_hosts(names: Iterable[Hashable]) -> tuple[int, ...] | None:
    """For each rank, the lowest rank with the same host; None if no two ranks share a host.

    >>> number_hosts("abba"), number_hosts("ab")
    ((0, 1, 1, 0), None)
    """
    lowest: dict[Hashable, int] = {}
    hosts = tuple(lowest.setdefault(name, rank) for rank, name in enumerate(names))
    return hosts if len(lowest) < len(hosts) else None


def node_joules(
    node: Node, elapsed: float, busy: float, sent: float, received: float
) -> tuple[float, float]:
    """Joules of a node that states its power: of idling and computing, and of its network."""
    assert node.power_idle is not None
    assert node.power_busy is not None
    network = (node.power_network or 0.0) * max(sent / node.egress, received / node.ingress)
    return node.power_idle * (elapsed - busy) + node.power_busy * busy, network
