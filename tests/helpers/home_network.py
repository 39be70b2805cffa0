"""Two hosts in network namespaces with no route out: one in a home network, one behind NAT."""

import os
import shutil
import subprocess

OUTSIDE, ROUTER, INSIDE = "192.168.77.10", "192.168.77.20", "172.20.0.2"


def is_possible() -> bool:
    tools = all(map(shutil.which, ("ip", "tc", "nft", "unshare")))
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
