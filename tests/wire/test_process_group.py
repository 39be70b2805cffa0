"""torch's own process group across hosts: its interface, its backend, and hosts out of reach."""

import contextlib
import importlib.util
import inspect
import json
import os
import queue
import shutil
import sys
import time
from datetime import timedelta
from pathlib import Path
from subprocess import PIPE
from unittest.mock import patch

import pytest
import torch
import torch.distributed as dist

from thinwire._process_groups import HOOKS
from thinwire.testing.processes import run_processes
from thinwire.wire import backend_choice, process_group
from thinwire.wire.store import NO_WAY, host_store

spec = importlib.util.spec_from_file_location(
    "netns", Path(__file__).parents[2] / "benchmarks/common/netns.py"
)
netns = sys.modules["netns"] = importlib.util.module_from_spec(spec)
spec.loader.exec_module(netns)

pytestmark = [pytest.mark.distributed, pytest.mark.slow]
in_namespaces = pytest.mark.skipif(bool(netns.why_not()), reason=netns.why_not() or "possible")

OWN_HOST = {"LOCAL_RANK": "0", "LOCAL_WORLD_SIZE": "1"}


def test_this_torch_has_the_functions_that_are_wrapped():
    for module, (name, needed) in HOOKS.items():
        wrapper = getattr(sys.modules[module], name)
        assert wrapper.__code__.co_filename.endswith("patching.py")
        assert set(needed.split()) <= inspect.signature(wrapper).parameters.keys()


def with_a_gpu(has=True):
    """For the choice of a backend only; the tensors stay on the CPU."""
    return patch.multiple(backend_choice, _device=lambda: "cuda" * has, _nccl_version=lambda: "2.1")


def with_and_without_gpu(rank, size):
    from accelerate import DistributedType, PartialState
    from accelerate.utils import gather

    # What Accelerate decides on a host with a GPU.
    backend = ["nccl", "gloo"][rank], DistributedType.MULTI_CPU
    rows = []
    with (
        patch.object(PartialState, "_prepare_backend", lambda *_: backend),
        with_a_gpu(rank == 0),
        patch.object(process_group, "tell") as tell,
    ):
        for _ in range(2):  # each TrainingArguments does this, and SFTTrainer makes a second one
            PartialState._reset_state()
            PartialState(cpu=True)
            rows.append(gather(torch.full((2, 2), rank)).sum(1).tolist())
    dist.all_reduce(total := torch.tensor(rank + 1), group=dist.new_group(backend=backend[0]))
    return dist.get_backend(), total.item(), rows, [call.args[0] for call in tell.call_args_list]


def test_hosts_with_and_without_a_gpu_agree_on_gloo_for_good(frameworks):
    line = "torch.distributed runs on gloo, because rank 1 has no GPU"
    assert run_processes(with_and_without_gpu, 2, env=OWN_HOST) == [
        ("gloo", 3, [[0, 0, 2, 2]] * 2, [line]),
        ("gloo", 3, [[0, 0, 2, 2]] * 2, []),
    ]


def with_local_rank(rank, size):
    with patch("thinwire.wire._warning.warn") as warn:
        local_rank = int(os.environ["LOCAL_RANK"])
        dist.init_process_group("gloo", rank=local_rank, timeout=timedelta(seconds=20))
    dist.all_reduce(total := torch.tensor(rank + 1))
    return dist.get_rank(), total.item(), warn.call_count


def test_a_script_for_one_host_that_gives_its_local_rank_gets_its_true_rank():
    assert run_processes(with_local_rank, 2, env=OWN_HOST) == [(0, 3, 0), (1, 3, 1)]


def agreed(rank, size):
    store = dist.TCPStore(os.environ["MASTER_ADDR"], int(os.environ["MASTER_PORT"]))
    found = []
    with with_a_gpu():
        for number, backends in enumerate((["nccl", "nccl"], ["nccl", "gloo"], ["gloo", "gloo"])):
            time.sleep(0.3 * (rank == number % 2))  # either rank may be first at the next group
            found.append(process_group.agree(store, rank, size, backends[rank], None, 60).backend)
    return found


def test_hosts_that_all_have_a_gpu_keep_nccl_if_all_ask_for_it():
    assert run_processes(agreed, 2, env=OWN_HOST) == [["", "gloo", ""]] * 2


