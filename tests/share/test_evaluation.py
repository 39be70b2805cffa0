"""A Trainer's evaluations are shared by whole batches, and give what the first host gives alone."""

import json

import pytest
from share_lab import Lab
from simulated_card import needs_card

from warm import programs

pytestmark = [pytest.mark.slow, pytest.mark.distributed]

CABLE = 117e6

IMPORTS = """
from transformers import LlamaForCausalLM, Seq2SeqTrainer, WhisperForConditionalGeneration
from trl import SFTTrainer
import thinwire.share._evaluation.trainers, thinwire.report.pages, thinwire.report.charts
"""

BASE = """
import json, signal, numpy as np, transformers as hf
from thinwire.share import _time
CARD = None
NEEDS_PYTHON = False
SLOWNESS = {}

class Net(nn.Module):
    def __init__(self, width=16, classes=4):
        super().__init__()
        self.layers = nn.Sequential(nn.Linear(8, width), nn.BatchNorm1d(width), nn.Dropout(0.1),
            nn.Linear(width, classes))
    def forward(self, x, labels):
        spend((0.2 * len(x) if self.training else 1.0) * SLOWNESS.get(HOST, 1))
        z = self.layers(x)
        if not self.training:
            z = self.evaluated(x, z)
        return {"loss": F.cross_entropy(z, labels), "logits": z}
    def evaluated(self, x, z):
        return z

def points(count):
    rows = torch.randn(count, 8, generator=torch.Generator().manual_seed(count))
    rows[:, 7] = torch.arange(count) / 1000
    return [{"x": x, "labels": x[:4].argmax()} for x in rows]

def has(x, sample):
    return bool(((1000 * x[:, 7]).round() == sample).any())

def digest(prediction):
    return {"digest": float((prediction.predictions.T * np.arange(len(prediction[1]))).sum())}

def arguments(kind=hf.TrainingArguments, **others):
    return kind("out", **dict(max_steps=4, per_device_train_batch_size=4, learning_rate=0.01,
        gradient_accumulation_steps=4, per_device_eval_batch_size=4, save_strategy="no",
        report_to="none", disable_tqdm=True, use_cpu=not CARD, bf16=False,
        dataloader_pin_memory=False) | others)

def build(model, kind=hf.Trainer, args={}, **more):
    '''The Trainer, and a twin with the same model. That one never trains, so it isn't shared.'''
    more = dict(train_dataset=points(64), eval_dataset=points(158), compute_metrics=digest) | more
    settings = dict(args)
    args_kind = settings.pop("kind", hf.TrainingArguments)
    twin, trainer = (kind(model, args=arguments(args_kind, **settings), **more) for _ in "12")
    for each in (twin, trainer):
        each.remove_callback(hf.PrinterCallback)
    track(nn.Linear(1, 1) if hasattr(model, "config") else model)  # it is saved
    if HOST == "python" and not NEEDS_PYTHON:
        trainer.train = lambda: None
    return trainer, twin

def plain(result):
    if isinstance(result, dict):
        skipped = ("time", "second", "epoch")
        return {k: v for k, v in result.items() if not any(word in k for word in skipped)}
    if isinstance(result, tuple | list):
        return list(map(plain, result))
    return result.tolist() if hasattr(result, "tolist") else result

def both(trainer, twin, method="evaluate", *args, seen=lambda: None, **kwargs):
    runs = []
    for each in (trainer, twin) if HOST != "python" or NEEDS_PYTHON else ():
        torch.manual_seed(1)
        began = _time.now()
        result = plain(getattr(each, method)(*args, **kwargs))
        runs.append([_time.now() - began, result, seen(), float(torch.rand(()))])
    record(json.dumps(runs))
"""


@pytest.fixture(scope="module")
def lab():
    with programs.with_frameworks():
        lab = Lab(IMPORTS)
    yield lab
    lab.close()


@pytest.fixture
def share(lab, tmp_path):
    def run(*texts, **settings):
        return lab.run(tmp_path, BASE, *texts, **dict(parts=None, rate=CABLE) | settings)

    return run


def speed_ups(result):
    """For each call of `both`. The results must be exactly those of the first host alone."""
    figures = []
    for (seconds, *shared), (alone, *own) in map(json.loads, result.shared["records"]):
        assert shared == own, result.output
        figures.append(alone / seconds)
    assert figures
    print("speed-ups:", figures)
    return figures


AFTER_TRAINING = """
trainer, twin = build(Net())
trainer.train()
both(trainer, twin, "predict", points(158))
"""


