"""What the quantization of `share` costs in loss, at a good learning rate and at a high one.

    python benchmarks/sharing/quantization.py [TRAINING ...]

Tiny models train in one process. Weights and gradients pass through the streams that `share` uses
between PCs. The joiner computes every step whole, which is the worst case: no exact gradient of
the first host dilutes the rounding. Nothing is timed. Finished runs are kept in --out.

`make bench` leaves this script out, since its runs are stored. It takes a minute.
"""

from __future__ import annotations

import argparse
import copy
import functools
import sys
from collections.abc import Callable, Iterable
from dataclasses import dataclass
from pathlib import Path
from statistics import mean, stdev

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))

import torch
from _quantization_models import Digits, Language, LanguageLora, Problem, RegressionLora
from torch import nn

from common._stored_rows import Row, StoredRows
from common._tables import markdown
from thinwire.share._transport.stream import GradientStream, WeightStream, accumulate, gradients_in

SEEDS = (1, 2, 3, 4, 5)
BITS = (8, 4, 2)


@dataclass(frozen=True, kw_only=True)
class Training:
    """A problem with its optimizer.

    Attributes:
        rates: A constant learning rate near the best for exact steps, and three times that.
        least_bits: `share` sends 4 bits in place of 2 where a tensor has under 64 values.
    """

    title: str
    problem: Callable[[], Problem]
    optimizer: Callable[[Iterable[nn.Parameter], float], torch.optim.Optimizer]
    rates: tuple[float, float]
    least_bits: int = 2
    steps: int = 150


TRAININGS = {
    "gpt": Training(
        title="a GPT, AdamW",
        problem=Language,
        optimizer=torch.optim.AdamW,
        rates=(0.01, 0.03),
        least_bits=4,
    ),
    "digits": Training(
        title="a classifier, SGD",
        problem=Digits,
        optimizer=functools.partial(torch.optim.SGD, momentum=0.9),
        rates=(0.1, 0.3),
        least_bits=4,
    ),
    "lora": Training(
        title="LoRA on the GPT, AdamW",
        problem=LanguageLora,
        optimizer=torch.optim.AdamW,
        rates=(0.01, 0.03),
    ),
    "adafactor": Training(
        title="LoRA on a regression, Adafactor",
        problem=RegressionLora,
        optimizer=torch.optim.Adafactor,
        rates=(0.1, 0.3),
    ),
}


def trained(model: nn.Module) -> list[nn.Parameter]:
    return [param for param in model.parameters() if param.requires_grad]


class Joiner:
    """A copy of the model that follows the rounded weights, and returns rounded gradients."""

    def __init__(self, model: nn.Module, bits: int):
        self.model = copy.deepcopy(model)
        self._bits = bits
        self._first_params = trained(model)
        self._params = trained(self.model)
        self._weights = WeightStream(self._first_params)
        self._gradients = GradientStream(self._weights.reference)

    def receive_weights(self) -> None:
        # Both ends of a stream have the same reference, so the first host's stands for both.
        list(self._weights.update(self._first_params, self._bits, gap=1))
        for param, value in zip(self._params, self._weights.reference.weights(), strict=True):
            param.data.copy_(value)
            param.grad = None

    def return_gradient(self) -> None:
        reference = self._weights.reference
        packets = {}
        for number in range(len(reference.groups)):
            for packet in self._gradients.encode(number, self._params, 1.0, self._bits).packets():
                packets[packet[0].index] = packet
        self._gradients.commit()
        params = self._first_params
        accumulate(params, gradients_in(reference.spans, packets, params, 1.0))


def measure(training: Training, rate: float, seed: int, bits: int | None) -> Row:
    """One run's held-out loss. Without bits, it is the training of `python`."""
    torch.manual_seed(seed)
    problem = training.problem()
    model = problem.model
    optimizer = training.optimizer(trained(model), rate)
    joiner = Joiner(model, bits) if bits else None
    for _ in range(training.steps):
        if joiner:
            joiner.receive_weights()
            problem.loss(joiner.model).backward()
            joiner.return_gradient()
        else:
            problem.loss(model).backward()
        optimizer.step()
        optimizer.zero_grad()
    with torch.no_grad():
        return {"loss": round(problem.held_out_loss().item(), 6)}


def losses_of(store: StoredRows, name: str, rate: float, bits: int | None) -> list[float]:
    """Each seed's held-out loss. Missing runs are made."""
    training = TRAININGS[name]
    losses = []
    for seed in SEEDS:
        settings = dict(training=name, steps=training.steps, rate=rate, seed=seed, bits=bits)
        run = functools.partial(measure, training, rate, seed, bits)
        losses.append(store.get(settings, run)["loss"])
    return losses


def row_of(store: StoredRows, name: str, rate: float) -> dict[str, str]:
    """The mean losses beside `python`'s. Those beyond its seeds' standard deviation are bold."""
    exact = losses_of(store, name, rate, None)
    spread = stdev(exact) / mean(exact)
    row = {
        "training": TRAININGS[name].title,
        "rate": f"{rate:g}",
        "`python`'s loss": f"{mean(exact):#.4g}",
        "the seeds' spread": f"{100 * spread:.1f} %",
    }
    for bits in BITS:
        row[f"{bits} bits"] = ""
        if bits < TRAININGS[name].least_bits:
            continue
        excess = mean(losses_of(store, name, rate, bits)) / mean(exact) - 1
        cell = f"{100 * excess:+.1f} %"
        row[f"{bits} bits"] = cell if excess <= spread else f"**{cell}**"
    return row


def main() -> None:
    """Make the missing runs, and print the table."""
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("trainings", nargs="*", default=list(TRAININGS), help=", ".join(TRAININGS))
    results = Path(__file__).resolve().parents[1] / "results"
    parser.add_argument("--out", type=Path, default=results / "share_quantization.jsonl")
    args = parser.parse_args()
    if unknown := [name for name in args.trainings if name not in TRAININGS]:
        parser.error(f"there is no training {unknown[0]}. They are {', '.join(TRAININGS)}")
    torch.set_num_threads(1)
    store = StoredRows(args.out)
    rows = [row_of(store, name, rate) for name in args.trainings for rate in TRAININGS[name].rates]
    print(markdown(rows))


if __name__ == "__main__":
    main()
