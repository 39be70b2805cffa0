"""Transformers' run_clm_no_trainer.py, a loop with Accelerate that evaluates and saves each epoch.

It needs no further package. The stored runs took its commit from the history of a fork,
feisenyu/transformers_4573. The model is a new Llama of one layer with a token for each character,
and reads Python's manual.
"""

from __future__ import annotations

import json
from pathlib import Path

import numpy as np

from public_ddp import _data
from public_ddp._case import LOSS, Case
from public_ddp._programs import Program

BLOCK = 16


def text_and_config(folder: Path, num_samples: int) -> None:
    """The script never reads the held-out file."""
    import tokenizers

    manual = _data._manual()
    width = 4 * BLOCK
    places = iter(np.random.default_rng(0).permutation(len(manual) // width) * width)
    for name, count in (("train", num_samples), ("val", 32), ("held_out", _data.NUM_HELD_OUT)):
        starts = [next(places) for _ in range(count * BLOCK // width)]
        lines = [manual[start : start + width - 1] + "\n" for start in starts]
        (folder / f"{name}.txt").write_text("".join(lines), "utf-8")

    (folder / "llama").mkdir()
    names = ["<unknown>", "\n", *map(chr, range(32, 127))]
    vocabulary = {name: index for index, name in enumerate(names)}
    characters = tokenizers.Tokenizer(tokenizers.models.BPE(vocabulary, [], unk_token=names[0]))
    characters.save(str(folder / "llama/tokenizer.json"))
    shape = {"hidden_size": 32, "intermediate_size": 64, "num_attention_heads": 2}
    files = {
        "config": {"model_type": "llama", "vocab_size": len(names), "num_hidden_layers": 1} | shape,
        "tokenizer_config": {"tokenizer_class": "PreTrainedTokenizerFast"},
    }
    for name, content in files.items():
        (folder / f"llama/{name}.json").write_text(json.dumps(content), "utf-8")


CASE = Case(
    program=Program(
        title="Transformers' `run_clm_no_trainer.py`",
        repository="huggingface/transformers",
        commit="31839d741a",
        folder="examples/pytorch/language-modeling",
        paths=("run_clm_no_trainer.py",),
        command="run_clm_no_trainer.py --config_name {data}/llama --tokenizer_name {data}/llama "
        "--train_file {data}/train.txt --validation_file {data}/val.txt --output_dir out "
        "--num_train_epochs {epochs} --per_device_train_batch_size {batch} --learning_rate 0.01 "
        f"--block_size {BLOCK}",
        write_data=text_and_config,
        batch=16,
    ),
    flags="--checkpointing_steps epoch",
    shipped="out/**/model.safetensors",
    checkpoint="out/epoch_*",
    resume="--resume_from_checkpoint {checkpoint}",
    metric=LOSS,
)