def test_forty_batches_are_shared_after_the_training_and_three_stay(share):
    result = share(
        AFTER_TRAINING,
        """
        both(trainer, twin, "evaluate", points(12))
        trainer.compute_metrics = twin.compute_metrics = None
        trainer.args.per_device_eval_batch_size = twin.args.per_device_eval_batch_size = 1
        with torch.inference_mode():
            both(trainer, twin, "evaluate", points(40))
        with torch.autocast("cpu", torch.bfloat16):
            both(trainer, twin, "evaluate", points(20))
        """,
    )
    short_last, three, single, in_autocast = speed_ups(result)
    assert short_last > 1.7
    assert three == pytest.approx(1)
    assert single > 1.85
    assert in_autocast > 1.5
    assert "unlike on one PC, bob's batches" not in result.output


def test_the_summary_counts_an_evaluation_although_the_training_is_not_shared(share):
    result = share("""
        NEEDS_PYTHON = True
        batch = dict(per_device_train_batch_size=2, gradient_accumulation_steps=1)
        trainer, twin = build(Net(), args=batch)
        trainer.train()
        both(trainer, twin)
    """)
    assert speed_ups(result)[0] > 1.7
    figures = result.figures
    assert result.part("bob") == 0
    assert sum(figures["evaluated"].values()) == 40
    assert figures["seconds_alone"] == pytest.approx(result.python["seconds"], rel=0.02)
    assert f"evaluated {figures['evaluated']['bob']} batches" in result.output
    assert "No other machine" not in result.output


DURING_TRAINING = """
class Compare(hf.TrainerCallback):
    def on_step_end(self, args, state, control, **_):
        if state.global_step % 5 == 0:
            both(trainer, twin)
trainer, twin = build(Net(), args=dict(max_steps=16))
trainer.add_callback(Compare())
trainer.train()
"""


def test_joiners_evaluate_with_exact_weights_while_they_train_with_rounded_and_stale_ones(share):
    result = share(DURING_TRAINING, bits=2, delay=True, parts=(1, 1))
    assert "travel in 2 bits" in result.output
    assert "the weights of the step before" in result.output
    assert min(speed_ups(result)) > 1.7
    assert result.part("bob") > 0.25
    assert "rounded differently" not in result.output


def test_a_local_joiner_evaluates_through_shared_memory(share):
    script = AFTER_TRAINING.replace("Net()", "Net(width=500, classes=5000)").replace("158", "46")
    result = share(script.replace("build(", "build(args=dict(max_steps=1), model="), local=True)
    assert speed_ups(result)[0] > 1.2


def test_the_training_goes_on_as_under_python_after_its_own_evaluations(share):
    result = share("""
        NEEDS_PYTHON = True
        model = Net()
        del model.layers[1:3]
        trainer, _ = build(model, args=dict(max_steps=12, eval_strategy="steps", eval_steps=4,
            eval_on_start=True, batch_eval_metrics=True), compute_metrics=(
            lambda p, compute_result: record(len(p.label_ids), compute_result) or {"n": 1}),
            eval_dataset=points(160))  # whose last batch is read ahead, and must be the only last
        trainer.train()
        record(*(entry.get("eval_loss", 0) for entry in trainer.state.log_history))
    """)
    result.is_pythons(part=0.1)
    assert result.figures["evaluated"]["bob"] > 3 * 15


def test_unequal_joiners_all_add_their_speed(share):
    slowness = {"bob": 0.33, "carol": 4, "dave": 200}
    script = AFTER_TRAINING.replace("158", "398")
    result = share(f"SLOWNESS = {slowness}", script, hosts=4)
    assert speed_ups(result)[0] > 3.3
    assert result.figures["evaluated"].keys() == {"first", "bob", "carol"}


@pytest.mark.survives("OutOfMemoryError")
def test_the_first_host_computes_the_batches_of_a_joiner_in_trouble(share):
    script = """
        def evaluated(self, x, z):
            trouble = getattr(self, "trouble", "") if HOST == "bob" else ""
            if trouble == "differs":
                return 1.001 * z
            if trouble == "stalls" and x[0, 7] > 0.08:
                spend(100)
            if trouble == "is small" and x[0, 7] > 0.08:
                raise torch.OutOfMemoryError
            if trouble == "dies" and x[0, 7] > 0.08:
                os.kill(os.getpid(), signal.SIGKILL)
            return z
        Net.evaluated = evaluated
        trainer, twin = build(model := Net())
        trainer.train()
        for model.trouble in ("differs", "stalls", "is small", "dies"):
            spend(1000)
            both(trainer, twin, "predict", points(158))
    """
    result = share(script, bits=2, delay=True)
    differs, *others = speed_ups(result)
    assert differs == pytest.approx(1)
    assert min(others) > 1.1
    assert "bob leaves its batches of an evaluation to the others: it fails the" in result.output
    assert "a batch doesn't fit its memory" in result.output
    assert "bob has left" in result.output


