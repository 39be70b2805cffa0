"""What a script evaluates, saves, loads or ends with is the model that all ranks share.

The scripts here know nothing of thinwire but the hook or the callback. The right values come from
replicas that plain torch trains in one process.
"""

from __future__ import annotations

import copy
import shutil
from importlib.metadata import version
from pathlib import Path

import pytest
import torch
import torch.distributed as dist
from framework_hosts import (
    EVERY,
    ROWS,
    TINY,
    Script,
    X,
    close_to,
    fitted,
    gathered,
    mean_after,
    network,
    one_model,
    said,
    step,
    trainer_for,
    vector,
)
from torch import nn
from torch import save as imported_save

import thinwire as tw
from thinwire.errors import InputError
from thinwire.loop.base._wrappers import alive
from thinwire.loop.hooks import _checkpoints, _group
from thinwire.loop.hooks._checkpoint_files import check_same_folder, complete_file
from thinwire.loop.shared import _mean

pytestmark = [pytest.mark.distributed, pytest.mark.slow, pytest.mark.usefixtures("on_hosts")]
on_two_and_three = pytest.mark.parametrize("num_hosts", [2, 3])


@pytest.mark.support("Frameworks", "a DDP script that evaluates or saves on one rank", "works")
@on_two_and_three
def test_what_rank_0_alone_saves_is_the_shared_model():
    """With and without barriers, in the middle and at the end; saving changes no training."""
    from safetensors.torch import load_file, save_file

    script, first = Script(), tw.rank() == 0
    script.train(3)
    if first:  # the others go on with the next epoch
        imported_save({"net": script.model.state_dict()}, "a")
    script.train(3)
    dist.barrier()
    assert one_model(script.model) == close_to(mean_after(6))
    if first:
        save_file({f"renamed {k}": v.clone() for k, v in script.model.state_dict().items()}, "b")
    script.train(3)
    if first:  # the others wait
        torch.save(script.model, "c")
    dist.barrier()
    script.train(2)
    if first:  # the others end
        torch.save(obj=script.ddp.state_dict(), f="d")
    tw.finish()
    assert one_model(script.model) == close_to(mean_after(11))
    if first:
        assert vector(torch.load("a")["net"]) == close_to(mean_after(3))
        assert sorted(vector(load_file("b"))) == close_to(sorted(mean_after(6)))
        assert vector(torch.load("c", weights_only=False)) == close_to(mean_after(9))
        assert vector(torch.load("d")) == vector(script.model)


@on_two_and_three
def test_the_last_file_is_the_final_model():
    """Also where the method would end with a step of its own."""
    for method in ("diloco", "slowmo", "streaming"):
        script = Script(method).train(6)
        if tw.rank() == 0:
            torch.save(script.model.state_dict(), "last")
        tw.finish()
        final = one_model(script.model)
        assert tw.rank() or vector(torch.load("last")) == final, method


@on_two_and_three
def test_all_ranks_evaluate_the_shared_model():
    script = Script().train(6)
    with torch.no_grad():
        scores = script.ddp.eval()(X[0, 0]).tolist()
    assert gathered(scores) == [scores] * tw.size()
    assert vector(script.model) == close_to(mean_after(6))
    script.train(3).hook.close()
    assert one_model(script.model) == close_to(mean_after(9))


@on_two_and_three
def test_batch_norm_is_shared_beside_a_collective_in_each_step():
    def state(weights):
        return {name: x.tolist() for name, x in weights.items()}

    torch.manual_seed(0)
    model = nn.Sequential(nn.Linear(4, 5), nn.BatchNorm1d(5), nn.Linear(5, 1))
    script = Script("diloco", model)
    for by_all in (False, True, False, True):
        script.train(3, lambda: dist.all_reduce(torch.ones(1)))
        if by_all or tw.rank() == 0:
            with torch.inference_mode():
                scores = model.eval()(X[0, 0]).tolist()
            assert not by_all or gathered(scores) == [scores] * tw.size()
        if tw.rank() == 0:
            torch.save([script.optimizer.state_dict(), model.state_dict()], "last")
    tw.finish()
    assert gathered(final := state(model.state_dict())) == [final] * tw.size()
    assert tw.rank() or state(torch.load("last")[1]) == final


