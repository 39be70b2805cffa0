"""The doctor's checks. Each finding has a topic, what is wrong, why it matters, and what to do."""

from __future__ import annotations

import statistics
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from functools import partial

from msgspec.structs import replace

from thinwire.planner.measure.results import Examination, Facts, Finding, Level, Pair, StepTime
from thinwire.units import format_rate, format_size, format_time
from thinwire.wire._address import HOW_TO_CHOOSE, PORTS, is_loopback

_MAX_CLOCK_OFFSET = 0.1
_MAX_LISTED = 8
_COPIES = 6  # parameters, gradients, flat copies, momentum and a codec's residual, with some room
_FLOAT = 4
_SMALL_SHARED = 64 << 20


def find_all(examination: Examination) -> list[Finding]:
    """All findings, most severe first. What several machines have in common is listed once."""
    groups: dict[str, list[Facts]] = {}
    for facts in examination.ranks:
        groups.setdefault(facts.host, []).append(facts)
    hosts = [_Host(ranks, alone=examination.size == 1) for ranks in groups.values()]
    places: dict[Finding, tuple[str, ...]] = {}
    for finding in _run_checks(examination, hosts):
        common = replace(finding, where=())
        places[common] = places.get(common, ()) + finding.where
    merged = [replace(common, where=where) for common, where in places.items()]
    return sorted(merged, key=lambda finding: ("fix", "look", "note").index(finding.level))


def _run_checks(examination: Examination, hosts: list[_Host]) -> Iterator[Finding]:
    for check in (_absent, _versions, _pairs, _frameworks, _slow_links, _slow_ranks):
        yield from check(examination)
    if len(hosts) > 1:
        yield from _clocks(examination, hosts)
        for across_hosts in (_loopback, _masters, _own_names, _backends, _thread_counts, _ports):
            yield from across_hosts(hosts)
    for host in hosts:
        memory = _memory(host, examination.steps)
        for finding in (*_interface(host), *_names(host), *_threads(host), *memory, *_meters(host)):
            yield replace(finding, where=(host.label,))
        yield from _models(host, examination.steps)
        if host.alone and host.facts.port_problem:
            yield _look(
                "ports",
                f"{host.facts.port_problem}: it is torchrun's default",
                why="torchrun cannot start its rendezvous there",
                todo="give torchrun another: --master-port 29501, or --standalone on one machine",
            )
    if examination.size == 1:
        yield _note(
            "pairs",
            "links were not measured: this is one process",
            todo="thinwire doctor --processes 2 here; on several hosts start it by torchrun on "
            "each, or thinwire launch --ssh hosts.toml -m thinwire doctor",
        )


def _finding(
    level: Level, topic: str, what: str, why: str = "", todo: str = "", where: str = ""
) -> Finding:
    places = (where,) if where else ()
    return Finding(level=level, topic=topic, what=what, why=why, todo=todo, where=places)


_fix, _look, _note = partial(_finding, "fix"), partial(_finding, "look"), partial(_finding, "note")


@dataclass(frozen=True)
class _Host:
    """A machine and the ranks on it."""

    ranks: Sequence[Facts]
    alone: bool

    @property
    def facts(self) -> Facts:
        return self.ranks[0]

    @property
    def cores(self) -> int:
        """The physical cores of all its ranks together."""
        if all(facts.own_cores for facts in self.ranks):
            return sum(facts.cores for facts in self.ranks)
        return self.facts.cores

    @property
    def label(self) -> str:
        if self.alone:
            return "this machine"
        listed = ", ".join(str(facts.rank) for facts in self.ranks)
        return f"{self.facts.hostname} (rank{'s' if len(self.ranks) > 1 else ''} {listed})"


# Between ranks.


def _where(facts: Facts) -> str:
    return f"rank {facts.rank} ({facts.hostname})"


