"""A small transformer learns Shakespeare from scratch under DistributedDataParallel.

This is a user's script for thin_rounds.py. A sleep stands for the GPU. Halfway and at the end, rank
0 saves the model, and each rank keeps its own weights, from which `--score` forms the exact mean.
"""

import argparse
import json
import math
import os
import time
from pathlib import Path

import numpy as np
import torch
import torch.distributed as dist
from torch import nn
from torch.nn import functional as F
from torch.nn.utils import parameters_to_vector, vector_to_parameters
from torch.utils.data import DataLoader, DistributedSampler

CONTEXT, WIDTH = 16, 96

parser = argparse.ArgumentParser()
parser.add_argument("--text", type=Path, required=True)
parser.add_argument("--out", type=Path, required=True)
parser.add_argument("--steps", type=int, required=True)
parser.add_argument("--batch", type=int, required=True)
parser.add_argument("--seed", type=int, default=0)
parser.add_argument("--constant", type=int, default=0, help="1 keeps the rate after the warm-up")
parser.add_argument("--sleep", type=float, default=0.0, help="rank 0's seconds for a sample")
parser.add_argument("--slowdown", type=float, default=1.0, help="of rank 1")
parser.add_argument("--score", type=int, default=0, help="1 scores the files in --out instead")
options = parser.parse_args()


class Model(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.tokens = nn.Embedding(128, WIDTH)
        self.places = nn.Parameter(torch.randn(CONTEXT, WIDTH))
        settings = {"dropout": 0.0, "batch_first": True, "norm_first": True}
        layers = [nn.TransformerEncoderLayer(WIDTH, 4, 4 * WIDTH, **settings) for _ in range(2)]
        self.blocks = nn.ModuleList(layers)
        self.out = nn.Sequential(nn.LayerNorm(WIDTH), nn.Linear(WIDTH, 128))

    def forward(self, rows: torch.Tensor) -> torch.Tensor:
        x = self.tokens(rows[:, :-1]) + self.places
        mask = nn.Transformer.generate_square_subsequent_mask(CONTEXT)
        for block in self.blocks:
            x = block(x, mask, is_causal=True)
        return F.cross_entropy(self.out(x).flatten(0, 1), rows[:, 1:].flatten())


def rate_at(step: int) -> float:
    decay = 1.0 if options.constant else (1 + math.cos(math.pi * step / options.steps)) / 2
    return min((step + 1) / 20, 1.0) * decay


def train(rows: torch.Tensor) -> None:
    rank, ranks = int(os.environ.get("RANK", 0)), int(os.environ.get("WORLD_SIZE", 1))
    order = torch.randperm(len(rows), generator=torch.Generator().manual_seed(options.seed))
    data = rows[order[: options.steps * options.batch * ranks]]
    sampler = DistributedSampler(data, ranks, rank, shuffle=False)
    model = wrapped = net
    if ranks > 1:
        dist.init_process_group("gloo")
        wrapped = nn.parallel.DistributedDataParallel(model)
    optimizer = torch.optim.AdamW(model.parameters(), 0.003, weight_decay=0.1)
    schedule = torch.optim.lr_scheduler.LambdaLR(optimizer, rate_at)
    sleep = options.sleep * (options.slowdown if rank == 1 else 1.0)
    began = time.monotonic()
    for step, batch in enumerate(DataLoader(data, options.batch, sampler=sampler), 1):
        due = time.monotonic() + sleep * len(batch)
        optimizer.zero_grad()
        loss = wrapped(batch)
        time.sleep(max(due - time.monotonic(), 0.0))
        loss.backward()
        nn.utils.clip_grad_norm_(model.parameters(), 1.0)
        optimizer.step()
        schedule.step()
        if name := {options.steps // 2: "middle", options.steps: "last"}.get(step):
            own = parameters_to_vector(model.parameters()).detach().numpy()
            np.save(options.out / f"{name}-{rank}.npy", own)
            if ranks > 1:
                dist.barrier()
            if rank == 0:
                torch.save(model.state_dict(), options.out / f"{name}.pt")
    if rank == 0:
        (options.out / "seconds").write_text(str(time.monotonic() - began))
    if ranks > 1:
        dist.destroy_process_group()


@torch.no_grad()
def score(rows: torch.Tensor) -> None:
    losses = {}
    for name in ("middle", "last"):
        net.load_state_dict(torch.load(options.out / f"{name}.pt"))
        losses[name] = round(net(rows).item(), 5)
        mean = np.mean([np.load(file) for file in options.out.glob(f"{name}-*.npy")], axis=0)
        vector_to_parameters(torch.from_numpy(mean), net.parameters())
        losses[f"exact {name}"] = round(net(rows).item(), 5)
    (options.out / "losses.json").write_text(json.dumps(losses))


torch.manual_seed(options.seed)
net = Model()
text = torch.tensor(list(options.text.read_text("utf-8").encode("ascii", "replace")))
windows = text.unfold(0, CONTEXT + 1, CONTEXT)
held_out = len(windows) // 10
if not options.score:
    train(windows[:-held_out])
if options.score or "RANK" not in os.environ:
    score(windows[-held_out::3])
