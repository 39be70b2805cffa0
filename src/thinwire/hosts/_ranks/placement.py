"""Where a host's ranks stand in the run, and the variables that tell them."""

from __future__ import annotations

import os
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path

from thinwire._base.cores import num_cores
from thinwire.hosts._messages import Start
from thinwire.wire._invitations.address import Address
from thinwire.wire._loopback import LOOPBACK
from thinwire.wire._place import TLS
from thinwire.wire._relay import RELAY
from thinwire.wire.keys import TOKEN, TOKEN_FILE, Keys

DEFAULTS = {
    "PYTHONUNBUFFERED": "1",
    "TORCH_NCCL_ASYNC_ERROR_HANDLING": "1",
    # The store warns whenever reverse DNS fails, and prints a C++ trace when the first host leaves.
    "TORCH_CPP_LOG_LEVEL": "ERROR",
}
"""The ranks' variables, unless the user has set them."""


def python_path(folders: Sequence[str]) -> dict[str, str]:
    """The variable that puts these folders on the path of a child Python."""
    entries = filter(None, [*folders, os.environ.get("PYTHONPATH")])
    return {"PYTHONPATH": os.pathsep.join(entries)} if folders else {}


def lasting(silence: float) -> float:
    """The seconds for which connections must outlast a silence.

    TCP doubles its pauses between attempts, so it may notice only after twice the time that a link
    is back. The launchers decide when a run ends.
    """
    return 2 * silence + 30


@dataclass(frozen=True, kw_only=True)
class Placement:
    """What the ranks of this host are started with.

    Args:
        start: the hosts of the run, and which of them this one is.
        command: the program and its arguments, after the options of `thinwire run`.
        folder: where the ranks run.
        keys: the invitation's secret.
        store_port: the port of loopback that leads to torch's store.
        address: this host's address on the way to the others, or an interface that the user named.
        ports: where the ranks listen; None leaves that to the system.
        relay: where they reach the first host's port, if they can't call another host's rank.
        first_address: the address at which a joiner has reached the first host.
        listen: where the ranks listen in place of `address`, if joiners come by several networks.
        import_folders: further folders for Python's path.
    """

    start: Start
    command: Sequence[str]
    folder: Path
    keys: Keys
    store_port: int
    address: str
    ports: range | None
    relay: Address
    first_address: str = ""
    listen: str = ""
    import_folders: Sequence[str] = ()

    def variables(self, local_rank: int) -> dict[str, str]:
        """The whole environment of a rank."""
        start, run = self.start, self.keys.sign("run")[:16]
        processes, size = start.processes[start.host], sum(start.processes)
        rank = ranks_of(start, start.host)[local_rank]
        defaults, hosts = dict(DEFAULTS), zip(start.machines, start.processes, strict=True)
        sharing = sum(count for machine, count in hosts if machine == start.machines[start.host])
        if sharing > 1:
            defaults["OMP_NUM_THREADS"] = str(max(1, num_cores() // sharing))
        own = {
            "RANK": rank,
            "LOCAL_RANK": local_rank,
            "WORLD_SIZE": size,
            "LOCAL_WORLD_SIZE": processes,
            "GROUP_RANK": start.host,
            "GROUP_WORLD_SIZE": len(start.processes),
            "ROLE_NAME": "default",
            "ROLE_RANK": rank,
            "ROLE_WORLD_SIZE": size,
            "MASTER_ADDR": LOOPBACK,
            "MASTER_PORT": self.store_port,
            "TORCHELASTIC_RUN_ID": run,
            "TORCHELASTIC_RESTART_COUNT": 0,
            "TORCHELASTIC_MAX_RESTARTS": 0,
            "TORCHELASTIC_USE_AGENT_STORE": True,
            TOKEN: rank_token(self.keys),
            RELAY: self.relay,
            TLS: "1" if start.tls else "",
            "PYTHONHASHSEED": start.hash_seed,
            "THINWIRE_SEED": start.seed,
            "THINWIRE_HOSTS": 1,
            "THINWIRE_STORE": f"{LOOPBACK}:{self.store_port}",
            "THINWIRE_HOST_ID": f"{run}/{start.host}",
            "THINWIRE_HOST_NAME": start.names[start.host],
            "THINWIRE_INTERFACE": self.address,
            "THINWIRE_FIRST_ADDRESS": self.first_address,
            "THINWIRE_LISTEN": self.listen,
            "THINWIRE_PORTS": f"{self.ports[0]}-{self.ports[-1]}" if self.ports else "",
            "THINWIRE_SILENCE": lasting(start.silence),
            **python_path(self.import_folders),
        }
        inherited = {name: value for name, value in os.environ.items() if name != TOKEN_FILE}
        return {name: str(value) for name, value in (defaults | inherited | own).items()}


def rank_token(keys: Keys) -> str:
    """What the ranks of a run prove. They don't get the invitation's secret itself."""
    return keys.sign("ranks")


def ranks_of(start: Start, host: int) -> range:
    """The numbers of a host's ranks."""
    return range(sum(start.processes[:host]), sum(start.processes[: host + 1]))