def _absent(examination: Examination) -> Iterator[Finding]:
    if not examination.absent:
        return
    listed = ", ".join(map(str, examination.absent))
    yield _fix(
        "absent",
        f"of {examination.size} ranks these never joined: {listed}",
        why="a run waits for all of them, and fails",
        todo="look at the output of those processes: are they started, with this MASTER_ADDR, "
        "MASTER_PORT and world size, and is that port open?",
    )


def _versions(examination: Examination) -> Iterator[Finding]:
    first, *rest = examination.ranks
    for facts in rest:
        if facts.size != first.size:
            yield _fix(
                "world size",
                f"{_where(first)} expects {first.size} ranks, {_where(facts)} {facts.size}",
                why="they wait for different groups",
                todo="use the same --nnodes and --nproc-per-node on every host",
            )
    for key in (*first.versions, "byte order"):
        found: dict[str, list[Facts]] = {}
        for facts in examination.ranks:
            value = facts.byte_order if key == "byte order" else facts.versions.get(key, "none")
            found.setdefault(value, []).append(facts)
        if len(found) > 1:
            yield _differing(key, found)


def _differing(key: str, found: dict[str, list[Facts]]) -> Finding:
    listed = "; ".join(f"{value} on {_list_ranks(ranks)}" for value, ranks in found.items())
    usual = max(found, key=lambda value: len(found[value]))
    why = {
        "thinwire": "a run refuses to start",
        "torch": "the replicas compute different results",
        "byte order": "a run refuses to start",
    }
    if len(dict.fromkeys(value.partition("+")[0] for value in found)) == 1:
        why = {}  # builds of one version, for CPU and for GPU
    todo = f"pip install {key}=={usual} there" if key in ("thinwire", "numpy") else ""
    if key == "torch" and why:  # pip's own choice for Windows can't use a card
        release = usual.partition("+")[0]
        todo = f"install torch {release} there, in the build for its GPU: see pytorch.org"
    return _finding(
        "fix" if key in why else "look",
        "versions",
        f"{key} differs: {listed}",
        why=why.get(key, "what works on one may fail on another"),
        todo=todo,
    )


def _list_ranks(ranks: list[Facts]) -> str:
    names = ", ".join(_where(facts) for facts in ranks[:_MAX_LISTED])
    more = len(ranks) - _MAX_LISTED
    return f"{names} and {more} more" if more > 0 else names


def _loopback(hosts: list[_Host]) -> Iterator[Finding]:
    for host in hosts:
        address = host.facts.interface.address
        if address and is_loopback(address):
            yield _fix(
                "interface",
                f"{host.label} would listen on the loopback address {address}, but the run "
                f"spans {len(hosts)} hosts",
                why="other hosts cannot reach it",
                todo=f"{HOW_TO_CHOOSE}; it has {', '.join(host.facts.interface.others) or 'none'}",
            )


def _masters(hosts: list[_Host]) -> Iterator[Finding]:
    # On the first host, the loopback does lead to the master.
    for facts in (facts for host in hosts[1:] for facts in host.ranks):
        master = facts.master_name
        if master and master.addresses and is_loopback(master.addresses[0]):
            yield _fix(
                "names",
                f"MASTER_ADDR {master.name!r} is {master.addresses[0]} there, its own loopback",
                why="each host would look for rank 0 on itself",
                todo="give --master-addr the address of the first host's network interface",
                where=_where(facts),
            )


def _own_names(hosts: list[_Host]) -> Iterator[Finding]:
    """Debian writes 127.0.1.1 beside a host's own name: gloo then listens there."""
    for host in hosts:
        own, interface = host.facts.own_name, host.facts.interface
        if own.addresses and all(map(is_loopback, own.addresses)) and interface.name:
            yield _note(
                "names",
                f"its own name {own.name!r} is {own.addresses[0]}",
                why=f"torch's gloo would listen there; thinwire makes it take {interface.name}",
                todo="import thinwire at the top of the script; a script without thinwire needs "
                f"GLOO_SOCKET_IFNAME={interface.name}",
                where=host.label,
            )


