"""Random combinations of method and settings give the right result in both Trainers.

Each draw trains on two hosts without a shared folder: with evaluations, logs, checkpoints and a
callback that saves on rank 0; again from a checkpoint; and undisturbed. All must end with equal
bits on both hosts, and a method that plain torch can imitate must end as that does.

    COMBINATIONS=200 COMBINATIONS_SEED=0 pytest tests/integrations/test_framework_combinations.py

The network and the imitation are those of `tests/loop/test_combinations.py`.
"""

import os
import random
import runpy
from pathlib import Path
from types import SimpleNamespace

import pytest
import torch
from framework_hosts import gathered, one_model, said
from torch import nn
from torch.utils.data import DataLoader

import thinwire as tw
from thinwire.loop.core._refuse import why_not_in_loops
from thinwire.methods import METHODS

loops = SimpleNamespace(
    **runpy.run_path(str(Path(__file__).parents[1] / "loop/test_combinations.py"))
)

COUNT = int(os.environ.get("COMBINATIONS", "10"))
SEED = int(os.environ.get("COMBINATIONS_SEED", "0"))
STEPS, EPOCHS = 5, 2
"""Steps of an epoch; no round of 3 steps ends with one."""
REPEATABLE = [
    name
    for name, cls in sorted(METHODS.items())
    if cls.traits.synchronous and cls.traits.resumable and not why_not_in_loops(cls(), 2)
]


def draw(number):
    pick = random.Random(number).choice
    d = SimpleNamespace(number=number, size=2, schedule=False, scale=False, change="")
    d.trainer = (in_transformers, in_lightning)[number % 2]
    d.method = pick(pick([REPEATABLE, ["ssgd", "wfbp", "localsgd", "localsgd", "diloco"]]))
    d.optimizer = "sgd" if d.method in ("dgc", "demo") else pick(["sgd", "momentum", "adamw"])
    d.batch, d.accumulate, d.clip = pick([2, 3]), pick([1, 2]), pick([False, True])
    d.samples = STEPS * d.batch * d.size * d.accumulate
    d.freeze, d.evaluate, d.log = pick(["", "", "start"]), pick([0, 1, 2, 4]), pick([1, 2, 50])
    # Lightning resumes only at an epoch's end.
    d.stop = pick([2, 3, 4, 5, 7]) if d.trainer is in_transformers else STEPS
    d.each_node, d.stray = pick([False, True]), pick([0, STEPS])
    return d


class Model(nn.Module):
    def __init__(self, d):
        super().__init__()
        self.d, self.batches, self.evaluated = d, [], {}
        self.network, self.optimizer = loops.build(d)

    def forward(self, labels):
        if self.training:
            self.batches.append((0, labels.tolist()))
        else:
            self.evaluated[len(self.batches)] = loops.weights(self)
        return {"loss": self.network(loops.X[labels]).mean() * self.d.accumulate}

    def save_stray(self, steps):
        """As a callback of the script's does, without a word to the other rank."""
        if steps == self.d.stray and tw.rank() == 0:
            torch.save(self.network.state_dict(), "stray")


def in_transformers(d, part):
    from transformers import Trainer, TrainerCallback, TrainingArguments

    from thinwire.integrations.transformers import ThinwireCallback

    class Stray(TrainerCallback):
        def on_step_end(self, args, state, control, **kwargs):
            model.save_stray(state.global_step)

    model, rows = Model(d), [{"labels": row} for row in range(d.samples)]
    settings = dict(
        use_cpu=True, disable_tqdm=True, num_train_epochs=EPOCHS, lr_scheduler_type="constant",
        per_device_train_batch_size=d.batch, gradient_accumulation_steps=d.accumulate,
        max_grad_norm=loops.CLIP * d.clip, per_device_eval_batch_size=64, save_strategy="no",
    )  # fmt: skip
    callbacks = [ThinwireCallback(method=d.method, **loops.method_of(d))]
    if part == "first":
        settings |= {"save_strategy": "steps", "save_steps": d.stop, "logging_steps": d.log}
        settings |= {"eval_strategy": "steps", "eval_steps": d.evaluate} if d.evaluate else {}
        callbacks.append(Stray())
    Trainer(
        model, TrainingArguments("out", save_on_each_node=d.each_node, **settings),
        train_dataset=rows, eval_dataset=rows, optimizers=(model.optimizer, None),
        callbacks=callbacks,
    ).train(part == "resumed" and f"out/checkpoint-{d.stop}")  # fmt: skip
    return model


def in_lightning(d, part):
    import lightning as L

    from thinwire.integrations.lightning import ThinwireCallback

    class Module(Model, L.LightningModule):
        def training_step(self, batch, index):
            return self(batch)["loss"]

        def validation_step(self, batch, index):
            self(batch)

        def on_train_epoch_end(self):
            self.save_stray(self.global_step if part == "first" else -1)

        def configure_optimizers(self):
            return self.optimizer

    callbacks, first = [ThinwireCallback(method=d.method, **loops.method_of(d))], part == "first"
    if first:
        callbacks.append(
            L.pytorch.callbacks.ModelCheckpoint(
                "out", "{step}", save_top_k=-1, save_on_train_epoch_end=True
            )
        )
    L.Trainer(
        accelerator="cpu", devices=1, num_nodes=2, strategy="ddp", max_epochs=EPOCHS, logger=False,
        accumulate_grad_batches=d.accumulate, gradient_clip_val=loops.CLIP * d.clip,
        limit_val_batches=int(first and d.evaluate > 0), num_sanity_val_steps=0,
        val_check_interval=d.evaluate * d.accumulate or None, enable_checkpointing=first,
        callbacks=callbacks, enable_progress_bar=False, enable_model_summary=False,
    ).fit(
        model := Module(d), DataLoader(range(d.samples), d.batch), DataLoader(range(4), 2),
        ckpt_path=f"out/step={d.stop}.ckpt" if part == "resumed" else None,
    )  # fmt: skip
    return model


def judge(d):
    with said() as told:
        first = d.trainer(d, "first")
        resumed = d.trainer(d, "resumed")
    assert not [text for text in told() if "its own model" in text or "resume from the" in text]
    end = one_model(first)
    assert gathered(first.evaluated) == [first.evaluated] * 2, "the ranks evaluate unlike models"
    passes = list(zip(*gathered(first.batches), strict=True))
    seen = sorted(row for each in passes for _, rows in each for row in rows)
    assert seen == sorted([*range(d.samples)] * EPOCHS), "samples seen"
    # DDP lays its buckets out anew after a first step, which changes what is largest in each.
    if d.method not in ("topk", "gtopk"):
        assert one_model(resumed) == end, "resumed"
    if d.method in (*loops.EXACT, "localsgd"):
        assert end == pytest.approx(loops.plain_torch(d, passes), abs=1e-5), "not plain torch"
    else:
        assert one_model(d.trainer(d, "unbroken")) == end, "not the undisturbed run"
    if d.stray and tw.rank() == 0 and (shared := first.evaluated.get(STEPS * d.accumulate)):
        saved = torch.cat([x.flatten() for x in torch.load("stray").values()])
        assert saved.tolist() == shared, "the stray file"


@pytest.mark.slow
@pytest.mark.distributed
@pytest.mark.usefixtures("on_hosts")
@pytest.mark.parametrize("number", range(SEED, SEED + COUNT))
def test_any_combination_in_a_trainer_is_right(number):
    print(vars(d := draw(number)))
    judge(d)
