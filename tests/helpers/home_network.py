"""Hosts in network namespaces with no route out: in a home network, and behind NAT."""

import os
import shutil
import subprocess
import sys

OUTSIDE, ROUTER, INSIDE = "192.168.77.10", "192.168.77.20", "172.20.0.2"

PROXY = """
import asyncio, contextlib, sys

async def copy(reader, writer):
    with contextlib.suppress(OSError):
        while piece := await reader.read(1 << 16):
            writer.write(piece)
            await writer.drain()
    writer.close()

async def carry(reader, writer):
    inner_reader, inner_writer = await asyncio.open_connection("172.21.0.2", 29600)
    await asyncio.gather(copy(reader, inner_writer), copy(inner_reader, writer))

async def main():
    server = await asyncio.start_server(carry, sys.argv[1], int(sys.argv[2]))
    print(flush=True)
    await server.serve_forever()

asyncio.run(main())
"""
"""Maps a port as Docker's proxy and ssh do, which needs no nft."""


def is_possible(with_nft=True) -> bool:
    tools = all(map(shutil.which, ("ip", "tc", "unshare", *["nft"] * with_nft)))
    return tools and subprocess.run(["unshare", "-n", "true"], capture_output=True).returncode == 0


class HomeNetwork:
    """`outside` and `inside` are the words that start a command on either host."""

    def __init__(self, rate="100mbit"):
        self._names = {role: f"pcs{os.getpid()}{role}" for role in ("outside", "router", "inside")}
        self.outside, self.inside = self._prefix("outside"), self._prefix("inside")
        self._rate = rate

    def __enter__(self):
        try:
            self._build()
        except BaseException:
            self.__exit__()
            raise
        return self

    def __exit__(self, *_):
        for name in self._names.values():
            subprocess.run(["ip", "netns", "del", name], capture_output=True)

    def _prefix(self, role):
        return ["ip", "netns", "exec", self._names[role]]

    def _run(self, role, script):
        subprocess.run([*self._prefix(role), "sh", "-ec", script], check=True)

    def _build(self):
        for name in self._names.values():
            subprocess.run(["ip", "netns", "add", name], check=True)
        shaped = f"root tbf rate {self._rate} burst 32768 latency 50ms"
        for role, address, own in (("outside", OUTSIDE, ROUTER), ("inside", INSIDE, "172.20.0.1")):
            self._run(
                "router",
                f"""ip link add {role} type veth peer name eth0 netns {self._names[role]}
                ip addr add {own}/24 dev {role}; ip link set {role} up
                tc qdisc add dev {role} {shaped}""",
            )
            self._run(
                role, f"ip addr add {address}/24 dev eth0; ip link set eth0 up; ip link set lo up"
            )
        self._run("inside", "ip route add default via 172.20.0.1")
        self._run(
            "router",
            """echo 1 > /proc/sys/net/ipv4/ip_forward
            nft 'add table ip nat; add chain ip nat out { type nat hook postrouting priority 100; }
                add chain ip nat in { type nat hook prerouting priority -100; }
                add rule ip nat out oifname outside masquerade'""",
        )

    def firewall(self, ports):
        """The outside host silently drops calls to all but these ports."""
        self._run(
            "outside",
            f"""nft 'add table ip wall
                add chain ip wall in {{ type filter hook input priority 0; }}
                add rule ip wall in iifname eth0 ct state new tcp dport != {ports} drop'""",
        )

    def forward(self, ports):
        """Calls to these ports of the router reach the inside host."""
        self._run(
            "router", f"nft add rule ip nat in iifname outside tcp dport {ports} dnat {INSIDE}"
        )

    def carry(self, packets: bool):
        """Whether the router passes packets on. If not, they vanish without a word."""
        self._run("router", f"echo {int(packets)} > /proc/sys/net/ipv4/ip_forward")


class Cable(HomeNetwork):
    """Two hosts that can call each other, at `OUTSIDE` and `ROUTER`."""

    def __init__(self):
        self._names = {role: f"pcs{os.getpid()}{role}" for role in ("outside", "router")}
        self.hosts = {OUTSIDE: self._prefix("outside"), ROUTER: self._prefix("router")}

    def _build(self):
        for name in self._names.values():
            subprocess.run(["ip", "netns", "add", name], check=True)
        self._run("router", f"ip link add eth0 type veth peer eth0 netns {self._names['outside']}")
        for role, address in (("outside", OUTSIDE), ("router", ROUTER)):
            self._run(
                role, f"ip addr add {address}/24 dev eth0; ip link set eth0 up; ip link set lo up"
            )


class MappedPort(HomeNetwork):
    """Three hosts as at a provider of GPUs. Every call vanishes, but for one to the router's
    `port`, which leads to the first host's default port. `hosts` start a command on each."""

    port = 40022

    def __init__(self, rate="100mbit"):
        self._names = {role: f"pcs{os.getpid()}{role}" for role in ("router", "h0", "h1", "h2")}
        self.hosts = [self._prefix(f"h{number}") for number in range(3)]
        self._rate = rate
        self._proxy = None

    def _build(self):
        for name in self._names.values():
            subprocess.run(["ip", "netns", "add", name], check=True)
        shaped = f"root tbf rate {self._rate} burst 32768 latency 50ms"
        for number in range(3):
            role, net = f"h{number}", f"172.21.{number}"
            self._run(
                "router",
                f"""ip link add {role} type veth peer name eth0 netns {self._names[role]}
                ip addr add {net}.1/24 dev {role}; ip link set {role} up
                tc qdisc add dev {role} {shaped}""",
            )
            self._run(
                role,
                f"""ip addr add {net}.2/24 dev eth0; ip link set eth0 up; ip link set lo up
                ip route add default via {net}.1; tc qdisc add dev eth0 {shaped}""",
            )
        self._run("router", f"echo 0 > /proc/sys/net/ipv4/ip_forward; ip addr add {ROUTER} dev lo")
        self._run("router", "ip link set lo up")
        command = [*self._prefix("router"), sys.executable, "-c", PROXY, ROUTER, str(self.port)]
        self._proxy = subprocess.Popen(command, stdout=subprocess.PIPE)
        self._proxy.stdout.readline()

    def __exit__(self, *_):
        if self._proxy is not None:
            self._proxy.kill()
            self._proxy.communicate()
        super().__exit__()


class SlowLink(HomeNetwork):
    """Two hosts on one rate-limited wire. `hosts` are the words that start a command on each."""

    def __init__(self, rate):
        self._names = {role: f"pcs{os.getpid()}{role}" for role in ("h0", "h1")}
        self.hosts = [self._prefix(role) for role in self._names]
        self._rate = rate

    def _build(self):
        for name in self._names.values():
            subprocess.run(["ip", "netns", "add", name], check=True)
        self._run("h0", f"ip link add eth0 type veth peer name eth0 netns {self._names['h1']}")
        for number, role in enumerate(self._names, start=1):
            self._run(
                role,
                f"""ip addr add 172.22.0.{number}/24 dev eth0
                ip link set eth0 up; ip link set lo up
                tc qdisc add dev eth0 root tbf rate {self._rate} burst 16384 latency 100ms""",
            )
