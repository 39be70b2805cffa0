"""One host of `split.py`: trains LoRA adapters under the Trainer, and prints what that took.

python _split_host.py MODEL JSON, where JSON has `runs`, each with the settings of `train`.
"""

from __future__ import annotations

import json
import os
import resource
import sys
import tempfile
import time
from pathlib import Path
from typing import Any

import peft
import torch
import transformers
from transformers import Trainer

import thinwire as tw
from thinwire.run.split import split_pretrained
from thinwire.wire.virtual.remote import session

MARK = "RESULT "
ALONE, PAUSE = 2.0, 5.0
"""Seconds for which a host starts batches alone after a step, and until the next step begins."""


def status(key: str) -> int:
    lines = Path("/proc/self/status").read_text().splitlines()
    return next(int(line.split()[1]) * 1024 for line in lines if line.startswith(f"{key}:"))


def now() -> float:
    virtual = session()
    return virtual.now(None) if virtual else time.perf_counter()


class Clock(transformers.TrainerCallback):
    """Times the steps. Between them, it can time what this host does alone with the whole model.

    The speed of a virtual core drifts by half within a minute, so the two have to take turns.
    """

    def __init__(self, whole: Any, row: torch.Tensor) -> None:
        self.steps: list[float] = []
        self.alone: list[float] = []
        self._whole, self._row, self._began = whole, row, 0.0

    def on_train_begin(self, *args: Any, **kwargs: Any) -> None:
        if self._whole is not None:
            self._batch()
        self._began = now()

    def on_step_end(self, *args: Any, **kwargs: Any) -> None:
        self.steps.append((ended := now()) - self._began)
        if self._whole is not None:
            batches = 0
            while now() < ended + ALONE:
                self._batch()
                batches += 1
            self.alone.append((now() - ended) / batches)
            time.sleep(max(0.0, ended + PAUSE - now()))  # so that the hosts go on together
        self._began = now()

    def _batch(self) -> None:
        self._whole(input_ids=self._row, labels=self._row, use_cache=False).loss.backward()


def with_adapters(model: Any) -> Any:
    lora = peft.LoraConfig(task_type="CAUSAL_LM", r=8, lora_alpha=16, target_modules="all-linear")
    return peft.get_peft_model(model, lora)


def train(
    name: str, length: int, accumulate: int, steps: int, beside: bool = False, **options: Any
) -> dict[str, Any]:
    load = transformers.AutoModelForCausalLM.from_pretrained
    whole = with_adapters(load(name, dtype=torch.float32)).train() if beside else None
    transformers.set_seed(0)
    model = split_pretrained(name, dtype=torch.float32, tokens=length, **options)
    split = vars(model).get("_split")
    rows = torch.randint(10, 30_000, (accumulate * steps, length))
    with tempfile.TemporaryDirectory() as folder:
        args = transformers.TrainingArguments(
            folder,
            per_device_train_batch_size=1,
            gradient_accumulation_steps=accumulate,
            max_steps=steps,
            save_strategy="no",
            disable_tqdm=True,
            use_cpu=True,
        )
        data, clock = [{"input_ids": row, "labels": row} for row in rows], Clock(whole, rows[:1])
        trainer = Trainer(with_adapters(model), args, train_dataset=data)
        trainer.add_callback(clock)
        trainer.remove_callback(transformers.PrinterCallback)
        loss = trainer.train().training_loss
    return {
        # The first step warms up. A simulation needs no more than that one.
        "seconds": clock.steps[steps > 1 :],
        "alone": clock.alone,
        "cuts": list(split.stage.cuts) if split else [],
        "bits": (split and split.stage.bits) or "exact",
        "loss": loss,
    }


def main() -> None:
    name, asked = sys.argv[1], json.loads(sys.argv[2])
    if tw.size() == 1:  # or the Trainer would burden the one host with DDP
        os.environ.pop("LOCAL_RANK", None)
    transformers.logging.disable_progress_bar()
    if cores := asked.get("cores"):
        for thread in os.listdir("/proc/self/task"):
            os.sched_setaffinity(int(thread), {cores[tw.rank()]})
    # A toy's step pages in the code of the libraries, which belongs to the imports.
    toy = transformers.LlamaConfig(
        vocab_size=8, hidden_size=64, intermediate_size=8, num_hidden_layers=1
    )
    toy = peft.get_peft_model(
        transformers.LlamaForCausalLM(toy), peft.LoraConfig(target_modules="all-linear")
    )
    toy(ids := torch.ones(1, 64, dtype=torch.long), labels=ids).loss.backward()
    imports = status("VmRSS")
    if cap := asked.get("cap"):
        resource.setrlimit(resource.RLIMIT_DATA, (status("VmData") + cap,) * 2)
    for run in asked["runs"]:
        found = train(name, **run) | {"rank": tw.rank(), "memory": status("VmHWM") - imports}
        print(MARK + json.dumps(found), flush=True)


if __name__ == "__main__":
    main()
