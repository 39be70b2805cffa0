"""llama2.c on a CPU, and a reader of the file that it exports."""

from __future__ import annotations

import importlib
from typing import Any

from _shim_cuda import pretend_cuda
from _shim_pace import pace
from _shim_patching import add_module, after_import

EXPORTED = (
    "tok_embeddings",
    *("layers.0.attention_norm", *(f"layers.0.attention.w{x}" for x in "qkvo")),
    *("layers.0.ffn_norm", *(f"layers.0.feed_forward.w{x}" for x in "123")),
    "norm",
)


def prepare() -> None:
    after_import("torch", pretend_cuda)
    after_import("model", lambda module: pace(module.Transformer))
    add_module("sentencepiece", SentencePieceProcessor=None)  # only to prepare the data


def score(file: str) -> Any:
    import numpy as np
    import torch

    llama = importlib.import_module("model")
    names = ("dim", "hidden_dim", "n_layers", "n_heads", "n_kv_heads", "vocab_size", "max_seq_len")
    shape = dict(zip(names, np.fromfile(file, np.int32, len(names)).tolist(), strict=True))
    model = llama.Transformer(llama.ModelArgs(**shape)).eval()
    numbers = torch.from_numpy(np.fromfile(file, np.float32, offset=4 * len(names)))
    weights = [model.get_submodule(name).weight for name in EXPORTED]
    torch.nn.utils.vector_to_parameters(numbers, weights)

    tokens = torch.from_numpy(np.fromfile("data/tok128/data00.bin", np.uint16).astype(np.int64))
    windows = tokens.unfold(0, shape["max_seq_len"] + 1, shape["max_seq_len"])
    model(windows[:, :-1].contiguous(), windows[:, 1:].contiguous())
    return model.last_loss
