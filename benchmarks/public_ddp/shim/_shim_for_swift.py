"""ms-swift, whose tiny model is among its data. Its file is an adapter."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

from _shim_pace import pace_by_keyword
from _shim_patching import after_import


def _add_torchscript(torch: Any) -> None:
    """torch no longer has it. It only decorates a function of ring attention, which isn't used."""
    torch.jit.script = lambda function: function


def _pace_llama(llama: Any) -> None:
    pace_by_keyword(llama.LlamaModel, "input_ids")


def prepare() -> None:
    after_import("torch", _add_torchscript)
    after_import("transformers.models.llama.modeling_llama", _pace_llama)


def score(file: str) -> Any:
    import peft
    import transformers
    from safetensors.torch import load_file

    base = transformers.LlamaForCausalLM.from_pretrained("data/llama")
    settings = next(Path("out").glob("*/checkpoint-*/adapter_config.json")).parent
    model = peft.get_peft_model(base, peft.LoraConfig.from_pretrained(str(settings)))
    assert not peft.set_peft_model_state_dict(model, load_file(file)).unexpected_keys
    lines = Path("data/held_out.jsonl").read_text("utf-8").splitlines()
    tokenizer = transformers.AutoTokenizer.from_pretrained("data/llama")
    batch = tokenizer([json.loads(x)["text"] for x in lines], padding=True, return_tensors="pt")
    labels = batch["input_ids"].masked_fill(batch["attention_mask"] == 0, -100)
    return model.eval()(batch["input_ids"], batch["attention_mask"], labels=labels).loss
