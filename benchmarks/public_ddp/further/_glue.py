"""Transformers' run_glue.py: the Trainer with evaluations, metrics and predictions.

It needs no further package. The commit is the last one that has the examples. The model is a BERT
of one layer with random weights, and a class is a set of likely words. A function stands for the
hub's metric of accuracy.
"""

from __future__ import annotations

from pathlib import Path

import numpy as np

from public_ddp import _data
from public_ddp._case import Case
from public_ddp._programs import Program

NUM_CLASSES = 10
WORDS = [f"word{index}" for index in range(200)]


def sentences_and_bert(folder: Path, num_samples: int) -> None:
    import transformers

    rng = np.random.default_rng(0)
    chances = rng.dirichlet([0.3] * len(WORDS), NUM_CLASSES)
    for split, count in (("train", num_samples), ("val", 100), ("test", 4 * _data.NUM_HELD_OUT)):
        rows = ["sentence,label"]
        for label in rng.integers(NUM_CLASSES, size=count):
            words = rng.choice(WORDS, rng.integers(3, 9), p=chances[label])
            rows.append(f"{' '.join(words)},{label}")
        (folder / f"{split}.csv").write_text("\n".join(rows), "utf-8")

    names = ["[PAD]", "[UNK]", "[CLS]", "[SEP]", "[MASK]", *WORDS]
    vocabulary = {name: index for index, name in enumerate(names)}
    transformers.BertTokenizer(vocabulary).save_pretrained(folder / "bert")
    shape = {"hidden_size": 32, "intermediate_size": 64, "num_attention_heads": 2}
    shape |= {"num_hidden_layers": 1, "max_position_embeddings": 16}
    # At the deviation for wide layers, these narrow ones would hardly learn in so few steps.
    config = transformers.BertConfig(vocab_size=len(names), initializer_range=0.1, **shape)
    transformers.set_seed(0)
    transformers.BertModel(config).save_pretrained(folder / "bert")


CASE = Case(
    program=Program(
        title="Transformers' `run_glue.py`",
        repository="huggingface/transformers",
        commit="cc0618a1803",
        folder="examples/pytorch/text-classification",
        paths=("run_glue.py",),
        command="run_glue.py --model_name_or_path {data}/bert --train_file {data}/train.csv "
        "--validation_file {data}/val.csv --test_file {data}/test.csv --do_train --do_eval "
        "--do_predict --max_predict_samples 100 --max_seq_length 10 --eval_strategy epoch "
        "--per_device_train_batch_size {batch} --learning_rate 0.005 --num_train_epochs {epochs} "
        "--output_dir out",
        write_data=sentences_and_bert,
    ),
    flags="--save_strategy epoch",
    shipped="out/**/model.safetensors",
    checkpoint="out/checkpoint-*",
    resume="--resume_from_checkpoint {checkpoint}",
    cpu="--use_cpu",
)