@on_two_and_three
def test_a_file_with_a_moving_average_has_the_mean_beside_it():
    """A state dict after every step costs no exchange."""
    script = Script()
    average = copy.deepcopy(script.model)

    def update():
        pairs = zip(average.state_dict().values(), script.model.state_dict().values(), strict=True)
        for old, new in pairs:
            old.lerp_(new, 0.1)
        assert script.steps in (1, 4, 8) or len({*map(tuple, gathered(vector(script.model)))}) > 1

    for steps in (6, 4):
        script.train(steps, update)
        with said() as told:
            torch.save({"model": script.model.state_dict(), "ema": average.state_dict()}, "both")
        assert [text for text in told() if "writes" in text] == []
        assert vector(torch.load("both")["ema"]) == vector(average)
        assert vector(torch.load("both")["model"]) == close_to(mean_after(script.steps))
    tw.finish()


@on_two_and_three
def test_a_file_that_comes_too_late_is_named():
    """The other ranks have gone on, or are busy: each file is told of, and nobody hangs."""
    script = Script()
    store = dist.distributed_c10d._get_default_store()

    def save_late():
        if script.steps in (2, 6) and tw.rank() == 0:
            store.wait([f"{script.steps + 1} {rank}" for rank in range(1, tw.size())])
            torch.save(script.model.state_dict(), f"own{script.steps}")
        store.set(f"{script.steps} {tw.rank()}", "")

    with said() as told:
        script.train(10, save_late)
        for service in alive(_mean.__name__, "AveragingService"):
            service._patience = 0.0
        if tw.rank() == 0:
            torch.save(script.model.state_dict(), "own10")
            store.set("written", "")
        store.wait(["written"])
    tw.finish()
    warned = [text for text in told() if "writes its own model to own" in text]
    assert len(warned) == (0 if tw.rank() else 3)
    # Each cause gets one warning, and those come first. The second file is only explained.
    assert tw.rank() or ("has gone on training" in warned[0] and "is busy" in warned[1])
    assert tw.rank() or "own6" in warned[2]


@on_two_and_three
def test_weights_that_change_while_shared_stay():
    """Weights that are loaded or changed meanwhile stay, and a teacher is shared too."""
    model = network()
    model.teacher = nn.Parameter(torch.zeros(5), requires_grad=False)
    script = Script("diloco", model)
    script.train(3, lambda: model.teacher.lerp_(model[0].bias.detach(), 0.5))
    with script.hook.shared():
        one_model(model)
        best = copy.deepcopy(model.state_dict())
    script.train(3)
    dist.barrier()
    model.load_state_dict(best)
    tw.finish()
    assert one_model(model) == close_to(vector(best))


class ScheduleFree(torch.optim.SGD):
    """Its weights for evaluating lie between the trained ones and a state of each rank's own."""

    training = True

    def step(self, closure=None):
        for param in self.param_groups[0]["params"]:
            self.state[param].setdefault("z", param.detach().clone()).sub_(param.grad, alpha=0.1)
        return super().step(closure)

    def train(self, weight=-1.0, mode=True):
        for param in self.param_groups[0]["params"] if mode != self.training else ():
            param.data.lerp_(self.state[param]["z"], weight)
        self.training = mode

    def eval(self):
        ScheduleFree.train(self, 0.5, False)


@on_two_and_three
def test_a_schedule_free_optimizer_evaluates_the_shared_model():
    def final(evaluates):
        script = Script(optimizer=ScheduleFree).train(6)
        if evaluates:
            script.optimizer.eval()
            expected = torch.tensor(gathered(vector(script.model))).mean(0).tolist()
            with torch.no_grad():
                script.ddp.eval()(X[0, 0])
            assert one_model(script.model) == close_to(expected)
            script.optimizer.train()
        script.train(3).hook.close()
        script.optimizer.eval()
        return one_model(script.model)

    assert final(True) == close_to(final(False))


@on_two_and_three
def test_the_method_ends_with_the_process_group():
    script = Script().train(6)
    dist.destroy_process_group()
    assert script.hook.closed
    assert vector(script.model) == close_to(mean_after(6))


# Transformers' Trainer.


def trained(resume=None, **settings):
    trainer = trainer_for(**settings)
    trainer.train(resume)
    return one_model(trainer.model)


