"""One rank of a DDP run of public_scripts.py: runs a script, and only observes its optimizer.

    _public_host.py SCRIPT ... | -m MODULE ...

Steps are timed by the main thread's processor time, which leaves out waits and other programs.
"""

from __future__ import annotations

import json
import os
import runpy
import sys
import time
from itertools import pairwise
from pathlib import Path
from statistics import median

from torch.optim.optimizer import Optimizer, register_optimizer_step_post_hook


def main() -> None:
    step_ends: dict[Optimizer, list[float]] = {}
    register_optimizer_step_post_hook(
        lambda optimizer, *_: step_ends.setdefault(optimizer, []).append(time.thread_time())
    )
    if sys.argv[1] == "-m":
        sys.argv, sys.path[0] = sys.argv[2:], os.getcwd()
        runpy.run_module(sys.argv[0], run_name="__main__", alter_sys=True)
    else:
        sys.argv, sys.path[0] = sys.argv[1:], str(Path(sys.argv[1]).resolve().parent)
        runpy.run_path(sys.argv[0], run_name="__main__")
    ((optimizer, ends),) = step_ends.items()
    params = [x for group in optimizer.param_groups for x in group["params"] if x.requires_grad]
    result = {
        "steps": len(ends),
        "step": round(median(after - before for before, after in pairwise(ends)), 5),
        "num_params": sum(param.numel() for param in params),
        "checksum": sum(param.detach().double().sum().item() for param in params),
    }
    Path("out", f"rank{os.environ['RANK']}.json").write_text(json.dumps(result))


if __name__ == "__main__":
    main()
