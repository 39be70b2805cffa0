"""What Lightning's validations and checkpoints send."""

from __future__ import annotations

import pytest
import torch

import thinwire as tw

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


def test_a_checkpoint_after_a_round_sends_adams_moments_and_save_last_nothing_more():
    def sent(saver):
        *_, hook = fit({"method": "localsgd", "every": 8}, saver, limit_val_batches=0, max_steps=20)
        return hook.comm.meter.sent / MODEL_BYTES

    without, once, twice = sent(None), sent({}), sent({"save_last": True})
    # The checkpoint at the end has connections of its own, so two are counted.
    assert once - without == pytest.approx(2 * 2 * tw.rank(), abs=1)
    assert twice - once < 1