def test_after_a_late_import_nccl_gets_the_interface_and_an_absent_rank_is_named(monkeypatch):
    store, said = host_store("127.0.0.1"), queue.Queue()
    for name, value in {"get_rank": 1, "get_world_size": 2, "get_backend": "nccl"}.items():
        monkeypatch.setattr(dist, name, lambda value=value: value)
    monkeypatch.setattr(process_group, "_LATE", 0.0)
    monkeypatch.setattr(process_group, "choose_address", lambda *_: "10.8.0.2")
    monkeypatch.setattr(process_group, "interface_of", {"10.8.0.2": "wg0"}.get)
    monkeypatch.setattr(process_group, "warn", said.put)
    with patch.dict(os.environ, NCCL_SOCKET_IFNAME=""):
        process_group.catch_up(store, None)
        assert os.environ["NCCL_SOCKET_IFNAME"] == "=wg0"
    assert "rank 0 has not come past init_process_group" in said.get(timeout=60)


# On hosts that know their own names as loopback.

SUM = """
import os, torch
from torch.distributed import all_reduce, destroy_process_group, init_process_group
import thinwire as tw

def total():
    init_process_group("gloo")
    all_reduce(found := torch.tensor(int(os.environ["RANK"]) + 1))
    return found.item()
"""


def outputs(lab, command_of, env_of=lambda host: {}):
    env = {name: value for name, value in os.environ.items() if "_IFNAME" not in name}
    processes = [
        lab.start_on(host, [sys.executable, *command_of(host)], env=env | env_of(host),
                     stdout=PIPE, stderr=PIPE, text=True)
        for host in range(2)
    ]  # fmt: skip
    return [process.communicate(timeout=400) for process in processes]


def by_hand(master):
    common = {"WORLD_SIZE": "2", "MASTER_ADDR": master, "MASTER_PORT": "29500"}
    return lambda host: common | OWN_HOST | {"RANK": str(host)}


@in_namespaces
@pytest.mark.parametrize("form", ["static", "c10d"])
def test_torchrun_needs_no_variable(form, tmp_path, monkeypatch):
    """The first host is named as itself knows it, or torchrun takes a name that no other knows."""
    # With c10d a rank reads torchrun's command line, and a warm program has its server's.
    monkeypatch.setattr(sys.modules["warm"].programs, "active", form != "c10d")
    script = tmp_path / "script.py"
    script.write_text(
        f"{SUM}print(total(), os.environ['NCCL_SOCKET_IFNAME'], end=' ')\n"
        "from thinwire.wire.sockets import connect\n"
        "with connect() as comm:\n    print(comm.size)\n"
    )
    with netns.Lab(2, "100mbit") as lab:
        lab.known = f"{lab.address(0)} host0" * (form == "static")
        meeting = {
            "static": "--node-rank {0} --master-addr host0",
            # torchrun gives rank 0 to host0, which doesn't hold the endpoint.
            "c10d": "--rdzv-backend c10d --rdzv-conf is_host={0} --rdzv-endpoint " + lab.address(1),
        }[form]
        words = f"-m torch.distributed.run --nnodes 2 {meeting} {script}"
        for out, err in outputs(lab, lambda host: words.format(host).split()):
            assert out == "3 =e0 2\n", err


ATTEMPTS = f"""{SUM}
import json, sys
from thinwire.wire import _connections, process_group, rendezvous
process_group._ANSWER = _connections._DIALLING = 2.0
rendezvous._FAREWELL = 60.0  # rank 0 keeps the store until a stalled rank 1 has read the error
os.environ["NCCL_SOCKET_IFNAME"] = "^docker"
for variables in json.loads(sys.argv[1]):
    os.environ["MASTER_PORT"] = str(int(os.environ["MASTER_PORT"]) + 1)
    os.environ.update(variables)
    try:
        print(total(), torch.distributed.get_backend())
        destroy_process_group()
    except tw.ThinwireError as error:
        print(error)
print(os.environ["NCCL_SOCKET_IFNAME"])
"""


