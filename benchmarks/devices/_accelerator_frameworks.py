"""Part 5 of accelerator.py: a Trainer and Lightning on a card, with and without thinwire.

Each of two processes sees one card, as a host of its own would. It trains with AdamW and writes a
checkpoint on the way. The card's peak memory is read for the steps and for the checkpoints apart.
"""

from __future__ import annotations

import contextlib
import gc
import importlib.util
import logging
import os
import tempfile
import warnings
from collections.abc import Iterator
from dataclasses import asdict, dataclass
from typing import Any
from unittest.mock import patch

import torch
import torch.distributed as dist
from torch import nn

from thinwire.methods import build_method
from thinwire.testing.processes import run_processes

STEPS, SAVED_AT, BATCH = 5, 3, 2
METHODS: dict[str, dict[str, Any]] = {"DDP": {}, "ssgd": {}, "diloco": {"every": 2}}

SLACK = 2.0
"""Bytes a parameter that are put down to the allocator. A further copy of anything takes 4."""


@dataclass
class Seen:
    """What one training has needed. Bytes are per parameter, and those of a card 0 without one.

    Attributes:
        steps: the card's peak within the steps.
        saving: its peak between and after them, where checkpoints are written.
        pickled: what went through torch's collectives of objects, which NCCL copies to the card.
        storages: in how many allocations the gradients lay after the last backward pass.
    """

    steps: float = 0.0
    saving: float = 0.0
    pickled: float = 0.0
    storages: int = 0


class Net(nn.Module):
    """Many equal layers and a small batch, so that the state outweighs activations and scratch."""

    def __init__(self, width: int):
        super().__init__()
        torch.manual_seed(0)
        self.layers = nn.Sequential(*(nn.Linear(width, width) for _ in range(24)))
        self.seen = Seen()

    def forward(self, x: torch.Tensor, labels: torch.Tensor) -> dict[str, torch.Tensor]:
        """The loss."""
        for layer in self.layers:
            x = x + layer(x).tanh() / 8
        return {"loss": (x - labels).square().mean()}

    def adamw(self) -> torch.optim.Optimizer:
        """With a large epsilon, which keeps differences of rounding small."""
        return torch.optim.AdamW(self.parameters(), 1e-3, eps=1e-4)

    def peak(self) -> float:
        """Since the last call."""
        if not torch.cuda.is_available():
            return 0.0
        found = torch.cuda.max_memory_allocated()
        torch.cuda.reset_peak_memory_stats()
        return found / sum(p.numel() for p in self.parameters())

    def before_update(self) -> None:
        """Note where the gradients lie."""
        grads = [p.grad for p in self.parameters() if p.grad is not None]
        self.seen.storages = len({grad.untyped_storage().data_ptr() for grad in grads})

    def before_step(self) -> None:
        """Note the peak since the last step."""
        self.seen.saving = max(self.seen.saving, self.peak())

    def after_step(self) -> None:
        """Note the step's peak."""
        self.seen.steps = max(self.seen.steps, self.peak())


def rows(width: int) -> list[dict[str, torch.Tensor]]:
    """The samples of both ranks."""
    x = torch.randn(2 * STEPS * BATCH, width, generator=torch.Generator().manual_seed(0))
    return [{"x": each, "labels": each.flip(0)} for each in x]


def in_trainer(method: str, width: int, folder: str) -> Net:
    """Train by Transformers' Trainer."""
    from transformers import PrinterCallback, Trainer, TrainerCallback, TrainingArguments

    from thinwire.integrations.transformers import ThinwireCallback

    class Watch(TrainerCallback):
        def on_step_begin(self, *args: Any, **kwargs: Any) -> None:
            model.before_step()

        def on_pre_optimizer_step(self, *args: Any, **kwargs: Any) -> None:
            model.before_update()

        def on_step_end(self, *args: Any, **kwargs: Any) -> None:
            model.after_step()

    model = Net(width)
    args = TrainingArguments(
        folder, max_steps=STEPS, save_steps=SAVED_AT, per_device_train_batch_size=BATCH,
        use_cpu=not torch.cuda.is_available(), ddp_backend=dist.get_backend(), report_to="none",
        ddp_find_unused_parameters=False, disable_tqdm=True, max_grad_norm=0.0,
    )  # fmt: skip
    ours = (
        [] if method == "DDP" else [ThinwireCallback(method=build_method(method, METHODS[method]))]
    )
    trainer = Trainer(model.to(args.device), args, train_dataset=rows(width),
                      optimizers=(model.adamw(), None), callbacks=[Watch(), *ours])  # fmt: skip
    trainer.remove_callback(PrinterCallback)
    trainer.train()
    return model


