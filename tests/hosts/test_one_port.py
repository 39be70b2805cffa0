"""Three hosts of which only the first can be called, and that at one mapped port."""

import os
import subprocess
import sys

import home_network
import pytest
import torch

pytestmark = [
    pytest.mark.slow,
    pytest.mark.distributed,
    pytest.mark.skipif(not home_network.is_possible(with_nft=False), reason="needs root and ip"),
]

SCRIPT = """
import os, time, torch, torch.distributed as dist
from torch.utils.data import DataLoader, DistributedSampler

dist.init_process_group("gloo")
torch.manual_seed(0)
data = torch.randn(1440, 256)
model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(256, 256))
optimizer = torch.optim.SGD(model.parameters(), lr=4.0)
for step, x in enumerate(DataLoader(data, 8, sampler=DistributedSampler(data))):
    loss = (model(x) - x).square().mean()
    optimizer.zero_grad()
    loss.backward()
    optimizer.step()
    if step == 20:
        print("paused", flush=True)
        while not os.path.exists("go"):
            time.sleep(0.05)
model.eval()
with torch.no_grad():
    print("learnt", (model(data) - data).square().mean().item() < 0.3)  # from 1.3
torch.save(model.module.state_dict(), "model.pt")
"""

STRANGER = """
import sys, threading, time
from thinwire.wire._invitations.address import Address
from thinwire.wire._relay import Request, call_relay

request = Request(1, 2, 0, b"")
try:
    call_relay(Address.parse(sys.argv[1]), request, time.monotonic(), threading.Event())
except ConnectionError as error:
    print(error)
"""


@pytest.mark.support(
    "Machines and networks", "`run --hosts` on three hosts through one mapped port", "works"
)
def test_they_train_refuse_a_stranger_and_go_on_without_a_lost_joiner(pc):
    with home_network.MappedPort() as network:
        a, b, c = (pc(x, torch=True, prefix=p) for x, p in zip("abc", network.hosts, strict=True))
        a.write({"train.py": SCRIPT})
        outer = f"{home_network.ROUTER}:{network.port}"
        options = "--address", outer, "--method", "continuous", "--parts", "equal"
        invitation = a.host(*options, "train.py", hosts=3, listen=None)
        b.join(invitation)
        c.join(invitation)
        for machine in (a, b, c):
            machine.wait_for("paused")
        assert a.output.count("can't call each other, so their traffic also takes the link") == 1

        stranger = subprocess.run(
            [*network.hosts[2], sys.executable, "-c", STRANGER, outer],
            env=os.environ | {"THINWIRE_TOKEN": "not the token of this run"},
            capture_output=True,
            text=True,
        )
        assert stranger.stdout == "the connection was closed during the handshake\n"

        c.stop()
        a.wait_for("the run goes on without c")
        c.join(invitation).ends_with(1, "the run has gone on without c. No machine can join")
        assert "join with the new invitation" in c.output
        for folder in (a.folder, b.received):
            (folder / "go").touch()
        a.ends_with(0, "learnt True")
        b.ends_with(0, "learnt True")
    weights = [torch.load(folder / "model.pt")["weight"] for folder in (a.folder, b.received)]
    assert torch.equal(*weights)
