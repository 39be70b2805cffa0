"""Fitting a cluster to a survey, and writing it with a comment on how each value was measured."""

from __future__ import annotations

import re
import statistics
import textwrap
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field

from thinwire._base.passes import KERNELS, step_bytes
from thinwire._base.toml_text import toml_text
from thinwire.cluster import Cluster, Link, Node, Site, cluster_from_toml
from thinwire.cluster._write import cluster_values
from thinwire.errors import ThinwireError
from thinwire.models import LayerTimes, NodeTimes, TimedTensor
from thinwire.planner.machines import ASSUMED_LATENCY
from thinwire.planner.measure.results import Computing, Spread, Survey
from thinwire.planner.measure.sharing import Capacities, Edge, find_capacities
from thinwire.units import format_rate, format_size, format_time

_Key = tuple[str, str, str]
"""Where a note belongs: a kind of table ("" at the top), its name, and the key."""

ASSUMED_RATE = 125e6
_UNSEEN = (
    "other traffic, peaks and failures outside the minutes of the probe",
    "rates with more streams, or with other message sizes",
    "link capacity beyond what the peers could fill",
    "whether both directions share one medium, unless the all-to-all test showed it",
    "fading, roaming and power saving on wireless links",
)
_NO_POWER = "power: add power_idle, power_busy, power_network if you know them"
_NO_CARD = "accelerators: steps were timed on the CPU; --card takes those of `thinwire bench`"
_CARD_NOTES = {
    "flops": "a training step of {model} in the benchmark {card}; other models reach other rates",
    "memory_rate": "the benchmark's best; assumed for thinwire's kernels too",
    "jitter": "between the benchmark's rounds of several steps; single steps vary more",
    "power_idle": "the device's sensors at rest; the rest of the machine isn't in it",
    "power_busy": "the same sensors in that training step",
}
_MIN_JITTER = 0.01
_MAX_JITTER = 0.9
_LATENCY_OWN, _LATENCY_LEAST = 0.25, 50e-6
_BUCKET = 16 << 10
_WIDTH = 100


@dataclass
class Fitted:
    """A cluster and the comments for its file.

    Attributes:
        ranks: of the cluster's nodes, in order.
        notes: comments above single keys; `header` stands above the whole file.
        lines: link capacities, if links were measured.
        left_out: why each other rank is not in the cluster.
    """

    cluster: Cluster
    ranks: list[int]
    notes: dict[_Key, list[str]] = field(default_factory=dict)
    header: list[str] = field(default_factory=list)
    lines: Capacities | None = None
    layers: LayerTimes | None = None
    left_out: dict[int, str] = field(default_factory=dict)


def fit(survey: Survey, name: str = "measured") -> Fitted:
    """The cluster that explains a survey, even a partial one. ThinwireError if it has no node."""
    left_out = _left_out(survey)
    ranks = [facts.rank for facts in survey.ranks if facts.rank not in left_out]
    if not ranks:
        why = "; ".join(f"rank {rank}: {text}" for rank, text in left_out.items())
        raise ThinwireError(f"no machine was measured, so there is no cluster file ({why})")
    return _Fit(survey, ranks).result(name, left_out)


def _left_out(survey: Survey) -> dict[int, str]:
    found = dict(survey.lost)
    for facts in survey.ranks:
        computing = survey.computing.get(facts.rank)
        if facts.rank in found:
            continue
        if computing is None:
            found[facts.rank] = "its speed was not measured"
        elif not (computing.rate and computing.memory.rate):
            found[facts.rank] = computing.problem or "its speed was not measured"
    return found


def _names(survey: Survey, ranks: Sequence[int]) -> dict[int, str]:
    """Host names, with the rank appended where several share one."""
    hosts = {f.rank: re.sub(r"\W", "-", f.hostname) or "host" for f in survey.ranks}
    every = list(hosts.values())
    return {r: hosts[r] if every.count(hosts[r]) == 1 else f"{hosts[r]}.{r}" for r in ranks}


