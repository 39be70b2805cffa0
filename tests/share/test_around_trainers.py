"""Whatever a script does around a Trainer, it gets the state, metrics and predictions of python."""

import random

import pytest
from share_lab import Lab

from warm import programs

pytestmark = [pytest.mark.slow, pytest.mark.distributed]

IMPORTS = """
import schedulefree
from transformers import LlamaForCausalLM, Seq2SeqTrainer
from trl import DPOTrainer
import thinwire.share._evaluation.trainers, thinwire.report.pages, thinwire.report.charts
"""

BASE = """
import functools, schedulefree, transformers as hf

class Net(nn.Module):
    def __init__(self, norm=None):
        super().__init__()
        self.body, self.head = nn.Linear(8, 8, bias=False), nn.Linear(8, 2)
        self.norm = norm or nn.Identity()
        self.gain, self.limits, self.squash = 1.0, [[-99.0, 99.0]], lambda x: x
    def forward(self, x, labels):
        hidden = self.norm(self.body(self.squash(self.scaled(x)).clamp(*self.limits[0])))
        z = self.head(hidden.tanh())
        return {"loss": F.cross_entropy(z, labels), "logits": z}
    def scaled(self, x):
        return self.gain * x

ROWS = [{"x": x, "labels": x[:2].argmax()} for x in torch.randn(192, 8).clamp(-2, 2)]
# The first batch has no large value and no class 1, so a check of that batch shows no change.
TESTS = [dict(x=row["x"] * (1 + 4 * (i > 3)), labels=i > 3 and i % 2 or 0)
    for i, row in enumerate(ROWS[:40])]

def shifted(shift, z, labels):
    return z + shift * labels[:, None]

def arguments(kind=hf.TrainingArguments, **others):
    return kind("out", **dict(max_steps=10, per_device_train_batch_size=8, learning_rate=0.02,
        gradient_accumulation_steps=4, per_device_eval_batch_size=4, adam_epsilon=1e-3,
        save_strategy="no", report_to="none", disable_tqdm=True, use_cpu=True, bf16=False,
        logging_steps=2) | others)

def build(model, kind=hf.Trainer, optimizer=None, **settings):
    trainer = kind(track(model), arguments(**settings), train_dataset=ROWS, eval_dataset=TESTS,
        optimizers=(optimizer, None), preprocess_logits_for_metrics=functools.partial(shifted, 0),
        compute_metrics=lambda p: {"mean": float(p.predictions.mean())})
    trainer.remove_callback(hf.PrinterCallback)
    return trainer

def on(event, action):
    def method(self, args, state, *_, **__):
        action(state.global_step)
    trainer.add_callback(type("Callback", (hf.TrainerCallback,), {event: method}))

def record_metrics(metrics):
    for key, value in sorted(metrics.items()):
        if "time" not in key and "second" not in key:
            record(value)

def train(trainer):
    trainer.train()
    record(*trainer.model.state_dict().values())
    for entry in trainer.state.log_history:
        record_metrics(entry)

def predict(trainer, rows=TESTS, **options):
    evaluated = ENGINE.pool.journal.evaluated if ENGINE else {}
    before = evaluated.get("bob", 0)
    output = trainer.predict(rows, **options)
    record(torch.tensor(output.predictions))
    record_metrics(output.metrics)
    print("predicted together" if evaluated.get("bob", 0) > before else "predicted alone")
    return output.predictions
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
        result = lab.run(tmp_path, BASE, *texts, **settings)
        assert result.shared["records"] == pytest.approx(result.python["records"], 1e-5, 1e-5)
        assert "fails the check" not in result.output
        return result

    return run


def predictions(result):
    return [x.split()[1] for x in result.output.splitlines() if x.startswith("predicted ")]


NORMS = ["None", "nn.BatchNorm1d(8, momentum=0.3)", "nn.BatchNorm1d(8, momentum=None)"]

OPTIMIZERS = [
    "optim='adamw_torch'",
    "optim='schedule_free_adamw'",
    "optim='schedule_free_sgd'",
    "optimizer=schedulefree.RAdamScheduleFree(net.parameters(), 0.1, eps=1e-3, "
    "silent_sgd_phase=False)",
]

EVALUATIONS = [
    "",
    "eval_strategy='steps', eval_steps=4",
    "eval_strategy='epoch', eval_on_start=True",
    "eval_strategy='steps', eval_steps=4, save_strategy='steps', save_steps=4, "
    "load_best_model_at_end=True",
]

CALLBACKS = [
    "on('on_evaluate', lambda step: net.train())",
    "on('on_step_begin', lambda step: setattr(net, 'gain', 1 - step / 50))",
    "on('on_step_begin', lambda step: net.norm.eval())",
    "on('on_step_end', lambda step: net.head.weight.data.mul_(0.99))",
    "on('on_step_end', lambda step: step % 3 or trainer.optimizer.eval())",
    "on('on_step_end', lambda step: step == 5 and net.head.bias.requires_grad_(False))",
    "on('on_step_end', lambda step: step == 6 and setattr(net, 'limits', [[-1.9, 99.0]]))",
    "on('on_step_end', lambda step: setattr(trainer, 'compute_metrics', lambda p: {}))",
]

CHANGES = {
    "net.gain = 0.5": None,
    "net.limits = [[-3.0, 3.0]]": None,
    "trainer.compute_metrics = lambda p: {'max': float(p.predictions.max())}": None,
    "net.load_state_dict({k: v + 1 for k, v in net.state_dict().items()})": None,
    "trainer.preprocess_logits_for_metrics = functools.partial(shifted, 1)": (
        "has changed trainer.preprocess_logits_for_metrics,"
    ),
    "net.squash = lambda x: x.clamp(-3, 3)": "has changed squash,",
    "Net.scaled = lambda self, x: (self.gain * x).clamp(-3, 3)": "has changed Net.scaled,",
    "net.body.register_forward_pre_hook(lambda _, x: x[0].clamp(-3, 3))": "the hooks of body",
    "net.requires_grad_(False)": "all its weights are frozen",
}
"""What a script does before it predicts, and why the prediction then stays on the first host."""


@pytest.mark.parametrize("seed", range(len(CHANGES)))
def test_a_drawn_script(share, seed):
    chance = random.Random(seed)
    change, reason = list(CHANGES.items())[seed % len(CHANGES)]
    lines = [
        f"net = Net({chance.choice(NORMS)})",
        f"trainer = build(net, {chance.choice(OPTIMIZERS)}, {chance.choice(EVALUATIONS)})",
        *chance.sample(CALLBACKS, 2),
        "train(trainer)",
        *["predict(trainer)"] * chance.randrange(2),
        change,
        "predict(trainer)",
    ]
    print(*lines, sep="\n")
    result = share(*lines, parts=chance.choice([(1, 1), (1, 3), (2, 1, 1)]))
    result.is_pythons(part=0.15, says=reason or "")
    assert predictions(result)[-1] == ("alone" if reason else "together")
    assert "trains on first alone" not in result.output
    assert "unlike on one PC" not in result.output


OWN_STEP = """
class Own(hf.Trainer):
    def training_step(self, model, *args):
        {line}
        return super().training_step(model, *args)
