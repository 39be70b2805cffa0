"""Transformers' run_glue.py, with a stand-in for the metric that it would download."""

from __future__ import annotations

import csv
import sys
from pathlib import Path
from types import SimpleNamespace
from typing import Any

from _shim_pace import pace
from _shim_patching import add_module, after_import


def _accuracy(predictions: Any, references: Any) -> dict[str, float]:
    return {"accuracy": float((predictions == references).mean())}


def prepare() -> None:
    # Transformers imports these if it finds them, which takes longer than the training.
    sys.modules.update(dict.fromkeys(["sklearn", "torchvision"]))
    add_module("evaluate", load=lambda *_, **__: SimpleNamespace(compute=_accuracy))
    # The model itself gets its batch as keywords.
    after_import("transformers.models.bert.modeling_bert", lambda bert: pace(bert.BertPooler))


def score(file: str) -> Any:
    import torch
    import transformers
    from safetensors.torch import load_file

    config = transformers.BertConfig.from_pretrained("data/bert", num_labels=10)
    model = transformers.BertForSequenceClassification(config).eval()
    model.load_state_dict(load_file(file))
    rows = list(csv.DictReader(Path("data/test.csv").read_text("utf-8").splitlines()))
    tokenizer = transformers.BertTokenizer.from_pretrained("data/bert")
    batch = tokenizer([row["sentence"] for row in rows], padding=True, return_tensors="pt")
    labels = torch.tensor([int(row["label"]) for row in rows])
    return 100 * (model(**batch).logits.argmax(1) == labels).float().mean()