def _backends(hosts: list[_Host]) -> Iterator[Finding]:
    without = [host.label for host in hosts if not host.facts.gpus]
    if 0 < len(without) < len(hosts):
        yield _note(
            "backends",
            f"some hosts have a GPU, but not {', '.join(without)}",
            why="a framework would start NCCL on some and gloo on others; thinwire makes all take "
            "gloo",
            todo="import thinwire at the top of the script",
        )


def _frameworks(examination: Examination) -> Iterator[Finding]:
    for problem in examination.blocked:
        if "cannot reach" in problem:
            yield _note(
                "frameworks",
                problem,
                why="gloo and NCCL need all TCP ports open both ways, so torch.distributed "
                "will run on thinwire's own connections",
                todo="import thinwire at the top of the script",
            )
        else:
            yield _look(
                "frameworks",
                problem,
                why="a script with a Trainer, Accelerate, Lightning or DDP may not start; a loop "
                "with tw.distribute is not affected",
                todo="correct or unset the variable",
            )


def _pairs(examination: Examination) -> Iterator[Finding]:
    for pair in examination.pairs:
        if pair.problem:
            yield _fix(
                "pairs",
                pair.problem,
                why="every rank of a run connects to every other, and gradients pass between them",
                todo="open the listening ports (see below) between these hosts",
            )


def _slow_links(examination: Examination) -> Iterator[Finding]:
    facts = {f.rank: f for f in examination.ranks}
    good = [p for p in _across_hosts(examination) if not p.problem]
    typical = statistics.median(min(p.up, p.down) for p in good) if good else 0.0
    for pair in good:
        slow, ends = min(pair.up, pair.down), [facts[pair.low], facts[pair.high]]
        name = " and ".join(_where(end) for end in ends)
        stated = min((e.interface.speed for e in ends), default=0.0)
        if max(pair.up, pair.down) > 2 * slow:
            yield _look(
                "links",
                f"{name}: {format_rate(pair.up)} up to the lower rank, "
                f"{format_rate(pair.down)} down from it",
                why="the slower direction sets the pace of most methods",
                todo="check for an asymmetric link, a duplex mismatch, or other traffic",
            )
        if slow < typical / 2:
            yield _look(
                "links",
                f"{name}: {format_rate(slow)}, where the median pair has {format_rate(typical)}",
                why="a ring is as fast as its slowest link",
                todo="check cable and port, or describe the link in the cluster file: "
                "thinwire compare then says which method suits",
            )
        elif 0 < slow < stated / 2 and not examination.at_once:
            yield _look(
                "links",
                f"{name}: {format_rate(slow)}, though both interfaces state "
                f"{format_rate(stated)} or more",
                why="something between them is slower, or busy",
                todo="check cables, the switch, and what else uses it",
            )


def _across_hosts(examination: Examination) -> list[Pair]:
    hosts = {facts.rank: facts.host for facts in examination.ranks}
    return [pair for pair in examination.pairs if hosts[pair.low] != hosts[pair.high]]


def _clocks(examination: Examination, hosts: list[_Host]) -> Iterator[Finding]:
    firsts = {host.facts.rank: host for host in hosts}
    for pair in examination.pairs:
        host = firsts.get(pair.high)
        if pair.low or host is None or not pair.round_trip:
            continue
        offset, margin = -pair.clock_offset, pair.round_trip / 2
        if abs(offset) - margin > _MAX_CLOCK_OFFSET:
            yield _look(
                "clocks",
                f"its clock is {format_time(abs(offset))} "
                f"{'ahead of' if offset > 0 else 'behind'} that of rank 0",
                why="training is not affected, but timestamps in logs disagree",
                todo="synchronize it: timedatectl set-ntp true, or chrony",
                where=host.label,
            )


