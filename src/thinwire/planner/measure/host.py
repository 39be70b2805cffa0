"""Facts about this process and its machine, gathered within a few seconds."""

from __future__ import annotations

import contextlib
import ctypes
import os
import platform
import shutil
import socket
import sys
import threading
from collections.abc import Callable
from concurrent.futures import Future
from pathlib import Path
from typing import TypeVar

import numpy as np
import torch

from thinwire._base.cgroups import ROOT, numbers_in
from thinwire._base.cores import has_own_cores, num_cores, num_processors
from thinwire._base.system.kind import NVML_LIBRARY
from thinwire._base.system.memory import memory_facts
from thinwire._base.system.processes import load_average
from thinwire._base.system.sockets import reuse_address
from thinwire._version import __version__
from thinwire.energy.nvml import nvml_sources
from thinwire.errors import RendezvousError
from thinwire.planner.measure.results import Facts, Interface, Lookup, MeterState
from thinwire.wire._address import (
    PORTS,
    choose_address,
    host_id,
    interface_addresses,
    is_loopback,
)
from thinwire.wire._loopback import outer_master
from thinwire.wire.rendezvous import Place

T = TypeVar("T")
TORCHRUN_PORT = 29500
_ELSEWHERE = "203.0.113.1"  # an address set aside for documentation: only its route is asked for
_VIRTUAL = ("docker", "br-", "virbr", "veth", "tun", "tap", "wg", "tailscale", "zt", "cni", "vbox")
_RAPL = "CPU energy (RAPL)"
_TIMEOUT = 5.0
_abandoned: list[threading.Thread] = []


def stuck() -> bool:
    """Whether a call that timed out is still running. The process must then exit by force."""
    return any(thread.is_alive() for thread in _abandoned)


def with_timeout(do: Callable[[], T], seconds: float) -> T:
    """Call `do` in a thread, and raise TimeoutError if it takes too long.

    The thread is then abandoned: a hanging name server or driver can't be interrupted.
    """
    outcome: Future[T] = Future()

    def attempt() -> None:
        try:
            outcome.set_result(do())
        except BaseException as error:
            outcome.set_exception(error)

    thread = threading.Thread(target=attempt, daemon=True)
    thread.start()
    try:
        thread.join(seconds)
    except KeyboardInterrupt:
        _abandoned.append(thread)
        raise
    if not outcome.done():
        _abandoned.append(thread)
        raise TimeoutError(f"no answer within {seconds:g} s")
    return outcome.result()


def gather_facts(
    place: Place | None, wanted: str | None, one_host: bool = False, toward: str | None = None
) -> Facts:
    """The facts of this process.

    Args:
        place: in its group; None without one.
        wanted: the interface or address to use; by default the one that leads to the master.
        one_host: all ranks are on this machine, so the default is the loopback interface.
        toward: another host's address. Its route counts where the master's name is loopback here.
    """
    interface = interface_facts(
        "127.0.0.1" if one_host else place.master if place else None, wanted
    )
    if place and not one_host and interface.kind == "loopback":
        # Debian maps a host's own name to a loopback address, which a run across hosts avoids too.
        outward = interface_facts(toward, wanted)
        interface = outward if outward.address else interface
    total, available = memory_facts()
    hostname = socket.gethostname()
    return Facts(
        rank=place.rank if place else 0,
        size=place.size if place else 1,
        hostname=hostname,
        host=host_id(),
        pid=os.getpid(),
        versions=_versions(),
        byte_order=sys.byteorder,
        interface=interface,
        own_name=_look_up(hostname),
        master_name=_look_up(outer_master(place.master)) if place else None,
        cores=num_cores(),
        own_cores=has_own_cores(),
        processors=num_processors(),
        threads=torch.get_num_threads(),
        load=load_average(),
        ports=_port_range(),
        port_problem="" if place else _port_problem(TORCHRUN_PORT),
        memory_total=total,
        memory_available=available,
        shared_memory=_shared_memory(),
        gpus=_gpus(),
        meters=meter_states(interface.name),
    )


def _versions() -> dict[str, str]:
    return {
        "thinwire": __version__,
        "torch": str(torch.__version__),
        "python": platform.python_version(),
        "numpy": np.__version__,
    }


def _look_up(name: str) -> Lookup:
    try:
        found = with_timeout(
            lambda: socket.getaddrinfo(name, None, type=socket.SOCK_STREAM), _TIMEOUT
        )
    except OSError as error:  # a TimeoutError is one
        return Lookup(name=name, problem=str(error))
    return Lookup(name=name, addresses=list(dict.fromkeys(str(entry[4][0]) for entry in found)))


