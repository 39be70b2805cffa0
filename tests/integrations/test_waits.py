"""With local steps no rank waits for another between two rounds, or the run says what it costs."""

from __future__ import annotations

import contextlib
from types import SimpleNamespace
from unittest import mock

import pytest
import torch
import torch.distributed as dist
from framework_hosts import (
    EVERY,
    ROWS,
    TINY,
    Script,
    fitted,
    one_model,
    said,
    trainer_for,
)
from torch.distributed import all_reduce

import thinwire as tw

pytestmark = [pytest.mark.distributed, pytest.mark.slow, pytest.mark.usefixtures("on_hosts")]


def collectives_so_far():
    """By gloo's own count, which no patch of thinwire's can hide anything from."""
    return dist.group.WORLD._get_sequence_number_for_group()


def costs(told):
    return [text for text in told() if "waited for each other" in text]


@contextlib.contextmanager
def waits_of(trainer):
    """Gives the steps after which, or in whose successor, a Trainer made a collective."""
    from transformers import TrainerCallback

    counts, steps = [], []

    class Counting(TrainerCallback):
        def on_optimizer_step(self, *args, **kwargs):
            counts.append(collectives_so_far())

    trainer.add_callback(Counting())
    with said() as told:
        trainer.train()
    steps += [step for step in range(1, len(counts)) if counts[step] != counts[step - 1]]
    yield steps, costs(told)


@pytest.mark.support("Frameworks", "TRL's SFT and DPO without waits between rounds", "works")
def test_trl_trainers_wait_only_after_rounds():
    """They gather a dozen metrics in each step, and here they log after each."""
    import transformers as t
    import trl
    from datasets import Dataset
    from tokenizers import Tokenizer, models, pre_tokenizers

    from thinwire.integrations.transformers import ThinwireCallback

    words = Tokenizer(models.WordLevel({f"w{i}": i for i in range(31)} | {"<e>": 31}, "w0"))
    words.pre_tokenizer = pre_tokenizers.Whitespace()
    tokenizer = t.PreTrainedTokenizerFast(tokenizer_object=words, eos_token="<e>")
    texts = [" ".join(f"w{i}" for i in row["input_ids"].tolist()) for row in ROWS]
    pairs = {"prompt": ["w1 w2 "] * len(texts), "chosen": texts, "rejected": texts[::-1]}
    settings = dict(
        output_dir="out", use_cpu=True, bf16=False, max_steps=10, logging_steps=1,
        disable_tqdm=True,
        per_device_train_batch_size=2, gradient_accumulation_steps=2, save_strategy="no",
    )  # fmt: skip
    for name, data in ("SFT", {"text": texts}), ("DPO", pairs):
        t.set_seed(0)
        t.LlamaForCausalLM(t.LlamaConfig(**TINY)).save_pretrained(shared := "../base")
        dist.barrier()
        trainer = getattr(trl, f"{name}Trainer")(
            shared, args=getattr(trl, f"{name}Config")(**settings), processing_class=tokenizer,
            train_dataset=Dataset.from_dict(data),
            callbacks=[ThinwireCallback(method="localsgd", every=EVERY)],
        )  # fmt: skip
        with waits_of(trainer) as (steps, told):
            assert (steps, told) == ([4, 8], []), name
        one_model(trainer.model)
        if name == "SFT":  # all rows have 8 tokens and an end
            assert trainer.state.log_history[-2]["num_tokens"] == 10 * 2 * 2 * 2 * 9


@pytest.mark.parametrize("pace", ["equal", "speed"])
def test_sums_keep_their_scale(pace):
    from transformers import Trainer

    from thinwire.integrations.transformers import ThinwireCallback

    class Gathering(Trainer):
        def compute_loss(self, model, inputs, *args, **more):
            rows = torch.ones(len(inputs["labels"]))
            assert self.accelerator.gather(rows).tolist() == [1.0] * 8
            assert self.accelerator.gather_for_metrics(rows.sum()).tolist() == [4.0] * 2
            assert self.accelerator.reduce(rows.sum(), "sum") == 8
            assert self.accelerator.reduce(rows.sum(), reduction="mean") == 4
            return super().compute_loss(model, inputs, *args, **more)

    trainer = trainer_for(kind=Gathering)
    trainer.remove_callback(ThinwireCallback)
    trainer.add_callback(ThinwireCallback(method="localsgd", every=EVERY, pace=pace))
    with waits_of(trainer) as (steps, costs):
        assert (steps, costs) == ([], [])


def test_logs_never_wait_under_streaming():
    with waits_of(trainer_for("streaming", logging_steps=1)) as (steps, costs):
        assert (steps, costs) == ([], [])


def test_a_log_gathers_the_loss_and_the_operations_at_once():
    from thinwire.integrations.transformers._steps import TrainerSteps

    def trained():
        trainer = trainer_for(
            max_steps=10, logging_steps=EVERY, save_strategy="steps", save_steps=6
        )
        trainer.floating_point_ops = lambda _: 1 + tw.rank()
        before = collectives_so_far()
        trainer.train()
        losses = [each["loss"] for each in trainer.state.log_history if "loss" in each]
        return collectives_so_far() - before, losses, trainer.state.total_flos

    ours = trained()
    with mock.patch.object(TrainerSteps, "begin_log"):
        theirs = trained()
    assert ours[1:] == theirs[1:]
    assert theirs[0] - ours[0] == len(ours[1]) == 2


