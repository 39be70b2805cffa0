"""examples/finetune_lora.py on two hosts of one core each: real time to a held-out loss.

    python benchmarks/finetune.py TEXT --out finetune.jsonl

Needs root, for network namespaces, and takes about an hour. Runs in --out are not repeated.
Every way tries three learning rates on seed 0, for the same number of samples. The target is the
best loss of one host there, rounded up. Seeds 1 to 3 are then timed from the call of `train`,
without their evaluations, and interpolated between two of those. A second table has an easier
target. PyTorch's DDP is spared its first broadcast.

    python benchmarks/finetune.py TEXT --out finetune.jsonl --also auto --untuned 4.22

times only the example and the methods of --also, with the example's rate, to that loss.
"""

from __future__ import annotations

import argparse
import json
import math
import subprocess
import sys
import tempfile
from itertools import pairwise
from pathlib import Path
from typing import Any, NamedTuple

from _spread import spread
from netns import Lab, why_not

HOST = Path(__file__).with_name("_finetune_host.py")
DILOCO = "diloco:every=20:outer_lr=1:outer_momentum=0.5"
RATES = (5e-4, 1e-3, 2e-3)
"""Times the root of the number of accumulated batches."""
SAMPLES = 240
"""Of a tuning run, over all hosts."""
MAX_SAMPLES = 320
"""Of a timed run; one that misses the target by then has taken "inf" seconds."""
EVALUATE_EVERY = 40
"""Samples."""


class Way(NamedTuple):
    how: str
    hosts: int = 2
    accumulate: int = 1

    @property
    def rates(self) -> list[float]:
        return [rate * self.accumulate**0.5 for rate in RATES]


WAYS = {
    "one host": Way("plain", hosts=1),
    "thinwire": Way("example"),
    "thinwire's diloco": Way(DILOCO),
    "PyTorch's DDP": Way("plain"),
    "DDP, accumulating 4": Way("plain", accumulate=4),
    "Accelerate's LocalSGD": Way("accelerate"),
}


def train(options: argparse.Namespace, way: Way, lr: float, seed: int, target: float) -> Any:
    """One run, or what --out has of it. Without a target it is a tuning run, on a fast link."""
    link = options.link if target else "10gbit"
    key = [options.text.name, link, *way, lr, seed, target]
    options.out.touch()
    for line in map(json.loads, options.out.read_text().splitlines()):
        if line["key"] == key:
            return line
    per_step = way.hosts * way.accumulate
    with Lab(way.hosts, link) as lab, tempfile.TemporaryDirectory() as folder:
        flags = {
            "output_dir": folder,
            "seed": seed,
            "learning_rate": lr,
            "gradient_accumulation_steps": way.accumulate,
            "max_steps": (MAX_SAMPLES if target else SAMPLES) // per_step,
            "eval_steps": (EVALUATE_EVERY if target else SAMPLES) // per_step,
            "eval_delay": SAMPLES // 3 // per_step,
            "save_strategy": "no",
            "disable_tqdm": True,
            "use_cpu": True,
        }
        command = [sys.executable, str(HOST), way.how, str(target), str(options.text)]
        command += [f"--{name}={value}" for name, value in flags.items()]
        hosts = lab.start(command, env=OFFLINE, stdout=subprocess.PIPE, stderr=subprocess.PIPE)
        output, errors = hosts[0].communicate()
    if hosts[0].returncode:
        sys.exit(errors.decode())
    print(*(x for x in errors.decode().splitlines() if "auto chose" in x), file=sys.stderr)
    line = {"key": key, **json.loads(output.splitlines()[-1])}
    with options.out.open("a") as file:
        print(json.dumps(line), file=file)
    print(key, line["curve"][-1], file=sys.stderr)
    return line


OFFLINE = {"HF_HUB_OFFLINE": "1", "OMP_NUM_THREADS": "1", "LOCAL_WORLD_SIZE": "1"}
"""The hosts reach no hub: they read this machine's cache."""


def at_target(curve: list[list[float]], target: float) -> tuple[float, float]:
    """Seconds, and bytes that host 0 has sent, when the loss first reaches the target."""
    if curve[0][3] <= target:
        return curve[0][1], curve[0][2]
    for before, after in pairwise(curve):
        if after[3] <= target:
            part = (before[3] - target) / (before[3] - after[3])
            _, seconds, sent, _ = (a + part * (b - a) for a, b in zip(before, after, strict=True))
            return seconds, sent
    return math.inf, math.inf


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("text", type=Path)
    parser.add_argument("--out", type=Path, required=True, help="keeps the runs")
    parser.add_argument("--link", default="20mbit")
    parser.add_argument("--seeds", type=int, default=3, help="0: only tune")
    parser.add_argument("--skip", nargs="*", default=[], choices=list(WAYS)[2:], metavar="WAY")
    parser.add_argument("--also", nargs="*", default=[], help="further methods: auto, NAME:K=V")
    parser.add_argument("--untuned", type=float, metavar="LOSS", help="see above")
    options = parser.parse_args()
    if reason := why_not():
        sys.exit(reason)
    from transformers import AutoModelForCausalLM, AutoTokenizer

    for kind in (AutoTokenizer, AutoModelForCausalLM):
        kind.from_pretrained("distilbert/distilgpt2")
    ways = {name: way for name, way in WAYS.items() if name not in options.skip}
    also = {method: Way(method) for method in options.also}
    if target := options.untuned:
        ways = {"thinwire": WAYS["thinwire"], **also}
        tuned = dict.fromkeys(ways, (target, RATES[1]))
    else:
        ways |= also
        tuned = {
            name: min((train(options, way, lr, 0, 0)["curve"][-1][3], lr) for lr in way.rates)
            for name, way in ways.items()
        }
        target = math.ceil(100 * tuned["one host"][0]) / 100
    runs = [
        {name: train(options, way, tuned[name][1], seed, target) for name, way in ways.items()}
        for seed in range(1, options.seeds + 1)
    ]
    for loss in (target, round(target + 0.03, 2)) if runs else ():
        show(runs, {name: rate for name, (_, rate) in tuned.items()}, loss)


def show(runs: list[dict[str, Any]], rates: dict[str, float], target: float) -> None:
    """Print a table of the seeds' medians and ranges."""
    print()
    print(
        f"| to a loss of {target} | rate | seconds | over thinwire's | MB sent | kB before step 1 |"
    )
    print("|---|---|---|---|---|---|")
    for name, rate in rates.items():
        seconds, sent = zip(*(at_target(run[name]["curve"], target) for run in runs), strict=True)
        ours = [at_target(run["thinwire"]["curve"], target)[0] for run in runs]
        ratios = [theirs / own for theirs, own in zip(seconds, ours, strict=True)]
        first = max(run[name]["first_bytes"] for run in runs) / 1e3
        cells = spread(seconds), spread(ratios), spread([each / 1e6 for each in sent])
        print(f"| {name} | {rate} | {' | '.join(cells)} | {first:.0f} |")


if __name__ == "__main__":
    main()
