"""Trainers, Lightning and Accelerate under share end with the weights and logs of `python`."""

import pytest
import torch
from share_lab import CHAOS, Lab

from warm import programs

pytestmark = [pytest.mark.slow, pytest.mark.distributed]

IMPORTS = """
import lightning
from transformers import LlamaForCausalLM, LlamaForSequenceClassification, Trainer
from trl import DPOTrainer, SFTTrainer
"""


@pytest.fixture(scope="module")
def lab():
    with programs.with_frameworks():
        lab = Lab(IMPORTS)
    yield lab
    lab.close()


@pytest.fixture
def share(lab, tmp_path):
    return lambda *texts, **settings: lab.run(tmp_path, BASE, *texts, **settings)


BASE = """
import transformers as hf, peft, trl, datasets, tokenizers
CARD, STEPS, HALF = None, 12, False

def llama(kind=hf.LlamaForCausalLM, width=16):
    return kind(hf.LlamaConfig(vocab_size=32, hidden_size=width, intermediate_size=width,
        pad_token_id=0,
        num_hidden_layers=1, num_attention_heads=2, initializer_range=0.2))

words = tokenizers.Tokenizer(tokenizers.models.WordLevel({str(i): i for i in range(32)}, "3"))
words.pre_tokenizer = tokenizers.pre_tokenizers.Whitespace()
tokenizer = hf.PreTrainedTokenizerFast(tokenizer_object=words, pad_token="0", eos_token="2")
ids = lambda: torch.randint(4, 10, (int(torch.randint(3, 9, ())),)).tolist()
text = lambda: " ".join(map(str, ids())) + " "
TEXTS = dict(train_dataset=[{"input_ids": ids()} for _ in range(66)],
    data_collator=hf.DataCollatorForLanguageModeling(tokenizer, mlm=False))

class Net(nn.Linear):
    gain = 1.0
    def forward(self, x, labels):
        z = self.gain * super().forward(x)
        return {"loss": F.cross_entropy(z, labels), "logits": z}
POINTS = dict(train_dataset=[{"x": x, "labels": x[:4].argmax()} for x in torch.randn(66, 8)])

def arguments(kind=hf.TrainingArguments, rows=4, batches=3, **others):
    return kind("out", **dict(max_steps=STEPS, per_device_train_batch_size=rows, learning_rate=0.01,
        gradient_accumulation_steps=batches, adam_epsilon=1e-4, save_strategy="no",
            report_to="none",
        logging_steps=2, disable_tqdm=True, use_cpu=not CARD, bf16=False, fp16=HALF,
            dataloader_pin_memory=bool(CARD)) | others)

def train(trainer, skipped=(), **options):
    trainer.remove_callback(hf.PrinterCallback)
    track(trainer.model)
    trainer.train(**options)
    for entry in trainer.state.log_history:
        for key, value in sorted(entry.items()):
            if not any(word in key for word in ("time", "second", *skipped)):
                record(key, value)
"""

ON_GPU = """
import standin
standin.interpret_triton()  # TRL has kernels of its own
CARD = "cuda" if HOST != "carol" else None
STEPS = 5
text = lambda: " ".join(map(str, ids()[::4])) + " "  # the interpreter goes token by token
del TEXTS["train_dataset"][36:]
"""