"""


@pytest.mark.parametrize(("kind", "parts"), [("hf.Trainer", (1, 100)), ("Own", (1, 1))])
def test_a_schedule_free_optimizer_keeps_its_joiner_and_batch_norm_its_statistics(
    share, kind, parts
):
    script = f"""
        net = Net(nn.Sequential(twice := nn.BatchNorm1d(8, affine=False), nn.Tanh(), twice,
            nn.BatchNorm1d(8, track_running_stats=False)))
        trainer = build(net, {kind}, optim="schedule_free_adamw", max_steps=16,
            eval_strategy="steps", eval_steps=5)
        on("on_evaluate", lambda step: step == 5 and net.train())
        on("on_step_end", lambda step: step == 12 and trainer.optimizer.eval())
        train(trainer)
    """
    result = share(OWN_STEP.format(line="self.optimizer.train()"), script, parts=parts)
    result.is_pythons(part=0.2)
    assert "alone:" not in result.output


@pytest.mark.parametrize(
    ("accumulation", "part", "says"),
    [(3, 0.2, "micro-batches are assigned whole"), (1, 0, "trains on first alone")],
)
def test_a_micro_batch_with_batch_norm_is_not_split(share, accumulation, part, says):
    script = f"""
        train(build(Net(nn.BatchNorm1d(8)), per_device_train_batch_size=32,
            gradient_accumulation_steps={accumulation}))
    """
    share(script).is_pythons(part, f"{says}: its batch norm must see each batch whole")


def test_with_local_norm_it_is_split(lab, tmp_path):
    script = """
        train(build(Net(nn.BatchNorm1d(8)), per_device_train_batch_size=32,
            gradient_accumulation_steps=1))
    """
    result = lab.run(tmp_path, BASE, script, local_norm=True)
    assert "batch norm sees each machine's samples" in result.output
    assert result.part() > 0.2


@pytest.mark.parametrize(
    ("line", "part", "says"),
    [
        ("self.lr_scheduler.step()", 0, "its step uses trainer.lr_scheduler"),
        ("self.state.global_step == 4 and self.optimizer.eval()", 0.25, ""),
        ("self.state.global_step == 4 and self.lr_scheduler.step()", 0.25, ""),
    ],
)
def test_a_step_that_uses_its_optimizer_or_scheduler_runs_on_the_first_host(
    share, line, part, says
):
    script = "train(build(Net(), Own, optim='schedule_free_adamw'))"
    share(OWN_STEP.format(line=line), script).is_pythons(part, says)


def test_a_replaced_function_ends_the_sharing_although_the_checked_batch_agrees(share):
    share("""
        trainer = build(net := Net())
        def limited(x):
            return x.clamp(-1, 1) if net.step > 8 else x
        on("on_step_begin", lambda step: setattr(net, "step", step))
        on("on_step_end", lambda step: step == 7 and setattr(net, "squash", limited))
        train(trainer)
    """).is_pythons(0.15, "trains on first alone: the script has changed squash,")


def test_kept_folds_predict_in_turn_and_later_stages_get_their_true_reasons(share):
    script = """
        from torch.nn.utils import prune
        folds = []
        for limit in (3.0, 4.0):
            folds.append(build(net := Net(), max_steps=3))
            net.limits = [[-limit, limit]]
            train(folds[-1])
        for fold in 2 * folds:
            predict(fold)
        train(build(net, Own, max_steps=2))
        prune.l1_unstructured(net.body, "weight", 0.5)
        train(build(net, max_steps=2))
    """
    result = share(OWN_STEP.format(line=""), script)
    assert predictions(result) == ["together"] * 4
    assert "it is trained by Own, and a joiner has only the script's first" in result.output
    assert "its layers have changed" in result.output
    assert result.output.count("One script for each stage") == 2


LLAMA = """
def llama():
    return hf.LlamaForCausalLM(hf.LlamaConfig(vocab_size=32, hidden_size=16, intermediate_size=16,
        pad_token_id=0, num_hidden_layers=1, num_attention_heads=2, initializer_range=0.2))
