"""Settings that a user or a framework may choose differently on each host."""

import itertools

import pytest
import torch
from framework_hosts import network, trainer_for
from torch.nn.parallel import DistributedDataParallel

import thinwire as tw
from thinwire.errors import InputError
from thinwire.loop.core._timing import StepTimer
from thinwire.methods import TopK

pytestmark = [pytest.mark.distributed, pytest.mark.slow, pytest.mark.usefixtures("on_hosts")]


@pytest.mark.parametrize(
    ("settings", "advice"),
    [
        (
            {"per_device_train_batch_size": 2, "gradient_accumulation_steps": 2},
            "per_device_train_batch_size=2 and gradient_accumulation_steps=2",
        ),
        ({"per_device_eval_batch_size": 3}, "per_device_eval_batch_size=3"),
        ({"auto_find_batch_size": True}, "Turn it off"),
    ],
    ids=["batch", "evaluation", "search"],
)
def test_unequal_batches_are_refused_before_the_first_step(settings, advice):
    trainer = trainer_for(**settings if tw.rank() else {})
    with pytest.raises(InputError, match=advice):
        trainer.train()
    assert trainer.state.global_step == 0
    tw.finish()


@pytest.mark.parametrize("method", ["ssgd", TopK()], ids=["ssgd", "topk"])
def test_buckets_never_add_scaled_gradients_to_unscaled_ones(method):
    model = DistributedDataParallel(network())
    scaler = torch.GradScaler("cpu", enabled=tw.rank() == 1)
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("THINWIRE_HOST_ID", str(tw.rank()))
        patch.setenv("THINWIRE_HOSTS", "1")
        hook = tw.ddp_hook(model, method=method, interface="127.0.0.1")
    with hook, pytest.raises(InputError, match="only rank 1 has an enabled GradScaler"):
        scaler.scale(model(torch.ones(4)).sum()).backward()


def test_a_slow_rank_logs_no_loss_of_zero_before_it_is_dealt_a_batch(monkeypatch):
    clock = itertools.count(step=1 + 3 * tw.rank())
    monkeypatch.setattr(StepTimer, "_busy", lambda _: next(clock))
    monkeypatch.setattr("thinwire.loop.base._links.time_all_reduce", lambda *_: (0.0, 0.0))
    trainer = trainer_for("auto", max_steps=2000, logging_steps=1, learning_rate=1e-5)
    trainer.add_callback(stop_after(10))
    trainer.train()
    assert trainer.callback_handler.callbacks[-1].hook.method.follows_speed
    assert min(line.get("loss", 3) for line in trainer.state.log_history) > 2.5


def stop_after(steps):
    from transformers import TrainerCallback

    class Stop(TrainerCallback):
        def on_step_end(self, args, state, control, **kwargs):
            control.should_training_stop = state.global_step >= steps

    return Stop()