FRAMEWORKS = {
    "Trainer": """
        args = arguments(include_num_input_tokens_seen="all", max_grad_norm=0.5)
        train(hf.Trainer(llama(), args, **TEXTS))
    """,
    "SFT": """
        rows = datasets.Dataset.from_dict({"text": [text() for _ in range(66)]})
        lora = peft.LoraConfig(task_type="CAUSAL_LM")
        train(trl.SFTTrainer(llama(), arguments(trl.SFTConfig), None, rows, None, tokenizer,
            peft_config=lora))
    """,
    "DPO": """
        rows = datasets.Dataset.from_dict(
            {k: [text() for _ in range(66)] for k in ("prompt", "chosen", "rejected")})
        trainer = trl.DPOTrainer(llama(), llama(), arguments(trl.DPOConfig), train_dataset=rows,
            processing_class=tokenizer)
        # These are means over tokens, and the pieces of a cut micro-batch count by their rows.
        train(trainer, skipped=["entropy", "logits", "token_accuracy"])
    """,
    "Lightning": """
        import lightning
        class Model(lightning.LightningModule):
            def forward(self, x):
                return self.net(x) * (1 + self.current_epoch + self.global_step / 9)
            def training_step(self, batch):
                record(loss := F.cross_entropy(self(batch["x"]), batch["labels"]))
                return loss
            def configure_optimizers(self):
                return torch.optim.Adam(self.parameters(), 0.01)
        (model := Model()).net = nn.Linear(8, 4)
        trainer = lightning.Trainer(max_epochs=2, accumulate_grad_batches=2, gradient_clip_val=1,
            barebones=True, accelerator=CARD or "cpu", precision="16-mixed" if HALF else 32)
        trainer.fit(track(model),
            torch.utils.data.DataLoader(POINTS["train_dataset"], 6, shuffle=True))
    """,
    "Accelerate": """
        import accelerate
        accelerator = accelerate.Accelerator(cpu=not CARD, gradient_accumulation_steps=2,
            mixed_precision="fp16" if HALF else "no")
        loader = torch.utils.data.DataLoader(TEXTS["train_dataset"], 6, True,
            collate_fn=TEXTS["data_collator"])
        optimizer = torch.optim.SGD(track(model := llama()).parameters(), 0.1)
        model, optimizer, loader = accelerator.prepare(model, optimizer, loader)
        for batch in loader:
            with accelerator.accumulate(model):
                accelerator.backward(loss := model(**batch).loss)
                record(loss)
                optimizer.step()
                optimizer.zero_grad()
    """,
}


@pytest.mark.parametrize("name", FRAMEWORKS)
def test_two_hosts(share, name):
    result = share(FRAMEWORKS[name])
    result.is_pythons(part=0.3)
    assert "assigned whole" not in result.output


@pytest.mark.device
@pytest.mark.parametrize("name", FRAMEWORKS)
def test_two_gpus_and_a_cpu(gpu_share, frameworks, name):
    result = gpu_share(BASE, ON_GPU, FRAMEWORKS[name], parts=(1, 1, 1), visible={"carol": ""})
    result.is_pythons(says="carol's share has another device's precision")
    assert not result.figures["devices"]["bob"].startswith("CPU")
    assert min(result.part("bob"), result.part("carol")) > 0.15


@pytest.mark.device
@pytest.mark.parametrize("name", ["Trainer", "Lightning", "Accelerate"])
def test_two_gpus_in_float16(gpu_share, frameworks, name):
    result = gpu_share(BASE, ON_GPU, "HALF = True", FRAMEWORKS[name], local=True)
    assert result.part() > 0.25, result.output
    assert result.error < 0.01


@pytest.mark.device
def test_qlora_in_bfloat16_with_an_evaluation_on_two_gpus(gpu_share, frameworks):
    script = """
        llama(width=64).save_pretrained("base")
        config = hf.BitsAndBytesConfig(load_in_4bit=True, bnb_4bit_quant_type="nf4")
        torch.compiler.set_stance("force_eager")
        model = hf.LlamaForCausalLM.from_pretrained("base", quantization_config=config,
            device_map={"": 0})
        model = peft.get_peft_model(model, peft.LoraConfig(task_type="CAUSAL_LM"))
        # A micro-batch of one sample can't be split, which would change bfloat16's rounding.
        args = arguments(rows=1, batches=2, bf16=True, gradient_checkpointing=True,
            eval_strategy="steps", eval_steps=4, max_steps=4)
        # A batch that is the longest so far would stay on the first host.
        TEXTS["data_collator"].pad_to_multiple_of = 8
        train(hf.Trainer(model, args, eval_dataset=TEXTS["train_dataset"], **TEXTS))
    """
    gpu_share(BASE, ON_GPU, script).is_pythons(part=0.1)


