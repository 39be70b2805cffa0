"""An ordinary DDP script, without a line of thinwire: a small GPT learns a text's characters."""

# A tensor serves as a data set, which torch's annotations don't allow for.
# pyright: reportArgumentType=false, reportCallIssue=false

import argparse
import contextlib
import json
import math
import os
import time
from pathlib import Path

import torch
import torch.distributed as dist
from torch import nn
from torch.nn import functional as F
from torch.utils.data import DataLoader, DistributedSampler

WIDTH, CONTEXT, BATCH, ACCUMULATE, EPOCHS, HELD_OUT = 32, 32, 8, 2, 2, 1000


class Block(nn.Module):
    """Causal attention, and a feed-forward layer."""

    def __init__(self) -> None:
        super().__init__()
        self.qkv, self.out = nn.Linear(WIDTH, 3 * WIDTH), nn.Linear(WIDTH, WIDTH)
        self.up, self.down = nn.Linear(WIDTH, 4 * WIDTH), nn.Linear(4 * WIDTH, WIDTH)

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        heads = self.qkv(F.layer_norm(x, (WIDTH,))).unflatten(2, (3, 2, -1))
        query, key, value = heads.permute(2, 0, 3, 1, 4)
        mixed = F.scaled_dot_product_attention(query, key, value, is_causal=True)
        x = x + self.out(mixed.transpose(1, 2).flatten(2))
        return x + self.down(F.relu(self.up(F.layer_norm(x, (WIDTH,)))))


class GPT(nn.Module):
    """Gives the loss of predicting each next character."""

    def __init__(self, depth: int):
        super().__init__()
        self.letters = nn.Parameter(0.2 * torch.randn(128, WIDTH))
        self.places = nn.Parameter(0.2 * torch.randn(CONTEXT, WIDTH))
        blocks = (Block() for _ in range(depth))
        self.layers = nn.Sequential(*blocks, nn.LayerNorm(WIDTH), nn.Linear(WIDTH, 128))

    def forward(self, rows: torch.Tensor) -> torch.Tensor:
        scores = self.layers(F.embedding(rows[:, :-1], self.letters) + self.places)
        return F.cross_entropy(scores.flatten(0, 1), rows[:, 1:].flatten())


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--seed", type=int, default=0)
    parser.add_argument("--sgd", action="store_true", help="with momentum, in place of AdamW")
    parser.add_argument("--lr", type=float, help="default: 0.02, or 0.3 with --sgd")
    parser.add_argument("--depth", type=int, default=2)
    parser.add_argument("--steps", type=int, default=400, help="of each of two ranks")
    parser.add_argument("--shares", type=int, help="of the data; by default one for each rank")
    parser.add_argument("--pace", type=float, default=0, help="least seconds of rank 0's batch")
    options = parser.parse_args()
    distributed, rank = "RANK" in os.environ, int(os.environ.get("RANK", 0))
    pace = options.pace * (3 if rank else 1)

    text = torch.frombuffer(bytearray(Path("text.txt").read_bytes()), dtype=torch.uint8)
    rows = text.long().unfold(0, CONTEXT + 1, CONTEXT)
    rows = rows[torch.randperm(len(rows), generator=torch.Generator().manual_seed(0))]
    data = rows[: 2 * options.steps * ACCUMULATE * BATCH // EPOCHS]
    shares = options.shares or int(os.environ.get("WORLD_SIZE", 1))
    sampler = DistributedSampler(data, shares, rank, seed=options.seed)
    loader = DataLoader(data, BATCH, sampler=sampler)

    torch.manual_seed(options.seed)
    model = gpt = GPT(options.depth)
    if distributed:
        dist.init_process_group("gloo")
        model = nn.parallel.DistributedDataParallel(gpt)
    if options.sgd:
        optimizer = torch.optim.SGD(model.parameters(), lr=options.lr or 0.3, momentum=0.9)
    else:
        optimizer = torch.optim.AdamW(model.parameters(), lr=options.lr or 0.02)
    total = EPOCHS * len(loader) // ACCUMULATE

    def factor(step: int) -> float:
        return min(1, 20 * (step + 1) / total) * (1 + math.cos(math.pi * step / total)) / 2

    schedule = torch.optim.lr_scheduler.LambdaLR(optimizer, factor)
    began, batches = time.monotonic(), 0
    for epoch in range(EPOCHS):
        sampler.set_epoch(epoch)
        for count, batch in enumerate(loader, 1):
            until, accumulates = time.monotonic() + pace, count % ACCUMULATE
            with model.no_sync() if distributed and accumulates else contextlib.nullcontext():
                loss = model(batch) / ACCUMULATE
                # Before the last gradient, so that no method's exchange is part of the pace.
                hook = gpt.letters.register_hook(lambda _, until=until: sleep_until(until))
                loss.backward()
                hook.remove()
            batches += 1
            if not accumulates:
                nn.utils.clip_grad_norm_(model.parameters(), 1.0)
                optimizer.step()
                schedule.step()
                optimizer.zero_grad()
    if rank == 0:
        torch.save(gpt.state_dict(), "model.pt")
    if distributed:
        dist.destroy_process_group()
    result = {"seconds": time.monotonic() - began, "batches": batches}
    if rank == 0:
        saved = GPT(options.depth).requires_grad_(False)
        saved.load_state_dict(torch.load("model.pt"))
        result["loss"] = saved(rows[-HELD_OUT:]).item()
        print(f"loss on unseen text: {result['loss']:.3f}")
        with open("result.json", "w", encoding="utf-8") as file:
            print(json.dumps(result), file=file)


def sleep_until(moment: float) -> None:
    time.sleep(max(0, moment - time.monotonic()))


if __name__ == "__main__":
    main()