EFFECTS = {
    "z += torch.rand(())": "its step draws random numbers",
    "z += torch.rand(()) if has(x, 101) or has(x, 105) else 0": "its step draws random numbers",
    "SEEN.append(len(x))": "its step changes SEEN",
    "self.count += has(x, 101) or has(x, 105)": "its step changes trainer.count",
    "model.scale *= 1 + has(x, 101)": "its step changes scale",
    "model.layers[0].bias.detach().add_(has(x, 101))": "its step changes a trained weight",
    "LOG.write(f'{len(x)} ')": "its step changes LOG",
    "with open('log', 'a') as file: file.write(f'{len(x)} ')": "its step writes to a file",
    "QUEUE.enter(len(x), 0, print)": "its step changes QUEUE",
}


def test_steps_with_effects_stay_on_the_first_host(share):
    branches = "".join(
        f"""
                if ignore_keys == ["{number}"]:
                    {effect}"""
        for number, effect in enumerate(EFFECTS)
    )
    script = f"""
        import sched
        SEEN, LOG, QUEUE = [], open("log", "a"), sched.scheduler()
        Net.evaluated = lambda self, x, z: z * self.scale
        class Collecting(hf.Trainer):
            def prediction_step(self, model, inputs, *args, ignore_keys):
                loss, z, labels = super().prediction_step(model, inputs, *args)
                x = inputs["x"]{branches}
                return loss, z, labels
        def seen():
            LOG.flush()
            values = [list(SEEN), open("log").read(), len(QUEUE.queue), trainer.count + twin.count]
            SEEN.clear(), open("log", "w").close(), QUEUE._queue.clear()
            trainer.count = twin.count = 0
            model.scale = 1.0
            model.layers[0].bias.data.zero_()
            return values
        trainer, twin = build(model := Net(), Collecting)
        trainer.count = twin.count = 0
        trainer.train()
        seen()
        for number in range({len(EFFECTS)}):
            spend(100)
            both(trainer, twin, ignore_keys=[str(number)], seen=seen)
        hook = model.layers.register_forward_hook(lambda _, x, z: SEEN.append(len(z)))
        both(trainer, twin, ignore_keys=["hook"], seen=seen)
    """
    result = share(script)
    assert min(speed_ups(result)) > 0.98
    for reason in [*EFFECTS.values(), "the script's hook on layers"]:
        assert f"Net is evaluated on first alone: {reason}" in result.output


def test_whole_logits_stay_and_reduced_ones_travel(share):
    script = """
        Net.evaluated = lambda self, x, z: z.repeat(1, 5000)
        def reduce(z, _):
            return z if model.keeps_logits else 2 * z[:, :3]
        trainer, twin = build(model := Net(), preprocess_logits_for_metrics=reduce)
        trainer.train()
        for model.keeps_logits in (True, False):
            both(trainer, twin, "evaluate", points(78))
    """
    result = share(script, rate=1e5)
    whole, reduced = speed_ups(result)
    assert whole == pytest.approx(1)
    assert "alone: sending a batch's output takes" in result.output
    assert reduced > 1.5


def test_weights_are_sent_only_for_an_evaluation_that_is_long_enough(share):
    result = share(
        """
        trainer, twin = build(Net(width=2000))
        trainer.train()
        spend(1000)
        both(trainer, twin, "evaluate", points(80))
        both(trainer, twin, "evaluate", points(800))
        """,
        rate=5e3,
    )
    short, long = speed_ups(result)
    assert short == pytest.approx(1)
    assert "alone: sending the exact weights takes" in result.output
    assert long > 1.4


def test_a_stream_without_a_length_its_error_and_a_callbacks_steps_keep_their_order(share):
    result = share("""
        class Stream(torch.utils.data.IterableDataset):
            def __init__(self, fails):
                self.fails = fails
            def __iter__(self):
                yield from points(158)
                assert not self.fails
        class Count(hf.TrainerCallback):
            def on_prediction_step(self, *_, **__):
                self.count = getattr(self, "count", 0) + 1
        trainer, twin = build(Net())
        trainer.train()
        both(trainer, twin, "predict", Stream(False))
        def fail(each):
            each.add_callback(counter := Count())
            try:
                each.predict(Stream(True))
            except AssertionError:
                return counter.count
        hf.Trainer.fail = fail
        both(trainer, twin, "fail")
        class Peek(hf.TrainerCallback):
            def on_prediction_step(self, *_, **__):
                batch = trainer.data_collator(points(3))
                peeked.append(float(self.trainer.prediction_step(trainer.model, batch, True)[0]))
        def peek(each):
            each.add_callback(callback := Peek())
            callback.trainer = each
            peeked.clear()
            return each.evaluate(points(46)), list(peeked)
        hf.Trainer.peek, peeked = peek, []
        both(trainer, twin, "peek")
    """)
    unsized, failing, peeking = speed_ups(result)
    assert min(unsized, failing) > 1.7
    assert peeking > 1.1


