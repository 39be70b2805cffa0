"""Trains a small network to take the noise out of images. It knows nothing of thinwire.

    python train.py
    thinwire share --devices all train.py

The images are drawn here, so nothing is downloaded.
"""

import argparse
import json
import math
import time
from pathlib import Path

import torch
from torch import nn
from torch.backends import cudnn

NOISE = 0.5


def draw_discs(count: int, size: int) -> torch.Tensor:
    """Grey images of five discs each."""
    x, y, radius, shade = torch.rand(4, count, 5, 1, 1)
    line = torch.linspace(0, 1, size)
    distance = torch.hypot(line - x, line[:, None] - y)
    return ((distance < 0.1 + 0.2 * radius) * (2 * shade - 1)).sum(1, keepdim=True)


def make_network(width: int, kernel: int) -> nn.Module:
    """Convolutions have few weights, and compute much with each.

    With Mish, a step's time varies little on a core that other programs share.
    """
    layers: list[nn.Module] = [nn.Conv2d(1, width, kernel, padding="same"), nn.Mish()]
    for _ in range(4):
        layers += [nn.Conv2d(width, width, kernel, padding="same"), nn.Mish()]
    return nn.Sequential(*layers, nn.Conv2d(width, 1, 1))


def main() -> None:
    """Train, and score the network on new images."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--steps", type=int, default=200)
    parser.add_argument("--seconds", type=float, default=math.inf, help="stop after this time")
    parser.add_argument("--batch", type=int, default=512)
    parser.add_argument("--out", type=Path, help="a JSON file for the losses")
    args = parser.parse_args()

    device = "cuda" if torch.cuda.is_available() else "xpu" if torch.xpu.is_available() else "cpu"
    size, width, kernel = (20, 16, 3) if device == "cpu" else (32, 64, 7)
    cudnn.allow_tf32 = False  # so that an old card and a new one compute alike
    torch.manual_seed(0)
    images = draw_discs(4096, size).to(device)
    test_images = draw_discs(256, size).to(device)
    noisy_test_images = test_images + NOISE * torch.randn_like(test_images)
    model = make_network(width, kernel).to(device)
    optimizer = torch.optim.Adam(model.parameters(), lr=1e-3)
    schedule = torch.optim.lr_scheduler.LambdaLR(optimizer, lambda step: 1 / (1 + step / 100))

    losses = []
    began = time.time()
    shown = began
    for step in range(1, args.steps + 1):
        clean = images[torch.randint(len(images), (args.batch,))]
        loss = nn.functional.mse_loss(model(clean + NOISE * torch.randn_like(clean)), clean)
        optimizer.zero_grad()
        loss.backward()
        optimizer.step()
        schedule.step()
        losses.append({"loss": loss.item(), "time": time.time()})
        if time.time() - shown > 10:
            shown = time.time()
            print(f"step {step}: loss {loss.item():.4f}", flush=True)
        if time.time() - began > args.seconds:
            break

    with torch.no_grad():
        test_loss = nn.functional.mse_loss(model(noisy_test_images), test_images).item()
    print(f"test loss after {len(losses)} steps: {test_loss:.6f}")
    if args.out:
        args.out.write_text(json.dumps({"test_loss": test_loss, "steps": losses}), encoding="utf-8")


if __name__ == "__main__":
    main()
