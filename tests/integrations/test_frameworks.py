"""Each framework trains as it does by itself, to the bit, where the method is lossless.

On two ranks both halve each gradient and add two numbers, so there is no rounding to allow for.
Each program trains twice, the second time with thinwire's line; both with clipping, accumulated
gradients and mixed precision, as the framework does them.
"""

from __future__ import annotations

import warnings
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
import torch
from sklearn.datasets import load_diabetes
from torch import nn
from torch.utils.data import DataLoader, Dataset, TensorDataset

import thinwire as tw
from thinwire._base.flat import digest
from thinwire.testing.processes import run_processes

pytestmark = [pytest.mark.distributed, pytest.mark.slow, pytest.mark.usefixtures("frameworks")]

Told = tuple[str, float]
"""The digest of the parameters and the last loss."""


def data() -> TensorDataset:
    x, y = load_diabetes(return_X_y=True)
    return TensorDataset(torch.as_tensor(x).float() * 20, torch.as_tensor(y).float() / 100)


def network() -> nn.Module:
    torch.manual_seed(0)
    return nn.Sequential(nn.Linear(10, 32), nn.Tanh(), nn.Linear(32, 1))


def loss_of(model: nn.Module, batch: list[torch.Tensor]) -> torch.Tensor:
    return nn.functional.mse_loss(model(batch[0])[:, 0].float(), batch[1])


def told(model: nn.Module, loss: Any) -> Told:
    return digest(torch.cat([p.detach().reshape(-1) for p in model.parameters()])), float(loss)


def with_accelerate(rank: int, size: int, folder: str) -> Iterator[Told]:
    from accelerate import Accelerator

    for method in (None, "ssgd"):
        accelerator = Accelerator(cpu=True, gradient_accumulation_steps=2, mixed_precision="bf16")
        model = network()
        optimizer = torch.optim.AdamW(model.parameters(), lr=0.01)
        model, optimizer, loader = accelerator.prepare(
            model, optimizer, DataLoader(data(), batch_size=16, shuffle=True)
        )
        if method is not None:
            tw.ddp_hook(model, method=method)
        for epoch in range(2):
            for batch in loader:
                with accelerator.accumulate(model):
                    loss = loss_of(model, batch)
                    accelerator.backward(loss)
                    if accelerator.sync_gradients:
                        accelerator.clip_grad_norm_(model.parameters(), 0.5)
                    optimizer.step()
                    optimizer.zero_grad()
            accelerator.save_state(f"{folder}/{epoch}")
        accelerator.wait_for_everyone()
        result = told(model, loss)
        accelerator.load_state(f"{folder}/1")
        assert told(model, loss) == result
        yield result


def with_fabric(rank: int, size: int, folder: str) -> Iterator[Told]:
    import lightning as L

    for method in (None, "ssgd"):
        fabric = L.Fabric(accelerator="cpu", devices=size, precision="bf16-mixed")
        fabric.launch()
        model = network()
        optimizer = torch.optim.AdamW(model.parameters(), lr=0.01)
        model, optimizer = fabric.setup(model, optimizer)
        loader = fabric.setup_dataloaders(DataLoader(data(), batch_size=16))
        if method is not None:
            tw.ddp_hook(model, method=method)
        for number, batch in enumerate(loader):
            with fabric.no_backward_sync(model, enabled=number % 2 == 0):
                loss = loss_of(model, batch)
                fabric.backward(loss)
            if number % 2:
                fabric.clip_gradients(model, optimizer, max_norm=0.5)
                optimizer.step()
                optimizer.zero_grad()
        state = {"model": model, "optimizer": optimizer}
        result = told(model, loss)
        fabric.save(f"{folder}/saved", state)
        fabric.load(f"{folder}/saved", state)
        assert told(model, loss) == result
        yield result


