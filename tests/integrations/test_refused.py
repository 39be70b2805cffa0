"""What can't work with a framework is refused before the first step, with the line that does."""

from __future__ import annotations

import warnings
from importlib import metadata
from typing import Any

import pytest
import torch
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

import thinwire as tw
from thinwire.errors import InputError
from thinwire.testing.processes import run_processes

pytestmark = [pytest.mark.distributed, pytest.mark.slow]

AREA = "Frameworks"


def pair() -> tuple[nn.Module, torch.optim.Optimizer]:
    model = nn.Linear(4, 1)
    return model, torch.optim.SGD(model.parameters(), lr=0.1)


def place(rank: int, size: int) -> dict[str, str]:
    local = {"LOCAL_RANK": str(rank), "LOCAL_WORLD_SIZE": str(size), "GROUP_RANK": "0"}
    return {**local, "TORCHELASTIC_RUN_ID": "test"}


def refusals(program: Any, size: int) -> list[str]:
    results = run_processes(
        program, size, env_of=[place(rank, size) for rank in range(size)], deadline=200
    )
    assert all(isinstance(result, InputError) for result in results), results
    return [str(result) for result in results]


def after_prepare(rank: int, size: int) -> None:
    from accelerate import Accelerator

    tw.distribute(*Accelerator(cpu=True).prepare(*pair()))


def after_setup(rank: int, size: int) -> None:
    import lightning as L

    tw.distribute(*L.Fabric(accelerator="cpu").setup(*pair()))


def fitted(module_of: Any, **settings: Any) -> None:
    import lightning as L

    warnings.simplefilter("ignore")
    quiet = {"enable_progress_bar": False, "logger": False, "enable_checkpointing": False}
    trainer = L.Trainer(accelerator="cpu", max_epochs=1, **quiet, **settings)
    trainer.fit(module_of(L), DataLoader(TensorDataset(torch.ones(8, 4)), batch_size=2))


def module(L: Any) -> Any:
    class Module(L.LightningModule):
        def __init__(self) -> None:
            super().__init__()
            self.layer = nn.Linear(4, 1)

        def training_step(self, batch: list[torch.Tensor], index: int) -> torch.Tensor:
            return self.layer(batch[0]).mean()

        def configure_optimizers(self) -> torch.optim.Optimizer:
            return torch.optim.SGD(self.parameters(), lr=0.1)

    return Module()


def distributed_module(L: Any) -> Any:
    made = module(L)
    plain = made.configure_optimizers
    made.configure_optimizers = lambda: tw.distribute(made, plain())[1]
    return made


def in_configure_optimizers(rank: int, size: int) -> None:
    fitted(distributed_module)


@pytest.mark.support(AREA, "`tw.distribute` with what a framework has prepared", "refused")
@pytest.mark.parametrize(
    ("program", "line"),
    [
        (after_prepare, "with Accelerate, call tw.ddp_hook(model, method=...) after prepare()"),
        (after_setup, "with Fabric, call tw.ddp_hook(model, method=...) after setup()"),
        (in_configure_optimizers, "callbacks=[ThinwireCallback(method=...)]"),
    ],
)
def test_distribute_names_the_line_of_the_framework(program: Any, line: str):
    (told,) = refusals(program, 1)
    assert line in told


def before_prepare(rank: int, size: int) -> None:
    from accelerate import Accelerator

    model, _ = Accelerator(cpu=True).prepare(*tw.distribute(*pair()))
    model(torch.ones(2, 4)).mean().backward()


@pytest.mark.support(AREA, "`tw.distribute` before a framework wraps the model", "refused")
def test_a_framework_that_wraps_a_distributed_model_is_refused():
    for told in refusals(before_prepare, 2):
        assert "with Accelerate, call tw.ddp_hook" in told


def accelerate_by_itself(rank: int, size: int) -> None:
    from accelerate import Accelerator

    model, _ = Accelerator().prepare(*pair())
    tw.ddp_hook(model, method="ssgd")


def lightning_by_itself(rank: int, size: int) -> None:
    import accelerate  # noqa: F401 - the advice must not go by what is imported

    from thinwire.integrations.lightning import ThinwireCallback

    fitted(module, devices=1, callbacks=[ThinwireCallback(method="ssgd")])


@pytest.mark.support(AREA, "a framework that would train each rank by itself", "refused")
@pytest.mark.parametrize(
    ("program", "remedy"),
    [(accelerate_by_itself, "Accelerator(cpu=True)"), (lightning_by_itself, "devices")],
)
def test_ranks_that_would_train_by_themselves_are_told(program: Any, remedy: str):
    if program is accelerate_by_itself and metadata.version("accelerate").startswith("1.10."):
        pytest.skip("this Accelerate takes DDP on CPUs unasked")
    for told in refusals(program, 2):
        assert remedy in told
