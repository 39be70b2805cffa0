"""The machines of a run, for `thinwire launch`: hosts.toml, or the hostfile of MPI."""

from __future__ import annotations

import re
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from thinwire._base.files import parse_toml, read_text
from thinwire.cluster._table import Source, Table, text_of, whole_of
from thinwire.errors import InputError, nearest
from thinwire.wire._address import names_loopback, numeric_address, why_not_for_others

SCHEMA = 1
PORT = 29500
_TOP_KEYS = ("schema", "port", "master", "defaults", "hosts")
_SET_BY_TORCHRUN = ("RANK", "WORLD_SIZE", "LOCAL_RANK", "LOCAL_WORLD_SIZE", "MASTER_ADDR",
                    "MASTER_PORT")  # fmt: skip


@dataclass(frozen=True, kw_only=True)
class Machine:
    """One host.

    Args:
        name: for messages; unique.
        address: that the other hosts reach.
        processes: to start on it, 1 or more.
        interface: name or address; None is the one that leads to the first host.
        python: the interpreter there; None is the launcher's, or else the torchrun on its path.
        workdir: where the script lies there; None is the launcher's folder, or else a login's.
        env: variables of its processes.
        ssh: the target for ssh, such as me@bob; None is the address, or no ssh on this machine.
    """

    name: str
    address: str
    processes: int = 1
    interface: str | None = None
    python: str | None = None
    workdir: str | None = None
    env: Mapping[str, str] = field(default_factory=dict)
    ssh: str | None = None

    @property
    def target(self) -> str:
        """What ssh is told."""
        return self.ssh or self.address


@dataclass(frozen=True, kw_only=True)
class Hosts:
    """All hosts; the first has the meeting point, at `port`."""

    machines: tuple[Machine, ...]
    port: int = PORT


def load_hosts(file: Path) -> Hosts:
    """Read the file: our TOML, or a host a line as MPI and DeepSpeed have it.

    Raises:
        InputError: it cannot be read, or anything in it is wrong, as "file:line: what".
    """
    text = read_text(file)
    if slots := _slots(text):
        machines = tuple(
            Machine(name=name, address=name, processes=count) for name, count in slots.items()
        )
        if problem := _hidden(machines):
            raise InputError(f"{file}: {problem[1]}")
        return Hosts(machines=machines)
    values = parse_toml(text, str(file))
    top = Table(Source(name=str(file), text=text, folder=file.parent), (), values)
    if "nodes" in top.items:
        top.fail("nodes", "this describes a cluster to simulate; hosts to start are [[hosts]]")
    top.only(_TOP_KEYS, "a file of hosts")
    if top.get("schema", whole_of, SCHEMA) != SCHEMA:
        top.fail("schema", f"this version of thinwire reads schema {SCHEMA}")
    return _hosts(top)


def _slots(text: str) -> dict[str, int]:
    """Processes by host of an MPI hostfile, `alice`, `alice:4` or `alice slots=4` a line; empty for
    any other text."""
    slots: dict[str, int] = {}
    for line in text.splitlines():
        words = re.sub(r"\s*=\s*", "=", line.partition("#")[0]).split()
        if not words:
            continue
        name, _, count = words[0].partition(":") if words[0].count(":") == 1 else (words[0], "", "")
        if count.isdecimal() and (int(count) > 1024 or len(words) > 1):  # a port, to be refused
            name, count = words[0], ""
        given = {key: value for key, _, value in (word.partition("=") for word in words[1:])}
        count = given.get("slots", count or "1")
        known = set(given) <= {"slots", "max_slots", "max-slots"}
        if not (known and count.isdecimal() and re.fullmatch(r"[\w:][\w.:@-]*", name)):
            return {}
        # A batch system repeats a host for each of its slots.
        slots[name] = slots.get(name, 0) + int(count)
    return {name: count for name, count in slots.items() if count}


