"""An error on either host costs the training nothing, and the log alone tells where it was."""

import re
from pathlib import Path

import pytest
from share_lab import Lab

from thinwire._base import log
from warm import programs

pytestmark = [pytest.mark.slow, pytest.mark.distributed, pytest.mark.survives("KeyError: 'planted")]

BASE = """
import pkgutil, transformers as hf

def plant(host, place, name, call):
    owner = pkgutil.resolve_name(f"thinwire.share.{place}")
    plain = getattr(owner, name)
    calls = []
    def failing(*args, **kwargs):
        calls.append(1)
        if HOST == host and len(calls) == call:
            raise KeyError(f"planted in {name}")
        return plain(*args, **kwargs)
    setattr(owner, name, failing)

class Net(nn.Linear):
    pace = 0.1
    def forward(self, x, labels):
        spend(self.pace * len(x))
        logits = super().forward(x)
        return {"loss": F.cross_entropy(logits, labels), "logits": logits}

net = track(Net(8, 4))

def loop(calls, rows):
    optimizer = torch.optim.SGD(net.parameters(), 0.05)
    for batches in torch.randn(30, calls, rows, 8):
        for x in batches:
            net(x, x[:, :4].argmax(1))["loss"].backward()
        optimizer.step()
        optimizer.zero_grad()

points = [dict(x=x, labels=x[:4].argmax()) for x in torch.randn(240, 8)]

def trainer(steps):
    args = hf.TrainingArguments("out", max_steps=steps, gradient_accumulation_steps=2, optim="sgd",
        use_cpu=True, save_strategy="no", report_to="none", disable_tqdm=True, learning_rate=0.05)
    trainer = hf.Trainer(net, args, train_dataset=points)
    trainer.train()
    return trainer
"""

IN_TRAINING = [
    ("bob", "_joiner.check:CheckTask", "run", 1),
    ("bob", "_joiner.worker:Worker", "state_after_pass", 3),
    ("bob", "_transport.stream:GradientStream", "encode", 6),
    ("first", "_pool.workload:Workload", "send", 9),
    ("first", "_pool.replicas:Replicas", "send", 14),
    ("first", "_pool.planning:Planning", "hosts_for", 20),  # which ends this way's sharing
]
IN_EVALUATION = [
    ("bob", "_evaluation.task:EvaluationTask", "run", 1),
    ("first", "_evaluation.joiners:Joiners", "prepare", 3),
]
PREDICTING = "t = trainer(4)\nfor _ in 'abc': record(*t.predict(points).predictions[:, 0].tolist())"
CASES = {
    "split batch": ("loop(calls=1, rows=8)", IN_TRAINING),
    "alternating batches": ("loop(calls=4, rows=1)", IN_TRAINING),
    "Trainer": ("trainer(30)", IN_TRAINING),
    "evaluation": (PREDICTING, IN_EVALUATION),
}


@pytest.fixture(scope="module")
def lab():
    with programs.with_frameworks():
        lab = Lab("from transformers import Trainer")
    yield lab
    lab.close()


@pytest.mark.parametrize("case", CASES)
def test_the_log_names_each_errors_line_and_the_training_is_pythons(lab, tmp_path, case):
    script, errors = CASES[case]
    result = lab.run(tmp_path, BASE, *(f"plant{error}" for error in errors), script, rate=1e9)
    result.is_pythons(part=0.1)
    line = BASE[: BASE.index("raise KeyError")].count("\n") + 1
    records = [record.text for record in log.follow()]
    for host, _, name, _ in errors:
        end = f"train.py\", line {line}, in failing\nKeyError: 'planted in {name}'"
        assert any(text.startswith(f"[{host}]") and text.endswith(end) for text in records), name


def test_the_log_has_the_devices_and_each_decision_with_its_figures(lab, tmp_path):
    slower = "Net.pace = property(lambda _: 0.15 if HOST == 'bob' else 0.1)"
    lab.run(tmp_path, BASE, slower, "loop(calls=1, rows=10)", rate=1e9, parts=None)
    text = Path(log.path()).read_text("utf-8")
    print(text)
    assert re.findall(r"\[(\w+)\] device: CPU, 1 thread; torch 2", text) == ["first", "bob"]
    assert "a plan for Net takes 0.6 s, against 1 s alone" in text
    assert re.search(r"shared \(joiners: 1; last step alone: 1 s; shared: 600 ms", text)
    assert text.count("] step ") < 20
    assert "Traceback" not in text