def _digits(value: float) -> float:
    """Round to four significant digits."""
    return float(f"{value:.4g}")


def _bits(rate: float) -> float:
    """Round bytes per second to four significant digits in bits per second."""
    return _digits(rate * 8) / 8


class _Fit:
    """Puts nodes, links and notes together."""

    def __init__(self, survey: Survey, ranks: list[int]):
        self._survey, self._ranks, self._names = survey, ranks, _names(survey, ranks)
        self._wires = [w for w in survey.wires if {w.low, w.high} <= {*ranks} and w.trip.count]
        self._facts = {facts.rank: facts for facts in survey.ranks}
        self.notes: dict[_Key, list[str]] = {}
        self.lines = self._lines()

    def _lines(self) -> Capacities | None:
        alone = {
            pair: flow.rate.median
            for w in self._wires
            for pair, flow in (((w.high, w.low), w.up), ((w.low, w.high), w.down))
            if flow.rate.median
        }
        ends = [{pair[end] for pair in alone} for end in (0, 1)]
        wired = [rank for rank in self._ranks if all(rank in end for end in ends)]
        alone = {p: rate for p, rate in alone.items() if all(r in wired for r in p)}
        if not alone:
            return None
        crowd = self._survey.crowd
        together = {
            (sender, receiver): rate
            for receiver, got in (crowd.received if crowd else {}).items()
            for sender, rate in got.items()
            if rate and (sender, receiver) in alone
        }
        hosts = {f.rank: f.host for f in self._survey.ranks if f.rank in wired}
        latencies = {(w.low, w.high): w.trip.median / 2 for w in self._wires}
        return find_capacities(alone, together, latencies, hosts)

    def result(self, name: str, left_out: dict[int, str]) -> Fitted:
        sites, site_of = self._sites()
        latency = self._latency()
        cluster = Cluster(
            name=name,
            nodes=tuple(self._node(rank, site_of.get(rank, "")) for rank in self._ranks),
            sites=sites,
            default_latency=latency,
            links=self._links(latency),
            message_overhead=self._overhead(),
            measured_links=self.lines is not None,
        )
        header = _header(self._survey, left_out, self.lines)
        layers = _layers(self._survey, self._ranks, self._names)
        return Fitted(cluster, self._ranks, self.notes, header, self.lines, layers, left_out)

    # The network.

    def _latency(self) -> float:
        trips = [w.trip for w in self._wires]
        key = ("", "", "latency")
        if not trips:
            self.notes[key] = ["not measured: assumed"]
            return ASSUMED_LATENCY
        median = statistics.median(trip.median for trip in trips)
        low, high = min(t.low for t in trips), max(t.high for t in trips)
        self.notes[key] = [
            f"half a round trip of 8 bytes over TCP, median of {len(trips)} pairs with "
            f"{sum(t.count for t in trips)} round trips;",
            f"quartiles from {format_time(low / 2)} to {format_time(high / 2)}",
        ]
        return _digits(median / 2)

    def _overhead(self) -> float:
        extra = [
            max(0.0, w.packets.median - w.trip.median) / 2 for w in self._wires if w.packets.count
        ]
        if not extra:
            return 0.0
        self.notes["", "", "message_overhead"] = [
            "the extra one-way time of a small packet through thinwire's transport, "
            "median of the pairs;",
            f"from {format_time(min(extra))} to {format_time(max(extra))}",
        ]
        return _digits(statistics.median(extra))

    def _sites(self) -> tuple[tuple[Site, ...], dict[int, str]]:
        lines = self.lines
        if lines is None:
            return (), {}
        host_of = {facts.rank: facts.host for facts in self._survey.ranks}
        hosts = [len(group) > 1 and len({host_of[r] for r in group}) == 1 for group in lines.groups]
        if not (lines.uplink or lines.downlink or any(hosts)):
            return (), {}
        sites, site_of = [], {}
        for g, group in enumerate(lines.groups):
            name = f"site {g}"
            found: dict[str, float] = {}
            for key, line in (("uplink", lines.uplink), ("downlink", lines.downlink)):
                if g in line:
                    found[key] = _bits(line[g])
                    self.notes["sites", name, key] = ["total rate in the all-to-all test"]
            sites.append(Site(name=name, host=hosts[g], **found))
            self.notes["sites", name, "name"] = [f"a site because {lines.why_groups}"]
            site_of |= dict.fromkeys(group, name)
        return tuple(sites), site_of

    def _links(self, default: float) -> dict[Edge, Link]:
        place = {rank: i for i, rank in enumerate(self._ranks)}
        own = self.lines.own if self.lines else {}
        links: dict[Edge, Link] = {}
        for wire in self._wires:
            latency = wire.trip.median / 2
            other = abs(latency - default) > max(_LATENCY_OWN * default, _LATENCY_LEAST)
            latency = _digits(latency) if other else default
            for pair in ((wire.low, wire.high), (wire.high, wire.low)):
                rate = _bits(own[pair]) if pair in own else None
                if other or rate is not None:
                    links[place[pair[0]], place[pair[1]]] = Link(rate=rate, latency=latency)
        if links:
            self.notes["links", "", ""] = [
                "pairs whose latency differs from the default by more than a quarter and 50 us, or",
                "whose stream alone stayed below 90 % of what its two ends (and sites) allow",
            ]
        return links

    # A machine.

    def _node(self, rank: int, site: str) -> Node:
        computing = self._survey.computing[rank]
        egress, ingress = self._link_rates(rank)
        jitter = min(_MAX_JITTER, _digits(computing.total.relative))
        kernels = self._kernels(rank, computing)
        self._computing_notes(rank, computing)
        idle, busy = map(_digits, computing.power) if computing.power else (None, None)
        return Node(
            name=self._names[rank],
            flops=_digits(computing.rate),
            memory_rate=_digits(computing.memory.rate),
            kernel_rates=kernels,
            operation_weights={
                kind: _digits(seconds * computing.rate)
                for kind, seconds in computing.operations.items()
            },
            egress=egress,
            ingress=ingress,
            jitter=jitter if jitter >= _MIN_JITTER else 0.0,
            site=site,
            power_idle=idle,
            power_busy=busy,
            memory=None if computing.card else self._memory(rank),  # a card doesn't state it
        )

    def _memory(self, rank: int) -> float | None:
        facts = self._facts[rank]
        count = sum(other.host == facts.host for other in self._facts.values())
        self._note(rank, "memory", f"main memory, divided by the ranks on this host ({count})")
        return _digits(facts.memory_total / count) or None

    def _note(self, rank: int, key: str, *text: str) -> None:
        self.notes["nodes", self._names[rank], key] = list(text)

    def _computing_notes(self, rank: int, computing: Computing) -> None:
        facts = self._facts[rank]
        total = computing.total
        self._note(
            rank, "name",
            f"rank {rank}: {facts.hostname}, {facts.interface.address or 'no address'}, "
            f"{facts.cores} cores, load before {facts.load:.1f}",
        )  # fmt: skip
        if computing.card:
            for key, text in _CARD_NOTES.items():
                self._note(rank, key, text.format(model=computing.model, card=computing.card))
            return
        self._note(
            rank, "flops",
            f"{computing.model}, batch {computing.batch}, {computing.threads} thread"
            f"{'s' if computing.threads != 1 else ''}: forward and backward "
            f"{format_time(total.median)} (quartiles {_range(total)}, {total.count} steps);",
            f"forward {format_time(computing.forward.median)}, backward "
            f"{format_time(computing.backward.median)}, optimizer "
            f"{format_time(computing.update.median)}; {_drift(computing)}; other models reach "
            "other rates",
        )  # fmt: skip
        self._note(
            rank, "memory_rate",
            f"adding vectors of 64 MB: spread {computing.memory.seconds.relative:.0%}, "
            f"{computing.memory.seconds.count} times",
        )  # fmt: skip
        self._note(
            rank, "operation_weights",
            "for simulated scripts: single float32 layers, timed and given in units of flops;",
            "remove this line if you set flops to another device's",
        )  # fmt: skip
        self._note(
            rank, "jitter", "from the quartiles of the steps above, assuming a normal distribution"
        )

    def _kernels(self, rank: int, computing: Computing) -> dict[str, float]:
        rates = {kind: _digits(k.rate) for kind, k in computing.kernels.items() if k.rate}
        spreads = {kind: k.seconds.relative for kind, k in computing.kernels.items() if k.rate}
        if computing.update.median:
            rates["step"] = _digits(step_bytes(computing.num_params) / computing.update.median)
            spreads["step"] = computing.update.relative
        listed = ", ".join(f"{kind} {spread:.0%}" for kind, spread in spreads.items())
        text = [
            f"thinwire's kernels on vectors of its size ({computing.num_params:,}), against "
            "the bytes that the cost model counts;",
            f"spread: {listed}",
        ]
        missing = [kind for kind in KERNELS if kind not in rates]
        if missing:
            text.append(f"not measured: {', '.join(missing)}; memory_rate is assumed for them")
        self._note(rank, "kernel_rates", *text)
        return rates

    def _link_rates(self, rank: int) -> tuple[float, float]:
        """A node's egress and ingress."""
        lines = self.lines
        if lines is None or rank not in lines.egress:
            return self._assumed_rates(rank)
        wires = [w for w in self._wires if rank in (w.low, w.high)]
        for key, rates, out in (("egress", lines.egress, True), ("ingress", lines.ingress, False)):
            flows = [w.up if (rank == w.high) == out else w.down for w in wires]
            listed = [f.rate for f in flows if f.rate.count]
            low, high = min(s.low for s in listed), max(s.high for s in listed)
            together = self._together(rank, out)
            text = [
                f"TCP payload of single streams: quartiles from {format_rate(low)} to "
                f"{format_rate(high)}, {len(listed)} peer{'s' if len(listed) > 1 else ''}"
                + (f"; all-to-all {format_rate(together)}" if together else "")
            ]
            if lines.under_load and rates[rank] < 0.97 * max(s.median for s in listed):
                text.append(
                    "the lower all-to-all rate is used: something is "
                    "shared (switch, processor, medium)"
                )
            if lines.in_use < 1:
                text.append(f"scaled to {lines.in_use:.1%}, as reached with two-way traffic")
            heads = [f.head for f in flows if f.head > _BUCKET]
            if heads:
                text.append(
                    f"after a pause the first {format_size(statistics.median(heads))} go faster "
                    "(a bucket or buffer on the way): not in the model, short messages are quicker"
                )
            self._note(rank, key, *text)
        return _bits(lines.egress[rank]), _bits(lines.ingress[rank])

    def _assumed_rates(self, rank: int) -> tuple[float, float]:
        facts = self._facts[rank]
        stated = facts.interface.speed
        what = f"{facts.interface.name}'s stated speed" if stated else "assumed"
        for key in ("egress", "ingress"):
            self._note(rank, key, f"not measured: {what}")
        rate = stated or ASSUMED_RATE
        return rate, rate

    def _together(self, rank: int, out: bool) -> float:
        crowd = self._survey.crowd
        if crowd is None:
            return 0.0
        if not out:
            return sum(crowd.received.get(rank, {}).values())
        return sum(got.get(rank, 0.0) for got in crowd.received.values())


