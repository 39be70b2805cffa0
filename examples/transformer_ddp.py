"""An ordinary DDP script: a small Transformer learns the manual that comes with Python.

The ranks divide each batch, so `python` takes the same steps on the same samples.
"""

import argparse
import os
import time
from pydoc_data.topics import topics

import torch
import torch.distributed as dist
from torch import nn
from torch.utils.data import DataLoader, DistributedSampler

CONTEXT = 64
WIDTH = 160
BATCH = 48


class Transformer(nn.Module):
    """Gives the loss of predicting each next character."""

    def __init__(self) -> None:
        super().__init__()
        self.characters = nn.Embedding(128, WIDTH)
        self.positions = nn.Parameter(torch.randn(CONTEXT, WIDTH))
        self.blocks = nn.ModuleList(
            nn.TransformerEncoderLayer(WIDTH, 4, 4 * WIDTH, 0, batch_first=True, norm_first=True)
            for _ in range(3)
        )
        self.head = nn.Sequential(nn.LayerNorm(WIDTH), nn.Linear(WIDTH, 128))

    def forward(self, passages: torch.Tensor) -> torch.Tensor:
        x = self.characters(passages[:, :-1]) + self.positions
        mask = nn.Transformer.generate_square_subsequent_mask(CONTEXT, x.device)
        for block in self.blocks:
            x = block(x, mask, is_causal=True)
        return nn.functional.cross_entropy(self.head(x).flatten(0, 1), passages[:, 1:].flatten())


parser = argparse.ArgumentParser(description=__doc__)
parser.add_argument("--steps", type=int, default=200)
args = parser.parse_args()

rank = int(os.environ.get("RANK", "0"))
num_ranks = int(os.environ.get("WORLD_SIZE", "1"))
device = "cpu"
if torch.cuda.is_available():
    device = f"cuda:{int(os.environ.get('LOCAL_RANK', '0')) % torch.cuda.device_count()}"

torch.manual_seed(0)
text = torch.tensor(list("".join(topics.values()).encode("ascii", "ignore")))
passages = text.unfold(0, CONTEXT + 1, CONTEXT)
passages = passages[torch.randperm(len(passages))]
held_out = passages[:256].to(device)
data = passages[torch.randint(256, len(passages), (args.steps * BATCH,))]
loader = DataLoader(data, BATCH // num_ranks, sampler=DistributedSampler(data, num_ranks, rank))

model = network = Transformer().to(device)
if num_ranks > 1:
    dist.init_process_group("gloo")
    model = nn.parallel.DistributedDataParallel(network)
optimizer = torch.optim.AdamW(model.parameters(), lr=0.002)
schedule = torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, len(loader))

began = time.monotonic()
for batch in loader:
    loss = model(batch.to(device))
    optimizer.zero_grad()
    loss.backward()
    optimizer.step()
    schedule.step()

if rank == 0:
    torch.save(network.state_dict(), "model.pt")
    seconds = time.monotonic() - began
    with torch.no_grad():
        print(f"trained for {seconds:.0f} s, held-out loss {network(held_out).item():.3f}")
if num_ranks > 1:
    dist.destroy_process_group()
