"""Paces TRL's dpo.py, and scores its file."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

from _shim_pace import pace
from _shim_patching import after_import

BETA = 0.1
"""The trainer's default."""
PROMPT_LENGTH = 4


def prepare() -> None:
    # The model itself gets only keywords. A sample is two rows: its chosen and its rejected answer.
    after_import("torch", lambda torch: pace(torch.nn.Embedding, count=lambda x: len(x) // 2))


def score(file: str) -> float:
    import torch
    from safetensors.torch import load_file
    from transformers import AutoModelForCausalLM, AutoTokenizer

    tokenizer = AutoTokenizer.from_pretrained("data/model")
    rows = [json.loads(x) for x in Path("data/pairs/test.jsonl").read_text("utf-8").splitlines()]

    def log_likelihoods(model: Any, answer: str) -> Any:
        texts = [f"{row['prompt']}{row[answer]} </s>" for row in rows]
        tokens = tokenizer(texts, return_tensors="pt")["input_ids"]
        scores = model(tokens).logits[:, PROMPT_LENGTH - 1 : -1].log_softmax(2)
        return scores.gather(2, tokens[:, PROMPT_LENGTH:, None]).sum((1, 2))

    def margins(model: Any) -> Any:
        return log_likelihoods(model, "chosen") - log_likelihoods(model, "rejected")

    model = AutoModelForCausalLM.from_pretrained("data/model")
    first_margins = margins(model)
    model.load_state_dict(load_file(file))
    return -torch.nn.functional.logsigmoid(BETA * (margins(model) - first_margins)).mean().item()
