"""torchtitan's pre-training of Llama 3, which shards its model by FSDP2.

    pip install --no-deps --target CLONES/site-torchtitan torchtitan==0.5.0 spmd_types==0.3.1 \\
        torch_remat==0.2.3 torch_checkpointing==0.1.2 attn-gym==0.0.21 einops

A run of torchtitan is a function that returns its settings, and `tiny.py` has ours: a model of one
layer, without CUDA graphs or compiled parts, and with plain attention, which the stand-in has. It
also has a loader of Python's manual, since torchtitan's own needs grain, which has no build for
Python 3.15. The shim lets that package and `renderers` be imported.
"""

from __future__ import annotations

import json
from pathlib import Path

from public_ddp._case import LOSS, Case
from public_ddp._programs import Program
from public_ddp.further._minimind import lines_of_text

_SETTINGS = """
from dataclasses import dataclass
from pathlib import Path

import torch
from torchtitan.components.checkpointer import CheckpointManager
from torchtitan.components.data.loader import BaseDataLoader
from torchtitan.components.data.types import TokenizedTrainingMicrobatch
from torchtitan.components.loss import ChunkedLossWrapper, CrossEntropyLoss
from torchtitan.components.optim import AdamW, LRSchedulersContainer, Optim, OptimizersContainer
from torchtitan.config import TrainingConfig
from torchtitan.config.parallelism import ParallelismConfig
from torchtitan.models.common.attention.attention import InnerAttention
from torchtitan.models.llama3 import flavors
from torchtitan.trainer import Trainer

ROWS, LENGTH, TOKENS, WIDTH = 8, 32, 128, 32


def rows_of(file):
    text = torch.tensor(list(Path(file).read_bytes()))
    return text.unfold(0, LENGTH + 1, LENGTH)


class Loader(BaseDataLoader):
    @dataclass(kw_only=True, slots=True)
    class Config(BaseDataLoader.Config):
        pass

    def __init__(self, config, *, dp_world_size, dp_rank, **_):
        self.rows = rows_of("data/train.txt")[dp_rank::dp_world_size]
        self.done = 0

    def __iter__(self):
        while True:
            generator = torch.Generator().manual_seed(self.done)
            rows = self.rows[torch.randint(len(self.rows), (ROWS,), generator=generator)]
            self.done += 1
            yield TokenizedTrainingMicrobatch(
                input=rows[:, :-1].flatten(),
                labels=rows[:, 1:].flatten(),
                positions=torch.arange(LENGTH).repeat(ROWS),
                padding_mask=torch.zeros(ROWS * LENGTH, dtype=torch.bool),
                loss_token_counts=torch.tensor(ROWS * LENGTH),
                routing_token_counts=torch.tensor([ROWS * LENGTH]),
            )

    def state_dict(self):
        return {"done": self.done}

    def load_state_dict(self, state):
        self.done = state["done"]


class Causal(InnerAttention):
    @dataclass(kw_only=True, slots=True)
    class Config(InnerAttention.Config):
        pass

    def __init__(self, config):
        super().__init__()

    def forward(self, *qkv, scale=None, **_):
        q, k, v = (x.unflatten(0, (-1, LENGTH)).transpose(1, 2) for x in qkv)
        out = torch.nn.functional.scaled_dot_product_attention(q, k, v, is_causal=True, scale=scale)
        return out.transpose(1, 2).flatten(0, 1)


def model():
    parallelism = ParallelismConfig()
    config = flavors.build_model_config("debugmodel", seq_len=LENGTH, parallelism=parallelism)
    config.local_compile.regions = []
    config.dim = config.lm_head.in_features = config.tok_embeddings.embedding_dim = WIDTH
    config.vocab_size = config.lm_head.out_features = config.tok_embeddings.num_embeddings = TOKENS
    config.norm.normalized_shape = WIDTH
    rope = flavors.ComplexRoPE.Config(dim=WIDTH // 2, max_context_length=LENGTH, theta=10000)
    config.layers = flavors._build_llama3_layers(
        n_layers=1, dim=WIDTH, n_heads=2, hidden_dim=2 * WIDTH, rope=rope, attn_backend="varlen",
        enable_sp=parallelism.enable_sequence_parallel,
    )
    config.layers[0].attention.inner_attention = Causal.Config()
    return config


def tiny():
    return Trainer.Config(
        dump_folder="out",
        hf_assets_path="data/tokenizer",
        model=model(),
        loss=ChunkedLossWrapper.Config(loss_fn=CrossEntropyLoss.Config(global_vocab_size=TOKENS)),
        optim=Optim.Config(
            optimizer=OptimizersContainer.Config(optimizers=[AdamW.Config(pattern=".*", lr=0.005)]),
            lr_scheduler=LRSchedulersContainer.Config(warmup_steps=10, decay_ratio=0.5),
        ),
        training=TrainingConfig(
            num_tokens_per_microbatch_per_dp_rank=ROWS * LENGTH,
            steps=156,
            disable_accelerator_graphs=True,
        ),
        dataloader=Loader.Config(),
        checkpointer=CheckpointManager.Config(interval=52),
    )
"""


def text_and_settings(folder: Path, num_samples: int) -> None:
    import tokenizers

    lines_of_text(folder, num_samples)
    for name in ("train", "held_out"):
        lines = (folder / f"{name}.jsonl").read_text("utf-8").splitlines()
        text = " ".join(json.loads(line)["text"] for line in lines)
        (folder / f"{name}.txt").write_bytes(text.encode("ascii", "ignore"))
        (folder / f"{name}.jsonl").unlink()
    # torchtitan opens a tokenizer, whatever its loader is.
    (folder / "tokenizer").mkdir()
    tokenizer = tokenizers.Tokenizer(tokenizers.models.BPE({chr(x): x for x in range(128)}, []))
    tokenizer.save(str(folder / "tokenizer/tokenizer.json"))
    (folder / "tiny.py").write_text(_SETTINGS, "utf-8")


CASE = Case(
    program=Program(
        title="torchtitan",
        repository="",
        commit="0.5.0",
        command="-m torchtitan.train --module data.tiny --config tiny",
        write_data=text_and_settings,
        batch=8,
    ),
    shipped="out/checkpoint/step-*",
    resume="",
    needs_cuda=True,
    metric=LOSS,
    is_sharded=True,
)