@in_namespaces
def test_behind_firewalls_the_group_needs_only_the_wires_port_and_without_it_says_what_to_do():
    def attempts(host):
        wrong_name = {"GLOO_SOCKET_IFNAME": "eth7" * host}
        one_port = {"GLOO_SOCKET_IFNAME": "", "THINWIRE_PORTS": "29600"}
        no_port = {"THINWIRE_PORTS": ""}
        return ["-c", ATTEMPTS, json.dumps([wrong_name, one_port, no_port])]

    with netns.Lab(2, "100mbit") as lab:
        lab.firewall(0), lab.firewall(1)
        said = outputs(lab, attempts, by_hand(lab.address(0)))
    for out, err in said:
        assert out.count("\n") == 4, (out, err)
        wrong_name, one_port, no_port, kept = out.splitlines()
        assert "rank 1: GLOO_SOCKET_IFNAME = 'eth7', but its host has no such inter" in wrong_name
        assert one_port == "3 thinwire"
        assert f"own connections, because rank 1 can't call rank 0 at {lab.address(0)} " in err
        for advice in ("THINWIRE_PORTS", "VPN", "mirrored", "other PC first", "thinwire serve"):
            assert advice in no_port
        assert kept == "^docker"


@in_namespaces
def test_a_host_with_no_way_to_the_first_is_told_what_to_do():
    script = (
        "from thinwire.wire import _place, store\n"
        "store._ADVISE_AFTER = 0.0\n"
        "store.await_store(_place.Place(rank=1, size=2, master='172.20.0.2', port=29500), 0.0)"
    )
    with netns.Lab(1, "100mbit") as lab:
        _, err = lab.start_on(0, [sys.executable, "-c", script], stderr=PIPE).communicate()
    assert "rank 1 finds no rendezvous store" in err.decode()
    assert NO_WAY in err.decode()


@in_namespaces
@pytest.mark.skipif(not shutil.which("nft"), reason="needs nftables")
def test_ddp_trains_with_a_host_behind_nat(tmp_path):
    """Host 1 knows itself as 172.20.0.2, as in WSL2 or Docker, and nobody can call it there."""
    (script := tmp_path / "ddp.py").write_text(
        "import torch, torch.distributed as dist\n"
        "dist.init_process_group('gloo')\n"
        "model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(1, 1, bias=False))\n"
        "optimizer = torch.optim.SGD(model.parameters(), lr=1)\n"
        "torch.nn.init.zeros_(model.module.weight)\n"
        "for _ in range(4):\n"
        "    optimizer.zero_grad()\n"
        "    model(torch.tensor([1.0 + 2 * dist.get_rank()])).backward()\n"
        "    optimizer.step()\n"
        "dist.barrier()\n"
        "print(dist.get_backend(), model.module.weight.item())\n"
    )
    with netns.Lab(2, "100mbit") as lab:
        translate = (
            "ip link add eth0 up type veth peer name inner && ip addr add 172.20.0.2/24 dev eth0 "
            f"&& ip route add {lab.address(0)} dev e0 src 172.20.0.2 && nft 'add table ip nat; "
            "add chain ip nat out { type nat hook postrouting priority 100; }; "
            "add rule ip nat out oifname e0 masquerade'"
        )
        assert lab.start_on(1, ["sh", "-c", translate]).wait() == 0
        words = ["-m", "thinwire", "run", "--method", "localsgd:every=2", str(script)]
        with contextlib.chdir(tmp_path):
            said = outputs(lab, lambda _: words, by_hand(lab.address(0)))
    for out, err in said:
        assert "thinwire -8.0" in out.splitlines(), err
        assert err.count("because rank 0 can't call rank 1 at 172.20.0.2 ") == 1


@in_namespaces
def test_the_doctor_finds_the_network_of_a_run_and_ports_that_gloo_cannot_use(tmp_path):
    words = f"-m thinwire doctor --deadline 300 --json {tmp_path}/found.json".split()
    with netns.Lab(2, "100mbit") as lab:
        lab.known = f"{lab.address(0)} host0"
        lab.firewall(1)
        said = outputs(lab, lambda _: words, by_hand("host0"))
    found = json.loads((tmp_path / "found.json").read_text())
    assert found["exit_code"] == 0, said
    assert found["ranks"][0]["interface"]["address"] == lab.address(0)
    [finding] = [each for each in found["findings"] if each["topic"] == "frameworks"]
    assert f"rank 0 ({lab.address(0)}) cannot reach rank 1 at {lab.address(1)}:" in finding["what"]
