"""What a well-filled GPU costs `thinwire share`, on two simulated GPUs in simulated time.

    python benchmarks/sharing/full_gpu.py

A loop with calls of one sample trains on GPUs that it fills to a tenth, and to nine tenths. Only on
the former may the first host's backward pass wait. The figures don't depend on the machine's load.

`make bench` leaves this script out: it needs the tests' simulated GPU.
"""

from __future__ import annotations

import argparse
import contextlib
import importlib
import io
import itertools
import sys
import tempfile
from pathlib import Path
from typing import Any

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))

from common._tables import markdown, speed_up_cell

CABLE = 117e6
WARM_UP = 24
TIMED = 100
"""Calls. The check recurs once in 50."""

LOOPS = {"one, with delayed gradients": 1, "four": 4}
BACKWARDS = {"as long as forward": 1, "twice as long": 2}
FILLS = (0.1, 0.9)

SCRIPT = """
from simulated_card import simulate_card
from thinwire.share import _time
from thinwire.share._whole_calls import own

class Clock:
    now = staticmethod(_time.now)
    sleep_until = staticmethod(lambda moment: spend(max(0.0, moment - _time.now())))
    sleep = staticmethod(spend)

simulate_card().queue.clock = own.time = Clock()  # a waiting pass polls the GPU
simulate_card().limit = int((1 << 20) / FILL)
device = simulate_card().device

def compute(seconds):
    simulate_card().work(seconds)
    simulate_card().synchronize()  # as a real layer's hundreds of launches keep the host in step

class Kernels(torch.autograd.Function):
    @staticmethod
    def forward(context, x):
        context.save_for_backward(x.new_empty(1 << 16))
        compute(0.1)
        return x.clone()
    backward = staticmethod(lambda _, gradient: compute(0.1 * BACKWARD) or gradient)

class Layer(nn.Module):
    def __init__(self):
        super().__init__()
        self.gain = nn.Parameter(torch.ones(8))
    def forward(self, x):
        return Kernels.apply(x * self.gain)

net = track(nn.Sequential(*(Layer() for _ in range(4))).to(device))
optimizer = torch.optim.SGD(net.parameters(), 0.001, foreach=True)
for call, x in enumerate(torch.randn(CALLS, 1, 8), 1):
    net(x.to(device)).sum().backward()
    if call % WINDOW == 0:
        optimizer.step()
        optimizer.zero_grad()
    record(_time.now())
"""


def speed_up(lab: Any, window: int, backward: int, fill: float) -> str:
    """The cell for one run."""
    names = f"WINDOW, BACKWARD, FILL, CALLS = {window, backward, fill, WARM_UP + TIMED}"
    with tempfile.TemporaryDirectory() as folder, contextlib.redirect_stdout(io.StringIO()):
        run = lab.run(Path(folder), names, SCRIPT, parts=None, rate=CABLE, delay=window == 1)
    alone, shared = (x["records"][-1] - x["records"][WARM_UP - 1] for x in (run.python, run.shared))
    return speed_up_cell([alone], [shared])


def main() -> None:
    """Print the table."""
    argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    ).parse_args()
    sys.path.append(str(Path(__file__).resolve().parents[2] / "tests/helpers"))
    lines = []
    with contextlib.closing(
        importlib.import_module("share_lab").Lab("import torch._dynamo")
    ) as lab:
        for loop, backward in itertools.product(LOOPS, BACKWARDS):
            line = {"calls in a step": loop, "backward takes": backward}
            for fill in FILLS:
                cell = speed_up(lab, LOOPS[loop], BACKWARDS[backward], fill)
                line[f"speed-up, {100 * fill:.0f} % full"] = cell
            lines.append(line)
    print(markdown(lines))


if __name__ == "__main__":
    main()
