"""LitGPT, whose tiny model is among its data."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

from _shim_pace import pace
from _shim_patching import after_import, wrap


def prepare() -> None:
    after_import("litgpt.model", lambda module: pace(module.GPT))
    # It would run nvidia-smi.
    after_import("litgpt.utils", lambda x: wrap(x, "check_nvlink_connectivity", lambda *_: None))


def score(file: str) -> Any:
    import torch
    from litgpt import GPT, Config

    model = GPT(Config.from_file("data/gpt/model_config.yaml"))
    model.load_state_dict(torch.load(file, map_location="cpu")["model"])
    lines = Path("data/held_out.jsonl").read_text("utf-8").splitlines()
    texts = ("\n\nAnswer:" + json.loads(line)["text"] for line in lines)  # the prompt of phi-1
    rows = [torch.tensor(list(text.encode("ascii", "ignore"))) for text in texts]
    labels = torch.nn.utils.rnn.pad_sequence(rows, True, -100)
    logits = model.eval()(labels.clamp(min=0))[:, :-1]
    return torch.nn.functional.cross_entropy(logits.flatten(0, 1), labels[:, 1:].flatten())