DIVIDED = {
    "one micro-batch with a mean over rows": """
        train(hf.Trainer(Net(8, 4), arguments(rows=7, batches=1, optim="adafactor"), **POINTS))
    """,
    "a mean over one micro-batch's tokens, with reentrant checkpoints": """
        (model := llama(width=160)).gradient_checkpointing_enable({"use_reentrant": True})
        model.accepts_loss_kwargs = False
        train(hf.Trainer(model, arguments(optim="sgd", learning_rate=0.3), **TEXTS))
    """,
    "QLoRA": """
        llama(width=64).save_pretrained("base")
        config = hf.BitsAndBytesConfig(load_in_4bit=True, bnb_4bit_quant_type="nf4")
        torch.compiler.set_stance("force_eager")
        model = hf.LlamaForCausalLM.from_pretrained("base", quantization_config=config,
            device_map="cpu")
        model = peft.get_peft_model(model, peft.LoraConfig(task_type="CAUSAL_LM"))
        train(hf.Trainer(model, arguments(), **TEXTS))
    """,
    "its own loss, step, callback and logs": """
        class Mine(hf.Trainer):
            calls = 0
            def compute_loss(self, model, inputs, **_):
                labels = inputs.pop("labels")
                z = model(inputs["x"], labels)["logits"]
                loss = F.mse_loss(z, self.teacher(inputs["x"]).detach()) * (
                    1 + self.state.global_step)
                self.calls += 1
                self.log({"own": loss.item()})
                return loss
        class Anneal(hf.TrainerCallback):
            def on_step_begin(self, args, state, control, model, **_):
                model.gain = 1 + state.global_step / 9
        trainer = Mine(Net(8, 4), arguments(), callbacks=[Anneal], **POINTS)
        trainer.teacher = nn.Linear(8, 4)
        train(trainer)
        record(trainer.calls)
    """,
    "a contrastive loss in whole micro-batches": """
        class Pairs(nn.Linear):
            def forward(self, x):
                return {"loss": (super().forward(x) @ x.T).logsumexp(1).mean()}
        train(hf.Trainer(Pairs(8, 8), arguments(batches=2), **POINTS))
    """,
    "a joiner with less memory": """
        class Model(Net):
            def forward(self, x, labels):
                if HOST == "bob" and len(x) > 2:
                    raise RuntimeError("CUDA out of memory")
                return super().forward(x, labels)
        train(hf.Trainer(Model(8, 4), arguments(batches=2), **POINTS))
    """,
    "a loss across rows from a later step on": """
        class Mine(hf.Trainer):
            def compute_loss(self, model, inputs, **_):
                out = model(**inputs)
                is_late = self.state.global_step > 14
                return out["loss"] + out["logits"].std() if is_late else out["loss"]
        train(Mine(Net(8, 4), arguments(max_steps=20), **POINTS))
    """,
    "a second Trainer": """
        for fold in range(2):
            train(hf.Trainer(Net(8, 4), arguments(batches=2 + fold, seed=fold), **POINTS))
    """,
}


@pytest.mark.parametrize("name", DIVIDED)
@pytest.mark.survives("RuntimeError: CUDA out of memory")
def test_a_trainer_with(share, name):
    share(DIVIDED[name]).is_pythons()


@pytest.mark.parametrize("scaled", ["python first bob", "python first", "bob"])
def test_a_grad_scaler_on_some_hosts_and_an_overflow(share, scaled):
    result = share(f"""
        trainer = hf.Trainer(Net(8, 4), arguments(max_steps=24), **POINTS)
        trainer.model.gain = 90.0
        if HOST in {scaled!r}:
            scaler = torch.GradScaler("cpu", 2.0**110 if "first" in {scaled!r} else 2.0**127, 16,
                1 / 256, 3)
            trainer.accelerator.scaler = scaler
            trainer.accelerator.unscale_gradients = lambda: scaler.unscale_(
                trainer.optimizer.optimizer)
        train(trainer, skipped=["grad_norm"])
        assert HOST not in {scaled!r} or scaler.get_scale() < 2.0**127
    """)
    result.is_pythons(part=0.2)


