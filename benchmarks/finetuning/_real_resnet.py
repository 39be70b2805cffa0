"""ResNet-18 on CIFAR-10: one epoch of SGD under DistributedDataParallel.

This is a user's script for real_models.py. Each rank writes when it began its batches, and rank 0
adds the saved model's loss and accuracy on test images.
"""

import argparse
import json
import os
import time
from pathlib import Path

import torch
import torch.distributed as dist
from torch.nn import functional as F
from torch.utils.data import DataLoader, DistributedSampler, TensorDataset
from torchvision.models import resnet18

parser = argparse.ArgumentParser()
parser.add_argument("data", type=Path, help="the images and labels of both splits, as tensors")
parser.add_argument("--out", type=Path, required=True)
parser.add_argument("--steps", type=int, required=True)
parser.add_argument("--batch", type=int, required=True)
parser.add_argument("--held-out", type=int, default=0, help="images to evaluate on")
parser.add_argument("--seed", type=int, default=0)
options = parser.parse_args()

rank, ranks = int(os.environ.get("RANK", 0)), int(os.environ.get("WORLD_SIZE", 1))
(images, labels), (test_images, test_labels) = torch.load(options.data)
count = options.steps * options.batch * ranks
data = TensorDataset(images[:count], labels[:count])
sampler = DistributedSampler(data, ranks, rank, seed=options.seed)
loader = DataLoader(data, options.batch, sampler=sampler)

torch.manual_seed(options.seed)
model = resnet = resnet18(num_classes=10)
if ranks > 1:
    dist.init_process_group("gloo")
    model = torch.nn.parallel.DistributedDataParallel(resnet)
optimizer = torch.optim.SGD(model.parameters(), 0.05, momentum=0.9, weight_decay=5e-4)
schedule = torch.optim.lr_scheduler.OneCycleLR(optimizer, 0.05, options.steps, cycle_momentum=False)

print("training begins", flush=True)
batches: list[tuple[float, int]] = []
for x, y in loader:
    batches.append((time.monotonic(), len(x)))
    optimizer.zero_grad()
    F.cross_entropy(model(x / 64 - 2), y).backward()
    optimizer.step()
    schedule.step()
if rank == 0:
    torch.save(resnet.state_dict(), "model.pt")
result = {"batches": batches, "end": time.monotonic()}

if rank == 0 and options.held_out:
    saved = resnet18(num_classes=10).eval()
    saved.load_state_dict(torch.load("model.pt"))
    x, y = test_images[: options.held_out], test_labels[: options.held_out]
    with torch.no_grad():
        logits = torch.cat([saved(part / 64 - 2) for part in x.split(250)])
    result["loss"] = F.cross_entropy(logits, y).item()
    result["accuracy"] = (logits.argmax(1) == y).float().mean().item()
options.out.joinpath(f"{rank}.json").write_text(json.dumps(result))
if ranks > 1:
    dist.destroy_process_group()
