"""The time of a fine-tune under FSDP2, over that of the same script under DDP.

    python benchmarks/finetuning/sharded.py [--repeats 3] [--steps 100] [--width 256]

Two equal hosts of one core each run the unedited script by `thinwire run --hosts 2`, over a link of
20 Mbit/s. The wrappers take turns, and each repeat has the other one first. The script's own clock
times its steps and its last save. It needs root and two idle cores, and a repeat takes about four
minutes. The exit code is 1 if FSDP2 takes more than 1.15 times as long.

`make bench` runs this script.
"""

from __future__ import annotations

import argparse
import os
import re
import shutil
import subprocess
import sys
import tempfile
from pathlib import Path
from statistics import median

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))

from common._hosts import await_end, invitation_in
from common._spread import spread
from common.netns import Lab, awake, why_not

LIMIT = 1.15
WRAPPERS = ("ddp", "fsdp")


def train(arguments: list[str]) -> tuple[float, float]:
    """The seconds and the last loss of one run."""
    with Lab(2, "20mbit") as lab, tempfile.TemporaryDirectory() as name:

        def start(host: int, *words: str) -> subprocess.Popen[bytes]:
            (folder := Path(name, str(host))).mkdir(exist_ok=True)
            command = ["taskset", "-c", str(host), sys.executable, "-m", "thinwire", *words]
            env = os.environ | {"OMP_NUM_THREADS": "1"}
            with Path(name, f"{host}.log").open("w", encoding="utf-8") as log:
                return lab.start_on(host, command, cwd=folder, env=env, stdout=log, stderr=log)

        Path(name, "0").mkdir()
        shutil.copy(Path(__file__).with_name("_sharded_script.py"), Path(name, "0", "train.py"))
        log = Path(name, "0.log")
        first = start(0, "run", "--hosts", "2", "train.py", *arguments)
        await_end([first, start(1, "join", "--yes", invitation_in(log, first))], log)
        output = log.read_text("utf-8")
    figures = re.search(r"seconds: (\S+), loss: (\S+)", output)
    if figures is None or "auto chose local steps" not in output or "starts again" in output:
        sys.exit(f"the run has taken no local steps:\n{output}")
    print(arguments[0], figures[0], file=sys.stderr)
    return float(figures[1]), float(figures[2])


def main() -> int:
    """Print the table."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--repeats", type=int, default=3)
    parser.add_argument("--steps", type=int, default=100)
    parser.add_argument("--width", type=int, default=256, help="of the model's four layers")
    args = parser.parse_args()
    if reason := why_not():
        sys.exit(reason)
    seconds: dict[str, list[float]] = {wrapper: [] for wrapper in WRAPPERS}
    losses: dict[str, list[float]] = {wrapper: [] for wrapper in WRAPPERS}
    with awake():
        for repeat in range(args.repeats):
            for wrapper in reversed(WRAPPERS) if repeat % 2 else WRAPPERS:
                took, loss = train([wrapper, str(args.steps), str(args.width)])
                seconds[wrapper].append(took)
                losses[wrapper].append(loss)
    print("| wrapper | seconds | training loss |\n|---|---|---|")
    for wrapper in WRAPPERS:
        print(f"| {wrapper} | {spread(seconds[wrapper])} | {spread(losses[wrapper])} |")
    ratios = [fsdp / ddp for ddp, fsdp in zip(*seconds.values(), strict=True)]
    print(f"\nFSDP2 over DDP: {spread(ratios)}")
    return int(median(ratios) > LIMIT)


if __name__ == "__main__":
    sys.exit(main())