def in_lightning(method: str, width: int, folder: str) -> Net:
    """Train by Lightning's Trainer."""
    import lightning as L

    from thinwire.integrations.lightning import ThinwireCallback

    class Module(Net, L.LightningModule):
        def training_step(self, batch: dict[str, torch.Tensor], index: int) -> torch.Tensor:
            return self(**batch)["loss"]

        def configure_optimizers(self) -> torch.optim.Optimizer:
            return self.adamw()

        def on_after_backward(self) -> None:
            self.before_update()

    class Watch(L.Callback):
        def on_train_batch_start(self, *args: Any) -> None:
            model.before_step()

        def on_train_batch_end(self, *args: Any) -> None:
            model.after_step()

    model, saver = Module(width), L.pytorch.callbacks.ModelCheckpoint(every_n_train_steps=SAVED_AT)
    ours = (
        [] if method == "DDP" else [ThinwireCallback(method=build_method(method, METHODS[method]))]
    )
    logging.getLogger("lightning.pytorch").setLevel(logging.ERROR)
    trainer = L.Trainer(
        accelerator="cuda" if torch.cuda.is_available() else "cpu", devices=1, num_nodes=2,
        strategy="ddp", max_epochs=1, logger=False, default_root_dir=folder,
        callbacks=[Watch(), *ours, saver], enable_progress_bar=False, enable_model_summary=False,
    )  # fmt: skip
    trainer.fit(model, torch.utils.data.DataLoader(rows(width), BATCH))
    return model


FRAMEWORKS = {"Trainer": in_trainer, "Lightning": in_lightning}


@contextlib.contextmanager
def pickled_sizes() -> Iterator[list[int]]:
    """The bytes of every object that this rank hands to torch.distributed meanwhile."""
    sizes, plain = [], dist.distributed_c10d._object_to_tensor

    def counting(*args: Any, **kwargs: Any) -> Any:
        found = plain(*args, **kwargs)
        sizes.append(found[0].numel())
        return found

    with patch.object(dist.distributed_c10d, "_object_to_tensor", counting):
        yield sizes


def host(rank: int, size: int, group: str, width: int, folder: str) -> dict[str, Any]:
    """By framework and method: what was seen, the difference to DDP, and the parameters' sum."""
    warnings.simplefilter("ignore")
    dist.init_process_group(group)
    found: dict[str, Any] = {}
    for name, train in FRAMEWORKS.items():
        ends = {}
        for method in METHODS:
            gc.collect()
            if torch.cuda.is_available():
                torch.cuda.reset_peak_memory_stats()
            with pickled_sizes() as sizes:
                model = train(method, width, f"{folder}/{name}-{method}")
            model.before_step()
            end = ends[method] = torch.cat([p.detach().cpu().flatten() for p in model.parameters()])
            model.seen.pickled = sum(sizes) / len(end)
            found.setdefault(name, {})[method] = asdict(model.seen) | {
                "difference": float((end - ends["DDP"]).abs().max() / end.abs().max()),
                "sum": float(end.double().sum()),
            }
            del model
    dist.destroy_process_group()
    return found


def faults(method: str, ours: dict[str, Any], plain: dict[str, Any], other: dict[str, Any]) -> str:
    """What is wrong with a method's training, judged by plain DDP's and the other rank's."""
    found = {
        "RANKS DIFFER": ours["sum"] != other["sum"],
        "NOT DDP'S MODEL": method == "ssgd" and ours["difference"] > 1e-4,
        "GRADIENTS OUTSIDE THE FLAT VECTOR": method == "diloco" and ours["storages"] > 1,
        "SAVING NEEDS MORE THAN A STEP": ours["saving"] > ours["steps"] + SLACK,
        "NCCL WOULD COPY THE CHECKPOINT TO THE CARD": ours["pickled"] > plain["pickled"] + SLACK,
    }
    return ", ".join(text for text, holds in found.items() if holds) or "ok"


def print_frameworks(cards: int, group: str, is_large: bool = True) -> dict[str, Any]:
    """Measure and print part 5. `cards` counts CUDA's, and `group` is the backend for DDP."""
    print("5. Frameworks with AdamW, in bytes a parameter on rank 0:", flush=True)
    if not all(map(importlib.util.find_spec, ("transformers", "accelerate", "lightning"))):
        print(" NOT checked without them: pip install '.[frameworks]'")
        return {}
    visible = os.environ.get("CUDA_VISIBLE_DEVICES", ",".join(map(str, range(cards)))).split(",")
    common = {"LOCAL_RANK": "0", "LOCAL_WORLD_SIZE": "1", "TORCHELASTIC_RUN_ID": "accelerator"}
    env_of = [
        common | {"GROUP_RANK": str(rank), "CUDA_VISIBLE_DEVICES": visible[rank % (cards or 1)]}
        for rank in range(2)
    ]
    with tempfile.TemporaryDirectory() as folder:
        width = 1536 if cards and is_large else 128
        first, second = run_processes(host, 2, group, width, folder, env_of=env_of, deadline=400)
    if not isinstance(first, dict) or not isinstance(second, dict):
        raise SystemExit(f"the frameworks failed: {first!r}, {second!r}")
    for name, methods in first.items():
        for method, seen in methods.items():
            seen["pickled"] = max(seen["pickled"], second[name][method]["pickled"])
            peaks = f"steps {seen['steps']:5.1f}, saving {seen['saving']:5.1f}, " * bool(cards)
            line = f"  {name:<10}{method:<8}{peaks}pickled {seen['pickled']:4.1f}"
            if method != "DDP":
                line += f": {faults(method, seen, methods['DDP'], second[name][method])}"
            print(line, flush=True)
    if not cards:
        print(" NOT checked without a CUDA card: the peaks of its memory")
    return {"frameworks": first}
