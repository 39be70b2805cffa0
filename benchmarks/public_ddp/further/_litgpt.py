"""LitGPT's full fine-tuning, which shards its model by Fabric's strategy for the older FSDP.

    pip install --no-deps --target CLONES/site-litgpt litgpt==0.5.13 jsonargparse==4.41.0 \\
        typeshed-client importlib_resources

The model is a GPT of one layer with random weights and a token for each character. It learns to
answer an empty instruction with a line of Python's manual.
"""

from __future__ import annotations

import json
from pathlib import Path

from public_ddp._case import LOSS, Case
from public_ddp._programs import Program
from public_ddp.further._minimind import lines_of_text

_CONFIG = {"name": "tiny", "block_size": 256, "n_layer": 1, "n_head": 2, "n_embd": 32}
_CONFIG |= {"vocab_size": 128, "padded_vocab_size": 128}


def text_and_gpt(folder: Path, num_samples: int) -> None:
    import tokenizers
    import torch

    lines_of_text(folder, num_samples)
    (folder / "json").mkdir()
    for source, target, count in (("train", "train", None), ("held_out", "val", 32)):
        lines = (folder / f"{source}.jsonl").read_text("utf-8").splitlines()[:count]
        rows = [{"instruction": "", "output": json.loads(line)["text"]} for line in lines]
        (folder / f"json/{target}.json").write_text(json.dumps(rows), "utf-8")
    optimizer = {"class_path": "torch.optim.AdamW", "init_args": {"lr": 0.005}}
    (folder / "optimizer.yaml").write_text(json.dumps({"optimizer": optimizer}), "utf-8")
    (model := folder / "gpt").mkdir()
    (model / "model_config.yaml").write_text(json.dumps(_CONFIG), "utf-8")
    vocabulary = {chr(code): code for code in range(128)}
    tokenizers.Tokenizer(tokenizers.models.BPE(vocabulary, [])).save(str(model / "tokenizer.json"))
    settings = {"eos_token": "\x03", "tokenizer_class": "PreTrainedTokenizerFast"}
    (model / "tokenizer_config.json").write_text(json.dumps(settings), "utf-8")
    torch.manual_seed(0)
    width = _CONFIG["n_embd"]
    layers = {
        "lm_head": torch.nn.Linear(width, 128, bias=False),
        "transformer.wte": torch.nn.Embedding(128, width),
        "transformer.h.0.norm_1": torch.nn.LayerNorm(width),
        "transformer.h.0.attn.qkv": torch.nn.Linear(width, 3 * width),
        "transformer.h.0.attn.proj": torch.nn.Linear(width, width),
        "transformer.h.0.norm_2": torch.nn.LayerNorm(width),
        "transformer.h.0.mlp.fc": torch.nn.Linear(width, 4 * width),
        "transformer.h.0.mlp.proj": torch.nn.Linear(4 * width, width),
        "transformer.ln_f": torch.nn.LayerNorm(width),
    }
    weights = {
        f"{name}.{key}": value
        for name, layer in layers.items()
        for key, value in layer.state_dict().items()
    }
    torch.save(weights, model / "lit_model.pth")


CASE = Case(
    program=Program(
        title="LitGPT's `finetune_full`",
        repository="",
        commit="0.5.13",
        command="-m litgpt finetune_full {data}/gpt --devices 2 --out_dir out --precision 32-true "
        "--data JSON --data.json_path {data}/json --data.prompt_style phi-1 "
        "--data.num_workers 0 --train.epochs {epochs} --train.micro_batch_size {batch} "
        "--train.global_batch_size 16 --train.lr_warmup_steps 10 --train.save_interval 50 "
        "--train.log_interval 10 --config {data}/optimizer.yaml",
        write_data=text_and_gpt,
        batch=8,
    ),
    shipped="out/*/lit_model.pth",
    resume="--resume true",
    starts_ranks=True,
    needs_cuda=True,
    metric=LOSS,
    is_sharded=True,
)
