"""What many small files add to the start of `run --hosts`, beside `tar` piped into `tar`.

    python benchmarks/links/many_files.py [--files 100000] [--named-by folder] [--repeats 3]

Both hosts run on loopback, and the joiner starts as soon as the invitation is printed. The time
runs from the first host's Enter to the later host's first step. Each repeat copies the files with
`tar`, runs the script without files, and runs it with them, each into an empty folder. A first run
without files fills the caches. The processor time is that of all processes, to their end.

`make bench` leaves this script out. It needs Linux, tar and two idle cores.
"""

from __future__ import annotations

import argparse
import os
import random
import resource
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable
from functools import partial
from pathlib import Path

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))

from common._hosts import await_end, invitation_in
from common._spread import spread

THINWIRE = (sys.executable, "-m", "thinwire")
CLASSES = 100

FINDERS = {
    "folder": "[name for _, _, names in os.walk('data') for name in names]",
    "pattern": "glob.glob('data/*/*.pt')",
    "table": "list(csv.reader(open('index.csv')))",
}

SCRIPT = """\
import csv, glob, os, time, torch, torch.distributed as dist
dist.init_process_group("gloo")
model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(4, 4))
optimizer = torch.optim.SGD(model.parameters(), 0.1)
model(torch.ones(2, 4)).sum().backward()
optimizer.step()
os.write(1, b"STEPPED %f " % time.time())
assert len({finder}) == {count}
dist.destroy_process_group()
"""


def make_project(folder: Path, count: int, size: int, named_by: str) -> Path:
    """A script that finds so many samples, in folders by class."""
    names = [f"data/{number % CLASSES}/{number}.pt" for number in range(count)]
    chance = random.Random(0)
    folder.mkdir()
    for name in names[:CLASSES]:
        (folder / name).parent.mkdir(parents=True)
    for name in names:
        (folder / name).write_bytes(chance.randbytes(size))
    (folder / "index.csv").write_text("".join(f"{name},0\n" for name in names))
    (folder / "train.py").write_text(SCRIPT.format(finder=FINDERS[named_by], count=count))
    return folder


def copy_by_tar(project: Path, target: Path) -> float:
    """Returns the time at which the copy is complete."""
    with subprocess.Popen(["tar", "-cf", "-", "."], cwd=project, stdout=subprocess.PIPE) as source:
        subprocess.run(["tar", "-xf", "-"], cwd=target, stdin=source.stdout, check=True)
    return time.time()


def run_on_two_hosts(project: Path, target: Path) -> float:
    """Returns the time of the later host's first step."""
    log = target / "log"
    env = os.environ | {"OMP_NUM_THREADS": "1", "XDG_STATE_HOME": str(project.parent / "state")}
    with log.open("a") as output:
        start = partial(
            subprocess.Popen, env=env, stdin=subprocess.DEVNULL, stdout=output, stderr=output
        )
        own = ["run", "--hosts", "2", "--listen", "127.0.0.1:0", "--method", "ssgd", "train.py"]
        hosts = [start([*THINWIRE, *own], cwd=project)]
        try:
            join = [*THINWIRE, "join", "--yes", invitation_in(log, hosts[0])]
            hosts.append(start(join, cwd=target))
            await_end(hosts, log)
        finally:
            for host in hosts:
                host.terminate()
    stepped = [float(text.split()[0]) for text in log.read_text().split("STEPPED")[1:]]
    assert len(stepped) == 2, log.read_text()
    return max(stepped)


def timed(action: Callable[[Path, Path], float], project: Path) -> tuple[float, float]:
    """The seconds by the clock and of the processor."""

    def processor() -> float:
        usage = resource.getrusage(resource.RUSAGE_CHILDREN)
        return usage.ru_utime + usage.ru_stime

    # Copies stay until the end, since ext4 makes files more slowly after many were removed.
    target = Path(tempfile.mkdtemp(dir=project.parent))
    os.sync()
    used = processor()
    began = time.time()
    return action(project, target) - began, processor() - used


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    parser.add_argument("--files", type=int, default=100_000)
    parser.add_argument("--size", type=int, default=2000, help="the bytes of each file")
    parser.add_argument("--named-by", choices=FINDERS, default="folder", help="in the script")
    parser.add_argument("--repeats", type=int, default=3)
    options = parser.parse_args()
    with tempfile.TemporaryDirectory() as folder:
        full = make_project(Path(folder, "full"), options.files, options.size, options.named_by)
        empty = make_project(Path(folder, "empty"), 0, 0, options.named_by)
        timed(run_on_two_hosts, empty)
        turns = ((copy_by_tar, full), (run_on_two_hosts, empty), (run_on_two_hosts, full))
        repeats = [[timed(*turn) for turn in turns] for _ in range(options.repeats)]
    print("| time | `tar`, s | a run without files, s | with them, s | the difference over `tar` |")
    print("|---|---|---|---|---|")
    for index, clock in enumerate(("by the clock", "of the processor")):
        rows = [[times[index] for times in repeat] for repeat in repeats]
        ratios = [(with_files - without) / tar for tar, without, with_files in rows]
        print(f"| {clock} | {' | '.join(map(spread, [*zip(*rows, strict=True), ratios]))} |")


if __name__ == "__main__":
    main()
