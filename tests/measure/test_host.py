"""Facts read from the machine's own files."""

import threading
from pathlib import Path

import pytest

from thinwire.planner.measure import host
from thinwire.planner.measure.results import (
    Lookup,
    MeterState,
)
from thinwire.wire.rendezvous import Place


def test_what_hangs_is_given_up():
    release = threading.Event()
    assert host.with_timeout(lambda: 3, 60.0) == 3
    with pytest.raises(ZeroDivisionError):
        host.with_timeout(lambda: 1 // 0, 60.0)
    with pytest.raises(TimeoutError, match=r"within 0\.01 s"):
        host.with_timeout(release.wait, 0.01)
    assert host.stuck()
    release.set()


def put(root: Path, name: str, text: str) -> None:
    file = root / name
    file.parent.mkdir(parents=True, exist_ok=True)
    file.write_text(text)


def test_meters_are_read_where_they_are_and_explained_where_not(tmp_path):
    rapl, _, counters = host.meter_states("eth7", tmp_path)
    assert not rapl.readable
    assert "none" in rapl.detail
    assert not counters.readable
    put(tmp_path, "sys/class/powercap/intel-rapl:0/energy_uj", "12345\n")
    for name in ("rx_bytes", "tx_bytes"):
        put(tmp_path, f"sys/class/net/eth7/statistics/{name}", "1\n")
    rapl, _, counters = host.meter_states("eth7", tmp_path)
    assert rapl == MeterState(name="CPU energy (RAPL)", readable=True, detail="1 counter")
    assert counters.readable
    put(tmp_path, "sys/class/powercap/intel-rapl:1/energy_uj", "secret\n")
    assert "chmod" in host.meter_states("", tmp_path)[0].todo


def test_a_container_has_the_memory_it_is_given(tmp_path):
    put(tmp_path, "proc/meminfo", "MemTotal: 1000 kB\nMemAvailable:  900 kB\n")
    assert host.memory_facts(tmp_path) == (1000 << 10, 900 << 10)
    put(tmp_path, "sys/fs/cgroup/memory.max", "102400\n")
    put(tmp_path, "sys/fs/cgroup/memory.current", "2400\n")
    assert host.memory_facts(tmp_path) == (102400, 100000)
    put(tmp_path, "sys/fs/cgroup/memory.max", "max\n")
    assert host.memory_facts(tmp_path) == (1000 << 10, 900 << 10)


GIB = 1 << 30


@pytest.mark.parametrize(
    ("group", "files"),
    [
        # A container of version 2, most of whose memory holds files that have been read.
        (
            "0::/",
            {
                "memory.max": f"{8 * GIB}",
                "memory.current": f"{7 * GIB}",
                "memory.stat": f"anon {GIB}\nactive_file {2 * GIB}\ninactive_file {4 * GIB}",
            },
        ),
        # A container of version 1, which shows its own group as the top.
        (
            "9:memory:/docker/5f",
            {
                "memory/memory.limit_in_bytes": f"{8 * GIB}",
                "memory/memory.usage_in_bytes": f"{GIB}",
            },
        ),
        # A batch job: the limit is that of a group above the process's own.
        (
            "0::/system.slice/job_7/step_0",
            {
                "system.slice/job_7/step_0/memory.max": "max",
                "system.slice/job_7/step_0/memory.current": f"{GIB}",
                "system.slice/job_7/memory.max": f"{8 * GIB}",
                "system.slice/job_7/memory.current": f"{GIB}",
            },
        ),
    ],
)
def test_memory_is_what_the_processs_own_groups_leave(tmp_path, group, files):
    put(tmp_path, "proc/meminfo", "MemTotal: 67108864 kB\nMemAvailable: 60000000 kB\n")
    put(tmp_path, "proc/self/cgroup", f"{group}\n")
    for name, text in files.items():
        put(tmp_path, f"sys/fs/cgroup/{name}", f"{text}\n")
    assert host.memory_facts(tmp_path) == (8 * GIB, 7 * GIB)


def test_an_interface_is_told_by_its_files(tmp_path):
    put(tmp_path, "sys/class/net/lo/mtu", "65536\n")
    put(tmp_path, "sys/class/net/lo/speed", "100\n")
    told = host.interface_facts(None, "lo", tmp_path)
    assert (told.name, told.address, told.kind) == ("lo", "127.0.0.1", "loopback")
    assert (told.mtu, told.speed) == (65536, 0.0)
    put(tmp_path, "sys/class/net/lo/device/vendor", "0x1\n")
    assert host.interface_facts(None, "lo", tmp_path).speed == 12.5e6
    assert "no such interface" in host.interface_facts(None, "eth99", tmp_path).problem


def test_ranks_leave_the_loopback_only_if_they_span_hosts(monkeypatch):
    monkeypatch.setattr(host, "_look_up", lambda name: Lookup(name=name))
    monkeypatch.setattr(host, "choose_address", lambda _, to: to if "127." in to else "10.0.0.5")
    for master in ("127.0.1.1", "10.0.0.5"):
        place = Place(rank=0, size=2, master=master, port=1)
        assert host.gather_facts(place, None, one_host=True).interface.address == "127.0.0.1"
        assert host.gather_facts(place, None).interface.address == "10.0.0.5"
