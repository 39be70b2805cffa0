"""What `thinwire run` adds to a step that is bound by Python, as a small model's is on a GPU.

    python benchmarks/overheads/small_steps.py                   under two minutes

One DDP script trains 87,000 weights. It runs in turns as two processes that exchange nothing, each
a world of one, and under `run --hosts 2` behind a link of 20 Mbit/s. The first third of the steps
isn't timed. It needs Linux, iproute2, and root or user namespaces.

`make bench` leaves this script out: it needs idle cores.
"""

from __future__ import annotations

import argparse
import os
import sys
import tempfile
from pathlib import Path

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))

from common._code import ROOT, compile_kernels, measured_code
from common._hosts import await_idle_cores
from common._pairs import Step, apart, together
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
            alone = apart(lab, SCRIPT, [str(options.steps)], Path(name))
            pairs.append((alone, together(lab, SCRIPT, [str(options.steps)], Path(name))))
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