def _port_problem(port: int) -> str:
    with socket.socket(socket.AF_INET, socket.SOCK_STREAM) as probe:
        reuse_address(probe)
        try:
            probe.bind(("", port))
        except OSError as error:
            return f"port {port}: {error.strerror or error}"
    return ""


def _port_range() -> str:
    if chosen := os.environ.get(PORTS):
        return chosen
    with contextlib.suppress(OSError):
        low, high = Path("/proc/sys/net/ipv4/ip_local_port_range").read_text("utf-8").split()
        return f"{low}-{high}"
    return ""


def interface_facts(master: str | None, wanted: str | None, root: Path = ROOT) -> Interface:
    """The `wanted` interface, or the one that leads to `master`, or that of the default route."""
    here = interface_addresses()
    wanted = wanted or os.environ.get("THINWIRE_INTERFACE") or None
    try:
        address = choose_address(wanted, master or _ELSEWHERE)
    except RendezvousError as error:
        if master is None and wanted is None:
            return Interface(
                problem="no network route out of this machine", others=_listed(here, "")
            )
        return Interface(problem=str(error), others=_listed(here, ""))
    name = wanted if wanted in here else next((n for n, a in here.items() if a == address), "")
    if not name and is_loopback(address):
        name = "lo"
    files = root / "sys/class/net" / name
    # A virtual interface states a speed that means nothing.
    speed = sum(numbers_in(files / "speed")) if name and (files / "device").exists() else 0
    return Interface(
        name=name,
        address=address,
        speed=speed * 1e6 / 8,
        mtu=sum(numbers_in(files / "mtu")) if name else 0,
        kind=_kind(name, address, files),
        others=_listed(here, address),
    )


def _listed(here: dict[str, str], without: str) -> list[str]:
    return [f"{n} {a}" for n, a in here.items() if a != without and not is_loopback(a)]


def _kind(name: str, address: str, files: Path) -> str:
    if is_loopback(address):
        return "loopback"
    if (files / "wireless").exists():
        return "radio"
    return "virtual" if name.startswith(_VIRTUAL) else "wire"


def _shared_memory() -> int:
    with contextlib.suppress(OSError):
        return shutil.disk_usage("/dev/shm").total
    return 0


def _gpus() -> list[str]:
    def names() -> list[str]:
        if not torch.cuda.is_available():
            return []
        return [torch.cuda.get_device_name(i) for i in range(torch.cuda.device_count())]

    with contextlib.suppress(Exception):  # a broken driver is no reason to stop
        return with_timeout(names, 2 * _TIMEOUT)
    return []


def meter_states(interface: str, root: Path = ROOT) -> list[MeterState]:
    """Which energy meters and traffic counters this process can read."""
    states = [_rapl(root / "sys/class/powercap"), _nvml()]
    if interface:
        states.append(_counters(interface, root / "sys/class/net" / interface / "statistics"))
    return states


def _rapl(folder: Path) -> MeterState:
    files = sorted(folder.glob("intel-rapl:*/energy_uj"))
    if not files:
        return MeterState(name=_RAPL, readable=False, detail="this machine or container has none")
    try:
        for file in files:
            int(file.read_text("utf-8"))
    except (OSError, ValueError) as error:
        return MeterState(
            name=_RAPL,
            readable=False,
            detail=f"{files[0]}: {error}",
            todo=f"sudo chmod o+r {files[0].parent.parent}/intel-rapl:*/energy_uj (until reboot)",
        )
    counters = f"{len(files)} counter{'s' if len(files) > 1 else ''}"
    return MeterState(name=_RAPL, readable=True, detail=counters)


def _nvml() -> MeterState:
    name = "GPU energy (NVML)"
    try:
        ctypes.CDLL(NVML_LIBRARY)  # without a driver, advice on packages would mislead
        sources, reasons = with_timeout(nvml_sources, _TIMEOUT)
    except OSError as error:
        sources, reasons = [], ["no NVIDIA driver" if NVML_LIBRARY in str(error) else str(error)]
    devices = f"{len(sources)} device{'s' if len(sources) != 1 else ''}"
    details = [devices, *reasons] if sources else reasons
    return MeterState(name=name, readable=bool(sources), detail="; ".join(details))


def _counters(interface: str, folder: Path) -> MeterState:
    name = f"bytes of {interface}"
    try:
        for direction in ("tx", "rx"):
            int((folder / f"{direction}_bytes").read_text("utf-8"))
    except (OSError, ValueError) as error:
        return MeterState(name=name, readable=False, detail=str(error))
    return MeterState(name=name, readable=True, detail="sent and received")
