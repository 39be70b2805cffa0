"""The wire, torch's group on it, and checkpoints, between Windows and Linux."""

import runpy
import sys
from pathlib import Path

import torch

from thinwire.wire._address import free_port, interface_addresses, is_loopback

RANK = """
import os, runpy, sys, time, torch
from thinwire.errors import PeerDiedError
from thinwire.testing.check_comm import CHECKS, all_checks
from thinwire.wire import Packet
from thinwire.wire.sockets import connect

rank = int(os.environ["RANK"])
backend, outcomes = runpy.run_path(sys.argv[1])["run_checks"](rank, 3)
assert not any(outcomes.values()), next(filter(None, outcomes.values()))
print("backend", backend, len(outcomes))

with connect() as comm:
    assert len(all_checks(comm)) == len(CHECKS)
    large = torch.arange(4_000_000)
    comm.post((rank + 1) % 3, Packet((large + rank, large[:5].float())), "large")
    assert comm.wait((rank - 1) % 3, "large").packet.buffers[0].equal(large + (rank - 1) % 3)
    print("checks", len(CHECKS))
    if rank:
        try:
            comm.wait(0, "never")
        except PeerDiedError as error:
            print("noticed:", error)
            os._exit(0)
    time.sleep(3600)
"""

TRAIN = """
import sys, torch, thinwire as tw
from torch.utils.data import DataLoader, Dataset, get_worker_info

class Rows(Dataset):
    def __len__(self):
        return 48

    def __getitem__(self, index):
        return torch.tensor([index / 48, 1.0]), get_worker_info() is not None

if __name__ == "__main__":
    folder, last, workers = sys.argv[1], int(sys.argv[2]), int(sys.argv[3])
    model = torch.nn.Linear(2, 1)
    torch.nn.init.zeros_(model.weight), torch.nn.init.zeros_(model.bias)
    optimizer = torch.optim.Adam(model.parameters(), lr=0.01)
    loader = tw.shard(DataLoader(Rows(), batch_size=4, shuffle=True, num_workers=workers))
    with tw.distribute(model, optimizer, method="ssgd"):
        for step, (x, in_worker) in enumerate(loader, tw.load(folder, loader=loader).steps + 1):
            assert in_worker.all() == bool(workers)
            optimizer.zero_grad()
            (model(x) - 3 * x[:, :1]).square().mean().backward()
            optimizer.step()
            tw.save(folder, loader=loader)
            print("step", step)
            if step == last:
                break
"""


def test_both_suites_pass_between_the_systems_and_a_death_is_noticed(start, tmp_path):
    (script := tmp_path / "rank.py").write_text(RANK)
    address = next(a for a in interface_addresses().values() if not is_loopback(a))
    place = {"WORLD_SIZE": "3", "MASTER_ADDR": "localhost", "MASTER_PORT": str(free_port())}
    suite = Path(__file__).parents[1] / "backend/backend_suite.py"
    place["THINWIRE_INTERFACE"] = address
    ranks = [
        start(system, script, suite, folder=f"rank{rank}", RANK=str(rank), **place)
        for rank, system in enumerate(["Linux", "Windows", "Linux"])
    ]
    for rank in ranks:
        print(rank.wait_for(r"backend thinwire \d+")[0], rank.wait_for(r"checks \d+")[0])
    ranks[0].kill()
    for rank in ranks[1:]:
        assert "noticed: rank 0" in rank.finish()


def test_a_checkpoint_goes_to_windows_and_back(start, tmp_path, monkeypatch):
    def train_on_linux(folder, last):
        monkeypatch.setattr(sys, "argv", ["train.py", folder, str(last), "0"])
        torch.manual_seed(0)
        return runpy.run_path("train.py", run_name="__main__")["model"].state_dict()

    monkeypatch.chdir(tmp_path)
    Path("train.py").write_text(TRAIN)
    train_on_linux("moved", 3)
    words = ["-m", "thinwire", "run", "..\\train.py", "..\\moved", 8, 1]
    place = {"MASTER_ADDR": "localhost", "MASTER_PORT": str(free_port())}
    output = start("Windows", *words, RANK="0", WORLD_SIZE="1", **place).finish()
    assert [line for line in output.splitlines() if line.startswith("step ")] == [
        f"step {step}" for step in range(4, 9)
    ]
    moved, whole = train_on_linux("moved", 12), train_on_linux("whole", 12)
    print("moved:", moved, "whole:", whole)
    torch.testing.assert_close(moved, whole, rtol=1e-6, atol=0)
