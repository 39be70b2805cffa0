"""A split model under the Trainer: steps, logs, checkpoints, and resuming on other machines."""

from __future__ import annotations

import json
import os
import shutil

import pytest
import torch
from split_models import (
    each_case,
    largest_difference,
    once,
    run_groups,
    weights,
    with_lora,
)

from thinwire.run.split import split_pretrained

transformers = pytest.importorskip("transformers")
peft = pytest.importorskip("peft")
pytestmark = [pytest.mark.slow, pytest.mark.distributed]

whole_pretrained = transformers.AutoModelForCausalLM.from_pretrained
CHECKPOINTING = next(
    name
    for name in ("activation_checkpointing", "gradient_checkpointing")
    if name in transformers.TrainingArguments.__dataclass_fields__
)


def rows(count, seed):
    generator = torch.Generator().manual_seed(seed)
    lengths = torch.randint(4, 12, (count,), generator=generator).tolist()
    return [
        {"input_ids": torch.randint(3, 100, (n,), generator=generator).tolist()} for n in lengths
    ]


def padded(samples):
    pad = torch.nn.utils.rnn.pad_sequence
    ids = pad([torch.tensor(each["input_ids"]) for each in samples], batch_first=True)
    return {
        "input_ids": ids,
        "attention_mask": (ids != 0).long(),
        "labels": ids.where(ids != 0, -100),
    }


def arguments(folder, **changes):
    """The ranks share no folder."""
    return {
        "output_dir": str(folder / os.environ.get("RANK", "0")),
        "per_device_train_batch_size": 2,
        "per_device_eval_batch_size": 2,
        "gradient_accumulation_steps": 3,
        "max_steps": 4,
        "learning_rate": 1e-2,
        "max_grad_norm": 0.1,
        "logging_steps": 1,
        "eval_strategy": "steps",
        "eval_steps": 2,
        "save_steps": 2,
        "use_cpu": True,
        "disable_tqdm": True,
        CHECKPOINTING: True,
    } | changes


def accuracy(prediction):
    return {"accuracy": float((prediction.predictions.argmax(-1) == prediction.label_ids).mean())}


def train(model, folder, resume=None, **changes):
    trainer = transformers.Trainer(
        model,
        transformers.TrainingArguments(**arguments(folder, **changes)),
        data_collator=padded,
        train_dataset=rows(14, 0),
        eval_dataset=rows(15, 1),
        compute_metrics=accuracy,
    )
    return finished(trainer, resume)


def finished(trainer, resume=None):
    trainer.remove_callback(transformers.PrinterCallback)
    loss = trainer.train(resume).training_loss
    trainer.save_model()
    kept = ("loss", "grad_norm", "eval_loss", "eval_accuracy", "total_flos")
    logs = [(k, line[k]) for line in trainer.state.log_history for k in kept if k in line]
    return {"weights": weights(trainer.model), "logs": logs, "loss": loss}


def tokenizer():
    from tokenizers import Tokenizer, models, pre_tokenizers

    words = Tokenizer(models.WordLevel({"p": 0, "b": 1, "e": 2}, "p"))
    words.pre_tokenizer = pre_tokenizers.Whitespace()
    return transformers.PreTrainedTokenizerFast(
        tokenizer_object=words, pad_token="p", bos_token="b", eos_token="e"
    )


def dpo(model, folder):
    from datasets import Dataset
    from trl import DPOConfig, DPOTrainer

    pairs = [
        {"prompt": "b " * n, "chosen": "b " * (n % 3 + 1), "rejected": "p b"} for n in range(1, 9)
    ]
    torch.manual_seed(1)
    trainer = DPOTrainer(
        model,
        args=DPOConfig(**arguments(folder, bf16=False, max_steps=2)),
        train_dataset=Dataset.from_list(pairs),
        eval_dataset=Dataset.from_list(pairs[:4]),
        processing_class=tokenizer(),
        peft_config=peft.LoraConfig(r=4, target_modules=["q_proj"], task_type="CAUSAL_LM"),
    )
    return finished(trainer)


class Sample(transformers.TrainerCallback):
    """Generates on the main process alone, as under DDP."""

    def __init__(self):
        self.samples = []

    def on_step_end(self, args, state, control, model, **_):
        if state.is_world_process_zero:
            # Under checkpointing, older transformers drop the cache and forget the prompt.
            options = {"input_ids": torch.tensor([[5, 6]]), "use_cache": False}
            self.samples += model.generate(**options, max_new_tokens=3).tolist()


