"""TRL's SFTTrainer by its own trl/scripts/sft.py, which gathers counts and metrics in each step.

    pip install --target CLONES/site-sft --no-deps trl==1.20.0

The script is copied from that package. The model is a Llama of one layer with random weights and a
token for each character, and reads Python's manual. A seed changes only the order of the samples.
"""

from __future__ import annotations

import importlib.metadata
import shutil
from pathlib import Path

from public_ddp._case import LOSS, Case
from public_ddp._programs import Program
from public_ddp.further._minimind import lines_of_text


def text_and_llama(folder: Path, num_samples: int) -> None:
    import tokenizers
    import transformers

    (folder / "text").mkdir()
    lines_of_text(folder / "text", num_samples)
    (folder / "text/held_out.jsonl").rename(folder / "held_out.jsonl")
    shutil.copy(
        str(importlib.metadata.distribution("trl").locate_file("trl/scripts/sft.py")), folder
    )

    names = ["<pad>", "<end>", "<unknown>", *map(chr, range(32, 127))]
    vocabulary = {name: index for index, name in enumerate(names)}
    characters = tokenizers.Tokenizer(tokenizers.models.BPE(vocabulary, [], unk_token=names[2]))
    transformers.PreTrainedTokenizerFast(
        tokenizer_object=characters, pad_token=names[0], eos_token=names[1], unk_token=names[2]
    ).save_pretrained(folder / "llama")
    shape = {"hidden_size": 32, "intermediate_size": 64, "num_attention_heads": 2}
    tokens = {"pad_token_id": 0, "eos_token_id": 1, "bos_token_id": None}
    config = transformers.LlamaConfig(vocab_size=len(names), num_hidden_layers=1, **shape, **tokens)
    transformers.set_seed(0)
    transformers.LlamaForCausalLM(config).save_pretrained(folder / "llama")


CASE = Case(
    program=Program(
        title="TRL's SFTTrainer",
        repository="",
        commit="1.20.0",
        command="{data}/sft.py --model_name_or_path {data}/llama --dataset_name {data}/text "
        "--output_dir out --num_train_epochs {epochs} --per_device_train_batch_size {batch} "
        "--learning_rate 0.01",
        write_data=text_and_llama,
        batch=16,
    ),
    flags="--save_steps 50",
    shipped="out/**/model.safetensors",
    checkpoint="out/checkpoint-*",
    resume="--resume_from_checkpoint {checkpoint}",
    mixed_precision="",
    cpu="--use_cpu --bf16 False",
    metric=LOSS,
)
