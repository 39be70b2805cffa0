"""Accelerate, Lightning and Transformers' Trainer get unequal batches, and take DDP's steps."""

import contextlib
import copy

import pytest
import torch
import torch.distributed as dist
from framework_hosts import gathered
from torch import nn
from torch.utils.data import DataLoader
from unequal_ranks import Net, Rows, unequal

import thinwire as tw

pytestmark = [pytest.mark.distributed, pytest.mark.usefixtures("frameworks", "on_hosts")]

DATA = Rows(2 * 16 * 41 - 12)
"""The last batch is short, or is filled up, and with accumulation it is a step of its own."""

EPOCHS = 2


class Learner(Net):
    """Notes each training batch, and the weights that it has met."""

    def __init__(self, run):
        super().__init__(run)
        self.seen = []

    def forward(self, index, x, labels):
        if self.training:
            self.seen.append((index.tolist(), copy.deepcopy(self.layers)))
        return {"loss": nn.functional.mse_loss(super().forward(x), labels)}


def in_accelerate(run, passes, method, _):
    from accelerate import Accelerator

    accelerator, net = Accelerator(cpu=True, gradient_accumulation_steps=passes), Learner(run)
    torch.manual_seed(1)
    loader = DataLoader(DATA, 16, shuffle=True)
    optimizer = torch.optim.SGD(net.parameters(), 0.05)
    model, optimizer, loader = accelerator.prepare(net, optimizer, loader)
    with tw.ddp_hook(model, method=method):
        for _ in range(EPOCHS):
            for batch in loader:
                with accelerator.accumulate(model):
                    loss = model(*batch)["loss"]
                    accelerator.backward(loss)
                    if accelerator.sync_gradients:
                        accelerator.clip_grad_norm_(model.parameters(), 0.5)
                    optimizer.step()
                    optimizer.zero_grad()
                    accelerator.gather(loss.detach())
    return net


def in_lightning(run, passes, method, _):
    import lightning as L

    from thinwire.integrations.lightning import ThinwireCallback

    class Module(Learner, L.LightningModule):
        def training_step(self, batch, _):
            loss = self(*batch)["loss"]
            self.log("loss", loss, sync_dist=True)
            return loss

        def validation_step(self, batch, _):
            assert len(batch[0]) == 16

        def configure_optimizers(self):
            return torch.optim.SGD(self.parameters(), 0.05)

    trainer = L.Trainer(
        accelerator="cpu", devices=1, num_nodes=2, strategy="ddp", max_epochs=EPOCHS, logger=False,
        callbacks=[ThinwireCallback(method=method)], accumulate_grad_batches=passes, precision=64,
        gradient_clip_val=0.5, enable_progress_bar=False, enable_model_summary=False,
        enable_checkpointing=False, val_check_interval=0.5,
    )  # fmt: skip
    trainer.fit(net := Module(run), DataLoader(DATA, 16, shuffle=True), DataLoader(Rows(64), 16))
    return net


def in_trainer(run, passes, method, folder, resume=None):
    from transformers import Trainer, TrainingArguments

    from thinwire.integrations.transformers import ThinwireCallback

    args = TrainingArguments(
        folder, use_cpu=True, num_train_epochs=EPOCHS, per_device_train_batch_size=16,
        gradient_accumulation_steps=passes, max_grad_norm=0.5, lr_scheduler_type="constant",
        logging_steps=3, save_steps=17, disable_tqdm=True, report_to="none",
        average_tokens_across_devices=False,
    )  # fmt: skip
    rows = [
        {"index": index, "x": x, "labels": y} for index, x, y in (DATA[i] for i in range(len(DATA)))
    ]
    net = Learner(run).eval()  # as `from_pretrained` leaves it
    optimizers = torch.optim.SGD(net.parameters(), 0.05), None
    callbacks = [ThinwireCallback(method=method)]
    Trainer(net, args, train_dataset=rows, optimizers=optimizers, callbacks=callbacks).train(resume)
    return net


def rows_of(net):
    return list(zip(*gathered([index for index, _ in net.seen]), strict=True))


@contextlib.contextmanager
def equal_batches():
    with unequal(None, (0.01, 0.01)) as run:
        yield run


@pytest.mark.parametrize("name", ["accelerate", "lightning", "trainer"])
@pytest.mark.parametrize(
    ("parts", "passes", "method"), [(None, 1, "auto"), (None, 2, "auto"), ((3.0, 1.0), 2, "ssgd")]
)
def test_a_framework_keeps_ddps_samples_and_steps(name, parts, passes, method, tmp_path):
    train = globals()[f"in_{name}"]
    with equal_batches() as run:
        expected = rows_of(train(run, passes, method, tmp_path / "equal"))
    with unequal(parts) as run:
        net = train(run, passes, method, tmp_path / "unequal")
    rows = rows_of(net)
    assert [fast + slow for fast, slow in rows] == [fast + slow for fast, slow in expected]
    sizes = [tuple(map(len, row)) for row in rows]
    assert set(sizes[0 if parts else 22 : 40] + sizes[41:81]) == {(24, 8)}, run.told
    for first in range(41, 81 - passes, passes):  # the whole steps of the second epoch
        layers, after = net.seen[first][1], net.seen[first + passes][1]
        layers.zero_grad()
        for fast, slow in rows[first : first + passes]:
            _, x, y = DATA[fast + slow]
            (nn.functional.mse_loss(layers(x), y) / passes).backward()
        nn.utils.clip_grad_norm_(layers.parameters(), 0.5)
        weights = layers[0].weight
        assert (weights - 0.05 * weights.grad - after[0].weight).abs().max() < 1e-9


def test_a_trainer_resumes_with_other_shares_on_the_same_samples(tmp_path):
    with unequal((3.0, 1.0)) as run:
        whole = rows_of(in_trainer(run, 1, "ssgd", tmp_path))
    dist.barrier()
    with unequal((1.0, 3.0)) as run:
        rest = rows_of(in_trainer(run, 1, "ssgd", tmp_path, str(tmp_path / "checkpoint-17")))
    assert [fast + slow for fast, slow in rest] == [fast + slow for fast, slow in whole[17:]]
    assert {tuple(map(len, row)) for row in rest} == {(8, 24)}