def sampled(model, folder):
    """With reentrant checkpointing, samples on the way, and predictions at the end."""
    changes = {"max_steps": 2, f"{CHECKPOINTING}_kwargs": {"use_reentrant": True}}
    model.enable_input_require_grads()
    trainer = transformers.Trainer(
        with_lora(model),
        transformers.TrainingArguments(**arguments(folder, **changes)),
        data_collator=padded,
        train_dataset=rows(14, 0),
        eval_dataset=rows(15, 1),
        compute_metrics=accuracy,
        callbacks=[sample := Sample()],
    )
    outcome, predicted = finished(trainer), trainer.predict(rows(5, 2))
    return outcome | {"samples": sample.samples, "predicted": predicted[:2]}


class Twice(transformers.Trainer):
    def compute_loss(self, model, inputs, **_):
        return model(**inputs).loss + model(**inputs).loss


def twice(model, folder):
    args = transformers.TrainingArguments(**arguments(folder, eval_strategy="no"))
    Twice(model, args, data_collator=padded, train_dataset=rows(14, 0)).train()


def sft(model, folder):
    from datasets import Dataset
    from trl import SFTConfig, SFTTrainer

    torch.manual_seed(1)
    trainer = SFTTrainer(
        model,
        SFTConfig(**arguments(folder, max_steps=2, bf16=True, packing=True, max_length=16)),
        train_dataset=Dataset.from_list(rows(30, 0)),
        eval_dataset=Dataset.from_list(rows(6, 1)),
        processing_class=tokenizer(),
        compute_metrics=accuracy,
        peft_config=peft.LoraConfig(
            r=4, target_modules=["q_proj", "v_proj"], task_type="CAUSAL_LM"
        ),
    )
    return finished(trainer)


PACKED = transformers.BitsAndBytesConfig(load_in_4bit=True, bnb_4bit_quant_type="nf4")
BEST = {"load_best_model_at_end": True, "greater_is_better": True, "learning_rate": 0.3}


def in_four_bits(load, folder):
    """On a CPU with AVX-512's bfloat16, bitsandbytes repacks the weights at their first evaluation,
    and fails on rows as short as these. Other CPUs and cards leave them as they are."""
    model = load(folder, quantization_config=PACKED, device_map="auto")
    for module in model.modules():
        if hasattr(module, "support_avx512bf16_for_cpu"):
            module.support_avx512bf16_for_cpu = False
    return model


def cases(load, out):
    """What is run whole, and split."""
    return {
        "lora": lambda root: train(with_lora(load(root / "llama")), root / out / "lora"),
        "best": lambda root: train(with_lora(load(root / "llama")), root / out / "best", **BEST),
        "4 bits": lambda root: train(
            with_lora(in_four_bits(load, root / "llama")), root / out / "4 bits", max_steps=2
        ),
        "full": lambda root: train(load(root / "llama"), root / out / "full"),
        "sft": lambda root: sft(load(root / "mixtral"), root / out / "sft"),
        "dpo": lambda root: dpo(load(root / "llama"), root / out / "dpo"),
        "sampled": lambda root: sampled(load(root / "llama"), root / out / "sampled"),
    }


def resumed(root, name, model, out):
    """From the checkpoint that two ranks wrote halfway, beside later ones that were cut off."""
    folder = root / out / name
    if os.environ.get("RANK", "0") == "0":
        shutil.copytree(root / "two" / name / "0/checkpoint-2", folder / "0/checkpoint-2")
        if out == "three":
            (folder / "0/checkpoint-3").mkdir()
            for step, pattern in (4, "trainer_state.json"), (5, "*.safetensors"):
                late = folder / f"0/checkpoint-{step}"
                shutil.copytree(root / "two" / name / "0/checkpoint-4", late)
                file = min(late.glob(pattern))
                file.write_bytes(file.read_bytes()[:-20])
    return train(model, folder, resume=True)


def exact(folder, **options):
    return split_pretrained(folder, bits="exact", **options)


def program(rank, size, root):
    if size == 2:
        transformers.TrainingArguments(root / "unused", use_cpu=True)  # it makes a process group
        found = cases(exact, "two") | {
            "dropout": lambda root: train(
                with_lora(split_pretrained(root / "llama dropout", bits=8, cuts=[2])),
                root / "two/dropout",
            ),
            "dropout resumed": lambda root: resumed(
                root, "dropout", with_lora(split_pretrained(root / "llama dropout", cuts=[2])), "2"
            ),
            "head on rank 1": lambda root: sampled(exact(root / "llama", head=1), root / "head"),
            "other rate": lambda root: train(
                exact(root / "llama"), root / "no", learning_rate=rank
            ),
            "other compiler": lambda root: train(
                exact(root / "llama"), root / "no", torch_compile=True
            ),
            "other trainer": lambda root: twice(exact(root / "llama", head=0), root / "no"),
        }
    else:
        found = {
            "lora": lambda root: resumed(root, "lora", with_lora(exact(root / "llama")), "three"),
            "full": lambda root: resumed(root, "full", exact(root / "llama"), "three"),
        }
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr("thinwire.run.split._channel._SMALL", 5000)  # so that some tensors are large
        return each_case(found, root)


