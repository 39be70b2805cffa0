"""What Lightning's validations and checkpoints send, and that `auto` knows of them."""

from __future__ import annotations

import itertools

import pytest
import torch

import thinwire as tw
from thinwire.loop.auto import _chooser
from thinwire.loop.core._timing import StepTimer

pytestmark = [pytest.mark.distributed, pytest.mark.slow, pytest.mark.usefixtures("on_hosts")]

MODEL_BYTES = 4 * 100 * 100


def fit(method, saver, callbacks=(), **settings):
    """Epochs have 8 batches. Returns the steps of validations, of checkpoints, and the hook."""
    import lightning as L

    from thinwire.integrations.lightning import ThinwireCallback

    validated, saved = [], []

    class Module(L.LightningModule):
        def __init__(self):
            super().__init__()
            self.layer = torch.nn.Linear(100, 100, bias=False)

        def training_step(self, batch, index):
            return self.layer(torch.randn(2, 100)).square().mean()

        def validation_step(self, batch, index):
            validated.append(self.global_step)

        def on_save_checkpoint(self, checkpoint):
            saved.append(self.global_step)

        def configure_optimizers(self):
            return torch.optim.AdamW(self.parameters())

    ours = ThinwireCallback(**method)
    savers = [] if saver is None else [L.pytorch.callbacks.ModelCheckpoint(**saver)]
    L.seed_everything(tw.rank(), verbose=False)
    L.Trainer(
        accelerator="cpu", devices=1, num_nodes=2, strategy="ddp", logger=False,
        enable_progress_bar=False, enable_model_summary=False, num_sanity_val_steps=0,
        enable_checkpointing=bool(savers), callbacks=[ours, *savers, *callbacks],
        **{"max_steps": 36} | settings,
    ).fit(Module(), range(8), range(1))  # fmt: skip
    return validated, saved, ours.hook


@pytest.mark.parametrize(
    ("saver", "settings", "validation", "checkpoint"),
    [
        ({}, {}, 8, 8),
        ({}, {"limit_val_batches": 0, "accumulate_grad_batches": 3}, 0, 3),
        ({}, {"val_check_interval": 0.5}, 4, 4),
        ({}, {"check_val_every_n_epoch": 2}, 16, 16),
        ({"every_n_epochs": 2}, {}, 8, 16),
        ({"every_n_train_steps": 5}, {"val_check_interval": 12, "check_val_every_n_epoch": None},
         12, 5),
        ({"save_weights_only": True}, {"limit_val_batches": 0}, 0, 8),
        ({"save_top_k": 0}, {}, 8, 0),
        (None, {"limit_val_batches": 0}, 0, 0),
    ],
)  # fmt: skip
def test_auto_is_given_the_steps_at_which_lightning_validates_and_saves(
    saver, settings, validation, checkpoint, monkeypatch
):
    situations, advise = [], _chooser.Chooser._advise
    monkeypatch.setattr(
        _chooser.Chooser,
        "_advise",
        lambda self, at, *a: situations.append(at) or advise(self, at, *a),
    )
    validated, saved, _ = fit({"method": "auto"}, saver, **settings)
    for steps, period in (validated, validation), (saved, checkpoint):
        assert steps[:2] == ([period, 2 * period] if period else [])
    assert set(situations[0].shown_every) == {validation, checkpoint} - {0}
    has_states = checkpoint and "save_weights_only" not in saver
    assert situations[0].gathered_every == ((checkpoint,) if has_states else ())


def test_auto_takes_no_local_steps_whose_checkpoints_cost_more_than_they_save(monkeypatch):
    clock = itertools.count()
    monkeypatch.setattr(_chooser, "time_all_reduce", lambda *_: (0.0, 5.0))
    monkeypatch.setattr(StepTimer, "_busy", lambda _: next(clock))
    chosen = [
        fit({"method": "auto", "steps": 1000}, saver, limit_val_batches=0, max_steps=10)[2].method
        for saver in (None, {"every_n_train_steps": 2})
    ]
    assert [method.traits.lockstep for method in chosen] == [False, True]


def test_a_checkpoint_after_a_round_sends_adams_moments_and_save_last_nothing_more():
    def sent(saver):
        *_, hook = fit({"method": "localsgd", "every": 8}, saver, limit_val_batches=0, max_steps=20)
        return hook.comm.meter.sent / MODEL_BYTES

    without, once, twice = sent(None), sent({}), sent({"save_last": True})
    # The checkpoint at the end has connections of its own, so two are counted.
    assert once - without == pytest.approx(2 * 2 * tw.rank(), abs=1)
    assert twice - once < 1
