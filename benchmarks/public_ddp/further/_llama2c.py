"""llama2.c's train.py: a stream of tokens, and accumulation by DDP's `require_backward_grad_sync`.

It needs no further package. The model has one narrow layer and a token for each ASCII character,
reads Python's manual, and runs without `torch.compile`. It is judged by `model.bin`, which it
writes number by number for its program in C. A resumed run begins its stream anew.
"""

from __future__ import annotations

from pathlib import Path

import numpy as np

from public_ddp import _data
from public_ddp._case import LOSS, Case
from public_ddp._programs import Program


def shards(folder: Path, num_samples: int) -> None:
    """What its tinystories.py leaves for a vocabulary of one's own. The first shard is held out."""
    characters = np.frombuffer(_data._manual().encode("ascii", "ignore"), np.uint8)
    pieces = characters[: len(characters) // 64 * 64].reshape(-1, 64).astype(np.uint16)
    np.random.default_rng(0).shuffle(pieces)
    (folder / "tok128").mkdir()
    for index, shard in enumerate(np.array_split(pieces, 8)):
        shard.tofile(folder / f"tok128/data{index:02}.bin")


CASE = Case(
    program=Program(
        title="llama2.c",
        repository="karpathy/llama2.c",
        commit="350e04f",
        paths=("*.py",),
        command="train.py --vocab_source=custom --vocab_size=128 --dim=32 --n_layers=1 --n_heads=2 "
        f"--n_kv_heads=2 --max_seq_len={_data.CONTEXT} --batch_size={{batch}} --compile=False "
        "--max_iters=150 --warmup_iters=10 --learning_rate=0.005 --eval_interval=50 --eval_iters=4",
        write_data=shards,
        batch=16,
        accumulation=2,
    ),
    shipped="out/model.bin",
    checkpoint="out/ckpt.pt",
    resume="--init_from=resume",
    cpu="--dtype=float32",
    metric=LOSS,
)
