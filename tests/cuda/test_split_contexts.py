"""A further context would take some hundred MB from the rank that computes on that GPU."""

import re
import subprocess
import sys
from pathlib import Path

import pytest
import standin

pytestmark = [pytest.mark.device(standin="4090,4090"), pytest.mark.usefixtures("frameworks")]

SCRIPT = f"""
import os, sys, torch, transformers as hf
sys.path.append({str(Path(standin.__file__).parent)!r})
import standin

options = dict(save_steps=1, bf16=True, report_to=[], disable_tqdm=True)
data = [dict(input_ids=x, labels=x) for x in torch.arange(256).view(32, 8) % 32]
early = hf.TrainingArguments("out", max_steps=1, **options)
model = hf.AutoModelForCausalLM.from_pretrained("base", device_map="auto")
hf.Trainer(model, early, train_dataset=data).train()
trainer = hf.Trainer(model, hf.TrainingArguments("out", max_steps=2, **options), train_dataset=data)
trainer.train(resume_from_checkpoint=True)
trainer.evaluate(data[:4])
os.write(1, b"opened %d\\n" % standin.counts().opened)
"""


def test_each_rank_of_a_trainer_opens_only_its_own_gpu(tmp_path):
    from transformers import LlamaConfig, LlamaForCausalLM

    sizes = dict(hidden_size=16, intermediate_size=16, num_hidden_layers=2, num_attention_heads=2)
    LlamaForCausalLM(LlamaConfig(vocab_size=32, **sizes)).save_pretrained(tmp_path / "base")
    (tmp_path / "train.py").write_text(SCRIPT)
    flags = ["--hosts", "1", "--processes", "2", "--split"]
    command = [sys.executable, "-m", "thinwire", "run", *flags, "train.py"]
    run = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, timeout=900)
    assert run.returncode == 0, run.stdout + run.stderr
    assert sorted(re.findall(r"opened (\d)", run.stdout)) == ["1", "2"], run.stdout + run.stderr
