"""A small transformer learns to predict Shakespeare's next letter. It knows nothing of thinwire.

    python train.py
    torchrun --nproc-per-node 2 train.py
    thinwire run --hosts 2 train.py

The ranks divide each batch, so any number of ranks takes the same steps on the same samples.
"""

import argparse
import json
import os
import time
from pathlib import Path

import torch
import torch.distributed as dist
from torch import nn
from torch.nn.parallel import DistributedDataParallel
from torch.utils.data import DataLoader, Dataset, DistributedSampler

LETTERS = 128
CONTEXT = 32
WIDTH = 128
WARM_UP = 20
HELD_OUT_SAMPLES = 256
EVALUATED_EPOCHS = (1, 2, 5, 10)
"""And the last one. The loss changes most at the beginning."""

RANK = int(os.environ.get("RANK", "0"))
NUM_RANKS = int(os.environ.get("WORLD_SIZE", "1"))


class Transformer(nn.Module):
    """Two causal blocks."""

    def __init__(self) -> None:
        super().__init__()
        self.letters = nn.Embedding(LETTERS, WIDTH)
        self.positions = nn.Parameter(torch.randn(CONTEXT, WIDTH))
        self.blocks = nn.ModuleList(
            nn.TransformerEncoderLayer(WIDTH, 4, 4 * WIDTH, 0.0, batch_first=True, norm_first=True)
            for _ in range(2)
        )
        self.head = nn.Sequential(nn.LayerNorm(WIDTH), nn.Linear(WIDTH, LETTERS))

    def forward(self, samples: torch.Tensor) -> torch.Tensor:
        """The mean loss of predicting each letter from those before it."""
        hidden = self.letters(samples[:, :-1]) + self.positions
        mask = nn.Transformer.generate_square_subsequent_mask(CONTEXT)
        for block in self.blocks:
            hidden = block(hidden, mask, is_causal=True)
        logits = self.head(hidden)
        return nn.functional.cross_entropy(logits.flatten(0, 1), samples[:, 1:].flatten())


def read_samples(path: Path) -> tuple[torch.Tensor, torch.Tensor]:
    """Passages for training, and passages from the text's last tenth, which is held out."""
    text = torch.tensor(list(path.read_text("utf-8").encode("ascii", "replace")))
    samples = text.unfold(0, CONTEXT + 1, CONTEXT)
    tenth = len(samples) // 10
    stride = max(1, tenth // HELD_OUT_SAMPLES)
    return samples[:-tenth], samples[-tenth::stride][:HELD_OUT_SAMPLES]


class Passages(Dataset[torch.Tensor]):
    """An epoch is the next `size` of the shuffled samples, which begin again at their end."""

    def __init__(self, samples: torch.Tensor, size: int):
        self.samples = samples[torch.randperm(len(samples))]
        self.size = size
        self.epoch = 0

    def __len__(self) -> int:
        return self.size

    def __getitem__(self, index: int) -> torch.Tensor:
        return self.samples[(self.epoch * self.size + index) % len(self.samples)]


@torch.no_grad()
def evaluate(model: nn.Module, samples: torch.Tensor) -> float:
    """The loss on all samples, of which each rank scores some."""
    model.eval()
    total = torch.zeros(())
    for batch in samples[RANK::NUM_RANKS].split(32):
        total += model(batch) * len(batch)
    model.train()
    if NUM_RANKS > 1:
        dist.all_reduce(total)
    return total.item() / len(samples)


def main() -> None:
    """Train, and score the model on held-out text now and then."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--text", type=Path, default=Path("shakespeare.txt"))
    parser.add_argument("--epochs", type=int, default=20, help="the length of the schedule")
    parser.add_argument("--epoch-steps", type=int, default=30, help="the steps of an epoch")
    parser.add_argument("--stop-after", type=int, help="end early, after so many epochs")
    parser.add_argument("--batch", type=int, default=64, help="the samples of all ranks together")
    parser.add_argument("--lr", type=float, default=0.006)
    parser.add_argument("--out", type=Path, help="a JSON file for the losses")
    args = parser.parse_args()

    torch.manual_seed(0)
    samples, held_out = read_samples(args.text)
    model = Transformer()
    passages = Passages(samples, args.epoch_steps * args.batch)
    sampler = DistributedSampler(passages, NUM_RANKS, RANK)
    loader = DataLoader(passages, args.batch // NUM_RANKS, sampler=sampler)
    if NUM_RANKS > 1:
        dist.init_process_group("gloo")
        model = DistributedDataParallel(model)
    optimizer = torch.optim.AdamW(model.parameters(), args.lr, weight_decay=0.1)
    num_steps = args.epochs * args.epoch_steps
    schedule = torch.optim.lr_scheduler.LambdaLR(
        optimizer, lambda step: min((step + 1) / WARM_UP, 1) * (1 - step / num_steps)
    )

    steps = []
    evaluations = []
    began = time.monotonic()
    last_epoch = args.stop_after or args.epochs
    for epoch in range(last_epoch):
        passages.epoch = epoch
        sampler.set_epoch(epoch)
        for number, batch in enumerate(loader, 1):
            optimizer.zero_grad()
            loss = model(batch)
            loss.backward()
            nn.utils.clip_grad_norm_(model.parameters(), 1.0)
            optimizer.step()
            schedule.step()
            steps.append({"time": time.monotonic() - began, "loss": loss.item()})
            if RANK == 0:
                print(f"epoch {epoch}, step {number}: loss {loss.item():.3f}")
        if epoch + 1 in (*EVALUATED_EPOCHS, last_epoch):
            test_loss = evaluate(model, held_out)
            steps_done = (epoch + 1) * args.epoch_steps
            evaluations.append(
                {"step": steps_done, "time": time.monotonic() - began, "loss": test_loss}
            )

    if RANK == 0:
        test_loss = evaluations[-1]["loss"]
        print(f"held-out loss: {test_loss:.4f}")
        record = {
            "test_loss": test_loss,
            "num_weights": sum(param.numel() for param in model.parameters()),
            "steps": steps,
            "evaluations": evaluations,
        }
        if args.out:
            args.out.write_text(json.dumps(record), encoding="utf-8")
    if NUM_RANKS > 1:
        dist.destroy_process_group()


if __name__ == "__main__":
    main()
