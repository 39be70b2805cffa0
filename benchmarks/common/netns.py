"""A small laboratory of network namespaces: hosts on one bridge, each behind a shaped link.

Linux only, with iproute2, as root or after `isolate`. Nothing leaves the machine. Each host is a
namespace with one interface, `e0`, at 10.78.LAB.(host+1); a token bucket at both ends of its link
shapes both directions. Latency is added where asked for: frames then pass through `relay.py`
instead of the bridge. Several labs may stand side by side.

    with Lab(2, "1gbit") as lab:
        processes = lab.start([sys.executable, "train.py"])
        lab.cut(1)

From a shell: python benchmarks/common/netns.py 4 100mbit -- COMMAND ... runs a command on every
host, with RANK, WORLD_SIZE, MASTER_ADDR and MASTER_PORT set, and prints the interface counters.
"""

from __future__ import annotations

import argparse
import contextlib
import ctypes
import itertools
import os
import shutil
import subprocess
import sys
import time
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))

from common.relay import Relay

__all__ = ["Counters", "Lab", "awake", "bytes_per_second", "isolate", "on_the_wire", "why_not"]

_BITS = {"kbit": 1e3, "mbit": 1e6, "gbit": 1e9}
_BURST = 32_768
_STATISTICS = "/sys/class/net/e0/statistics"
_NEW_MOUNTS, _NEW_USER, _NEW_NET = 0x20000, 0x10000000, 0x40000000


def bytes_per_second(rate: str) -> float:
    """Of a rate as tc writes it.

    >>> bytes_per_second("100mbit")
    12500000.0
    """
    number, unit = rate[:-4], rate[-4:]
    if unit not in _BITS:
        raise ValueError(f"rate = {rate!r}; a number and one of {', '.join(_BITS)}")
    return float(number) * _BITS[unit] / 8


def on_the_wire(counter: str = "tx_bytes") -> int:
    """What the asking host has sent, in bytes or, by "tx_packets", in frames; 0 outside a lab."""
    path = Path(_STATISTICS, counter)
    return int(path.read_text()) if path.exists() else 0


def why_not() -> str:
    """Why no lab can be built here; empty where one can."""
    if not sys.platform.startswith("linux"):
        return "network namespaces need Linux"
    if os.geteuid() != 0:
        return "network namespaces need root"
    if not (shutil.which("ip") and shutil.which("tc")):
        return "ip and tc are needed (Debian: apt-get install iproute2)"
    probe = subprocess.run(["unshare", "-n", "true"], capture_output=True, check=False)
    return "" if probe.returncode == 0 else "this container may not make network namespaces"


def isolate() -> None:
    """Give this process a network and mounts of its own, in which any user may build labs.

    They vanish with its last child. The process must have one thread, as it has after a fork.
    """
    user, group = os.geteuid(), os.getegid()
    try:
        _libc("unshare", _NEW_MOUNTS | _NEW_NET | (_NEW_USER if user else 0))
        if user:
            maps = {"setgroups": "deny", "uid_map": f"0 {user} 1", "gid_map": f"0 {group} 1"}
            for name, text in maps.items():
                Path("/proc/self", name).write_text(text)
    except OSError as error:
        raise RuntimeError(f"a lab needs root, or user namespaces ({error.strerror})") from None
    os.environ["PATH"] += ":/usr/sbin:/sbin"
    _run("mount", "--make-rprivate", "/")
    _run("mount", "-t", "tmpfs", "lab", "/run")  # `ip` keeps its namespaces' names there


@dataclass(frozen=True)
class Counters:
    """Bytes that a host's interface has sent and received."""

    sent: int
    received: int


