"""Small trainings under DDP, Transformers and Lightning, on hosts that share no folder."""

from __future__ import annotations

import contextlib
import io
import os
import warnings
from unittest import mock

import pytest
import torch
import torch.distributed as dist
from class_defaults import pinned
from torch import nn
from torch.nn.parallel import DistributedDataParallel
from torch.utils.data import DataLoader

import thinwire as tw

X = torch.randn(3, 40, 8, 4, generator=torch.Generator().manual_seed(0))
"""By rank and step."""
EVERY = 4


def gathered(value):
    dist.all_gather_object(found := [None] * tw.size(), value)
    return found


def vector(weights):
    tensors = weights.parameters() if isinstance(weights, nn.Module) else weights.values()
    return torch.cat([x.detach().flatten() for x in tensors]).tolist()


def one_model(model):
    assert gathered(vector(model)) == [vector(model)] * tw.size()
    return vector(model)


def close_to(values):
    return pytest.approx(values, abs=1e-6)


@contextlib.contextmanager
def said(verbose=True):
    """Gives a function that returns the warnings and the lines of the error stream so far. With
    `verbose`, those include the repeats of a warning."""
    with (
        mock.patch.dict(os.environ, THINWIRE_VERBOSE=str(int(verbose))),
        warnings.catch_warnings(record=True, action="always") as told,
        contextlib.redirect_stderr(io.StringIO()) as lines,
    ):
        yield lambda: [*(str(each.message) for each in told), *lines.getvalue().splitlines()]


def network():
    torch.manual_seed(0)
    return nn.Sequential(nn.Linear(4, 5), nn.Tanh(), nn.Linear(5, 1))


def step(model, optimizer, rank, number):
    optimizer.zero_grad()
    x = X[rank, number]
    (model(x)[:, 0] - x.sum(1)).square().mean().backward()
    optimizer.step()


def mean_after(steps):
    """Of replicas under local SGD."""
    models = [network() for _ in range(tw.size())]
    for number in range(steps):
        for rank, model in enumerate(models):
            step(model, torch.optim.SGD(model.parameters(), lr=0.05), rank, number)
        if (number + 1) % EVERY == 0 or number + 1 == steps:
            for params in zip(*(model.parameters() for model in models), strict=True):
                mean = torch.stack(params).mean(0).detach()
                for param in params:
                    param.data.copy_(mean)
    return vector(models[0])


class Script:
    def __init__(self, method="localsgd", model=None, optimizer=torch.optim.SGD):
        self.model = model or network()
        self.ddp, self.steps = DistributedDataParallel(self.model), 0
        self.optimizer = optimizer([p for p in self.model.parameters() if p.requires_grad], lr=0.05)
        settings = {} if method == "continuous" else {"every": EVERY}
        self.hook = tw.ddp_hook(self.ddp, method=method, deadline=60, **pinned(method, settings))

    def train(self, steps, after=lambda: None):
        self.ddp.train()
        for _ in DataLoader(range(steps)):
            step(self.ddp, self.optimizer, tw.rank(), self.steps)
            self.steps += 1
            after()
        return self


ROWS = [
    {"input_ids": row, "labels": row}
    for row in torch.arange(96)[:, None] * 7 % 17 + torch.arange(8)
]
TINY = dict(
    vocab_size=32, hidden_size=16, intermediate_size=32, num_hidden_layers=1, num_attention_heads=2
)


def line(method):
    settings = {"every": EVERY} if method in ("localsgd", "diloco") else {}
    return {"method": method, **pinned(method, settings)}


def trainer_for(method="localsgd", model=None, rows=ROWS, kind=None, optimizer=None, **settings):
    import transformers as t

    from thinwire.integrations.transformers import ThinwireCallback

    t.set_seed(0)
    model = model or t.LlamaForCausalLM(t.LlamaConfig(**TINY))
    given = dict(
        output_dir="out", learning_rate=0.01, lr_scheduler_type="constant", use_cpu=True,
        per_device_train_batch_size=4, per_device_eval_batch_size=48, save_strategy="no",
        disable_tqdm=True, max_steps=10,
    )  # fmt: skip
    return (kind or t.Trainer)(
        model, t.TrainingArguments(**given | settings), train_dataset=rows, eval_dataset=rows,
        optimizers=(optimizer and optimizer(model.parameters(), lr=0.05), None),
        callbacks=[ThinwireCallback(**line(method))],
    )  # fmt: skip


def fitted(
    callbacks=(), resume=None, logs=lambda module, loss: None, method="localsgd", **settings
):
    import lightning as L

    from thinwire.integrations.lightning import ThinwireCallback

    class Module(L.LightningModule):
        def __init__(self):
            super().__init__()
            self.net, self.validated = network(), []
            self.backbone = self.net[0]

        def training_step(self, batch, index):
            x = X[tw.rank(), self.global_step]
            loss = (self.net(x)[:, 0] - x.sum(1)).square().mean()
            logs(self, loss)
            return loss

        def validation_step(self, batch, index):
            self.validated.append(vector(self))

        def configure_optimizers(self):
            return torch.optim.SGD([p for p in self.parameters() if p.requires_grad], lr=0.05)

    given = dict(
        accelerator="cpu", devices=1, num_nodes=2, strategy="ddp", logger=False, max_steps=9,
        enable_progress_bar=False, enable_model_summary=False, num_sanity_val_steps=0,
        limit_train_batches=3, callbacks=[ThinwireCallback(**line(method)), *callbacks],
    )  # fmt: skip
    L.Trainer(**given | settings).fit(module := Module(), range(40), range(1), ckpt_path=resume)
    return module
