"""Transformers' run_clm_no_trainer.py on a CPU, without the imports that it has no use for."""

from __future__ import annotations

import os
import sys
from pathlib import Path
from typing import Any

from _shim_pace import pace
from _shim_patching import after_import

BLOCK = 16


def _restore_old_name(module: Any) -> None:
    module.DistributedType.TPU = module.DistributedType.XLA


def _list_no_models(module: Any) -> None:
    """The script would import every model's configuration for the choices of an unused flag."""
    module.MODEL_MAPPING.keys = list


def prepare() -> None:
    os.environ["ACCELERATE_USE_CPU"] = "true"  # the script has no flag for it
    # Transformers imports these if it finds them, which takes longer than the training.
    sys.modules.update(dict.fromkeys(["sklearn", "torchvision"]))
    after_import("accelerate.utils.dataclasses", _restore_old_name)
    after_import("transformers.models.auto.modeling_auto", _list_no_models)
    # The model itself gets its batch as keywords.
    after_import("torch", lambda torch: pace(torch.nn.Embedding))


def score(file: str) -> float:
    import tokenizers
    import torch
    import transformers
    from safetensors.torch import load_file

    model = transformers.LlamaForCausalLM(transformers.LlamaConfig.from_pretrained("data/llama"))
    model.load_state_dict(load_file(file))
    tokenizer = tokenizers.Tokenizer.from_file("data/llama/tokenizer.json")
    text = Path("data/held_out.txt").read_text("utf-8")
    blocks = torch.tensor(tokenizer.encode(text).ids).view(-1, BLOCK)
    return model.eval()(blocks, labels=blocks).loss
