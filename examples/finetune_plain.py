"""Fine-tune distilgpt2 on a text file with LoRA: python finetune_plain.py book.txt [STEPS]"""

import sys
from pathlib import Path

import torch
from peft import LoraConfig, get_peft_model
from transformers import AutoModelForCausalLM, AutoTokenizer, Trainer, TrainingArguments, set_seed

NAME = "distilbert/distilgpt2"
STEPS = int(sys.argv[2]) if sys.argv[2:] else 120

text = Path(sys.argv[1]).read_text("utf-8-sig")
tokens = torch.tensor(AutoTokenizer.from_pretrained(NAME)(text, verbose=False)["input_ids"])
rows = [{"input_ids": row, "labels": row} for row in tokens.unfold(0, 32, 32)]

set_seed(0)
model = AutoModelForCausalLM.from_pretrained(NAME)
model = get_peft_model(model, LoraConfig(task_type="CAUSAL_LM", target_modules="all-linear"))
args = TrainingArguments(
    "adapter",
    max_steps=STEPS,
    learning_rate=1e-3,
    per_device_train_batch_size=4,
    gradient_accumulation_steps=2,
    logging_steps=10,
    disable_tqdm=True,
)
trainer = Trainer(model, args, train_dataset=rows[:-16], eval_dataset=rows[-16:])
before = trainer.evaluate()["eval_loss"]
trainer.train()
after = trainer.evaluate()["eval_loss"]
trainer.save_model()
print(f"held-out loss: {before:.3f} before, {after:.3f} after")
