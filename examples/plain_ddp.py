"""An ordinary DDP script: a small MLP predicts the next character of Python's manual."""

import argparse
import os
import time
from pydoc_data.topics import topics

import torch
import torch.distributed as dist
from torch import nn
from torch.utils.data import DataLoader, DistributedSampler

CONTEXT = 8
BATCH = 64

parser = argparse.ArgumentParser(description=__doc__)
parser.add_argument("--batches", type=int, default=1600, help="of all ranks together")
parser.add_argument("--sleep", type=float, nargs="+", help="each rank's seconds for 64 samples")
args = parser.parse_args()

dist.init_process_group("gloo")
rank = dist.get_rank()
device = "cpu"
if torch.cuda.is_available():
    device = f"cuda:{int(os.environ['LOCAL_RANK']) % torch.cuda.device_count()}"

torch.manual_seed(0)
text = torch.tensor(list("".join(topics.values()).encode("ascii", "ignore")))
samples = text.unfold(0, CONTEXT + 1, 1)
samples = samples[torch.randperm(len(samples))]
held_out = samples[:10_000].to(device)
data = samples[10_000:][: args.batches * BATCH]
loader = DataLoader(data, BATCH, sampler=DistributedSampler(data))

network = nn.Sequential(
    nn.Embedding(128, 16), nn.Flatten(), nn.Linear(16 * CONTEXT, 96), nn.ReLU(), nn.Linear(96, 128)
)
model = nn.parallel.DistributedDataParallel(network.to(device))
optimizer = torch.optim.AdamW(model.parameters(), lr=0.01)
schedule = torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, len(loader))

for batch in loader:
    batch = batch.to(device)
    loss = nn.functional.cross_entropy(model(batch[:, :-1]), batch[:, -1])
    if args.sleep:  # so that the ranks of one laptop can stand for uneven machines
        time.sleep(args.sleep[rank % len(args.sleep)] * len(batch) / BATCH)
    optimizer.zero_grad()
    loss.backward()
    optimizer.step()
    schedule.step()

if rank == 0:
    torch.save(network.state_dict(), "model.pt")
    with torch.no_grad():
        loss = nn.functional.cross_entropy(network(held_out[:, :-1]), held_out[:, -1])
    print(f"held-out loss: {loss.item():.3f}")
dist.destroy_process_group()