@pytest.mark.parametrize("rows", [3, 24, 25, 29])
@pytest.mark.parametrize(
    "settings",
    [{}, {"eval_accumulation_steps": 2}, {"dataloader_drop_last": True}],
    ids=["plain", "accumulating", "dropping"],
)
def test_an_evaluation_gathers_its_losses_once_and_scores_as_ever(rows, settings):
    from thinwire.integrations.transformers import ThinwireCallback

    plain = {"average_tokens_across_devices": False, "per_device_eval_batch_size": 1 + rows // 12}
    trainer = trainer_for(**plain, **settings)

    def evaluated():
        before = collectives_so_far()
        loss = trainer.evaluate(ROWS[:rows])["eval_loss"]
        return (
            collectives_so_far() - before,
            loss,
            trainer.predict(ROWS[:rows]).predictions.tolist(),
        )

    ours = evaluated()
    trainer.remove_callback(ThinwireCallback)
    theirs, batches = evaluated(), len(trainer.get_eval_dataloader(ROWS[:rows]))
    assert ours[1:] == theirs[1:]
    assert theirs[0] - ours[0] == max(batches - 2, 0)


def test_a_last_batch_without_a_loss_drops_no_other():
    from transformers import Trainer

    class Skipping(Trainer):
        def prediction_step(self, *args, **kwargs):
            last = self.accelerator.gradient_state.end_of_dataloader
            return None if last else torch.tensor(1.0 + tw.rank()), None, None

    trainer = trainer_for(kind=Skipping, per_device_eval_batch_size=2)
    assert trainer.evaluate(ROWS[:12])["eval_loss"] == 1.5


def test_a_contrastive_loss_gets_the_others_rows():
    from transformers import Trainer

    class Contrastive(Trainer):
        def compute_loss(self, model, inputs, *args, **more):
            ranks = self.accelerator.gather(torch.tensor([tw.rank()]))
            rows = self.accelerator.gather(torch.full((1, 3), tw.rank()))
            assert ranks.tolist() == rows[:, 0].tolist() == [0, 1]
            return super().compute_loss(model, inputs, *args, **more)

    with waits_of(trainer_for(kind=Contrastive)) as (steps, told):
        assert steps == list(range(1, 10))
    assert len(told) == (tw.rank() == 0)
    assert tw.rank() or (
        "in 7 of 9 steps: 14 collectives" in told[0] and "test_waits.py:" in told[0]
    )


def test_settings_that_wait_are_named():
    from transformers import TrainerCallback

    class Deciding(TrainerCallback):
        def on_log(self, args, state, control, logs, **kwargs):
            control.should_training_stop |= logs.get("loss", 0) > 100

    watched = trainer_for(logging_steps=1)
    watched.add_callback(Deciding())
    for trainer, remedy in (
        (watched, "Set logging_steps to a multiple of 4"),
        (trainer_for(include_num_input_tokens_seen="all"), "include_num_input_tokens_seen"),
        (trainer_for(accelerator_config={"dispatch_batches": True}), "dispatch_batches=False"),
    ):
        with waits_of(trainer) as (_, told):
            assert [remedy in text for text in told] == [True] * (tw.rank() == 0), told


def test_lightning_asks_only_after_rounds():
    counts, quiet = [], {"enable_checkpointing": False, "limit_val_batches": 0}
    with said() as told:
        fitted(logs=lambda *_: counts.append(collectives_so_far()), limit_train_batches=9, **quiet)
    # DDP itself agrees on its buckets in the second step.
    assert [step for step in range(2, 9) if counts[step] != counts[step - 1]] == [4, 8]
    assert not costs(told)
    with said() as told:
        synced = {"sync_dist": True, "prog_bar": True}
        fitted(
            logs=lambda module, loss: module.log("loss", loss, **synced),
            enable_progress_bar=True,
            **quiet,
        )
    assert ["sync_dist=False" in text for text in costs(told)] == [True] * (tw.rank() == 0)


def test_a_scripts_own_collectives_are_counted_once():
    for every, expected in (1, ["in 15 of 20 steps: 15 collectives"]), (EVERY, []):
        script = Script()
        with said() as told:
            script.train(30, lambda: script.steps % every or all_reduce(torch.ones(1)))  # noqa: B023
            tw.finish()
        assert len(costs(told)) == (0 if tw.rank() else len(expected))
        assert all(part in text for text in costs(told) for part in expected)


def test_continuous_has_no_rounds_to_which_the_advice_could_refer():
    with said() as told:
        Script("continuous").train(30, lambda: all_reduce(torch.ones(1)))
        tw.finish()
    assert len(costs(told)) == (not tw.rank())
    for text in costs(told):
        assert text.endswith("Unless the training needs that call, make it less often")
        assert "round" not in text


def test_a_collective_is_timed_until_the_device_has_done_it(monkeypatch):
    """NCCL returns at once. Here a step leaves 5 s in the device's queue, a collective 2 s."""
    now, queued = [0.0], [0.0]

    def wait_for_device(loop):
        now[0], queued[0] = now[0] + queued[0], 0.0

    def reduce(tensor):
        queued[0] += 2.0

    def after_step():
        queued[0] += 5.0
        dist.reduce(torch.ones(1))

    monkeypatch.setattr("thinwire.loop.hooks._waits.clock", SimpleNamespace(now=lambda: now[0]))
    monkeypatch.setattr("thinwire.loop.core._loop.Loop.wait_for_device", wait_for_device)
    monkeypatch.setattr(dist, "reduce", reduce)
    with said() as told:
        Script().train(22, after_step)
        tw.finish()
    assert ["15 collectives" in x and "took 30 s" in x for x in costs(told)] == [True] * (
        not tw.rank()
    )