def alone(rank, size, root):
    found = cases(whole_pretrained, "one") | {
        "resumed": lambda root: resumed(
            root, "lora", with_lora(whole_pretrained(root / "llama")), "1"
        )
    }
    return each_case(found, root)


def run(root):
    families = "llama", "llama dropout", "mixtral"
    imports = "trl.trainer.sft_trainer", "trl.trainer.dpo_trainer"
    return run_groups({2: program, 3: program, 1: alone}, root, families, imports)


@pytest.fixture(scope="module")
def runs(tmp_path_factory):
    root, found = once(tmp_path_factory, "split trainers", run)

    def outcomes(size, case):
        ranks = [rank[case] for rank in found[size]]
        assert "printed" in case or "other" in case or not any(isinstance(r, str) for r in ranks), (
            ranks
        )
        return ranks

    outcomes.root = root
    return outcomes


@pytest.mark.parametrize("case", ["lora", "best", "4 bits", "full", "sft"])
def test_weights_logs_and_evaluations_are_those_of_one_process(runs, case):
    [whole], parts = runs(1, case), runs(2, case)
    assert largest_difference(whole["weights"], [part["weights"] for part in parts]) == 0
    assert {"loss", "eval_loss", "eval_accuracy"} < {key for key, _ in whole["logs"]}
    for part in parts:
        assert (part["logs"], part["loss"]) == (whole["logs"], whole["loss"])


def test_dpo_gives_the_adapter_and_the_losses_of_one_process(runs):
    [whole], parts = runs(1, "dpo"), runs(2, "dpo")
    assert largest_difference(whole["weights"], [part["weights"] for part in parts]) == 0
    assert len({loss for key, loss in whole["logs"] if key == "loss"}) == 2
    assert [part["logs"] for part in parts] == [whole["logs"]] * 2


@pytest.mark.parametrize("case", ["sampled", "head on rank 1"])
def test_rank_0_may_sample_in_a_callback_and_all_ranks_get_the_predictions(runs, case):
    [whole], parts = runs(1, "sampled"), runs(2, case)
    assert largest_difference(whole["weights"], [part["weights"] for part in parts]) == 0
    assert len(whole["samples"]) == 2
    assert parts[0]["samples"] == whole["samples"]
    for part in parts:
        assert part["logs"] == whole["logs"]
        for ours, right in zip(part["predicted"], whole["predicted"], strict=True):
            assert (ours == right).all()


def test_the_best_model_is_not_the_last_one_here(runs):
    first, last = (loss for key, loss in runs(1, "best")[0]["logs"] if key == "eval_loss")
    assert first > last


def test_rank_0_alone_writes_the_files_of_one_process(runs):
    from safetensors.torch import load_file

    one, two = runs.root / "one/lora/0", runs.root / "two/lora/0"
    assert not (runs.root / "two/lora/1").exists()
    name = "adapter_model.safetensors"
    assert largest_difference(load_file(one / name), [load_file(two / name)]) == 0
    configs = [peft.LoraConfig.from_pretrained(folder) for folder in (one, two)]
    assert configs[0] == configs[1]
    loaded = peft.AutoPeftModelForCausalLM.from_pretrained(two, is_trainable=True)
    assert largest_difference(weights(loaded), [runs(1, "lora")[0]["weights"]]) == 0
    full = whole_pretrained(runs.root / "two/full/0")
    assert largest_difference(weights(full), [runs(1, "full")[0]["weights"]]) == 0


@pytest.mark.parametrize(
    ("size", "case", "unbroken"), [(3, "lora", "lora"), (3, "full", "full"), (1, "resumed", "lora")]
)
def test_a_checkpoint_resumes_on_another_number_of_machines(runs, size, case, unbroken):
    [whole], parts = runs(1, unbroken), runs(size, case)
    assert largest_difference(whole["weights"], [part["weights"] for part in parts]) == 0
    assert parts[0]["logs"] == whole["logs"]


def test_a_resumed_run_keeps_the_bits_and_the_dropout_of_its_checkpoint(runs):
    facts = json.loads((runs.root / "two/dropout/0/checkpoint-2/thinwire_split.json").read_text())
    assert facts == {"cuts": [2], "bits": 8}
    first, second = (part["weights"] for part in runs(2, "dropout"))
    assert (
        largest_difference(first | second, [p["weights"] for p in runs(2, "dropout resumed")]) == 0
    )


def test_ranks_with_other_arguments_are_refused(runs):
    for outcome in runs(2, "other rate"):
        assert "the ranks differ in learning_rate: 0 on rank 0, 1 on rank 1" in outcome


def test_what_a_split_cannot_do_is_refused(runs):
    for outcome in runs(2, "other compiler"):
        assert "torch_compile in TrainingArguments doesn't work" in outcome
    assert "calls the model more than once for a batch" in runs(2, "other trainer")[0]
