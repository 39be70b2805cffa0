"""What `thinwire run` adds to a step on a GPU, for GPT-2, ResNet-50 and a LoRA of a 1B model.

    python benchmarks/overheads/gpu_steps.py                     about ten minutes

It needs one GPU with about 16 GB, Linux, iproute2, and root or user namespaces. Nothing is
downloaded, and no setting of the GPU is changed. Without a GPU, it rehearses with tiny models.

Two hosts share the GPU, so each is like a GPU of half its speed. They run one DDP script in turns:
as two processes that exchange nothing, and under `run --hosts 2` behind each rate-limited link.
The first half of the steps isn't timed. All work on the GPU shows in the times. A rank's waits for
its own host are partly hidden, since the other rank then has the GPU.

`make bench` leaves this script out: it needs a GPU.
"""

from __future__ import annotations

import argparse
import os
import sys
import tempfile
from pathlib import Path

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))

from common._code import ROOT, compile_kernels
from common._pairs import apart, together
from common._spread import spread
from common._tables import markdown
from common.netns import Lab, isolate, why_not

SCRIPT = Path(__file__).with_name("_gpu_script.py").read_text(encoding="utf-8")
MODELS = ("gpt2", "resnet50", "lora")
FLAGS = ("--parts", "equal")
"""Two ranks on one GPU would take each other's load for a difference in speed."""


def row_of(model: str, options: argparse.Namespace, folder: Path) -> dict[str, str]:
    arguments = [model, str(options.steps)]
    alone: list[float] = []
    ratios: dict[str, list[float]] = {link: [] for link in options.links}
    for _ in range(options.repeats):
        with Lab(2, options.links[0]) as lab:
            alone.append(apart(lab, SCRIPT, arguments, folder).wall)
        for link in options.links:
            with Lab(2, link) as lab:
                ratios[link].append(
                    together(lab, SCRIPT, arguments, folder, FLAGS).wall / alone[-1]
                )
            if "each step waits" in (folder / "log").read_text(encoding="utf-8"):
                print(f"{model}, {link}: steps have waited for their rounds", file=sys.stderr)
    row = {"model": model, "a step that exchanges nothing, ms": spread([1e3 * x for x in alone])}
    return row | {f"over that, at {link}": spread(ratios[link]) for link in options.links}


def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawTextHelpFormatter
    )
    parser.add_argument("--models", nargs="+", default=MODELS, choices=MODELS)
    parser.add_argument(
        "--links", nargs="+", default=["100mbit", "1gbit"], help="as tc writes them"
    )
    parser.add_argument("--steps", type=int, default=80)
    parser.add_argument("--repeats", type=int, default=2)
    options = parser.parse_args()
    isolate()
    if reason := why_not():
        sys.exit(reason)
    compile_kernels(ROOT / "src")
    rows = []
    with tempfile.TemporaryDirectory() as name:
        os.environ |= {"OMP_NUM_THREADS": "1", "RES_OPTIONS": "attempts:0", "HF_HUB_OFFLINE": "1"}
        paths = [str(ROOT / "src"), *filter(None, [os.environ.get("PYTHONPATH")])]
        os.environ |= {"PYTHONPATH": os.pathsep.join(paths), "XDG_STATE_HOME": name}
        for model in options.models:
            print(f"timing {model}", file=sys.stderr)
            rows.append(row_of(model, options, Path(name)))
    print(markdown(rows))


if __name__ == "__main__":
    main()
