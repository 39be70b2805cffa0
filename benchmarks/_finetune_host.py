"""One host of finetune.py: the example's Trainer, trained in one of the compared ways.

Usage: _finetune_host.py WAY TARGET [arguments of the example]. Rank 0 prints its curve as JSON.
"""

from __future__ import annotations

import json
import os
import runpy
import sys
import time
from pathlib import Path
from typing import Any

import torch
from accelerate.local_sgd import LocalSGD
from transformers import Trainer, TrainerCallback

import thinwire as tw
from netns import on_the_wire
from thinwire._base.allocator import keep_freed_memory
from thinwire.integrations.transformers import ThinwireCallback
from thinwire.run.settings import MethodSpec

EXAMPLE = Path(__file__).parents[1] / "examples/finetune_lora.py"


class Stopwatch(TrainerCallback):
    """Seconds and bytes since `train` was called, at each evaluation; stops at the target."""

    def __init__(self, target: float):
        self.target, self.curve, self.first_bytes = target, [], None
        self.began, self.sent, self.evaluating = time.perf_counter(), on_the_wire(), 0.0

    def on_step_begin(self, *_: Any, **__: Any) -> None:
        if self.first_bytes is None:
            self.first_bytes = on_the_wire()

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


def main() -> None:
    way, target, *flags = sys.argv[1:]
    if float(target):  # tuning runs aren't timed
        cores = sorted(os.sched_getaffinity(0))
        os.sched_setaffinity(0, {cores[tw.rank() % len(cores)]})
    keep_freed_memory()  # for all ways
    example = runpy.run_path(str(EXAMPLE))
    trainer = example["build"](*example["parse"](flags))
    torch.set_num_threads(1)
    if way != "example":
        trainer.remove_callback(ThinwireCallback)
    if way in ("plain", "accelerate"):  # spared its first broadcast
        trainer.accelerator.ddp_handler.to_kwargs = lambda: {"init_sync": False}
    elif way != "example":
        spec = MethodSpec.parse(way)
        trainer.add_callback(ThinwireCallback(method=spec.name, **spec.settings))
    if way == "accelerate":
        trainer.add_callback(AcceleratesLocalSGD(trainer, every=20))
    trainer.accelerator.wait_for_everyone()
    trainer.add_callback(watch := Stopwatch(float(target)))
    trainer.train()
    print(json.dumps({"curve": watch.curve, "first_bytes": watch.first_bytes}))


if __name__ == "__main__":
    main()