LLAMA = """
import trl, peft, datasets, tokenizers
model = hf.LlamaForCausalLM(hf.LlamaConfig(vocab_size=32, hidden_size=16, intermediate_size=16,
    pad_token_id=0, num_hidden_layers=1, num_attention_heads=2, initializer_range=0.2))
plain_norm = type(model.model.norm).forward
type(model.model.norm).forward = lambda self, x: spend(0.3) or plain_norm(self, x)
words = tokenizers.Tokenizer(tokenizers.models.WordLevel({str(i): i for i in range(32)}, "3"))
words.pre_tokenizer = tokenizers.pre_tokenizers.Whitespace()
tokenizer = hf.PreTrainedTokenizerFast(tokenizer_object=words, pad_token="0", eos_token="2")
ids = lambda: torch.randint(4, 10, (int(torch.randint(3, 9, ())),)).tolist()
"""


def test_the_metrics_of_trl_cover_all_batches(share):
    script = """
        rows = datasets.Dataset.from_dict({"text": [" ".join(map(str, ids())) for _ in range(78)]})
        model = peft.get_peft_model(model, peft.LoraConfig(task_type="CAUSAL_LM"))
        trainer, twin = build(model, trl.SFTTrainer, dict(kind=trl.SFTConfig, eval_steps=2,
            eval_strategy="steps"), train_dataset=rows, eval_dataset=rows, compute_metrics=None,
            processing_class=tokenizer)
        trainer.train()
        twin._total_train_tokens = trainer._total_train_tokens
        both(trainer, twin)
    """
    result = share(LLAMA, script)
    assert speed_ups(result)[0] > 1.5
    assert "eval_mean_token_accuracy" in result.shared["records"][0]
    assert result.figures["evaluated"]["bob"] > 2 * 7


def test_generation_follows_its_arguments_and_stays_if_it_samples(share):
    script = """
        rows = [{"input_ids": (x := (3 * ids())[:6]), "labels": x} for _ in range(62)]
        settings = dict(kind=hf.Seq2SeqTrainingArguments, predict_with_generate=True)
        trainer, twin = build(model, hf.Seq2SeqTrainer, settings, train_dataset=rows,
            compute_metrics=None)
        trainer.train()
        both(trainer, twin, "predict", rows, max_length=9)
        both(trainer, twin, "predict", rows, max_length=8, num_beams=2)
        both(trainer, twin, "predict", rows, max_length=8, do_sample=True)
    """
    greedy, beams, sampled = speed_ups(share(LLAMA, script))
    assert min(greedy, beams) > 1.4
    assert sampled == pytest.approx(1)


def test_both_hosts_transcribe_with_whisper(share, hub):
    from huggingface_hub import snapshot_download

    try:
        files = ["config.json", "generation_config.json", "model.safetensors"]
        folder = snapshot_download("openai/whisper-tiny", allow_patterns=files)
    except OSError:
        pytest.skip("no model hub answers")
    result = share(f"""
        model = hf.WhisperForConditionalGeneration.from_pretrained({folder!r})
        # Two seconds of sound instead of thirty.
        encoder = model.model.encoder
        model.config.max_source_positions = 100
        encoder.embed_positions = nn.Embedding.from_pretrained(encoder.embed_positions.weight[:100])
        model.requires_grad_(False).model.decoder.layer_norm.requires_grad_(True)
        plain_encoder = type(encoder).forward
        type(encoder).forward = lambda *args, **more: spend(0.5) or plain_encoder(*args, **more)
        rows = [dict(input_features=x * i / 8, labels=torch.arange(3) + i)
            for i, x in enumerate(torch.randn(8, 80, 200))]
        settings = dict(kind=hf.Seq2SeqTrainingArguments, predict_with_generate=True, max_steps=1,
            per_device_train_batch_size=1, gradient_accumulation_steps=1,
            per_device_eval_batch_size=1)
        trainer, twin = build(model, hf.Seq2SeqTrainer, settings, train_dataset=rows,
            compute_metrics=None)
        trainer.train()
        both(trainer, twin, "predict", rows, max_new_tokens=3, language="de", task="transcribe")
    """)
    assert speed_ups(result)[0] > 1.2
    assert result.figures["evaluated"]["bob"] >= 2


@needs_card
def test_outputs_come_back_onto_the_gpu(share):
    script = """
        from simulated_card import simulate_card
        CARD = simulate_card().device
    """
    result = share(script, AFTER_TRAINING.replace("158", "62"))
    assert speed_ups(result)[0] > 1.5
