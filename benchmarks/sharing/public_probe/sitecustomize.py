"""What public.py puts into each Python that it starts, so that a script needs no edit.

It acts as soon as the script has imported torch, and knows nothing of thinwire. Each variable
turns on one thing:

    PROBE_SEED      the seed
    PROBE_STILL     if set, the models have no noise
    PROBE_STEPS     the file that gets the time of each step
    PROBE_STOP      the number of steps after which the script ends
    PROBE_WEIGHTS   the file that gets each trained tensor's first and last values
    PROBE_NUDGE     the seed by which each weight begins one rounding error away
"""

from __future__ import annotations

import atexit
import os
import random
import sys
import time
from importlib.machinery import SourceFileLoader
from pathlib import Path
from typing import Any


def hold_still(torch: Any) -> None:
    """Make a row's result independent of chance and of the other rows."""
    functional = torch.nn.functional
    attention = functional.scaled_dot_product_attention
    batch_norm = functional.batch_norm
    build_rnn = torch.nn.RNNBase.__init__

    def dropout(input: Any, p: float = 0.5, training: bool = True, inplace: bool = False) -> Any:
        return input

    def still_attention(*args: Any, dropout_p: float = 0.0, **options: Any) -> Any:
        return attention(*(0.0 if i == 4 else arg for i, arg in enumerate(args)), **options)

    def still_norm(*args: Any, **options: Any) -> Any:
        return batch_norm(*args[:5], False, *args[6:], **options)

    def build_still_rnn(self: Any, *args: Any, **options: Any) -> None:
        build_rnn(self, *args, **options)
        self.dropout = 0.0

    functional.dropout = functional.dropout2d = dropout
    functional.scaled_dot_product_attention = still_attention
    functional.batch_norm = still_norm
    torch.nn.RNNBase.__init__ = build_still_rnn
    torch.randn_like = lambda like, **options: torch.full_like(like, 0.5, **options)
    torch.bernoulli = lambda chances, **_: torch.ones_like(chances)  # Keras' dropout


def note_weights(torch: Any, file: str) -> None:
    """Keep each weight as it is at its model's first training pass, and write all at the exit."""
    firsts: dict[Any, Any] = {}
    seen: dict[int, Any] = {}
    generator = torch.Generator().manual_seed(int(os.environ.get("PROBE_NUDGE", 0)))

    def before_forward(module: Any, _: Any) -> None:
        if id(module) in seen or not torch.is_grad_enabled():
            return
        seen[id(module)] = module
        for weight in module.parameters():
            if weight.requires_grad and weight not in firsts:
                if "PROBE_NUDGE" in os.environ:
                    toward = torch.randn(weight.shape, generator=generator).sign() + 1
                    weight.data.nextafter_(weight.data * toward.to(weight))
                firsts[weight] = weight.detach().clone()

    def write() -> None:
        if firsts:
            torch.save([(first, weight.detach()) for weight, first in firsts.items()], file)

    torch.nn.modules.module.register_module_forward_pre_hook(before_forward)
    atexit.register(write)


def note_steps(torch: Any, file: str, last: int) -> None:
    """Keep the times of the first optimizer's steps, and write them at the exit.

    The script ends after the step of the number `last`, unless that is 0.

    Calls of `loss.backward()` count only in a script without torch's optimizers, since a shared
    Trainer leaves some of them to the joiner and repeats others in its checks.
    """
    from torch.optim.optimizer import register_optimizer_step_post_hook

    steps: dict[int, list[float]] = {}
    passes: list[float] = []
    backward = torch.Tensor.backward

    def after_step(optimizer: Any, *_: Any) -> None:
        steps.setdefault(id(optimizer), []).append(time.monotonic())
        if len(steps[id(optimizer)]) == last:
            sys.exit()

    def noted_backward(*args: Any, **options: Any) -> None:
        if not steps and len(passes) == last > 0:
            sys.exit()
        backward(*args, **options)
        passes.append(time.monotonic())

    def write() -> None:
        if times := next(iter(steps.values()), passes):
            Path(file).write_text(" ".join(map(str, times)), "utf-8")

    register_optimizer_step_post_hook(after_step)
    torch.Tensor.backward = noted_backward
    atexit.register(write)


def load_and_change(loader: Any, module: Any, load: Any = SourceFileLoader.exec_module) -> None:
    """Wait for the script's import of torch, which thinwire's launchers never need."""
    load(loader, module)
    seed = os.environ.get("PROBE_SEED")
    if module.__name__ == "torch":
        if seed:
            import numpy

            for set_seed in (random.seed, numpy.random.seed, module.manual_seed):
                set_seed(int(seed))
        if "PROBE_STILL" in os.environ:
            hold_still(module)
        if file := os.environ.get("PROBE_WEIGHTS"):
            note_weights(module, file)
        if file := os.environ.get("PROBE_STEPS"):
            note_steps(module, file, int(os.environ.get("PROBE_STOP", 0)))
    elif module.__name__ == "keras" and seed:  # it imports rich, which draws a number when loaded
        random.seed(int(seed))


if any(name.startswith("PROBE_") for name in os.environ):
    SourceFileLoader.exec_module = load_and_change  # type: ignore
