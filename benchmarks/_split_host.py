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
from itertools import pairwise
from pathlib import Path
from typing import Any

import peft
import torch
import transformers
from transformers import Trainer

import thinwire as tw
from thinwire.split import split_pretrained
from thinwire.wire.virtual.remote import session

MARK = "RESULT "


def status(key: str) -> int:
    lines = Path("/proc/self/status").read_text().splitlines()
    return next(int(line.split()[1]) * 1024 for line in lines if line.startswith(f"{key}:"))


def now() -> float:
    virtual = session()
    return virtual.now(None) if virtual else time.perf_counter()


class Clock(transformers.TrainerCallback):
    def __init__(self) -> None:
        self.ends: list[float] = []

    def on_step_end(self, *args: Any, **kwargs: Any) -> None:
        self.ends.append(now())

    on_train_begin = on_step_end


def train(name: str, length: int, accumulate: int, steps: int, **options: Any) -> dict[str, Any]:
    transformers.set_seed(0)
    model = split_pretrained(name, dtype=torch.float32, tokens=length, **options)
    split = vars(model).get("_split")
    lora = peft.LoraConfig(task_type="CAUSAL_LM", r=8, lora_alpha=16, target_modules="all-linear")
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
        data, clock = [{"input_ids": row, "labels": row} for row in rows], Clock()
        trainer = Trainer(peft.get_peft_model(model, lora), args, train_dataset=data)
        trainer.add_callback(clock)
        trainer.remove_callback(transformers.PrinterCallback)
        loss = trainer.train().training_loss
    return {
        # The first step warms up. A simulation needs no more than that one.
        "seconds": [after - before for before, after in pairwise(clock.ends)][steps > 1 :],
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
