"""The seconds from the second PC's Enter to the end of the first step, beside torchrun.

    sudo python benchmarks/links/start.py [--rate 50mbit] [--repeats 5]

Two hosts of `netns.py` run `examples/plain_ddp.py`, with one more line that notes the
time after its first step. The first host has been waiting for some seconds under both launchers.
The launchers take turns, after one run each that fills the caches and compiles the kernels.

`make bench` leaves this script out. It needs root and two idle cores.
"""

from __future__ import annotations

import argparse
import os
import subprocess
import sys
import tempfile
import time
from pathlib import Path

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))

from common._hosts import await_end, await_idle_cores, invitation_in
from common._spread import spread
from common.netns import Lab, why_not

EXAMPLE = Path(__file__).resolve().parents[2] / "examples" / "plain_ddp.py"
LAST_OF_STEP = "    schedule.step()\n"
# In one write, since both hosts print to one file.
NOTE = "    if schedule.last_epoch == 1:\n        os.write(1, b'STEPPED %f ' % time.time())\n"

WAITING = 8.0
"""Seconds that the first host's user needs to walk to the second PC."""

THINWIRE = (sys.executable, "-m", "thinwire")


def seconds_to_first_step(lab: Lab, launcher: str, folder: Path) -> float:
    """Run the example once. The later of the two hosts counts."""
    log = folder / "log"
    env = os.environ | {"OMP_NUM_THREADS": "1", "HOME": str(folder), "GLOO_SOCKET_IFNAME": "e0"}
    env["RES_OPTIONS"] = "attempts:0"  # or torch's store waits for a name server that isn't there
    homes = [Path(tempfile.mkdtemp(dir=folder)) for _ in range(2)]
    script = EXAMPLE.read_text().replace(LAST_OF_STEP, LAST_OF_STEP + NOTE)
    if launcher == "torchrun":
        script += "os._exit(0)\n"  # now and then, a thread of gloo aborts a process that is ending
    for home in homes if launcher == "torchrun" else homes[:1]:
        (home / "train.py").write_text(script)

    def torchrun(host: int) -> list[str]:
        place = ["--nnodes", "2", "--node-rank", str(host), "--master-addr", lab.address(0)]
        return [sys.executable, "-m", "torch.distributed.run", *place, "train.py"]

    log.write_text("")
    with log.open("a") as output:
        options = {"env": env, "stdin": subprocess.DEVNULL, "stdout": output, "stderr": output}
        own = [*THINWIRE, "run", "--hosts", "2", "train.py"]
        first = lab.start_on(
            0, torchrun(0) if launcher == "torchrun" else own, cwd=homes[0], **options
        )
        time.sleep(WAITING)
        command = torchrun(1)
        if launcher != "torchrun":
            command = [*THINWIRE, "join", "--yes", invitation_in(log, first)]
        await_idle_cores()
        entered = time.time()
        await_end([first, lab.start_on(1, command, cwd=homes[1], **options)], log)
    stepped = [float(text.split()[0]) for text in log.read_text().split("STEPPED")[1:]]
    assert len(stepped) == 2, log.read_text()
    return max(stepped) - entered


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    parser.add_argument("--rate", default="50mbit", help="of both links, as tc writes it")
    parser.add_argument("--repeats", type=int, default=5, help="of each launcher")
    options = parser.parse_args()
    if reason := why_not():
        sys.exit(reason)
    with Lab(2, options.rate) as lab, tempfile.TemporaryDirectory() as folder:
        pairs = [
            [seconds_to_first_step(lab, name, Path(folder)) for name in ("torchrun", "thinwire")]
            for _ in range(1 + options.repeats)
        ][1:]
    columns = [
        [theirs for theirs, _ in pairs],
        [ours for _, ours in pairs],
        [ours - theirs for theirs, ours in pairs],
        [ours / theirs for theirs, ours in pairs],
    ]
    print("| link | torchrun, s | `thinwire run`, s | difference, s | ratio |")
    print("|---|---|---|---|---|")
    print(f"| {options.rate} | {' | '.join(map(spread, columns))} |")


if __name__ == "__main__":
    main()
