"""TRL's trl/scripts/dpo.py, as the package trl 1.20.0 has it. It needs no further package.

The model is a Llama of one layer. Each word has a hidden worth, and the answer whose words are
worth more is mostly the chosen one. It accumulates gradients, as the script's documented command
does. The metric is DPO's loss on new pairs, which is 0.693 before the training.
"""

from __future__ import annotations

import importlib.metadata
import json
import shutil
from pathlib import Path

import numpy as np

from public_ddp import _data
from public_ddp._case import LOSS, Case
from public_ddp._programs import Program

NUM_WORDS = 400
LENGTH = 4


def _write_model(folder: Path) -> None:
    import torch
    from tokenizers import Tokenizer, models, pre_tokenizers
    from transformers import LlamaConfig, LlamaForCausalLM, PreTrainedTokenizerFast

    tokens = ["<pad>", "<unk>", "</s>", *(f"w{word}" for word in range(NUM_WORDS))]
    words = Tokenizer(models.WordLevel({token: x for x, token in enumerate(tokens)}, "<unk>"))
    words.pre_tokenizer = pre_tokenizers.WhitespaceSplit()
    tokenizer = PreTrainedTokenizerFast(tokenizer_object=words, pad_token="<pad>", eos_token="</s>")
    tokenizer.save_pretrained(folder)
    shape = {"hidden_size": 32, "intermediate_size": 32, "num_attention_heads": 2}
    torch.manual_seed(0)
    config = LlamaConfig(vocab_size=len(tokens), num_hidden_layers=1, **shape)
    LlamaForCausalLM(config).save_pretrained(folder)


def write_data(folder: Path, num_samples: int) -> None:
    """The pairs, the model, and a copy of the installed script."""
    rng = np.random.default_rng(0)
    worths = rng.normal(size=NUM_WORDS)
    (folder / "pairs").mkdir()
    for split, count in (("train", num_samples), ("test", 4 * _data.NUM_HELD_OUT)):
        lines = []
        for prompt, *answers in rng.integers(NUM_WORDS, size=(count, 3, LENGTH)):
            answers.sort(key=lambda answer: rng.gumbel() + worths[answer].sum(), reverse=True)
            texts = ("".join(f" w{word}" for word in words) for words in (prompt, *answers))
            row = dict(zip(("prompt", "chosen", "rejected"), texts, strict=True))
            lines.append(json.dumps(row) + "\n")
        (folder / f"pairs/{split}.jsonl").write_text("".join(lines), "utf-8")
    _write_model(folder / "model")
    script = importlib.metadata.distribution("trl").locate_file("trl/scripts/dpo.py")
    shutil.copy(str(script), folder)


CASE = Case(
    program=Program(
        title="TRL's `dpo.py`",
        repository="",
        commit="1.20.0",
        command="{data}/dpo.py --dataset_name {data}/pairs --model_name_or_path {data}/model "
        "--learning_rate 0.005 --num_train_epochs {epochs} --per_device_train_batch_size {batch} "
        "--gradient_accumulation_steps {accumulation} --output_dir out --no_remove_unused_columns",
        write_data=write_data,
        batch=16,
        accumulation=2,
    ),
    flags="--save_steps 50",
    shipped="out/**/model.safetensors",
    checkpoint="out/checkpoint-*",
    resume="--resume_from_checkpoint {checkpoint}",
    cpu="--use_cpu --bf16 false",
    metric=LOSS,
)
