"""What the one folder of `run --hosts` adds to a step, beside an earlier commit.

    python benchmarks/overheads/one_folder.py                    about five minutes

One DDP script makes 14 small collectives in each step, and each rank appends a line to its log and
to a common one. The working folder has 100,000 files, which the joiner gets. The two commits run in
turns behind a fast link, and the first third of the steps isn't timed. It needs Linux, iproute2,
git's history, and root or user namespaces.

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
from typing import Any

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))

from common._code import ROOT, compile_kernels, measured_code
from common._hosts import await_end, await_idle_cores, invitation_in
from common._spread import spread
from common._tables import markdown
from common.netns import Lab, isolate, why_not

SCRIPT = """
import json, sys, time, torch, torch.distributed as dist
dist.init_process_group("gloo")
rank = dist.get_rank()
model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(64, 16))
optimizer = torch.optim.SGD(model.parameters(), 0.01)
clocks = []
with open(f"log{rank}.txt", "w") as log:
    for step in range(int(sys.argv[1])):
        optimizer.zero_grad()
        (loss := model(torch.randn(32, 64)).square().mean()).backward()
        optimizer.step()
        for _ in range(14):
            dist.all_reduce(loss.detach().clone())
        print(step, loss.item(), file=log, flush=True)
        with open("common.txt", "a") as common:
            print(rank, step, file=common)
        clocks.append(time.perf_counter())
timed = clocks[len(clocks) // 3 :]
if rank == 0:
    with open("seconds.json", "w") as file:
        json.dump((timed[-1] - timed[0]) / (len(timed) - 1), file)
dist.destroy_process_group()
"""


def step_seconds(lab: Lab, source: Path, homes: list[Path], steps: int) -> float:
    """One run of the package in `source`."""
    log = homes[0].parent / "log"
    (homes[0] / "common.txt").unlink(missing_ok=True)
    options: dict[str, Any] = {"stdin": subprocess.DEVNULL, "stderr": subprocess.STDOUT}
    options["env"] = os.environ | {"PYTHONPATH": str(source)}
    thinwire = [sys.executable, "-m", "thinwire"]
    run = ["run", "--hosts", "2", "--method", "ssgd", "--send", "data", "train.py", str(steps)]
    with log.open("w", encoding="utf-8") as output:
        first = lab.start_on(0, [*thinwire, *run], cwd=homes[0], stdout=output, **options)
        join = ["join", "--yes", invitation_in(log, first)]
        joiner = lab.start_on(1, [*thinwire, *join], cwd=homes[1], stdout=output, **options)
        await_end([first, joiner], log)
    return json.loads((homes[0] / "seconds.json").read_text("utf-8"))


def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawTextHelpFormatter
    )
    parser.add_argument("--before", default="8e23c637", help="the earlier commit")
    parser.add_argument("--files", type=int, default=100_000)
    parser.add_argument("--steps", type=int, default=900)
    parser.add_argument("--repeats", type=int, default=3)
    parser.add_argument("--busy", action="store_true", help="doesn't wait for idle cores")
    options = parser.parse_args()
    isolate()
    if reason := why_not():
        sys.exit(reason)
    commit = measured_code()["commit"]
    with tempfile.TemporaryDirectory() as name, Lab(2, "10gbit") as lab:
        os.environ |= {"OMP_NUM_THREADS": "1", "RES_OPTIONS": "attempts:0", "XDG_STATE_HOME": name}
        archive = subprocess.check_output(["git", "archive", options.before, "src"], cwd=ROOT)
        subprocess.run(["tar", "x", "-C", name], input=archive, check=True)
        measured_code(Path(name))
        sources = Path(name, "src"), ROOT / "src"
        for source in sources:
            compile_kernels(source)
        homes = [Path(name, "first"), Path(name, "joiner")]
        homes[1].mkdir()
        for number in range(options.files):
            file = homes[0] / f"data/{number // 1000}/{number}.jpg"
            file.parent.mkdir(parents=True, exist_ok=True)
            file.write_bytes(number.to_bytes(4))
        (homes[0] / "train.py").write_text(SCRIPT, "utf-8")
        if not options.busy:
            await_idle_cores()
        pairs = [
            [step_seconds(lab, source, homes, options.steps) for source in sources]
            for _ in range(options.repeats)
        ]
    row = {
        f"{options.before}, ms": spread([1e3 * before for before, _ in pairs]),
        f"{commit}, ms": spread([1e3 * now for _, now in pairs]),
        "ratio": spread([now / before for before, now in pairs]),
    }
    print(f"a step: the median and range of {options.repeats} pairs of runs")
    print(markdown([row]))


if __name__ == "__main__":
    main()