def _drift(computing: Computing) -> str:
    if computing.drift is None:
        return "too few steps to see a drift"
    return f"drift over the measurement {computing.drift:+.0%}"


def _range(spread: Spread) -> str:
    return f"{format_time(spread.low)} to {format_time(spread.high)}"


def _header(survey: Survey, left_out: Mapping[int, str], lines: Capacities | None) -> list[str]:
    facts = survey.ranks[0]
    versions = ", ".join(f"{name} {facts.versions[name]}" for name in ("thinwire", "torch"))
    found = [f"Measured by thinwire probe, {survey.began}, {versions}."]
    found += [f"{kind.upper()}: {text}" for kind, text in cautions(survey, left_out)]
    if any(wire.at_once for wire in survey.wires):
        found.append("Several pairs were measured at once, and may have shared links.")
    if lines is not None and lines.passed:
        found.append(f"All-to-all traffic reached {lines.passed:.0%} of the expected rate.")
    machines = survey.computing.values()
    unseen = [*_UNSEEN] if all(each.power for each in machines) else [*_UNSEEN, _NO_POWER]
    unseen += [] if all(each.card for each in machines) else [_NO_CARD]
    return [*found, "What could not be seen:", *(f"- {text}" for text in unseen)]


def cautions(survey: Survey, left_out: Mapping[int, str]) -> Iterator[tuple[str, str]]:
    """Kind and text of all that makes the result less reliable."""
    if not survey.finished:
        yield "not complete", "the probe was interrupted. Assumed values are marked."
    missing = [f"rank {rank}: {why}" for rank, why in sorted(left_out.items())]
    yield from (("left out", text) for text in missing)
    if busy := [f for f in survey.ranks if f.load > f.cores / 2 + 1]:
        listed = ", ".join(f"rank {f.rank} had {f.load:.1f} on {f.cores} cores" for f in busy)
        advice = "That slows links and multi-threaded steps; measure again on idle machines."
        yield "busy", f"load average before the probe: {listed}. {advice}"
    yield from (("problem", text) for text in survey.problems if text not in missing)