def _slow_ranks(examination: Examination) -> Iterator[Finding]:
    timed = {r: s for r, s in examination.steps.items() if s.median}
    if len(timed) < 2:
        return
    names = {f.rank: _where(f) for f in examination.ranks}
    typical = statistics.median(s.median for s in timed.values())
    for rank, step in timed.items():
        if step.median > 1.5 * typical:
            yield _look(
                "step time",
                f"a step takes {format_time(step.median)}, "
                f"{step.median / typical:.1f} times the median rank's",
                why="synchronous methods wait for it at every step",
                todo=f"describe it with slowdown = {step.median / typical:.1f} and ask thinwire "
                "compare; or free it of other work, or leave it out",
                where=names[rank],
            )
    yield from _share_of_wire(examination, typical)


def _share_of_wire(examination: Examination, compute: float) -> Iterator[Finding]:
    """The time of a dense all-reduce, against that of a step."""
    rates = [min(p.up, p.down) for p in _across_hosts(examination) if p.up and p.down]
    num_params = max(step.num_params for step in examination.steps.values())
    if not (rates and num_params):
        return
    count = len(examination.ranks)
    sent = 2 * (count - 1) / count * num_params * _FLOAT
    wire = sent / min(rates)
    yield _note(
        "wire",
        f"a ring all-reduce of {num_params:,} parameters sends {format_size(sent)} per step and "
        f"rank: {format_time(wire)} on the slowest link, beside {format_time(compute)} of "
        "computing",
        why="the network is the bottleneck: a method that sends less may pay"
        if wire > compute
        else "the network is not the bottleneck",
        todo="thinwire plan or thinwire compare says which" if wire > compute else "",
    )


