"""One host of finetune.py: the example's Trainer, trained in one of the compared ways.

Usage: _finetune_host.py WAY TARGET [options] [arguments of the example]. Rank 0 prints its curve
as JSON.
"""

from __future__ import annotations

import argparse
import contextlib
import json
import os
import runpy
import sys
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

import torch
from accelerate.local_sgd import LocalSGD
from torch.distributed.algorithms.ddp_comm_hooks.default_hooks import bf16_compress_hook
from transformers import Trainer, TrainerCallback

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))

import thinwire as tw
from common.netns import on_the_wire
from thinwire._base.allocator import keep_freed_memory
from thinwire.integrations.transformers import ThinwireCallback
from thinwire.run.settings import MethodSpec

EXAMPLE = Path(__file__).parents[2] / "examples/finetune_lora.py"
PEERS = ("plain", "bf16", "accelerate", "torchft")


class Stopwatch(TrainerCallback):
    """Seconds and bytes since `train` was called, at each evaluation; stops at the target."""

    def __init__(self, target: float):
        self.target, self.curve, self.first_bytes = target, [], None
        self.began, self.sent, self.evaluating = time.perf_counter(), on_the_wire(), 0.0
        self.ends: list[float] = []

    def on_step_begin(self, *_: Any, **__: Any) -> None:
        if self.first_bytes is None:
            self.first_bytes = on_the_wire()

    def on_step_end(self, *_: Any, **__: Any) -> None:
        self.ends.append(round(time.perf_counter() - self.began - self.evaluating, 3))

    def on_evaluate(self, args: Any, state: Any, control: Any, metrics: Any, **_: Any) -> None:
        self.evaluating += metrics["eval_runtime"]
        seconds = time.perf_counter() - self.began - self.evaluating
        sent = on_the_wire() - self.sent
        self.curve.append([state.global_step, seconds, sent, metrics["eval_loss"]])
        control.should_training_stop |= metrics["eval_loss"] <= self.target


class AcceleratesLocalSGD(TrainerCallback):
    """It is given the adapters only: on the whole model it would average the frozen weights too."""

    def __init__(self, trainer: Trainer, every: int):
        self.trainer, self.every = trainer, every

    def on_train_begin(self, *_: Any, **__: Any) -> None:
        ddp = self.trainer.model_wrapped
        adapters = torch.nn.ParameterList(p for p in ddp.parameters() if p.requires_grad)
        adapters.no_sync = ddp.no_sync
        self.trainer.args.average_tokens_across_devices = False
        self.local = LocalSGD(self.trainer.accelerator, adapters, self.every).__enter__()

    def on_step_end(self, *_: Any, **__: Any) -> None:
        self.local.step()


class HalfHook(TrainerCallback):
    """PyTorch's hook for bfloat16. DDP refuses it by its name without NCCL, but gloo can run it."""

    def __init__(self, trainer: Trainer):
        self.trainer = trainer

    def on_train_begin(self, *_: Any, **__: Any) -> None:
        self.trainer.args.average_tokens_across_devices = False  # a round trip in every step
        ddp = self.trainer.model_wrapped
        ddp.register_comm_hook(None, lambda group, bucket: bf16_compress_hook(group, bucket))


class TorchftsDiLoCo(TrainerCallback):
    """As torchft_diloco.py sets it up, with its outer rate and momentum."""

    def __init__(self, trainer: Trainer, every: int):
        self.trainer, self.every, self.running = trainer, every, contextlib.ExitStack()

    def on_train_begin(self, args: Any, *_: Any, **__: Any) -> None:
        from common._torchft import with_torchft

        trainer = self.trainer
        args.average_tokens_across_devices = False
        self.running.enter_context(trainer.model_wrapped.no_sync())
        inner = trainer.optimizer.optimizer
        diloco = with_torchft(trainer.model, inner, args.seed, sync_every=self.every)
        self.running.enter_context(diloco)

    def on_train_end(self, *_: Any, **__: Any) -> None:
        self.running.close()


class EvaluateAfterRounds(TrainerCallback):
    """Evaluates only where a round has ended. The hosts then have one model and have paid for it,
    and no host's wait for a slower one is taken for the time of an evaluation."""

    def __init__(self, period: Callable[[], int], first: int, between: int):
        self.period, self.due, self.between = period, first, between

    def on_step_end(self, args: Any, state: Any, control: Any, **_: Any) -> None:
        step = state.global_step
        if step == state.max_steps or (step >= self.due and not step % self.period()):
            control.should_evaluate, self.due = True, step + self.between


def slow_down(model: torch.nn.Module, times: float) -> None:
    """Make this host so many times slower in training, for every way alike. It sleeps in proportion
    to its processor time: before and after the forward pass, and after each layer's gradient."""
    owed, used = 0.0, time.thread_time()

    def sleep(*_: Any) -> None:
        nonlocal owed, used
        owed += (times - 1) * (time.thread_time() - used) * model.training
        if owed > 1e-3:
            began = time.perf_counter()
            time.sleep(owed)
            owed -= time.perf_counter() - began
        used = time.thread_time()

    model.register_forward_pre_hook(sleep)
    model.register_forward_hook(sleep)
    for param in model.parameters():
        if param.requires_grad:
            param.register_post_accumulate_grad_hook(sleep)


def main() -> None:
    parser = argparse.ArgumentParser(allow_abbrev=False)
    parser.add_argument("way")
    parser.add_argument("target", type=float, help="0: a run that isn't timed")
    parser.add_argument("--every", type=int, default=20, help="steps of a peer's round")
    parser.add_argument("--slowdown", type=float, default=1.0, help="of all hosts but the first")
    parser.add_argument("--evaluate", type=int, nargs=2, metavar=("FIRST", "BETWEEN"))
    options, flags = parser.parse_known_args()
    way = options.way
    if options.target:
        cores = sorted(os.sched_getaffinity(0))
        os.sched_setaffinity(0, {cores[tw.rank() % len(cores)]})
    keep_freed_memory()  # for all ways
    example = runpy.run_path(str(EXAMPLE))
    trainer = example["build"](*example["parse"](flags))
    torch.set_num_threads(1)
    ours = None
    if way != "example":
        trainer.remove_callback(ThinwireCallback)
    if way in PEERS:  # spared its first broadcast
        trainer.accelerator.ddp_handler.to_kwargs = lambda: {"init_sync": False}
    elif way != "example":
        spec = MethodSpec.parse(way)
        trainer.add_callback(ours := ThinwireCallback(method=spec.name, **spec.settings))
    if way == "accelerate":
        trainer.add_callback(AcceleratesLocalSGD(trainer, options.every))
    elif way == "torchft":
        trainer.add_callback(TorchftsDiLoCo(trainer, options.every))
    elif way == "bf16":
        trainer.add_callback(HalfHook(trainer))

    def period() -> int:
        loops = ours.hook.loops if ours and ours.hook else ()
        return loops[0].method.period if loops else options.every

    if options.evaluate:
        trainer.add_callback(EvaluateAfterRounds(period, *options.evaluate))
    trainer.accelerator.wait_for_everyone()
    if options.slowdown > 1 and tw.rank():
        slow_down(trainer.model, options.slowdown)
    trainer.add_callback(watch := Stopwatch(options.target))
    trainer.train()
    if trainer.is_world_process_zero():
        found = {"curve": watch.curve, "first_bytes": watch.first_bytes, "ends": watch.ends}
        print(json.dumps(found))


if __name__ == "__main__":
    main()
