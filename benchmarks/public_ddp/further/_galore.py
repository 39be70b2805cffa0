"""GaLore's pretraining of a Llama: a loop over a stream, with an optimizer that projects gradients.

    pip install --no-deps --target CLONES/site-galore transformers==4.31.0 tokenizers==0.13.3 \\
        huggingface_hub==0.36.2 datasets==3.6.0 loguru==0.8.0

Its requirements name that version of Transformers. The model has one narrow layer. Python's manual
stands for the hub's stream of C4, and ByT5's tokenizer for T5's. A resumed run begins its stream,
its optimizer and its schedule anew, also under torchrun.
"""

from __future__ import annotations

import json
from pathlib import Path

from public_ddp._case import LOSS, Case
from public_ddp._programs import Program


def tiny_llama(folder: Path, num_samples: int) -> None:
    config = {
        "model_type": "llama",
        "hidden_size": 32,
        "intermediate_size": 64,
        "num_attention_heads": 2,
        "num_hidden_layers": 1,
        "pad_token_id": -1,
        "vocab_size": 259,
    }
    (folder / "llama_tiny.json").write_text(json.dumps(config), "utf-8")


CASE = Case(
    program=Program(
        title="GaLore's `torchrun_main.py`",
        repository="jiaweizzhao/GaLore",
        commit="2cc66f88",
        paths=("torchrun_main.py", "peft_pretraining", "galore_torch"),
        command="torchrun_main.py --model_config {data}/llama_tiny.json --optimizer galore_adamw "
        "--lr 0.01 --galore_scale 0.25 --rank 8 --batch_size {batch} --total_batch_size 32 "
        "--max_length 16 --num_training_steps 150 --warmup_steps 15 --save_every 50 "
        "--dtype float32 --workers 0",
        write_data=tiny_llama,
        batch=8,
        accumulation=2,
    ),
    shipped="checkpoints/*/model_*/pytorch_model.bin",
    checkpoint="checkpoints/*/model_*",
    resume="--continue_from {checkpoint}",
    metric=LOSS,
)