UNDIVIDED = {
    "gradient_accumulation_steps of 2 or more": DIVIDED[
        "a contrastive loss in whole micro-batches"
    ].replace("batches=2", "batches=1"),
    "too small to divide": "train(hf.Trainer(Net(8, 4), arguments(rows=1, batches=1), **POINTS))",
    "depends on those before it": """
        class Mine(hf.Trainer):
            def training_step(self, model, *args):
                loss = super().training_step(model, *args)
                nn.utils.clip_grad_norm_(model.parameters(), 0.01)
                return loss
        train(Mine(Net(8, 4), arguments(), **POINTS))
    """,
    "each micro-batch changes total": """
        class Model(Net):
            def forward(self, x, labels):
                self.total += x.sum(0)
                return super().forward(x, labels)
        (model := Model(8, 4)).register_buffer("total", torch.zeros(8))
        train(hf.Trainer(model, arguments(), **POINTS))
        record(model.total)
    """,
    "fails the check": """
        class Model(Net):
            def forward(self, x, labels):
                output = super().forward(x, labels)
                output["logits"].register_hook(lambda slope: slope * (1 + 0.1 * (HOST == "bob")))
                return output
        train(hf.Trainer(Model(8, 4), arguments(bf16=True), **POINTS))
    """,
}


@pytest.mark.parametrize("reason", UNDIVIDED)
def test_a_step_that_cannot_be_dealt_stays_on_the_first_host(share, reason):
    result = share(UNDIVIDED[reason])
    result.is_pythons(part=0, says=reason)
    assert result.error == 0


def test_a_late_log_of_a_tensor_ends_the_sharing_and_spoils_no_step(share):
    share("""
        class Mine(hf.Trainer):
            def compute_loss(self, model, inputs, **_):
                loss = model(**inputs)["loss"]
                self.state.global_step == 6 and self.log({"own": loss.detach()})
                return loss
        train(Mine(Net(8, 4), arguments(), **POINTS))
    """).is_pythons(part=0.15, says="logs or collects a Tensor")


def test_a_joiner_in_bfloat16_takes_part(share):
    result = share("train(hf.Trainer(llama(), arguments(bf16=HOST == 'bob'), **TEXTS))")
    assert "bob's share has another device's precision" in result.output
    assert result.part() > 0.3
    assert result.error < 0.05


@pytest.mark.parametrize("max_norm", [0, 1], ids=["skipped", "clipped"])
def test_the_rounding_error_of_a_spike_enters_no_later_step(share, max_norm):
    script = f"""
        class Spiky(Net):
            def forward(self, x, labels, factor):
                return dict(loss=(factor * F.cross_entropy(F.linear(x, self.weight, self.bias),
                    labels, reduction="none")).mean())
        class Points(torch.utils.data.IterableDataset):
            def __iter__(self):
                for index in range(8 * 20):
                    factor = 1e4 if index // 8 == 14 else 1.0
                    yield dict(POINTS["train_dataset"][index % 66], factor=factor)
        class Skip(hf.TrainerCallback):
            def on_pre_optimizer_step(self, args, state, control, model, **_):
                if model.weight.grad.norm() > 100:
                    model.zero_grad()
        args = arguments(batches=2, max_steps=20, optim="sgd", lr_scheduler_type="constant",
            max_grad_norm={max_norm})
        train(hf.Trainer(Spiky(8, 4), args, callbacks=[Skip], train_dataset=Points()))
    """
    result = share(script, bits=4)
    assert result.part() > 0.3
    assert result.error < 0.05


