"""What `thinwire run` adds to a step that is bound by Python, as a small model's is on a GPU.

    python benchmarks/overheads/small_steps.py                   under two minutes

One DDP script trains 87,000 weights. It runs in turns as two processes that exchange nothing, each
a world of one, and under `run --hosts 2` behind a link of 20 Mbit/s. The first third of the steps
isn't timed. It needs Linux, iproute2, and root or user namespaces.

`make bench` leaves this script out: it needs idle cores.
"""

from __future__ import annotations

import argparse
import json
import os
import subprocess
import sys
import tempfile
from pathlib import Path
from typing import Any, NamedTuple

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))

from common._code import ROOT, compile_kernels, measured_code
from common._hosts import await_end, await_idle_cores, invitation_in
from common._spread import spread
from common._tables import markdown
from common.netns import Lab, isolate, why_not

SCRIPT = """
import json, sys, time, torch, torch.distributed as dist
from torch import nn
from torch.utils.data import DataLoader, DistributedSampler, TensorDataset
dist.init_process_group("gloo")
torch.manual_seed(0)
steps = int(sys.argv[1])
inputs = torch.randn(32 * steps * dist.get_world_size(), 64)
targets = torch.tanh(inputs @ torch.randn(64, 16) / 8) + 0.1 * torch.randn(len(inputs), 16)
data = TensorDataset(inputs, targets)
layers = [nn.Linear(64, 256), nn.GELU(), nn.Linear(256, 256), nn.GELU(), nn.Linear(256, 16)]
model = nn.parallel.DistributedDataParallel(nn.Sequential(*layers))
optimizer = torch.optim.AdamW(model.parameters(), 3e-4)
clocks = []
for x, y in DataLoader(data, 32, sampler=DistributedSampler(data)):
    optimizer.zero_grad()
    nn.functional.mse_loss(model(x), y).backward()
    optimizer.step()
    clocks.append((time.perf_counter(), time.thread_time(), time.process_time()))
timed = clocks[len(clocks) // 3 :]
with open(f"times{dist.get_rank()}.json", "w") as file:
    json.dump([(last - first) / (len(timed) - 1) for first, last in zip(timed[0], timed[-1])], file)
dist.destroy_process_group()
"""

_QUIET: dict[str, Any] = {"stdin": subprocess.DEVNULL, "stderr": subprocess.STDOUT}


class Step(NamedTuple):
    """A step's seconds: on the wall, and the processor's in the main thread and in all threads."""

    wall: float
    main_thread: float
    process: float


def _homes(folder: Path) -> list[Path]:
    """A fresh folder with the script for each of two hosts."""
    homes = [Path(tempfile.mkdtemp(dir=folder)) for _ in range(2)]
    for home in homes:
        (home / "train.py").write_text(SCRIPT, encoding="utf-8")
    return homes


def _mean_step(files: list[Path]) -> Step:
    first, second = (json.loads(file.read_text(encoding="utf-8")) for file in files)
    return Step(*((a + b) / 2 for a, b in zip(first, second, strict=True)))


def apart(lab: Lab, steps: int, folder: Path) -> Step:
    """Two plain processes at the same time."""
    world = {"RANK": "0", "WORLD_SIZE": "1", "MASTER_ADDR": "127.0.0.1", "MASTER_PORT": "29500"}
    command = [sys.executable, "train.py", str(steps)]
    homes = _homes(folder)
    log = folder / "log"
    with log.open("w", encoding="utf-8") as output:
        hosts = [
            lab.start_on(host, command, cwd=home, env=os.environ | world, stdout=output, **_QUIET)
            for host, home in enumerate(homes)
        ]
        await_end(hosts, log)
    return _mean_step([home / "times0.json" for home in homes])


def together(lab: Lab, steps: int, folder: Path) -> Step:
    """Two hosts under `thinwire run`, with its defaults."""
    script = ["train.py", str(steps)]
    homes = _homes(folder)
    log = folder / "log"
    hosts: list[subprocess.Popen[bytes]] = []
    with log.open("w", encoding="utf-8") as output:
        for host, home in enumerate(homes):
            words = ["run", "--hosts", "2", "--no-send"]
            if host:
                words = ["join", "--yes", invitation_in(log, hosts[0])]
            command = [sys.executable, "-m", "thinwire", *words, *script]
            hosts.append(lab.start_on(host, command, cwd=home, stdout=output, **_QUIET))
        await_end(hosts, log)
    return _mean_step([home / f"times{rank}.json" for rank, home in enumerate(homes)])


def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawTextHelpFormatter
    )
    parser.add_argument("--steps", type=int, default=600)
    parser.add_argument("--repeats", type=int, default=3)
    parser.add_argument("--link", default="20mbit", help="its rate, as tc writes it")
    parser.add_argument("--busy", action="store_true", help="doesn't wait for idle cores")
    options = parser.parse_args()
    isolate()
    if reason := why_not():
        sys.exit(reason)
    commit = measured_code()["commit"]
    compile_kernels(ROOT / "src")
    pairs: list[tuple[Step, Step]] = []
    with tempfile.TemporaryDirectory() as name, Lab(2, options.link) as lab:
        os.environ |= {"OMP_NUM_THREADS": "1", "RES_OPTIONS": "attempts:0"}
        os.environ |= {"PYTHONPATH": str(ROOT / "src"), "XDG_STATE_HOME": name}
        if not options.busy:
            await_idle_cores()
        for _ in range(options.repeats):
            alone = apart(lab, options.steps, Path(name))
            pairs.append((alone, together(lab, options.steps, Path(name))))
    titles = ("on the wall", "the main thread's processor time", "that of all a rank's threads")
    rows = [
        {
            "a step": title,
            "exchanging nothing, ms": spread([1e3 * alone[index] for alone, _ in pairs]),
            "`run --hosts 2`, ms": spread([1e3 * run[index] for _, run in pairs]),
            "ratio": spread([run[index] / alone[index] for alone, run in pairs]),
        }
        for index, title in enumerate(titles)
    ]
    print(f"{commit}, {options.link}, the median and range of {options.repeats} pairs of runs")
    print(markdown(rows))


if __name__ == "__main__":
    main()