def _hosts(top: Table) -> Hosts:
    defaults = top.table("defaults")
    if defaults is not None:
        defaults.only(tuple(_READERS), "defaults")
    tables = top.tables("hosts")
    if not tables:
        top.fail("hosts", "no hosts: add [[hosts]] with name and address for each")
    machines: list[Machine] = []
    for table in tables:
        table.only(("name", "address", "ssh", *_READERS), "a host")
        machine = _machine(table, defaults)
        for key in ("name", "address"):
            value = getattr(machine, key)
            if value in [getattr(other, key) for other in machines]:
                table.fail(
                    key,
                    f"{key} = {value!r} is listed twice; for several processes on a host write "
                    "processes = 2",
                )
        machines.append(machine)
    machines = _master_first(top, machines)
    if problem := _hidden(machines):
        next(t for t in tables if t.items["name"][0] == problem[0]).fail("address", problem[1])
    return Hosts(machines=tuple(machines), port=top.get("port", _port, PORT))


def _machine(table: Table, defaults: Table | None) -> Machine:
    fields: dict[str, Any] = {}
    for key, read in _READERS.items():
        for source in (defaults, table):
            if source is None or key not in source.items:
                continue
            value = source.get(key, read, None)
            fields[key] = {**fields.get(key, {}), **value} if key == "env" else value
    name = table.need("name", _word, 'a host needs a name: name = "alice"')
    return Machine(
        name=name,
        address=table.get("address", _word, name),
        ssh=table.get("ssh", _word, None),
        **fields,
    )


def _master_first(top: Table, machines: list[Machine]) -> list[Machine]:
    master = top.get("master", text_of, machines[0].name)
    names = [machine.name for machine in machines]
    if master not in names:
        top.fail("master", f"master = {master!r} is not one of the hosts: {nearest(master, names)}")
    first = names.index(master)
    return [machines[first], *machines[:first], *machines[first + 1 :]]


def _hidden(machines: Sequence[Machine]) -> tuple[str, str] | None:
    """A host that the others can't reach, and what to do; None where there is none."""
    for machine in machines:
        if reason := _undialable(machine.address):
            return machine.name, (
                f"other hosts can't dial {machine.address!r}: {reason}. Give a bare name or IP "
                'address, as in address = "192.168.1.10"'
            )
    local = [machine.name for machine in machines if names_loopback(machine.address)]
    if not local or len(local) == len(machines):
        return None
    return local[0], (
        f"host {local[0]!r} has the loopback address, which the other hosts cannot reach: give the "
        'one of its network interface, as in address = "192.168.1.10"'
    )


def _undialable(host: str) -> str:
    """Why a text is no address of one host; empty if it is."""
    if address := numeric_address(host):
        return "" if names_loopback(address) else why_not_for_others(address)
    if "@" in host:
        return 'it has a user in it, which belongs in ssh = "me@bob"'
    if re.fullmatch(r"([^:]*|\[.*\]):\d+", host):
        return "it has a port in it; the run's is port = 29500, and ssh's belongs in ~/.ssh/config"
    is_name = re.fullmatch(r"\w[\w.-]*", host) and not re.fullmatch(r"[\d.]+", host)
    return "" if is_name else "it is not a host name or IP address"


# Readers of single values.


def _word(value: Any) -> str:
    if not re.fullmatch(r"[^\s\-][^\s]*", text_of(value)):
        raise InputError(f"{value!r} must be text without spaces that does not begin with '-'")
    return value


def _some_text(value: Any) -> str:
    if not text_of(value).strip() or "\n" in value:
        raise InputError(f"{value!r} must be one line of text")
    return value


def _processes(value: Any) -> int:
    if not 1 <= whole_of(value) <= 1024:
        raise InputError(f"{value!r} must be 1 to 1024")
    return value


def _port(value: Any) -> int:
    if not 1 <= whole_of(value) <= 65535:
        raise InputError(f"{value!r} must be 1 to 65535")
    return value


def _env(value: Any) -> dict[str, str]:
    if not isinstance(value, dict):
        raise InputError(f'{value!r} must be a table: env = {{ NAME = "value" }}')
    for name, text in value.items():
        if not re.fullmatch(r"[A-Za-z_][A-Za-z0-9_]*", name):
            raise InputError(f"{name!r} is not a valid variable name")
        if name in _SET_BY_TORCHRUN:
            raise InputError(f"{name} has no effect: torchrun sets it")
        if not isinstance(text, str):
            raise InputError(f'{name} = {text!r} must be text: {name} = "{text}"')
    return dict(value)


_READERS: dict[str, Callable[[Any], Any]] = {
    "processes": _processes,
    "interface": _word,
    "python": _some_text,
    "workdir": _some_text,
    "env": _env,
}
