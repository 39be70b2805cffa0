"""What the common folder of `run --hosts` costs a step that writes a log and has 14 collectives.

    python benchmarks/links/folder_steps.py --against ../older/src

Two hosts run on loopback. The figure is the processor time of both ranks and both launchers for one
step. With `--against`, runs of this checkout alternate with those of another `src` folder.
`make bench` leaves this script out.
"""

from __future__ import annotations

import argparse
import json
import os
import re
import statistics
import subprocess
import sys
import tempfile
from collections import defaultdict
from pathlib import Path

SCRIPT = """
import json, sys, time, psutil, torch, torch.distributed as dist
dist.init_process_group("gloo")
rank, steps = dist.get_rank(), int(sys.argv[1])
model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(8, 8))
optimizer = torch.optim.SGD(model.parameters(), 0.01)
launcher = [x for x in psutil.Process().parents() if {"--hosts", "join"} & {*x.cmdline()}][0]
kept = open(f"kept{rank}.txt", "w")

def write(kind, mode, step):
    if kind == "kept open":
        print(step, file=kept, flush=True)
    else:
        with open(f"{kind}{rank}.txt", mode) as file:
            print(step, file=file)

def seconds():
    return time.process_time() + sum(launcher.cpu_times()[:2])

costs = {}
# The first is a warm-up, since the first 500 updates are watched for a restart.
for kind, mode in [("warm", "a"), ("kept open", ""), ("appended", "a"), ("rewritten", "w")]:
    began = seconds()
    for step in range(510 if kind == "warm" else steps):
        optimizer.zero_grad()
        model(torch.ones(2, 8)).sum().backward()
        optimizer.step()
        if kind != "warm":
            write(kind, mode, step)
            for _ in range(14):
                dist.all_reduce(torch.ones(1))
    dist.all_reduce(total := torch.tensor(seconds() - began))
    costs[kind] = total.item() / steps
del costs["warm"]
print("costs", json.dumps(costs))
"""


def measure(source: Path, steps: int) -> dict[str, float]:
    """The seconds of one step, by the way in which the log is written."""
    thinwire = [sys.executable, "-m", "thinwire"]
    with tempfile.TemporaryDirectory() as name:
        first, second = Path(name, "first"), Path(name, "second")
        first.mkdir()
        second.mkdir()
        (first / "train.py").write_text(SCRIPT, encoding="utf-8")
        env = os.environ | {"PYTHONPATH": str(source), "XDG_STATE_HOME": name}
        words = ["run", "--hosts", "2", "--listen", "127.0.0.1:0", "--method", "ssgd", "train.py"]
        pipes = {"stdout": subprocess.PIPE, "stderr": subprocess.STDOUT, "text": True, "env": env}
        with subprocess.Popen([*thinwire, *words, str(steps)], cwd=first, **pipes) as host:
            found = (re.search(r"thinwire join (tw1\w+)", line) for line in host.stdout)
            invitation = next(filter(None, found))[1]
            subprocess.run([*thinwire, "join", "--yes", invitation], cwd=second, **pipes)
            output = host.stdout.read()
    if not (costs := re.search(r"costs (.*)", output)):
        raise SystemExit(output)
    return json.loads(costs[1])


def main() -> None:
    """Print the median and the range for each checkout and log."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--against", type=Path, help="another checkout's src folder")
    parser.add_argument("--steps", type=int, default=300)
    parser.add_argument("--repeats", type=int, default=3)
    args = parser.parse_args()
    sources = {"this": Path(__file__).resolve().parents[2] / "src"}
    if args.against:
        sources["other"] = args.against.resolve()
    times = defaultdict(list)
    for _ in range(args.repeats):
        for name, source in sources.items():
            for kind, seconds in measure(source, args.steps).items():
                times[kind, name].append(1000 * seconds)
    for (kind, name), values in sorted(times.items()):
        spread = f"{min(values):.2f} to {max(values):.2f}"
        print(f"{kind:10} {name:6} {statistics.median(values):6.2f} ms ({spread})")


if __name__ == "__main__":
    main()
