"""The unedited Trainer script of two_pcs.py: python _two_pcs_script.py STEPS"""

import os
import sys
import time

import torch
from transformers import GPT2Config, GPT2LMHeadModel, Trainer, TrainerCallback, TrainingArguments

STEPS = int(sys.argv[1])
SLOWDOWN = float(os.environ.get("SLOWDOWN", "1"))
PACE = float(os.environ.get("PACE", "0"))


class Clock(TrainerCallback):
    """Prints the seconds of the training, and makes a slow host slow."""

    began = 0.0

    def on_step_begin(self, *_: object, **__: object) -> None:
        """Start the clock at the first step."""
        self.began = self.began or time.perf_counter()

    def on_train_end(self, *_: object, **__: object) -> None:
        """Stop it."""
        print(f"seconds: {time.perf_counter() - self.began}", flush=True)


def slow_down(*_: object) -> None:
    """A forward pass is about a third of a step."""
    took = time.perf_counter() - forward_began[-1]
    time.sleep(max(PACE * SLOWDOWN - took, 0) if PACE else 3 * (SLOWDOWN - 1) * took)


torch.manual_seed(0)
config = GPT2Config(vocab_size=256, n_positions=64, n_embd=128, n_layer=3, n_head=4)
config.bos_token_id = config.eos_token_id = 0
model, forward_began = GPT2LMHeadModel(config), []
model.register_buffer("statistics", torch.zeros(128))  # DDP sends it, as it does BatchNorm's
model.register_forward_pre_hook(lambda *_: forward_began.append(time.perf_counter()))
model.register_forward_hook(slow_down)
rows = [{"input_ids": row, "labels": row} for row in torch.randint(256, (4096, 64))]
batch = 1 if PACE else 8
args = TrainingArguments(
    "out", max_steps=STEPS, per_device_train_batch_size=batch, save_strategy="no", disable_tqdm=True
)
Trainer(model, args, train_dataset=rows, callbacks=[Clock()]).train()
