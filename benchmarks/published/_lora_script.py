"""An ordinary Trainer for bare_names.py: LoRA adapts a small GPT-2 to a text's characters."""

import argparse
import json
from pathlib import Path

import torch
from peft import LoraConfig, get_peft_model
from transformers import GPT2Config, GPT2LMHeadModel, Trainer, TrainingArguments, set_seed

CONTEXT, HELD_OUT = 32, 500


def rows_of(text: bytes) -> torch.Tensor:
    rows = torch.frombuffer(bytearray(text), dtype=torch.uint8).long().unfold(0, CONTEXT, CONTEXT)
    return rows[torch.randperm(len(rows), generator=torch.Generator().manual_seed(0))]


def pretrain(text: bytes) -> None:
    """Write the base model, which has learnt another text."""
    set_seed(0)
    sizes = {"vocab_size": 128, "n_positions": CONTEXT, "n_embd": 64, "n_layer": 1, "n_head": 4}
    zeros = ("resid_pdrop", "embd_pdrop", "attn_pdrop", "bos_token_id", "eos_token_id")
    model = GPT2LMHeadModel(GPT2Config(**sizes, **dict.fromkeys(zeros, 0)))
    optimizer = torch.optim.AdamW(model.parameters(), lr=0.003)
    for batch in rows_of(text).split(16)[:600]:
        model(input_ids=batch, labels=batch).loss.backward()
        optimizer.step()
        optimizer.zero_grad()
    model.save_pretrained("base")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--seed", type=int, default=0)
    parser.add_argument("--lr", type=float, default=0.003)
    parser.add_argument("--steps", type=int, default=400)
    options = parser.parse_args()
    set_seed(options.seed)
    adapters = LoraConfig(
        r=16, lora_alpha=32, target_modules="all-linear", fan_in_fan_out=True, task_type="CAUSAL_LM"
    )
    model = get_peft_model(GPT2LMHeadModel.from_pretrained("base"), adapters)
    rows = rows_of(Path("text.txt").read_bytes())
    arguments = TrainingArguments(
        "tuned",
        max_steps=options.steps,
        learning_rate=options.lr,
        per_device_train_batch_size=4,
        seed=options.seed,
        save_strategy="no",
        ddp_find_unused_parameters=False,
        use_cpu=True,
        disable_tqdm=True,
    )
    data = [{"input_ids": row, "labels": row} for row in rows[HELD_OUT:4000]]
    Trainer(model, arguments, train_dataset=data).train()
    if arguments.process_index == 0:
        with torch.no_grad():
            loss = model.eval()(input_ids=rows[:HELD_OUT], labels=rows[:HELD_OUT]).loss.item()
        Path("result.json").write_text(json.dumps({"loss": loss}), encoding="utf-8")


if __name__ == "__main__":
    main()