class Lab:
    """Hosts 0..n-1 behind shaped links, up from construction to `close`.

    Args:
        num_hosts: 1..250.
        rate: of every link, as tc writes it ("100mbit").
        rates: of single hosts, by host.
        delay: seconds one way that frames are held back, by one thread of this process. Rates are
            then alike, and cannot be changed; links cannot be cut.
        burst: the bytes that a slow link lets through at once after a pause.
        queue: the seconds of traffic that may wait for a link before frames are dropped.
    """

    _built = itertools.count(1)

    def __init__(
        self,
        num_hosts: int,
        rate: str,
        rates: Mapping[int, str] | None = None,
        delay: float = 0.0,
        burst: int = _BURST,
        queue: float = 0.05,
    ):
        reason = why_not()
        if reason:
            raise RuntimeError(reason)
        self.num_hosts = num_hosts
        self._burst = burst
        self._queue = queue
        self.known = ""
        """Further lines for the /etc/hosts of `start_on`."""
        # Other labs may stand beside this one, or be only half gone: names and the network carry
        # a number of our own.
        number = os.getpid() * 97 + next(Lab._built)
        self._id = f"{number % 100_000}"
        self._net = number % 250 + 1
        self._switch = f"tw{self._id}s"
        self._processes: list[subprocess.Popen[bytes]] = []
        self._relay = Relay(bytes_per_second(rate), delay, burst) if delay else None
        try:
            if self._relay is None:
                self._add_switch()
            for host in range(num_hosts):
                self._add(host, (rates or {}).get(host, rate))
            if self._relay is not None:
                self._relay.start()
        except BaseException:
            self.close()
            raise

    def __enter__(self) -> Lab:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def _name(self, host: int) -> str:
        return f"tw{self._id}h{host}"

    def _veth(self, host: int) -> str:
        return f"tv{self._id}h{host}"

    def _add_switch(self) -> None:
        """A bridge in a namespace of its own, where frames pass no packet filter: this machine's
        takes a fifth of the time that training and its messages need of the processor."""
        _ip("netns", "add", self._switch)
        off = (
            'for f in /proc/sys/net/bridge/bridge-nf-call-*; do [ ! -e "$f" ] || echo 0 >"$f"; done'
        )
        _ip("netns", "exec", self._switch, "sh", "-c", off)
        _ip("-n", self._switch, "link", "add", "bridge", "type", "bridge")
        _ip("-n", self._switch, "link", "set", "bridge", "up")

    def _add(self, host: int, rate: str) -> None:
        name, veth = self._name(host), self._veth(host)
        _ip("netns", "add", name)
        if self._relay is None:
            pair = ("type", "veth", "peer", "name", "e0", "netns", name)
            _ip("-n", self._switch, "link", "add", veth, *pair)
            _ip("-n", self._switch, "link", "set", veth, "master", "bridge")
            _ip("-n", self._switch, "link", "set", veth, "up")
        else:
            self._relay.attach(veth)
            _ip("link", "set", veth, "netns", name, "name", "e0")
        _ip("-n", name, "addr", "add", f"{self.address(host)}/24", "dev", "e0")
        _ip("-n", name, "link", "set", "e0", "up")
        _ip("-n", name, "link", "set", "lo", "up")
        self.shape(host, rate)

    def address(self, host: int) -> str:
        """Of a host's interface."""
        return f"10.78.{self._net}.{host + 1}"

    def shape(self, host: int, rate: str) -> None:
        """Give a host's link another rate; it may be in use."""
        # A bucket of 1 ms, as a switch port would hold, and of a few frames at least: a larger one
        # lets a message of that size through at once after a pause, and flatters small messages.
        burst = str(max(self._burst, round(1e-3 * bytes_per_second(rate))))
        bucket = ("root", "tbf", "rate", rate, "burst", burst, "latency", f"{self._queue}s")
        if self._relay is None:
            switch = ("tc", "-n", self._switch, "qdisc", "replace", "dev", self._veth(host))
            _run(*switch, *bucket)
        _run("tc", "-n", self._name(host), "qdisc", "replace", "dev", "e0", *bucket)

    def shape_pairs(self, host: int, rates: Mapping[int, float]) -> None:
        """Give what a host sends a rate for each destination, in bytes per second."""
        name = self._name(host)
        # Frame by frame: a bucket lets a whole batch of them through before it charges for it.
        _ip("-n", name, "link", "set", "e0", "gso_max_segs", "1")
        _run("tc", "-n", name, "qdisc", "replace", "dev", "e0", "root", "handle", "1:", "htb")
        for dst, rate in rates.items():
            where, flow = "add dev e0 parent 1:", f"1:{dst + 1}"
            bucket = f"class {where} classid {flow} htb rate {8 * rate:.0f}bit quantum 1514"
            match = f"filter {where} protocol ip u32 match ip dst {self.address(dst)} flowid {flow}"
            for words in (bucket, match):
                _run("tc", "-n", name, *words.split())

    def cut(self, host: int) -> None:
        """Take a host's link down, as a pulled cable would."""
        _ip("-n", self._switch, "link", "set", self._veth(host), "down")

    def mend(self, host: int) -> None:
        """Take it up again."""
        _ip("-n", self._switch, "link", "set", self._veth(host), "up")

    def counters(self, host: int) -> Counters:
        """What a host's interface has carried since the lab was built."""
        command = ("cat", f"{_STATISTICS}/tx_bytes", f"{_STATISTICS}/rx_bytes")
        text = _run("ip", "netns", "exec", self._name(host), *command)
        return Counters(*map(int, text.split()))

    def start(
        self,
        command: Sequence[str],
        *,
        port: int = 29511,
        env: Mapping[str, str] | None = None,
        stdout: int | None = None,
        stderr: int | None = None,
    ) -> list[subprocess.Popen[bytes]]:
        """Start a command on every host at once, with the environment of one process a host."""
        for host in range(self.num_hosts):
            self._processes.append(
                subprocess.Popen(
                    ["ip", "netns", "exec", self._name(host), *command],
                    env={**os.environ, **self._variables(host, port), **(env or {})},
                    stdout=stdout,
                    stderr=stderr,
                )
            )
        return self._processes[-self.num_hosts :]

    def enter(self, host: int, port: int = 29511) -> None:
        """Move this process, a fresh fork, to a host. It gets the variables of `start`."""
        with Path("/run/netns", self._name(host)).open("rb") as namespace:
            _libc("setns", namespace.fileno(), _NEW_NET)
        os.environ.update(self._variables(host, port))

    def _variables(self, host: int, port: int) -> dict[str, str]:
        return {
            "RANK": str(host),
            "LOCAL_RANK": "0",
            "WORLD_SIZE": str(self.num_hosts),
            "MASTER_ADDR": self.address(0),
            "MASTER_PORT": str(port),
            "GLOO_SOCKET_IFNAME": "e0",
            "TP_SOCKET_IFNAME": "e0",
        }

    def start_on(self, host: int, command: Sequence[str], **options: Any) -> subprocess.Popen[Any]:
        """Start a command on one host, set up as Debian and Ubuntu install it: it is called hostN
        and knows that name as 127.0.1.1. No variable is set. `options` are those of `Popen`."""
        name = f"host{host}"
        hosts = f"127.0.0.1 localhost\n127.0.1.1 {name}\n{self.known}"
        setup = (
            f'hostname {name} && f=$(mktemp) && mount --bind "$f" /etc/hosts && rm "$f" && '
            f'echo "{hosts}" >/etc/hosts && exec "$@"'
        )
        inside = ["ip", "netns", "exec", self._name(host), "unshare", "-u", "sh", "-c", setup, "-"]
        self._processes.append(subprocess.Popen([*inside, *command], **options))
        return self._processes[-1]

    def firewall(self, host: int) -> None:
        """Drop the calls that come to a host's ports from 32768 upwards, where the system chooses
        ports. The host's own calls still pass; what it receives is no longer shaped."""
        syn = "match ip protocol 6 0xff match u8 2 0x12 at 33 match ip dport 32768 0x8000"
        tc = ("tc", "-n", self._switch)
        _run(*tc, "qdisc", "replace", "dev", self._veth(host), "root", "handle", "1:", "htb")
        where = f"add dev {self._veth(host)} parent"
        for words in (
            f"class {where} 1: classid 1:1 htb rate 1mbit",
            f"qdisc {where} 1:1 pfifo limit 0",
            f"filter {where} 1: protocol ip u32 {syn} flowid 1:1",
        ):
            _run(*tc, *words.split())

    def close(self) -> None:
        """End what still runs and take everything down."""
        for process in self._processes:
            if process.poll() is None:
                process.kill()
            process.wait()
        if self._relay is not None:
            self._relay.close()
        for host in range(self.num_hosts):
            subprocess.run(["ip", "link", "del", self._veth(host)], capture_output=True)
            subprocess.run(["ip", "netns", "del", self._name(host)], capture_output=True)
        subprocess.run(["ip", "netns", "del", self._switch], capture_output=True)