@pytest.mark.support(
    "Frameworks", "the Trainer: resuming on hosts without a shared folder", "works"
)
def test_a_trainer_resumes_on_every_host(monkeypatch):
    from transformers.trainer_utils import get_last_checkpoint

    from thinwire.integrations.transformers import last_checkpoint

    monkeypatch.setattr(_group, "PIECE", 5000)
    saving, unbroken = {"save_strategy": "steps", "save_steps": 3}, trained()
    trained(max_steps=6, **saving, output_dir="each", save_on_each_node=True)
    with said() as told:
        assert trained(last_checkpoint("each")) == unbroken
    assert not [text for text in told() if "sends" in text]
    # Only rank 0 writes the model, and it is killed while it writes at step 9.
    trained(max_steps=9, **saving)
    if tw.rank() == 0:
        Path("out/checkpoint-9/trainer_state.json").unlink()
    shutil.copytree("out", "copy")
    assert trained(True) == unbroken
    assert trained(get_last_checkpoint("copy")) == unbroken
    # A file that was cut short is no checkpoint either.
    weights = Path("each/checkpoint-6/model.safetensors")
    if tw.rank() == 0:
        weights.write_bytes(weights.read_bytes()[:-8])
    assert trained("each/checkpoint-6") == unbroken
    if tw.rank() == 1:  # a new host
        shutil.rmtree("out")
        Path("out").mkdir()
    with said() as told:
        assert trained(get_last_checkpoint("out")) == pytest.approx(unbroken, abs=0.05)
    assert tw.rank() or [text for text in told() if "lacks the per-rank state" in text]


def test_a_trainer_may_evaluate_before_the_training():
    for settings in ({}, {"method": "ssgd"}):
        trainer = trainer_for(max_steps=5, **settings)
        trainer.evaluate()
        trainer.predict(ROWS[:4])
        if settings:  # a second Trainer gets the model
            trainer = trainer_for(model=trainer.model, max_steps=5, **settings)
        trainer.train()
        assert one_model(trainer.model) == trained(max_steps=5, **settings)


def test_resuming_with_another_batch_says_what_is_skipped():
    trained(max_steps=3, save_strategy="steps", save_steps=3)
    with said() as told:
        trained(True, per_device_train_batch_size=8)
    assert tw.rank() or [text for text in told() if "skips 0.25 epochs" in text]


def test_all_ranks_end_with_the_best_model_of_one_host():
    from safetensors.torch import load_file

    trainer = trainer_for(
        eval_strategy="steps", eval_steps=3, save_strategy="steps", save_steps=3,
        load_best_model_at_end=True, metric_for_best_model="loss", greater_is_better=True,
    )  # fmt: skip
    trainer.train()
    final = sorted(one_model(trainer.model))
    assert tw.rank() or final == sorted(vector(load_file("out/checkpoint-3/model.safetensors")))


def test_evaluating_changes_no_schedule_free_training():
    def final(**settings):
        trainer = trainer_for(optimizer=ScheduleFree, **settings)
        trainer.train()
        trainer.optimizer.eval()
        return one_model(trainer.model)

    assert final(eval_strategy="steps", eval_steps=3) == close_to(final())


def test_losses_have_one_scale():
    """A classifier that learns nothing has the loss of one process, whoever reports it."""
    import transformers as t

    rows = [row | {"labels": 1} for row in ROWS[:1] * 16]
    config = t.BertConfig(**TINY, hidden_dropout_prob=0, attention_probs_dropout_prob=0)
    for method in ("localsgd", "ssgd", "topk", "auto"):
        t.set_seed(0)
        model = t.BertForSequenceClassification(config)
        right = model(rows[0]["input_ids"][None], labels=torch.tensor([1])).loss.item()
        often = {"eval_strategy": "steps", "eval_steps": 2, "logging_steps": 1}
        trainer = trainer_for(method, model, rows, learning_rate=0.0, max_steps=4, **often)
        trainer.train()
        trainer.evaluate()
        keys = ("loss", "eval_loss", "train_loss")
        found = [line[key] for line in trainer.state.log_history for key in keys if key in line]
        assert found == pytest.approx([right] * 8, abs=1e-4), method
    first = {}
    for method in ("localsgd", "ssgd"):  # a language model does divide by all ranks' labels
        trainer = trainer_for(method, max_steps=1)
        first[method] = trainer.train().metrics["train_loss"]
    assert first["ssgd"] == pytest.approx(first["localsgd"], rel=1e-5)


def test_gradients_lie_in_the_flat_vector():
    import transformers as t

    trainer, inside = trainer_for(max_steps=3), []

    class Looking(t.TrainerCallback):
        def on_pre_optimizer_step(self, *args, **kwargs):
            flat = trainer.callback_handler.callbacks[-1].hook.loops[0].flat
            inside.append(all(p.grad is flat.view(i) for i, p in enumerate(flat.params)))

    trainer.add_callback(Looking())
    trainer.train()
    assert inside == [True] * 3


def test_an_old_trainer_is_warned_of_its_broadcast():
    """Before 5.3, the Trainer makes the settings of DDP only when it wraps the model."""
    from accelerate import DistributedDataParallelKwargs

    trainer = trainer_for(max_steps=2)
    trainer.accelerator.ddp_handler = DistributedDataParallelKwargs()
    with said() as told:
        trainer.train()
    assert sum("DDP sends the whole model" in text for text in told()) == (tw.rank() == 0)