def _layers(survey: Survey, ranks: Sequence[int], names: Mapping[int, str]) -> LayerTimes | None:
    measured = [(rank, survey.computing[rank]) for rank in ranks if survey.computing[rank].names]
    if not measured:
        return None
    first = measured[0][1]
    return LayerTimes(
        model=first.model,
        batch=first.batch,
        source=f"thinwire probe, {survey.began}: forward pre-hooks and gradient hooks, CPU",
        tensors=tuple(map(TimedTensor, first.names, first.sizes)),
        nodes=tuple(
            NodeTimes(
                name=names[rank],
                forward=c.forward.median,
                backward=c.backward.median,
                step=c.update.median,
                needed=tuple(c.needed),
                ready=tuple(c.ready),
                count=c.total.count,
                spread=c.total.relative,
                disturbed=c.disturbed,
            )
            for rank, c in measured
            if c.names == first.names
        ),
    )


def commented(fitted: Fitted) -> str:
    """The cluster as TOML, with a comment above every measured value."""
    values = cluster_values(fitted.cluster)
    notes: dict[tuple[str | int, ...], Sequence[str]] = {(): fitted.header}
    for (table, name, key), texts in fitted.notes.items():
        if table == "links":
            notes["rates",] = notes["links", 0] = texts  # the file has one of the two
        elif table:
            names = [entry["name"] for entry in values[table] or ()]
            notes |= {(table, i, key): texts for i, each in enumerate(names) if each == name}
        else:
            notes[key,] = texts
    text = toml_text(values, {path: _wrapped(texts) for path, texts in notes.items()})
    assert cluster_from_toml(text) == fitted.cluster
    return text


def _wrapped(texts: Sequence[str]) -> list[str]:
    lines = []
    for text in texts:
        indent = "  " if text.startswith("- ") else ""
        lines += textwrap.wrap(text, _WIDTH - 2, subsequent_indent=indent, break_long_words=False)
    return lines