def test_delayed_joiners_get_extrapolated_weights_but_never_those_from_before_a_reset(share):
    script = """
        class Slope(nn.Linear):
            def forward(self, x, labels):
                return {"loss": self.bias.sum() + 0 * self.weight.sum()}
        class Reset(hf.TrainerCallback):
            def on_step_begin(self, args, state, control, model, **_):
                model.bias.data += 100 * (state.global_step == 14)
        class Mine(hf.Trainer):
            def compute_loss(self, model, inputs, **_):
                self.log({"seen": model.bias.item()})
                return model(**inputs)["loss"]
        args = arguments(rows=1, batches=2, max_steps=18, optim="sgd", learning_rate=1.0,
            lr_scheduler_type="constant", max_grad_norm=0)
        (trainer := Mine(track(Slope(1, 1)), args, callbacks=[Reset], **POINTS)).train()
        record(*[entry["seen"] for entry in trainer.state.log_history if "seen" in entry])
    """
    result = share(script, bits=8, delay=True)
    assert "weights of the step before" in result.output
    seen = zip(result.shared["records"], result.python["records"], strict=True)
    pairs = torch.tensor([shared - plain for shared, plain in seen]).view(-1, 2)
    # Each step moves the weight by 1. The joiner expects 0.8 of that, but not after the reset.
    lags = pairs[:, 1] - pairs[:, 0]
    assert lags[12:].tolist() == pytest.approx([0.2, 0.2, 0, 1, 0.2, 0.2], abs=0.03)


@pytest.mark.parametrize(("bits", "taken"), [(None, 8), (2, 2)])
def test_on_a_slow_link_adapters_get_few_bits_and_stale_weights_only_on_request(share, bits, taken):
    script = """
        from thinwire.share._transport import peer as _peer
        _peer.Peer.rate = 0.01
        class Model(nn.ModuleDict):
            def forward(self, x, labels):
                return dict(loss=F.cross_entropy(self.lora_A(x), labels))
        model = Model(dict(lora_A=nn.Linear(8, 4)))
        train(hf.Trainer(model, arguments(max_steps=4), **POINTS))
    """
    output = share(script, bits=bits).output
    assert f"travel in {taken} bits" in output
    assert "weights of the step before" not in output


def test_checkpoints_resume_under_python_and_the_other_way_round(lab, tmp_path):
    script = "train(hf.Trainer(Net(8, 4), arguments(save_strategy='steps', save_steps=4), **POINTS)"
    whole = lab.run(tmp_path / "whole", BASE, f"{script})")
    files = [
        sorted(path.name for path in (whole.folder / host / "out").rglob("*"))
        for host in ("python", "first", "bob")
    ]
    assert (files[1], files[2]) == (files[0], [])
    other = "'../../whole/%s/out/checkpoint-4' % dict(python='first', first='python').get(HOST)"
    resumed = lab.run(tmp_path / "resumed", BASE, f"{script}, resume_from_checkpoint={other})")
    resumed.is_pythons()
    assert resumed.shared["weights"].allclose(whole.python["weights"], atol=1e-6)


def test_joiners_of_a_trainer_are_killed_frozen_and_cut_off(share):
    script = """
        RATES = dict(forward=0.08, backward=0.08, receiving=0.02, sending=0.04)
        from thinwire.share._checking import sketch as _check
        from thinwire.share._transport import buckets
        _check.WIDTH, buckets._BUCKET = 61, 64
        class Model(Net):
            def forward(self, x, labels):
                return {"loss": Tempt.apply(super().forward(x, labels)["loss"])}
        class Revive(hf.TrainerCallback):
            on_step_begin = lambda *_, **__: revive()
        train(hf.Trainer(Model(8, 4), arguments(max_steps=80, batches=4), callbacks=[Revive],
            **POINTS))
    """
    result = share(CHAOS, script, parts=(1, 1, 1), restart=True)
    assert (result.folder / "faults").read_text().count("\n") >= 15
    result.is_pythons(part=0.1)
