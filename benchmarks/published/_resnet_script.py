"""An ordinary DDP script for bare_names.py: a ResNet-8 learns CIFAR-10 at 16 × 16 pixels by SGD."""

import argparse
import json
from pathlib import Path

import torch
import torch.distributed as dist
from torch import nn
from torch.nn import functional as F
from torch.utils.data import DataLoader, DistributedSampler, TensorDataset

BATCH, EPOCHS = 16, 2


def convolution(inputs: int, outputs: int, size: int = 3, stride: int = 1) -> nn.Module:
    layer = nn.Conv2d(inputs, outputs, size, stride, size // 2, bias=False)
    return nn.Sequential(layer, nn.BatchNorm2d(outputs))


class Block(nn.Module):
    def __init__(self, inputs: int, outputs: int):
        super().__init__()
        stride = outputs // inputs
        self.first = convolution(inputs, outputs, stride=stride)
        self.second = convolution(outputs, outputs)
        self.shortcut = nn.Identity() if stride == 1 else convolution(inputs, outputs, 1, stride)

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        return F.relu(self.second(F.relu(self.first(x))) + self.shortcut(x))


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--seed", type=int, default=0)
    parser.add_argument("--lr", type=float, default=0.1)
    parser.add_argument("--steps", type=int, default=400)
    options = parser.parse_args()
    dist.init_process_group("gloo")
    (images, labels), (test_images, test_labels) = torch.load("images.pt", mmap=True)
    count = options.steps * BATCH * dist.get_world_size() // EPOCHS
    data = TensorDataset(images[:count], labels[:count])
    sampler = DistributedSampler(data, seed=options.seed)
    loader = DataLoader(data, BATCH, sampler=sampler)

    torch.manual_seed(options.seed)
    resnet = nn.Sequential(
        *(convolution(3, 12, stride=2), nn.ReLU(), Block(12, 12), Block(12, 24), Block(24, 48)),
        *(nn.AdaptiveAvgPool2d(1), nn.Flatten(), nn.Linear(48, 10)),
    )
    model = nn.parallel.DistributedDataParallel(resnet)
    optimizer = torch.optim.SGD(model.parameters(), options.lr, momentum=0.9, weight_decay=5e-4)
    schedule = torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, options.steps)
    for epoch in range(EPOCHS):
        sampler.set_epoch(epoch)
        model.train()
        for x, y in loader:
            optimizer.zero_grad()
            F.cross_entropy(model(x), y).backward()
            optimizer.step()
            schedule.step()
        if dist.get_rank() == 0:
            with torch.no_grad():
                loss = F.cross_entropy(resnet.eval()(test_images), test_labels).item()
            Path("result.json").write_text(json.dumps({"loss": loss}), encoding="utf-8")
    dist.destroy_process_group()


if __name__ == "__main__":
    main()
