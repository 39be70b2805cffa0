"""A script's model is safe from a worker with other settings, and from a glitch."""

from __future__ import annotations

import pytest
import torch

pytestmark = [pytest.mark.slow, pytest.mark.distributed]

SCRIPT = """
import os, sys, torch, thinwire as tw
from torch.nn.utils import clip_grad_norm_
from torch.utils.data import DataLoader, TensorDataset

own = lambda name, default: type(default)(os.environ.get(name, default))
torch.manual_seed(0)
x = torch.randn(320, 8)
y = x.sum(1, keepdim=True) * own("RIGHT", 1.0)
model = torch.nn.Linear(8, 1)
kind = getattr(torch.optim, own("KIND", "SGD"))
optimizer = kind(model.parameters(), lr=own("RATE", 0.05), weight_decay=own("DECAY", 0.0))
loader, step = DataLoader(TensorDataset(x, y), batch_size=16, shuffle=True), 0
tw.distribute(model, optimizer, method="localsgd", every=5, pace="equal")
scheduler = torch.optim.lr_scheduler.StepLR(optimizer, 5, own("GAMMA", 0.5))
for epoch in range(15):
    for a, b in loader:
        optimizer.zero_grad()
        with torch.autocast("cpu", enabled=bool(own("MIXED", 0))):
            torch.nn.functional.mse_loss(model(a), b).backward()
        if own("CLIP", 0):
            clip_grad_norm_(model.parameters(), own("CLIP", 0))
        if (step := step + 1) == own("GLITCH", 0):
            model.weight.grad.fill_(1e25)
        if step == own("DIE", 0):
            os._exit(9)
        optimizer.step()
    scheduler.step()
tw.finish()
"""


@pytest.fixture
def start(lab, monkeypatch):
    monkeypatch.chdir(lab.folder)
    (lab.folder / "train.py").write_text(SCRIPT)

    def process(verb, *words, **variables):
        where = f"--listen {lab.address} --out run --page off --timeout 120"
        given = where.split() if verb == "serve" else [str(lab.address)]
        variables["THINWIRE_TOKEN"] = lab.keys.token
        return lab.process("thinwire", verb, *given, *words, "train.py", **variables)

    return process


def codes(*processes):
    return [each.wait(120) for each in processes]


def weights():
    return torch.load("run/model.pt")["weight"][0].tolist()


def test_the_run_keeps_its_settings_over_a_restart_and_names_each_difference(lab, start):
    server = start("serve")
    assert codes(start("join", RATE="0.9"), start("join", DIE="20")) == [2, 9], "".join(lab.lines)
    lab.wait_for_line("optimizer lr: 0.05 against 0.9", 2)  # on the worker and on the server
    server.terminate()
    assert codes(server) + codes(start("serve", DECAY="0.1")) == [130, 2], "".join(lab.lines)
    lab.wait_for_line("holds a run with optimizer weight_decay 0, not 0.1")
    server = start("serve")
    for words, variables in {
        "clipping: none against norm to 1": {"CLIP": "1"},
        "schedule StepLR.gamma: 0.5 against 0.1": {"GAMMA": "0.1"},
        "data samples": {"RIGHT": "-1"},
    }.items():
        assert codes(start("join", **variables)) == [2], "".join(lab.lines)
        lab.wait_for_line(words, 2)
    (lab.folder / "train.py").write_text(f"{SCRIPT}print()")
    assert codes(start("join", MIXED="1"), server) == [0, 0], "".join(lab.lines)
    lab.wait_for_line("autocast: off against bfloat16", 2)
    lab.wait_for_line("the script's text: ", 2)
    assert weights() == pytest.approx([1] * 8, abs=0.01)


@pytest.mark.parametrize(("kind", "method"), [("Adam", "localsgd"), ("SGD", "asgd")])
def test_a_glitch_in_the_first_real_step_costs_only_that_step(lab, start, kind, method):
    server = start("serve", "--method", method, KIND=kind)
    assert codes(start("join", KIND=kind, GLITCH="4"), server) == [0, 0], "".join(lab.lines)
    lab.wait_for_line("its gradient has size 2.83e+25", 2)
    assert weights() == pytest.approx([1] * 8, abs=0.01)


def test_honest_large_updates_are_all_taken(lab, start):
    server = start("serve", RIGHT="1e6")
    assert codes(start("join", RIGHT="1e6"), server) == [0, 0], "".join(lab.lines)
    assert not any("dropped" in line for line in lab.lines)
    assert weights() == pytest.approx([1e6] * 8, rel=1e-4)


def test_a_diverging_run_fails_and_resumes_with_a_smaller_rate(lab, start):
    server = start("serve", "--save-every", "600", RATE="0.9")
    assert codes(start("join", RATE="0.9", GAMMA="1"), server) == [1, 1], "".join(lab.lines)
    assert not (lab.folder / "run/model.pt").exists()
    assert torch.load("run/state.pt")["center"]["params"].abs().max() < 100
    assert codes(*[start(verb) for verb in ("serve", "join")]) == [0, 0], "".join(lab.lines)
    lab.wait_for_line("differ in optimizer lr: 0.9 against 0.05; the new values hold")
    assert weights() == pytest.approx([1] * 8, abs=0.01)
