"""TRL's SFTTrainer, whose tiny model is among its data."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

from _shim_pace import pace
from _shim_patching import after_import


def _avoid_triton(kernels: Any) -> None:
    """The stand-in would interpret a program for each token. TRL has the same loss in torch."""
    kernels._use_triton = lambda device: False


def prepare() -> None:
    after_import("trl.kernels.chunked_logprob", _avoid_triton)
    # The trainer replaces the model's forward pass, and computes its layers again in backward.
    after_import("torch", lambda torch: pace(torch.nn.Embedding))


def score(file: str) -> float:
    import transformers
    from safetensors.torch import load_file

    model = transformers.LlamaForCausalLM(transformers.LlamaConfig.from_pretrained("data/llama"))
    model.load_state_dict(load_file(file))
    lines = Path("data/held_out.jsonl").read_text("utf-8").splitlines()
    tokenizer = transformers.AutoTokenizer.from_pretrained("data/llama")
    batch = tokenizer([json.loads(x)["text"] for x in lines], padding=True, return_tensors="pt")
    labels = batch["input_ids"].masked_fill(batch["attention_mask"] == 0, -100)
    return model.eval()(batch["input_ids"], batch["attention_mask"], labels=labels).loss