def _thread_counts(hosts: list[_Host]) -> Iterator[Finding]:
    shares = {host.label: max(1, host.cores // len(host.ranks)) for host in hosts}
    if len(dict.fromkeys(shares.values())) > 1:
        listed = ", ".join(f"{count} on {name}" for name, count in shares.items())
        yield _look(
            "threads",
            f"thinwire run would use different numbers of threads: {listed}",
            why="it refuses that: sums would round differently, and replicas would drift apart",
            todo=f"--set train.threads={min(shares.values())}, the same on all",
        )


def _ports(hosts: list[_Host]) -> Iterator[Finding]:
    ranges = list(dict.fromkeys(host.facts.ports for host in hosts if host.facts.ports))
    if ranges:
        yield _note(
            "ports",
            f"each rank listens at one of the TCP ports {' or '.join(ranges)}",
            why="a firewall between the hosts must let these and MASTER_PORT pass",
            todo=f"{PORTS}=29600-29631 on every host chooses others",
        )


# Each machine by itself.


def _interface(host: _Host) -> Iterator[Finding]:
    found = host.facts.interface
    others = f"; also here: {', '.join(found.others)}" if found.others else ""
    if not found.address:
        yield _finding(
            "note" if host.alone and found.problem.startswith("no network route") else "fix",
            "interface",
            f"{found.problem}{others}",
            why="a rank must listen at an address that the others can reach",
            todo="name one by --interface or THINWIRE_INTERFACE" if found.others else "",
        )
    elif found.kind in ("virtual", "radio"):
        yield _finding(
            "look" if found.kind == "virtual" else "note",
            "interface",
            f"the traffic would go over {found.name} ({found.address}), "
            f"{'a virtual interface' if found.kind == 'virtual' else 'a wireless link'}{others}",
            why="a tunnel or bridge may be slow, or lead nowhere"
            if found.kind == "virtual"
            else "its rate varies with place and time",
            todo="to use a wired interface, name it: --interface eth0 or THINWIRE_INTERFACE=eth0",
        )


def _names(host: _Host) -> Iterator[Finding]:
    own = host.facts.own_name
    if own.problem:
        yield _finding(
            "note" if host.alone else "look",
            "names",
            f"its own name {own.name!r} does not resolve ({own.problem})",
            why="thinwire doesn't need it, but torchrun's c10d rendezvous does, and so does "
            "gloo in a script without thinwire",
            todo=f"add a line to its /etc/hosts: {host.facts.interface.address or 'ADDRESS'} "
            f"{own.name}",
        )


def _threads(host: _Host) -> Iterator[Finding]:
    facts, count, cores = host.facts, len(host.ranks), host.cores
    total = sum(rank.threads for rank in host.ranks)
    share = max(1, cores // count)
    each = f"{count} process{'es' if count > 1 else ''}, {total} threads, {cores} cores"
    if total > max(cores, facts.processors):
        yield _look(
            "threads",
            f"more threads than cores ({each})",
            why="threads then wait for each other, and a step can take several times as long",
            todo=f"OMP_NUM_THREADS={share} before the start"
            + (", or fewer processes" if count > cores else ""),
        )
    elif 2 * total <= cores and not facts.gpus:
        yield _look(
            "threads",
            f"half of the cores or more stay idle ({each})",
            why="torchrun sets OMP_NUM_THREADS=1 by default; a script keeps that "
            "(thinwire run does not)",
            todo=f"OMP_NUM_THREADS={share} before the start",
        )
    if facts.load > cores / 2 + 1:
        yield _look(
            "load",
            f"busy already, with a load average of {facts.load:.1f} on {cores} cores",
            why="that slows these measurements and any run",
            todo="see with top what runs; measure again when it is idle",
        )


def _memory(host: _Host, steps: dict[int, StepTime]) -> Iterator[Finding]:
    facts = host.facts
    found = [steps[r.rank].num_params for r in host.ranks if r.rank in steps]
    needed = sum(found) * _FLOAT * _COPIES
    if facts.memory_available and needed > facts.memory_available:
        yield _fix(
            "memory",
            f"{format_size(facts.memory_available)} free of "
            f"{format_size(facts.memory_total)}, and {len(found)} replicas of "
            f"{max(found):,} parameters with gradients and optimizer state need about "
            f"{format_size(needed)}",
            why="the system kills a process that runs out",
            todo="fewer processes on it, or a smaller model",
        )
    if 0 < facts.shared_memory <= _SMALL_SHARED:
        yield _look(
            "memory",
            f"/dev/shm has {format_size(facts.shared_memory)}",
            why="a DataLoader with workers passes batches through it and dies with a bus error",
            todo="start the container with --shm-size 1g, or use num_workers=0",
        )


def _meters(host: _Host) -> Iterator[Finding]:
    for meter in host.facts.meters:
        bytes_ = meter.name.startswith("bytes")
        if meter.readable or (bytes_ and host.facts.interface.kind == "loopback"):
            continue
        yield _finding(
            "look" if bytes_ else "note",
            "meters",
            f"{meter.name} cannot be read: {meter.detail}",
            why="thinwire's byte counts can't be checked against the interface's"
            if bytes_
            else "reports will lack this energy",
            todo=meter.todo,
        )


def _models(host: _Host, steps: dict[int, StepTime]) -> Iterator[Finding]:
    for facts in host.ranks:
        step = steps.get(facts.rank)
        where = host.label if host.alone else _where(facts)
        if step is None:
            yield _fix(
                "step time",
                "reported no step time",
                why="it joined, and then exited or hung",
                todo="see its own output",
                where=where,
            )
        elif step.problem:
            yield _fix(
                "step time",
                f"no training step of {step.what}: {step.problem}",
                why="a run would fail there in the same way",
                todo="fix that, and run the doctor again",
                where=where,
            )
        elif step.slowest > 2 * step.median and step.count > 2:
            yield _note(
                "step time",
                f"steps vary, {format_time(step.fastest)} to {format_time(step.slowest)}",
                why="synchronous methods wait for the slowest step",
                where=where,
            )
