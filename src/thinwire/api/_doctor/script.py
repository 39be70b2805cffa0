"""The training of `thinwire doctor --share`. Like a user's script, it doesn't import thinwire.

It has no dropout, so that runs can be compared. It uses SGD, since Adam would hide a wrong scale of
the gradient.
"""

import argparse
import os
import time
from collections.abc import Iterator
from contextlib import contextmanager, nullcontext
from typing import Any

import torch
from torch import Tensor, nn

MOMENTUM = 0.5


class Net(nn.Module):
    """Residual layers with an adapter of low rank beside each."""

    def __init__(self, width: int, has_batch_norm: bool):
        super().__init__()
        self.layers = nn.ModuleList(_block(width, 4 * width) for _ in range(4))
        self.adapters = nn.ModuleList(_block(width, width // 8) for _ in range(4))
        self.norm = nn.BatchNorm1d(width) if has_batch_norm else nn.Identity()

    def forward(self, x: Tensor, labels: Tensor) -> dict[str, Tensor]:
        """The loss."""
        # Variables don't reach a joiner, so this makes the first host the slower one.
        time.sleep(float(os.environ.get("DOCTOR_PAUSE", 0)))
        for layer, adapter in zip(self.layers, self.adapters, strict=True):
            x = x + layer(self.norm(x.mT).mT) + adapter(x)
        # The shift ties the positions together, or a batch of one would be split along them.
        return {"loss": (x + x.roll(1, 1) / 8 - labels).square().mean()}


def _block(width: int, hidden: int) -> nn.Module:
    return nn.Sequential(nn.Linear(width, hidden), nn.GELU(), nn.Linear(hidden, width))


def _weights(params: list[nn.Parameter]) -> Tensor:
    return torch.cat([param.detach().cpu().flatten() for param in params])


class Delay:
    """The manual's rule for delayed gradients, for the run under `python`.

    Its copies are in main memory, so the GPU's peak stays that of the plain loop.
    """

    def __init__(self, params: list[nn.Parameter]):
        self._params = params
        self._history: list[Tensor] = []
        self._late = [torch.zeros(param.shape) for param in params]

    @contextmanager
    def step(self) -> Iterator[None]:
        """Compute at predicted weights, and leave the gradient of the step before."""
        weights = _weights(self._params)
        self._history = [*self._history[-2:], weights]
        changes = torch.stack(self._history).diff(dim=0)
        if len(changes):
            self._load(weights + changes[-1] + MOMENTUM * (changes[-1] - changes[0]))
        yield
        self._load(weights)
        for index, param in enumerate(self._params):
            assert param.grad is not None
            gradient = param.grad.cpu()
            param.grad = self._late[index].to(param.device)
            self._late[index] = gradient

    def _load(self, weights: Tensor) -> None:
        pieces = weights.split([param.numel() for param in self._params])
        for param, piece in zip(self._params, pieces, strict=True):
            param.data.copy_(piece.view_as(param))


def train_in_loop(model: Net, data: Tensor, args: argparse.Namespace) -> int | None:
    """Returns the step that has got zeros for a gradient, as the first delayed one does."""
    params = [param for param in model.parameters() if param.requires_grad]
    device = params[0].device
    optimizer = torch.optim.SGD(params, lr=0.5, momentum=MOMENTUM)
    scaler = torch.GradScaler(device.type, init_scale=1024, enabled=args.float16)
    delay = Delay(params)
    has_gradient = []
    for step, batch in enumerate(data.chunk(args.steps)):
        optimizer.zero_grad()
        is_delayed = args.delay_from is not None and step >= args.delay_from
        with delay.step() if is_delayed else nullcontext():
            for x in batch.split(args.batch):
                with torch.autocast(device.type, torch.float16) if args.float16 else nullcontext():
                    loss = model(x.to(device), x.flip(-1).to(device))["loss"]
                scaler.scale(loss / args.accumulate).backward()
        assert params[0].grad is not None
        has_gradient.append(params[0].grad.any())  # read at the end: a wait could hide a race
        scaler.step(optimizer)
        scaler.update()
    return next((step for step, flag in enumerate(has_gradient) if not flag), None)


def train_in_trainer(model: Net, data: Tensor, args: argparse.Namespace) -> None:
    """Train by Transformers' Trainer."""
    from transformers import Trainer, TrainingArguments

    settings = TrainingArguments(
        "out",
        max_steps=args.steps,
        per_device_train_batch_size=args.batch,
        gradient_accumulation_steps=args.accumulate,
        optim="sgd",
        learning_rate=1.0,
        save_strategy="no",
        report_to="none",
        disable_tqdm=True,
    )
    samples: Any = [{"x": x, "labels": x.flip(-1)} for x in data]
    Trainer(model, settings, train_dataset=samples).train()


def peak_memory(device: torch.device) -> int:
    """In bytes; 0 for a device that doesn't report it."""
    return getattr(torch.get_device_module(device), "max_memory_allocated", lambda: 0)()


def main() -> None:
    """Train, and save what `runs.Run` describes."""
    parser = argparse.ArgumentParser()
    for name, default in {"width": 128, "steps": 16, "batch": 16, "accumulate": 1}.items():
        parser.add_argument(f"--{name}", type=int, default=default)
    for name in ("trainer", "adapters", "batch-norm", "float16"):
        parser.add_argument(f"--{name}", action="store_true")
    parser.add_argument("--delay-from", type=int)
    args = parser.parse_args()

    gpu = torch.accelerator.current_accelerator() if torch.accelerator.is_available() else None
    device = gpu or torch.device("cpu")
    square = torch.ones(8, 8, device=device)
    nn.functional.linear(square @ square, square, square[0])
    workspace = peak_memory(device)

    torch.manual_seed(0)
    model = Net(args.width, args.batch_norm).to(device)
    model.layers.requires_grad_(not args.adapters)
    params = [param for param in model.parameters() if param.requires_grad]
    data = torch.randn(args.steps * args.accumulate * args.batch, min(args.width, 128), args.width)
    start = _weights(params)
    empty_step = (train_in_trainer if args.trainer else train_in_loop)(model, data, args)
    result = {
        "change": _weights(params) - start,
        "peak": peak_memory(device),
        "workspace": workspace,
        "empty_step": empty_step,
    }
    torch.save(result, "result.pt")


if __name__ == "__main__":
    main()
