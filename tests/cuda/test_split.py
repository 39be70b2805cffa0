"""A Trainer whose model is split over two GPUs ends with the adapters of `python` on one."""

import os
import subprocess
import sys

import pytest
import torch
from gpus import visible_gpus
from safetensors.torch import load_file

pytestmark = [pytest.mark.device(gpus=2), pytest.mark.usefixtures("frameworks")]

SCRIPT = """
import os, sys, peft, torch, transformers as hf
if not os.path.exists("base"):
    hf.set_seed(0)
    hf.LlamaForCausalLM(hf.LlamaConfig(vocab_size=32, hidden_size=32, intermediate_size=32,
        num_hidden_layers=2, num_attention_heads=2)).save_pretrained("base")
model = hf.AutoModelForCausalLM.from_pretrained("base", device_map="auto")
hf.set_seed(0)
model = peft.get_peft_model(model, peft.LoraConfig(task_type="CAUSAL_LM"))
args = hf.TrainingArguments(sys.argv[1], max_steps=3, per_device_train_batch_size=2, optim="sgd",
    gradient_accumulation_steps=3, learning_rate=1.0, fp16=True, gradient_checkpointing=True,
    report_to=[], disable_tqdm=True)
data = [dict(input_ids=x, labels=x) for x in torch.arange(144).view(18, 8) ** 2 % 31]
hf.Trainer(model, args, train_dataset=data).train()
assert {x.device.type for x in model.parameters()} - {"meta"} == {"cuda"}
"""


def learned(folder):
    """The adapters' second factors, which begin as zeros."""
    weights = load_file(folder / "checkpoint-3/adapter_model.safetensors")
    return torch.cat([weights[name].flatten() for name in sorted(weights) if "lora_B" in name])


def test_lora_in_float16_with_checkpointing(tmp_path, monkeypatch):
    monkeypatch.setenv("STANDIN_COPY_MS", "2")
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "cache"))
    (tmp_path / "train.py").write_text(SCRIPT)
    one_gpu = os.environ | {"CUDA_VISIBLE_DEVICES": visible_gpus()[0]}
    subprocess.run([sys.executable, "train.py", "alone"], cwd=tmp_path, env=one_gpu, check=True)
    # By default, the speed of the machine would decide on quantization.
    flags = ["--hosts", "1", "--processes", "2", "--method", "split:bits=exact"]
    command = [sys.executable, "-m", "thinwire", "run", *flags, "train.py", "split"]
    subprocess.run(command, cwd=tmp_path, check=True)
    alone, split = learned(tmp_path / "alone"), learned(tmp_path / "split")
    assert (split - alone).norm() < 2e-3 * alone.norm()
