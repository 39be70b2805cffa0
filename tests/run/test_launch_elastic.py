"""The lines of `thinwire launch --elastic`, on three hosts, then two, then three."""

import json
import os
import shlex
import subprocess
import sys
import time

import pytest

from thinwire.run._ssh.launch import Elastic, Hosts, Machine, launch_lines

pytestmark = [pytest.mark.slow, pytest.mark.distributed]

# Weight i counts how often sample i was trained on.
SCRIPT = """
import json, os, signal, sys, time
from pathlib import Path
import torch, thinwire as tw

host, died, shrunk = Path.cwd().name, Path("../died"), Path("../shrunk")
model = torch.nn.Embedding(601, 1, _weight=torch.zeros(601, 1))
optimizer = torch.optim.SGD(model.parameters(), lr=1.0)
tw.distribute(model, optimizer, method="ssgd")
loader = tw.shard(torch.utils.data.DataLoader(range(601), batch_size=4, shuffle=True))
start = tw.load(sys.argv[1], loader=loader, sizes="")
sizes, steps, size = f"{start.sizes}{tw.size()}", 0, tw.size()
last = size == 3 and shrunk.exists()
for epoch in range(loader.epoch, 1000):
    for samples in loader:
        optimizer.zero_grad()
        (-size * model(samples).sum()).backward()
        optimizer.step()
        steps += 1
        if steps == 7 and size == 3 and host == "b" and not died.exists():
            died.touch()
            os.kill(os.getppid(), signal.SIGKILL)
            os.kill(os.getpid(), signal.SIGKILL)
        if steps == 7 and size == 2 and died.exists():
            shrunk.touch()
        if steps % 2 == 0 and not last:
            tw.save(sys.argv[1], loader=loader, sizes=sizes)
            time.sleep(0.3)
    if last:
        break
tw.finish()
counts = sorted({round(x / (epoch + 1), 3) for x in model.weight.flatten().tolist()})
Path("result").write_text(json.dumps([sizes[-3:], counts]))
"""

QUICK = "last_call_timeout=4,keep_alive_interval=2,is_host"

# torchrun labels its log events by inspect.stack(), which would be most of this test's work.
TORCHRUN = """
from torch.distributed.elastic.rendezvous import dynamic_rendezvous
from torch.distributed.run import main
dynamic_rendezvous.get_method_name = str
main()
"""


@pytest.mark.parametrize("folder", ["own", "../shared"])
def test_each_sample_is_trained_on_once_though_a_host_dies_and_returns(
    tmp_path, folder, reserved_port
):
    (tmp_path / "train.py").write_text(SCRIPT)
    # torchrun numbers hosts by address: b is rank 0 when it dies, and again when it returns.
    addresses = {"a": "127.0.0.2", "b": "127.0.0.1", "c": "127.0.0.3"}
    machines = tuple(
        Machine(name=n, address=a, python=sys.executable) for n, a in addresses.items()
    )
    hosts = Hosts(machines=machines, port=reserved_port)
    lines = launch_lines(hosts, ["../train.py", folder], Elastic(min_hosts=2, max_restarts=5))
    log, agents = tmp_path / "log", []

    def start(node):
        variable, *command = shlex.split(lines[node].replace("is_host", QUICK))
        command[1:3] = "-c", TORCHRUN
        env = os.environ | dict([variable.split("=")]) | {"THINWIRE_TOKEN": "s" * 16}
        (home := tmp_path / machines[node].name).mkdir(exist_ok=True)
        with log.open("a") as out:
            agents.append(subprocess.Popen(command, cwd=home, env=env, stdout=out, stderr=out))

    try:
        for node in range(3):
            start(node)
        until = time.monotonic() + 120
        while not (tmp_path / "shrunk").exists():
            assert agents[0].poll() is None, log.read_text()
            assert time.monotonic() < until, log.read_text()
            time.sleep(0.1)
        start(1)
        assert [agent.wait(120) for agent in agents] == [0, -9, 0, 0], log.read_text()
    finally:
        for agent in agents:
            agent.terminate()
            agent.wait()
    for name in addresses:
        assert json.loads((tmp_path / name / "result").read_text()) == ["323", [1.0]]
