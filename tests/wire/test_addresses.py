"""Which address a process listens at: IPv4 and IPv6, by interface, and at chosen ports."""

import socket

import pytest

from thinwire.errors import RendezvousError
from thinwire.testing.processes import run_processes
from thinwire.wire import _address
from thinwire.wire.sockets import connect

AREA = "Machines and networks"


@pytest.fixture
def host(monkeypatch):
    """A machine with both kinds of addresses on eth0, and IPv6 only on wlan0."""
    known = {
        "lo": ["127.0.0.1", "::1"],
        "eth0": ["192.168.1.10", "fd97::10", "fe80::10%eth0"],
        "wlan0": ["fd98::10", "fe80::11%wlan0"],
    }
    monkeypatch.setattr(_address, "_addresses", lambda: known)


@pytest.mark.parametrize(
    ("interface", "master", "address"),
    [
        ("eth0", "192.168.1.1", "192.168.1.10"),
        ("eth0", "fd97::1", "fd97::10"),
        ("wlan0", "fd98::1", "fd98::10"),
        ("wlan0", "192.168.1.1", "fd98::10"),  # it has no other
        ("lo", "::1", "::1"),
    ],
)
def test_an_interface_gives_its_address_of_the_kind_of_the_master(host, interface, master, address):
    assert _address.choose_address(interface, master) == address


@pytest.mark.parametrize("wanted", ["0.0.0.0", "::", "224.0.0.1", "ff02::1"])
@pytest.mark.support(AREA, "`--interface 0.0.0.0`, or another that nobody can dial", "refused")
def test_an_address_that_others_cannot_dial_is_refused(host, wanted):
    with pytest.raises(
        RendezvousError, match="other hosts can't connect to it; here are lo"
    ) as refused:
        _address.choose_address(wanted, "127.0.0.1")
    assert "eth0 (192.168.1.10, fd97::10" in str(refused.value)


def six():
    """Whether this machine has IPv6 at all."""
    try:
        socket.create_server(("::1", 0), family=socket.AF_INET6).close()
    except OSError:
        return False
    return True


def meet(rank, size):
    with connect(meeting_deadline=30.0) as comm:
        return comm.local_address


@pytest.mark.distributed
@pytest.mark.skipif(not six(), reason="needs IPv6")
@pytest.mark.parametrize("interface", ["", "lo", "::1"])
@pytest.mark.support(AREA, "IPv6, also where an interface is chosen by name", "works")
def test_processes_meet_by_ipv6(interface):
    with socket.create_server(("::1", 0), family=socket.AF_INET6) as probe:
        port = probe.getsockname()[1]
    env = {
        "MASTER_ADDR": "::1",
        "MASTER_PORT": str(port),
        "TORCHELASTIC_USE_AGENT_STORE": "False",
        "THINWIRE_INTERFACE": interface,
    }
    assert run_processes(meet, 2, env=env) == ["::1", "::1"]


def reachable():
    """An address of this machine that others can dial; empty without one."""
    known = _address.interface_addresses().values()
    return next((a for a in known if not _address.is_loopback(a) and "%" not in a), "")


@pytest.mark.distributed
@pytest.mark.skipif(not reachable(), reason="needs a network interface")
@pytest.mark.support(AREA, "a first host that knows its own name as 127.0.1.1 (Debian)", "works")
def test_a_first_host_whose_name_is_a_loopback_address_listens_where_others_reach_it():
    own = {"THINWIRE_HOST_ID": "first", "MASTER_ADDR": "127.0.1.1"}
    other = {"THINWIRE_HOST_ID": "second", "THINWIRE_INTERFACE": reachable()}
    assert run_processes(meet, 2, env_of=[own, other]) == [reachable()] * 2


def free_ports(number):
    """As many free ports in a row."""
    for low in range(21_000, 29_000, number):
        listeners = []
        try:
            for port in range(low, low + number):
                listeners.append(socket.create_server(("127.0.0.1", port)))
        except OSError:
            continue
        finally:
            for listener in listeners:
                listener.close()
        return low
    raise AssertionError("no free ports")


@pytest.mark.distributed
@pytest.mark.support(AREA, "a firewall that lets some ports through (`THINWIRE_PORTS`)", "works")
def test_processes_listen_at_the_ports_that_are_named():
    low = free_ports(3)
    assert run_processes(meet, 3, env={"THINWIRE_PORTS": f"{low}-{low + 2}"}) == ["127.0.0.1"] * 3


def test_too_few_ports_are_named(monkeypatch):
    with socket.create_server(("127.0.0.1", 0)) as taken:
        monkeypatch.setenv("THINWIRE_PORTS", str(taken.getsockname()[1]))
        with pytest.raises(RendezvousError, match=r"none of these 1 ports is free at 127\.0\.0\.1"):
            _address.listen("127.0.0.1", 1)


@pytest.mark.parametrize("text", ["many", "5-4", "0-9", "70000"])
def test_a_range_of_ports_that_is_none_is_refused(monkeypatch, text):
    monkeypatch.setenv("THINWIRE_PORTS", text)
    with pytest.raises(RendezvousError, match="a range of ports such as 29600-29631"):
        _address.listen("127.0.0.1", 1)
