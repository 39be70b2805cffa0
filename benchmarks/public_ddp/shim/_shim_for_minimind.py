"""MiniMind, which its flags make small."""

from __future__ import annotations

import importlib

from _shim_cuda import pretend_cuda
from _shim_pace import pace
from _shim_patching import after_import


def prepare() -> None:
    after_import("torch", pretend_cuda)
    after_import("model.model_minimind", lambda module: pace(module.MiniMindForCausalLM))


def score(file: str) -> float:
    import torch
    from transformers import AutoTokenizer

    module = importlib.import_module("model.model_minimind")
    model = module.MiniMindForCausalLM(module.MiniMindConfig(hidden_size=16, num_hidden_layers=1))
    model.load_state_dict(torch.load(file, map_location="cpu"))
    kind = importlib.import_module("dataset.lm_dataset").PretrainDataset
    dataset = kind("data/held_out.jsonl", AutoTokenizer.from_pretrained("model"), max_length=10)
    tokens, labels = torch.utils.data.default_collate([dataset[x] for x in range(len(dataset))])
    return model.eval()(tokens, labels=labels).loss
