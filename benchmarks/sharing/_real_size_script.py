"""A Trainer with 42M trained values in 32 layers, in which sleeps stand in for a GPU.

    python _real_size_script.py SECONDS ROWS BATCHES STEPS

SECONDS is the time of a whole step. The variable SLOWDOWN makes a host slower, FREEZE stops it in
that forward pass, and SHRINK divides the number of values.
"""

import itertools
import os
import resource
import signal
import sys
import time

import torch
from transformers import Trainer, TrainerCallback, TrainingArguments

LAYERS = 32
VALUES = 42_000_000 // LAYERS // int(os.environ.get("SHRINK", 1))
PASSES = itertools.count(1)


class Layer(torch.autograd.Function):
    """Takes a third of its time forward, and two thirds backward."""

    @staticmethod
    def forward(ctx, x, weight):
        began = time.perf_counter()
        output = x + weight[:8].mean()
        pause(began, len(x) / 3)
        return output

    @staticmethod
    def backward(ctx, slope):
        began = time.perf_counter()
        gradient = direction * slope.sum()
        pause(began, 2 * len(slope) / 3)
        return slope, gradient


def pause(began: float, samples: float) -> None:
    """Wait until one layer would be done with so many samples."""
    seconds = samples * per_sample * float(os.environ.get("SLOWDOWN", 1)) / LAYERS
    time.sleep(max(0.0, began + seconds - time.perf_counter()))


class Model(torch.nn.Module):
    """Its weights and gradients have the real size."""

    def __init__(self) -> None:
        super().__init__()
        self.lora = torch.nn.ParameterList(direction / 100 for _ in range(LAYERS))

    def forward(self, x: torch.Tensor) -> dict[str, torch.Tensor]:
        if next(PASSES) == int(os.environ.get("FREEZE", 0)):
            os.kill(os.getpid(), signal.SIGSTOP)
        for weight in self.lora:
            x = Layer.apply(x, weight)
        return {"loss": x.square().mean()}


class Stopwatch(TrainerCallback):
    """Prints when each step ends."""

    def on_step_end(self, *_: object, **__: object) -> None:
        print(f"step ends at {time.perf_counter():.4f}")


if __name__ == "__main__":
    rows, batches, steps = map(int, sys.argv[2:])
    per_sample = float(sys.argv[1]) / (rows * batches)
    torch.manual_seed(0)
    direction = torch.randn(VALUES)
    args = TrainingArguments(
        "out",
        max_steps=steps,
        per_device_train_batch_size=rows,
        gradient_accumulation_steps=batches,
        optim="sgd",
        max_grad_norm=0,
        save_strategy="no",
        disable_tqdm=True,
    )
    data = [{"x": x} for x in 1 + torch.rand(rows * batches * steps, 512)]
    Trainer(Model(), args, train_dataset=data, callbacks=[Stopwatch]).train()
    print(f"peak memory {resource.getrusage(resource.RUSAGE_SELF).ru_maxrss * 1024}")
