"""torch's own process group across hosts: its interface, its backend, and hosts out of reach."""

import importlib.util
import inspect
import json
import os
import queue
import sys
import time
from pathlib import Path
from subprocess import PIPE
from unittest.mock import patch

import pytest
import torch
import torch.distributed as dist

from thinwire._process_groups import HOOKS
from thinwire.testing.processes import run_processes
from thinwire.wire import process_group
from thinwire.wire.store import host_store

spec = importlib.util.spec_from_file_location(
    "netns", Path(__file__).parents[2] / "benchmarks" / "netns.py"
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


def with_and_without_gpu(rank, size):
    from accelerate import DistributedType, PartialState
    from accelerate.utils import gather

    # What Accelerate decides on a host with a GPU; the tensors stay on the CPU.
    backend = ["nccl", "gloo"][rank], DistributedType.MULTI_CPU
    with (
        patch.object(PartialState, "_prepare_backend", lambda *_: backend),
        patch.object(torch.accelerator, "is_available", lambda: rank == 0),
        patch.object(process_group.logger, "warning") as warn,
    ):
        PartialState(cpu=True)
    dist.all_reduce(total := torch.tensor(rank + 1), group=dist.new_group(backend=backend[0]))
    rows = gather(torch.full((2, 2), rank))
    said = [call.args[1] for call in warn.call_args_list if "NCCL" in call.args[0]]
    return dist.get_backend(), total.item(), rows.sum(1).tolist(), said


def test_hosts_with_and_without_a_gpu_agree_on_gloo(frameworks):
    assert run_processes(with_and_without_gpu, 2, env=OWN_HOST) == [
        ("gloo", 3, [0, 0, 2, 2], ["rank 1 has no GPU"]),
        ("gloo", 3, [0, 0, 2, 2], []),
    ]


def agreed(rank, size):
    store = dist.TCPStore(os.environ["MASTER_ADDR"], int(os.environ["MASTER_PORT"]))
    found = []
    with patch.object(torch.accelerator, "is_available", lambda: True):
        for number, backends in enumerate((["nccl", "nccl"], ["nccl", "gloo"], ["gloo", "gloo"])):
            time.sleep(0.3 * (rank == number % 2))  # either rank may be first at the next group
            found.append(process_group.agree(store, rank, size, backends[rank], None, 60).to_gloo)
    return found


def test_hosts_that_all_have_a_gpu_keep_nccl_if_all_ask_for_it():
    assert run_processes(agreed, 2, env=OWN_HOST) == [[False, True, False]] * 2


def test_after_a_late_import_nccl_gets_the_interface_and_an_absent_rank_is_named(monkeypatch):
    store, said = host_store("127.0.0.1"), queue.Queue()
    for name, value in {"get_rank": 1, "get_world_size": 2, "get_backend": "nccl"}.items():
        monkeypatch.setattr(dist, name, lambda value=value: value)
    monkeypatch.setattr(process_group, "_LATE", 0.0)
    monkeypatch.setattr(process_group, "choose_address", lambda *_: "10.8.0.2")
    monkeypatch.setattr(process_group, "interface_of", {"10.8.0.2": "wg0"}.get)
    monkeypatch.setattr(process_group.logger, "warning", lambda text, *args: said.put(text % args))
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
def test_torchrun_needs_no_variable(form, tmp_path):
    """The first host is named as itself knows it, or torchrun takes a name that no other knows."""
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


@in_namespaces
def test_both_hosts_name_what_is_in_the_way_and_keep_the_users_choice():
    script = f"""{SUM}
from thinwire.wire import process_group, rendezvous
process_group._ANSWER = 2.0
rendezvous._FAREWELL = 60.0  # rank 0 keeps the store until a stalled rank 1 has read the error
os.environ["NCCL_SOCKET_IFNAME"] = "^docker"
for name in ("eth7" * int(os.environ["RANK"]), ""):
    os.environ["GLOO_SOCKET_IFNAME"] = name
    os.environ["MASTER_PORT"] = str(int(os.environ["MASTER_PORT"]) + 1)
    try:
        total()
    except tw.ThinwireError as error:
        print(error)
print(os.environ["NCCL_SOCKET_IFNAME"])
"""
    with netns.Lab(2, "100mbit") as lab:
        lab.firewall(0), lab.firewall(1)
        (first, err), (second, _) = outputs(lab, lambda _: ["-c", script], by_hand(lab.address(0)))
    assert first == second, err
    wrong_name, blocked, kept = first.splitlines()
    assert "rank 1: GLOO_SOCKET_IFNAME = 'eth7', but its host has no such interface" in wrong_name
    for rank in range(2):
        assert f"cannot reach rank {rank} at {lab.address(rank)}:" in blocked
    assert "THINWIRE_INTERFACE" in blocked
    assert kept == "^docker"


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
