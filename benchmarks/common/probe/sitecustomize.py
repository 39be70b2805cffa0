"""What a benchmark puts into each Python that it starts, so that a script needs no edit.

It knows nothing of thinwire. Each variable turns on one thing, and all but the first act as soon as
the script has imported torch:

    PROBE_CLOCK     the file with the seconds for which _turns.py has stopped this command
    PROBE_SEED      the seed
    PROBE_STILL     if set, the models have no noise
    PROBE_STEPS     the folder that gets the time of each step and each backward pass
    PROBE_STOP      the number of steps after which the script ends
    PROBE_WEIGHTS   the file that gets each trained tensor's first and last values
    PROBE_NUDGE     the seed by which each weight begins one rounding error away
"""

from __future__ import annotations

import atexit
import functools
import mmap
import os
import random
import sys
import time
from importlib.machinery import SourceFileLoader
from typing import Any


def leave_out_stops(path: str) -> None:
    """Make Python's monotonic clocks and sleeps stand still while the process is stopped."""
    with open(path, "rb") as file:
        stopped = memoryview(mmap.mmap(file.fileno(), 8, access=mmap.ACCESS_READ)).cast("d")
    real_time = time.monotonic
    real_sleep = time.sleep

    def now() -> float:
        while True:
            before = stopped[0]
            seconds = real_time() - before
            if stopped[0] == before:  # no stop has come between the two readings
                return seconds

    def sleep(seconds: float) -> None:
        until = now() + seconds
        real_sleep(seconds)
        while (left := until - now()) > 0:
            real_sleep(left)

    # Like the built-in ones, these don't become methods where a class keeps them.
    time.monotonic = time.perf_counter = staticmethod(now)
    time.monotonic_ns = time.perf_counter_ns = staticmethod(lambda: int(1e9 * now()))
    time.sleep = staticmethod(sleep)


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


def note_steps(torch: Any, folder: str, last: int) -> None:
    """Write the time and the processor time at each backward pass and first optimizer's step.

    The script ends after the step of the number `last`, unless that is 0.

    Passes stand for steps only in a script without torch's optimizers, since a shared Trainer
    leaves some of them to the joiner and repeats others in its checks.
    """
    from torch.optim.optimizer import register_optimizer_step_post_hook

    counts = {"steps": 0, "passes": 0}
    first_optimizer = None
    backward = torch.Tensor.backward

    @functools.cache
    def file_of(kind: str) -> int:
        return os.open(f"{folder}/{kind}.{os.getpid()}", os.O_WRONLY | os.O_CREAT, 0o644)

    def note(kind: str) -> None:
        counts[kind] += 1
        os.write(file_of(kind), b"%15.4f %15.4f\n" % (time.monotonic(), time.process_time()))

    def after_step(optimizer: Any, *_: Any) -> None:
        nonlocal first_optimizer
        first_optimizer = first_optimizer or id(optimizer)
        if id(optimizer) == first_optimizer:
            note("steps")
            if counts["steps"] == last:
                sys.exit()

    def noted_backward(*args: Any, **options: Any) -> None:
        if not counts["steps"] and counts["passes"] == last > 0:
            sys.exit()
        backward(*args, **options)
        note("passes")

    register_optimizer_step_post_hook(after_step)
    torch.Tensor.backward = noted_backward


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
        if folder := os.environ.get("PROBE_STEPS"):
            note_steps(module, folder, int(os.environ.get("PROBE_STOP", 0)))
    elif module.__name__ == "keras" and seed:  # it imports rich, which draws a number when loaded
        random.seed(int(seed))


if "PROBE_CLOCK" in os.environ:
    leave_out_stops(os.environ["PROBE_CLOCK"])
if any(name.startswith("PROBE_") for name in os.environ):
    SourceFileLoader.exec_module = load_and_change  # type: ignore