"""


def test_banned_words_travel_and_a_wrapped_generate_stays_until_it_is_unwrapped(share):
    script = """
        rows = [dict(input_ids=x, labels=x) for x in torch.randint(4, 32, (32, 3))]
        args = arguments(hf.Seq2SeqTrainingArguments, max_steps=1, predict_with_generate=True,
            generation_max_length=4)
        train(trainer := hf.Seq2SeqTrainer(track(model := llama()), args, train_dataset=rows))
        words = predict(trainer, rows)[:, 3].tolist()
        banned = [[word] for word in sorted({*words} - {*words[:4]})]
        assert banned
        model.generate = functools.partial(model.generate, bad_words_ids=banned)
        predict(trainer, rows)
        del model.generate
        model.generation_config.bad_words_ids = banned
        predict(trainer, rows)
    """
    result = share(LLAMA, script)
    assert predictions(result) == ["together", "alone", "together"]
    assert "evaluated on first alone: the script has changed generate," in result.output


def test_the_evaluation_of_dpo_is_shared_with_gradient_checkpointing(share):
    script = """
        import datasets, tokenizers, trl
        vocabulary = {str(i): i for i in range(32)}
        words = tokenizers.Tokenizer(tokenizers.models.WordLevel(vocabulary, "3"))
        words.pre_tokenizer = tokenizers.pre_tokenizers.Whitespace()
        tokenizer = hf.PreTrainedTokenizerFast(tokenizer_object=words, pad_token="0", eos_token="2")
        rows = datasets.Dataset.from_list(
            [dict(prompt=f"{n} 5", chosen=f" {n} 6", rejected=" 7") for n in range(32)])
        args = arguments(trl.DPOConfig, max_steps=1, eval_strategy="steps", eval_steps=1)
        assert args.gradient_checkpointing
        train(trl.DPOTrainer(track(llama()), llama(), args, train_dataset=rows, eval_dataset=rows,
            processing_class=tokenizer))
    """
    assert share(LLAMA, script).figures["evaluated"]["bob"] >= 2
