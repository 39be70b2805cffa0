"""Trains a GPT-2 with Transformers' Trainer and nothing of thinwire's.

"lora" fine-tunes distilgpt2 with the settings of examples/finetune_lora.py, and "full" with the
Trainer's defaults. "scratch" trains a small one from random weights, with nanoGPT's optimizer.

This is a user's script for real_models.py. Each rank writes when it began its batches, and rank 0
adds the saved model's loss on held-out text.
"""

import argparse
import json
import time
from pathlib import Path

import torch
from peft import AutoPeftModelForCausalLM, LoraConfig, get_peft_model
from transformers import (
    AutoModelForCausalLM,
    AutoTokenizer,
    GPT2Config,
    Trainer,
    TrainingArguments,
    set_seed,
)

MODEL, LENGTH = "distilbert/distilgpt2", 64
VOCABULARY = 4096
"""From scratch, the commonest tokens are kept, and the last stands for all others."""

parser = argparse.ArgumentParser()
parser.add_argument("data", type=Path, help="a text file; its last tenth is held out")
parser.add_argument("--out", type=Path, required=True)
parser.add_argument("--steps", type=int, required=True)
parser.add_argument("--batch", type=int, required=True)
parser.add_argument("--held-out", type=int, default=0, help="samples to evaluate on")
parser.add_argument("--seed", type=int, default=0)
parser.add_argument("--model", choices=["lora", "full", "scratch"], default="lora")
options = parser.parse_args()

tokens = AutoTokenizer.from_pretrained(MODEL)(options.data.read_text("utf-8"), verbose=False)
rows = torch.tensor(tokens["input_ids"]).unfold(0, LENGTH, LENGTH)
tenth = len(rows) // 10

set_seed(options.seed)
if options.model == "scratch":
    by_frequency = rows.flatten().bincount().argsort(descending=True, stable=True).argsort()
    rows = by_frequency[rows].clamp(max=VOCABULARY - 1)
    sizes = {"vocab_size": VOCABULARY, "n_positions": LENGTH, "n_embd": 256, "n_head": 4}
    plain = {
        "resid_pdrop": 0.0,
        "embd_pdrop": 0.0,
        "attn_pdrop": 0.0,
        "activation_function": "gelu",
    }
    config = GPT2Config(n_layer=2, bos_token_id=0, eos_token_id=0, **sizes, **plain)
    model = AutoModelForCausalLM.from_config(config)
    schedule = {"learning_rate": 1e-3, "lr_scheduler_type": "cosine", "weight_decay": 0.1}
    schedule |= {"warmup_steps": options.steps // 10, "adam_beta2": 0.95}
else:
    model, schedule = AutoModelForCausalLM.from_pretrained(MODEL), {}
if options.model == "lora":
    adapters = LoraConfig(task_type="CAUSAL_LM", r=8, lora_alpha=16, target_modules="all-linear")
    model = get_peft_model(model, adapters)
    schedule = {"learning_rate": 1e-3, "lr_scheduler_type": "constant"}
batches: list[tuple[float, int]] = []
model.get_input_embeddings().register_forward_pre_hook(
    lambda _, inputs: batches.append((time.monotonic(), len(inputs[0])))
)

args = TrainingArguments(
    "saved",
    max_steps=options.steps,
    per_device_train_batch_size=options.batch,
    logging_steps=20,
    save_strategy="no",
    ddp_find_unused_parameters=False,
    seed=options.seed,
    use_cpu=True,
    disable_tqdm=True,
    **schedule,
)
data = [{"input_ids": row, "labels": row} for row in rows[:-tenth]]
trainer = Trainer(model, args, train_dataset=data)
print("training begins", flush=True)
trainer.train()
trainer.save_model()
result = {"batches": batches, "end": time.monotonic()}

if args.process_index == 0 and options.held_out:
    kind = AutoPeftModelForCausalLM if options.model == "lora" else AutoModelForCausalLM
    saved = kind.from_pretrained("saved").eval()
    held_out = rows[-tenth :: tenth // options.held_out][: options.held_out].split(4)
    with torch.no_grad():
        result["loss"] = sum(saved(x, labels=x).loss.item() for x in held_out) / len(held_out)
options.out.joinpath(f"{args.process_index}.json").write_text(json.dumps(result))