@pytest.mark.parametrize("twice", [False, True])
def test_a_trainer_that_divides_accumulated_gradients_twice_is_warned_of(twice):
    """As that of transformers 5.3 does, which gives Accelerate its number of batches."""
    trainer = trainer_for(max_steps=1, gradient_accumulation_steps=2)
    if twice:
        trainer.accelerator.gradient_accumulation_steps = 2
    with said() as told:
        trainer.train()
    trainer.accelerator.gradient_accumulation_steps = 1  # all Accelerators share it
    assert sum("2 times too small" in text for text in told()) == (twice and tw.rank() == 0)


# Lightning and Accelerate.


def test_lightning_resumes_from_rank_0s_file(monkeypatch):
    from lightning.pytorch.callbacks import ModelCheckpoint

    monkeypatch.setattr(_checkpoints, "PIECE", 500)
    for resume in ("last", "saved/last.ckpt"):
        shutil.rmtree("saved", ignore_errors=True)
        fitted([ModelCheckpoint("saved", save_last=True)], max_steps=6)
        assert Path("saved/last.ckpt").exists() == (tw.rank() == 0)
        resumed = fitted([ModelCheckpoint("saved", save_last=True)], resume)
        assert one_model(resumed) == close_to(mean_after(9))


def test_a_host_with_another_version_of_a_checkpoint_takes_rank_0s():
    Path("last.ckpt").write_text(f"rank {tw.rank()}")
    assert Path(complete_file("last.ckpt")).read_text() == "rank 0"
    assert Path("last.ckpt").read_text() == f"rank {tw.rank()}"
    check_same_folder(Path(f"step-8-of-rank-{tw.rank()}"))
    with pytest.raises(InputError, match="rank 0 resumes from step-8, and rank 1 from step-4"):
        check_same_folder(Path("step-4" if tw.rank() else "step-8"))


@pytest.mark.skipif(version("lightning").startswith("2.5."), reason="no WeightAveraging yet")
def test_lightning_averages_weights():
    """The callback validates each rank's own moving average, and ends with it."""
    from lightning.pytorch.callbacks import WeightAveraging

    module = fitted([WeightAveraging()], enable_checkpointing=False)
    one_model(module)
    assert gathered(module.validated[:2]) == [module.validated[:2]] * 2
    assert module.validated[0] == close_to(
        torch.tensor([mean_after(steps) for steps in (1, 2, 3)]).mean(0).tolist()
    )


def test_lightning_unfreezes():
    """DDP by itself would leave each rank with a backbone of its own."""
    from lightning.pytorch.callbacks import BackboneFinetuning

    for method in ("ssgd", "localsgd", "powersgd", "gtopk:paper", None):
        with said() as told:
            tuning = BackboneFinetuning(1, verbose=False)
            module = fitted([tuning], method=method, enable_checkpointing=False)
        assert not [text for text in told() if "different weights" in text]
        assert any("auto chose" in x for x in told()) == (not method and not tw.rank())
        assert one_model(module.backbone) != vector(network()[0])


def test_accelerate_saves_and_loads():
    from accelerate import Accelerator
    from safetensors.torch import load_file

    for resume in (False, True):
        accelerator, net = Accelerator(cpu=True), network()
        model, optimizer = accelerator.prepare(net, torch.optim.SGD(net.parameters(), lr=0.05))
        tw.ddp_hook(model, method="localsgd", every=EVERY)
        if resume:
            accelerator.load_state("state")
        for number in range(6 * resume, 9):
            step(model, optimizer, tw.rank(), number)
            if number + 1 == 6:
                accelerator.save_state("state")
        tw.finish()
        assert one_model(net) == close_to(mean_after(9))
    assert sorted(vector(load_file("state/model.safetensors"))) == close_to(sorted(mean_after(6)))


def test_fabric_loads_rank_0s_file():
    from lightning import Fabric

    for resume in (False, True):
        fabric, net = Fabric(accelerator="cpu", devices=1, num_nodes=2, strategy="ddp"), network()
        fabric.launch()
        model, optimizer = fabric.setup(net, torch.optim.SGD(net.parameters(), lr=0.05))
        tw.ddp_hook(model, method="localsgd", every=EVERY)
        state = {"model": model, "optimizer": optimizer}
        if resume:
            fabric.load("saved", state)
        for number in range(6 * resume, 9):
            step(model, optimizer, tw.rank(), number)
            if number + 1 == 6:
                fabric.save("saved", state)
        tw.finish()
        assert one_model(net) == close_to(mean_after(9))
