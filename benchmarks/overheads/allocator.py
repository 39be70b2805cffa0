"""A step of training with freed memory kept, as thinwire's processes keep it, beside one without.

    python benchmarks/overheads/allocator.py [--turns 5]

Each turn is a process of its own, one thread, the two ways one after the other. Plain PyTorch
otherwise: nothing of thinwire but `keep_freed_memory` is in the timed process.

`make bench` runs this script.
"""

from __future__ import annotations

import argparse
import json
import os
import statistics
import subprocess
import sys

MODELS = {"resnet20": (32, 32, 20), "resnet18": (224, 16, 4)}
"""Side of the images, how many, and steps that are timed."""

STEP = """
import json, resource, sys, time
import torch, torchvision
from thinwire._base.allocator import keep_freed_memory
from thinwire.tasks.models import ResNet20
name, side, batch, steps, kept = sys.argv[1], *map(int, sys.argv[2:])
if kept:
    assert keep_freed_memory()
torch.set_num_threads(1)
torch.manual_seed(0)
model = ResNet20() if name == "resnet20" else torchvision.models.get_model(name)
x, y = torch.randn(batch, 3, side, side), torch.randint(0, 10, (batch,))
took = []
for _ in range(3 + steps):
    began = time.perf_counter()
    model.zero_grad()
    torch.nn.functional.cross_entropy(model(x), y).backward()
    took.append(time.perf_counter() - began)
peak = resource.getrusage(resource.RUSAGE_SELF).ru_maxrss / 1024
print(json.dumps([sorted(took[3:])[steps // 2], peak]))
"""


def once(name: str, kept: bool) -> tuple[float, float]:
    """Seconds of a step, the median, and MiB at the peak."""
    command = [sys.executable, "-c", STEP, name, *map(str, MODELS[name]), str(int(kept))]
    out = subprocess.run(command, capture_output=True, text=True, check=True, timeout=300)
    seconds, peak = json.loads(out.stdout)
    return seconds, peak


def main() -> int:
    """See the module."""
    parser = argparse.ArgumentParser(description=(__doc__ or "").split("\n\n")[0])
    parser.add_argument("--turns", type=int, default=5)
    turns = parser.parse_args().turns
    print(f"{os.cpu_count()} cores, load {os.getloadavg()[0]:.1f}")
    for name, (side, batch, _) in MODELS.items():
        pairs = [(once(name, False), once(name, True)) for _ in range(turns)]
        given, kept = (statistics.median(pair[way][0] for pair in pairs) for way in (0, 1))
        ratios = sorted(pair[1][0] / pair[0][0] for pair in pairs)
        peaks = [statistics.median(pair[way][1] for pair in pairs) for way in (0, 1)]
        print(
            f"{name}, {batch} images of {side} x {side}: {1e3 * given:.0f} ms given back, "
            f"{1e3 * kept:.0f} ms kept; ratio {statistics.median(ratios):.2f} "
            f"({ratios[0]:.2f} to {ratios[-1]:.2f}); peak {peaks[0]:.0f}, {peaks[1]:.0f} MiB"
        )
    return 0


if __name__ == "__main__":
    sys.exit(main())
