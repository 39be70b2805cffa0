"""`thinwire bench --model` beside a training loop and an inference loop that are timed by hand.

    python benchmarks/published/bench_model.py    ResNet-18 and distilgpt2, two minutes

The loops by hand use the libraries' own models and losses. The two ways take turns, and each ratio
is of one turn. The exit code is 1 if a median ratio is more than 10 % from 1.

`make bench` leaves this script out: it needs a model hub.
"""

from __future__ import annotations

import argparse
import statistics
import sys
import time
from collections.abc import Callable

import torch
import torch.nn.functional as F

from thinwire._base.allocator import keep_freed_memory
from thinwire.energy.device import DeviceMeter
from thinwire.planner.bench.measure import measure
from thinwire.planner.bench.mode import Mode
from thinwire.planner.bench.own_model import own_model

CPU = torch.device("cpu")
GPT2 = "distilbert/distilgpt2"
SIZES = {"resnet18": {"batch": 8, "image": 64}, GPT2: {"batch": 2, "sequence": 32}}


def by_hand(name: str) -> dict[str, Callable[[], object]]:
    """A step of training and one of inference, as a user would write them."""
    if name == GPT2:
        from transformers import AutoModelForCausalLM

        model, x = AutoModelForCausalLM.from_pretrained(name), torch.randint(50_000, (2, 32))
    else:
        from torchvision.models import resnet18

        model, x = resnet18(), torch.randn(8, 3, 64, 64)
    y, optimizer = torch.randint(1000, (len(x),)), torch.optim.SGD(model.parameters(), 1e-4, 0.9)

    def training() -> None:
        model.train()
        optimizer.zero_grad()
        loss = model(x, labels=x).loss if name == GPT2 else F.cross_entropy(model(x), y)
        loss.backward()
        optimizer.step()

    @torch.no_grad()
    def inference() -> None:
        model.eval()(x)

    return {"training": training, "inference": inference}


def seconds_of(step: Callable[[], object], seconds: float) -> float:
    """The median of at least three steps, after two that warm up."""
    step(), step()
    times: list[float] = []
    while len(times) < 3 or sum(times) < seconds:
        began = time.perf_counter()
        step()
        times.append(time.perf_counter() - began)
    return statistics.median(times)


def main() -> int:
    """See the module."""
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawTextHelpFormatter
    )
    parser.add_argument("--models", nargs="+", choices=SIZES, default=list(SIZES))
    parser.add_argument("--turns", type=int, default=5)
    parser.add_argument("--seconds", type=float, default=1.0, help="of each way in a turn")
    options = parser.parse_args()
    keep_freed_memory()
    near = True
    for name in options.models:
        loops = by_hand(name)
        for work in own_model(name, **SIZES[name]).works():
            pairs = [
                (
                    measure(work, CPU, Mode(), options.seconds, DeviceMeter(CPU)).time,
                    seconds_of(loops[work.name], options.seconds),
                )
                for _ in range(options.turns)
            ]
            ratios = [ours / theirs for ours, theirs in pairs]
            median, hand = statistics.median(ratios), statistics.median(b for _, b in pairs)
            near &= abs(median - 1) <= 0.1
            print(
                f"{name}, {work.name}: by hand {1e3 * hand:.0f} ms; bench over that {median:.2f} "
                f"({min(ratios):.2f} to {max(ratios):.2f})",
                flush=True,
            )
    return 0 if near else 1


if __name__ == "__main__":
    sys.exit(main())