def with_lightning(rank: int, size: int, folder: str) -> Iterator[Told]:
    import lightning as L

    from thinwire.integrations.lightning import ThinwireCallback

    class Regression(L.LightningModule):
        def __init__(self) -> None:
            super().__init__()
            self.layers = network()

        def training_step(self, batch: list[torch.Tensor], index: int) -> torch.Tensor:
            return loss_of(self.layers, batch)

        def configure_optimizers(self) -> torch.optim.Optimizer:
            return torch.optim.AdamW(self.parameters(), lr=0.01)

    for callbacks in ([], [ThinwireCallback(method="ssgd")]):
        module = Regression()
        trainer = L.Trainer(
            accelerator="cpu",
            devices=size,
            precision="bf16-mixed",
            max_epochs=2,
            accumulate_grad_batches=2,
            gradient_clip_val=0.5,
            callbacks=callbacks,
            default_root_dir=f"{folder}/{len(callbacks)}",
            enable_progress_bar=False,
            enable_model_summary=False,
            logger=False,
        )
        trainer.fit(module, DataLoader(data(), batch_size=16))
        yield told(module, trainer.callback_metrics.get("loss", 0.0))


class Rows(Dataset[dict[str, torch.Tensor]]):
    def __init__(self) -> None:
        self.data = data()

    def __len__(self) -> int:
        return len(self.data)

    def __getitem__(self, index: int) -> dict[str, torch.Tensor]:
        x, y = self.data[index]
        return {"x": x, "labels": y}


class WithLoss(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.layers = network()

    def forward(self, x: torch.Tensor, labels: torch.Tensor) -> dict[str, torch.Tensor]:
        return {"loss": loss_of(self.layers, [x, labels])}


def with_trainer(rank: int, size: int, folder: str) -> Iterator[Told]:
    from transformers import Trainer, TrainingArguments

    from thinwire.integrations.transformers import ThinwireCallback

    for callbacks in ([], [ThinwireCallback(method="ssgd")]):
        args = TrainingArguments(
            f"{folder}/{len(callbacks)}",
            use_cpu=True,
            bf16=True,
            num_train_epochs=2,
            per_device_train_batch_size=16,
            gradient_accumulation_steps=2,
            max_grad_norm=0.5,
            learning_rate=0.01,
            save_steps=10,
            report_to=[],
            disable_tqdm=True,
        )
        model = WithLoss()
        trainer = Trainer(model, args, train_dataset=Rows(), callbacks=callbacks)
        yield told(model, trainer.train().training_loss)


PROGRAMS = {
    "accelerate": with_accelerate,
    "fabric": with_fabric,
    "lightning": with_lightning,
    "transformers": with_trainer,
}


def both(rank: int, size: int, name: str, folder: str) -> list[Told]:
    torch.set_num_threads(1)
    warnings.simplefilter("ignore")
    return list(PROGRAMS[name](rank, size, f"{folder}/{rank if size == 1 else 'all'}"))


def place(rank: int, size: int) -> dict[str, str]:
    """What torchrun tells besides, and the frameworks read."""
    return {
        "LOCAL_RANK": str(rank),
        "LOCAL_WORLD_SIZE": str(size),
        "GROUP_RANK": "0",
        "TORCHELASTIC_RUN_ID": "test",
    }


@pytest.mark.support("Frameworks", "Accelerate, by `tw.ddp_hook` after `prepare`", "works")
def test_accelerate_trains_as_by_itself(tmp_path: Path):
    check("accelerate", tmp_path)


@pytest.mark.support("Frameworks", "Lightning Fabric, by `tw.ddp_hook` after `setup`", "works")
def test_fabric_trains_as_by_itself(tmp_path: Path):
    check("fabric", tmp_path)


@pytest.mark.support("Frameworks", "Lightning's Trainer, by a callback", "works")
def test_lightnings_trainer_trains_as_by_itself(tmp_path: Path):
    check("lightning", tmp_path)


@pytest.mark.support("Frameworks", "Hugging Face's Trainer, by a callback", "works")
def test_the_trainer_of_transformers_trains_as_by_itself(tmp_path: Path):
    check("transformers", tmp_path)


def check(name: str, folder: Path) -> None:
    for size in (2, 1):
        env_of = [place(rank, size) for rank in range(size)]
        results = run_processes(both, size, name, str(folder), env_of=env_of, deadline=200)
        for result in results:
            assert not isinstance(result, BaseException), result
            plain, ours = result
            assert ours == plain
        assert len({ours[0] for _, ours in results}) == 1
