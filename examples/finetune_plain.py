"""Fine-tune distilgpt2 on a text with LoRA: python finetune_plain.py book.txt [STEPS [SEED]]"""

import sys
from pathlib import Path

import torch
from peft import LoraConfig, get_peft_model
from transformers import AutoModelForCausalLM, AutoTokenizer, Trainer, TrainingArguments, set_seed

NAME = "distilbert/distilgpt2"
STEPS = int(sys.argv[2]) if sys.argv[2:] else 180
SEED = int(sys.argv[3]) if sys.argv[3:] else 0

text = Path(sys.argv[1]).read_text("utf-8-sig")
tokens = torch.tensor(AutoTokenizer.from_pretrained(NAME)(text, verbose=False)["input_ids"])
rows = [{"input_ids": row, "labels": row} for row in tokens.unfold(0, 32, 32)]

set_seed(SEED)
model = AutoModelForCausalLM.from_pretrained(NAME)
model = get_peft_model(model, LoraConfig(task_type="CAUSAL_LM", target_modules="all-linear"))
args = TrainingArguments(
    "adapter",
    max_steps=STEPS,
    learning_rate=1e-3,
    per_device_train_batch_size=2,
    gradient_accumulation_steps=4,
    logging_steps=10,
    logging_first_step=True,
    disable_tqdm=True,
    seed=SEED,
)
trainer = Trainer(model, args, train_dataset=rows[:-64], eval_dataset=rows[-64:])
trainer.train()
trainer.save_model()
print(f"held-out loss: {trainer.evaluate()['eval_loss']:.4f}")
