"""Fine-tune a small GPT-2 on the bytes of a text: python train.py book.txt --base FOLDER

This is the user's script of finetune_whole.py. It knows nothing of thinwire, of peers or of clocks.
"""

import argparse
from pathlib import Path

import torch
from transformers import AutoModelForCausalLM, Trainer, TrainingArguments, set_seed

parser = argparse.ArgumentParser()
parser.add_argument("text", type=Path)
parser.add_argument("--base", required=True, help="the pretrained model's folder")
parser.add_argument("--lora", type=int, default=0, help="the adapters' rank; 0 trains all weights")
parser.add_argument("--steps", type=int, default=1280)
parser.add_argument("--accumulate", type=int, default=1)
parser.add_argument("--rate", type=float, default=2e-3)
parser.add_argument("--held-out", type=int, default=512, help="rows of 64 bytes")
parser.add_argument("--seed", type=int, default=0)
options = parser.parse_args()

tokens, held_out = torch.tensor(list(options.text.read_bytes())), 64 * options.held_out
train_rows = [{"input_ids": x, "labels": x} for x in tokens[:-held_out].unfold(0, 64, 16)]
eval_rows = [{"input_ids": x, "labels": x} for x in tokens[-held_out:].split(64)]

set_seed(options.seed)
model = AutoModelForCausalLM.from_pretrained(options.base)
if options.lora:
    from peft import LoraConfig, get_peft_model

    adapters = LoraConfig(
        task_type="CAUSAL_LM", r=options.lora, target_modules="all-linear", fan_in_fan_out=True
    )
    model = get_peft_model(model, adapters)

args = TrainingArguments(
    "model",
    max_steps=options.steps,
    per_device_train_batch_size=8,
    per_device_eval_batch_size=32,
    gradient_accumulation_steps=options.accumulate,
    learning_rate=options.rate,
    warmup_steps=max(1, options.steps // 20),
    lr_scheduler_type="cosine",
    eval_strategy="steps",
    eval_steps=0.25,
    save_steps=0.25,
    save_total_limit=2,
    logging_steps=0.05,
    prediction_loss_only=True,
    seed=options.seed,
    use_cpu=True,
    disable_tqdm=True,
)
trainer = Trainer(model, args, train_dataset=train_rows, eval_dataset=eval_rows)
trainer.train()
trainer.save_model()
