"""The training of _accelerator_share.py: python _share_script.py loop|Trainer WIDTH

The loop trains all weights, and the Trainer only adapters. Neither has dropout.
"""

import sys

import torch
from torch import Tensor, nn

STEPS = 10
BATCH = 8
LAYERS = 4


class Net(nn.Module):
    """Residual layers with an adapter of low rank beside each."""

    def __init__(self, width: int):
        super().__init__()
        self.layers = nn.ModuleList(_block(width, 4 * width) for _ in range(LAYERS))
        self.adapters = nn.ModuleList(_block(width, width // 32) for _ in range(LAYERS))

    def forward(self, x: Tensor, labels: Tensor) -> dict[str, Tensor]:
        """The loss."""
        for layer, adapter in zip(self.layers, self.adapters, strict=True):
            x = x + layer(x) + adapter(x)
        return {"loss": (x - labels).square().mean()}


def _block(width: int, hidden: int) -> nn.Module:
    return nn.Sequential(nn.Linear(width, hidden), nn.GELU(), nn.Linear(hidden, width))


def _weights(model: nn.Module) -> Tensor:
    return torch.cat([param.detach().cpu().flatten() for param in model.parameters()])


def train_in_loop(model: Net, data: Tensor, device: torch.device) -> None:
    """With SGD, which unlike Adam shows a wrong scale of the gradient."""
    optimizer = torch.optim.SGD(model.parameters(), lr=0.5, momentum=0.5)
    for batch in data.split(BATCH):
        optimizer.zero_grad()
        model(batch.to(device), batch.flip(-1).to(device))["loss"].backward()
        optimizer.step()


def train_in_trainer(model: Net, data: Tensor) -> None:
    """With four micro-batches a step, on one card."""
    from transformers import Trainer, TrainingArguments

    model.layers.requires_grad_(False)
    args = TrainingArguments(
        "out",
        max_steps=STEPS,
        per_device_train_batch_size=BATCH // 4,
        gradient_accumulation_steps=4,
        optim="sgd",
        learning_rate=1.0,
        save_strategy="no",
        report_to="none",
        dataloader_pin_memory=False,
    )
    Trainer(model, args, train_dataset=[{"x": x, "labels": x.flip(-1)} for x in data]).train()


def main(kind: str, width: int) -> None:
    """Train, and save the weights' change and the card's peak memory, which is 0 if unknown."""
    device = torch.accelerator.current_accelerator(check_available=True) or torch.device("cpu")
    torch.manual_seed(0)
    model = Net(width).to(device)
    data = torch.randn(STEPS * BATCH, width // 4, width)
    start = _weights(model)
    if kind == "loop":
        train_in_loop(model, data, device)
    else:
        train_in_trainer(model, data)
    peak = getattr(torch.get_device_module(device), "max_memory_allocated", lambda: 0)()
    torch.save({"change": _weights(model) - start, "peak": peak}, "result.pt")


if __name__ == "__main__":
    main(sys.argv[1], int(sys.argv[2]))