@contextlib.contextmanager
def awake() -> Iterator[None]:
    """Keep the processors from sleeping, by loops that give way to everything else.

    One that sleeps between two messages takes time to wake, in a virtual machine above all, where
    the host has to find it a core first: up to a tenth of all time, and at random.
    """
    loop = "import os\nparent = os.getppid()\nwhile os.getppid() == parent: sum(range(10**5))"
    loops = []
    try:
        for core in os.sched_getaffinity(0):
            loops.append(subprocess.Popen([sys.executable, "-c", loop], start_new_session=True))
            with contextlib.suppress(OSError):  # Linux shares a core among sessions first
                Path(f"/proc/{loops[-1].pid}/autogroup").write_text("19")
            os.sched_setscheduler(loops[-1].pid, os.SCHED_IDLE, os.sched_param(0))
            os.sched_setaffinity(loops[-1].pid, {core})
        yield
    finally:
        for process in loops:
            process.kill()
            process.wait()


def _libc(name: str, *arguments: int) -> None:
    """`os` has `unshare` and `setns` only from Python 3.12 on."""
    if getattr(ctypes.CDLL(None, use_errno=True), name)(*arguments):
        raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()))


def _ip(*words: str) -> str:
    return _run("ip", *words)


def _run(*words: str) -> str:
    done = subprocess.run(words, capture_output=True, text=True, check=False)
    if done.returncode:
        raise RuntimeError(f"{' '.join(words)}: {done.stderr.strip()}")
    return done.stdout


def main() -> int:
    """The shell form; returns the first bad exit code."""
    parser = argparse.ArgumentParser(description=(__doc__ or "").split("\n\n")[0])
    parser.add_argument("hosts", type=int)
    parser.add_argument("rate", help='as tc writes it: "100mbit"')
    parser.add_argument("--delay", type=float, default=0.0, help="seconds one way")
    parser.add_argument("--cut", metavar="HOST:SECONDS", help="cut a host's link after a while")
    parser.add_argument("command", nargs="+")
    options = parser.parse_args()
    reason = why_not()
    if reason:
        print(f"netns: {reason}", file=sys.stderr)
        return 2
    with Lab(options.hosts, options.rate, delay=options.delay) as lab:
        processes = lab.start(options.command)
        if options.cut:
            host, seconds = options.cut.split(":")
            time.sleep(float(seconds))
            lab.cut(int(host))
        codes = [process.wait() for process in processes]
        for host in range(options.hosts):
            counters = lab.counters(host)
            print(f"host {host}: sent {counters.sent}, received {counters.received} bytes")
    return next((code for code in codes if code), 0)


if __name__ == "__main__":
    sys.exit(main())
