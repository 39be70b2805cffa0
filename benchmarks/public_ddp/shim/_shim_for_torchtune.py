"""torchtune, whose tiny model is among its data. Its file has the adapter merged in."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

from _shim_pace import pace_by_keyword
from _shim_patching import after_import


def _pace_decoder(module: Any) -> None:
    pace_by_keyword(module.TransformerDecoder, "tokens")


def prepare() -> None:
    after_import("torchtune.modules.transformer", _pace_decoder)


def score(file: str) -> Any:
    import sentencepiece
    import torch
    import transformers
    from safetensors.torch import load_file

    model = transformers.LlamaForCausalLM(transformers.LlamaConfig.from_pretrained("data/llama"))
    model.load_state_dict(load_file(file))
    tokenizer = sentencepiece.SentencePieceProcessor("data/llama/tokenizer.model")
    lines = Path("data/held_out.jsonl").read_text("utf-8").splitlines()
    rows = tokenizer.encode([json.loads(x)["text"] for x in lines], add_bos=True, add_eos=True)
    labels = torch.nn.utils.rnn.pad_sequence(list(map(torch.tensor, rows)), True, -100)
    return model.eval()(labels.clamp(min=0), labels=labels).loss
