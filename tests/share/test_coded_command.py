"""`thinwire share --hosts 4 --coded` and three times `thinwire join`, as processes."""

import runpy

import pytest
import torch
from pcs import Pc, survivors

pytestmark = [pytest.mark.slow, pytest.mark.distributed]

SCRIPT = """
import os, time
import torch
from torch import nn
from thinwire.tasks import Digits

torch.manual_seed(0)
images, labels = Digits().train_data()
model = nn.Sequential(
    nn.Flatten(), nn.Linear(64, 256), nn.GELU(), nn.Linear(256, 512), nn.GELU(), nn.Dropout(0.1),
    nn.Linear(512, 256), nn.GELU(), nn.Linear(256, 10),
)
start = {{name: weight.clone() for name, weight in model.state_dict().items()}}
optimizer = torch.optim.{optimizer}
for step, batch in enumerate(torch.randperm(len(images)).split(48)):
    loss = nn.functional.cross_entropy(model(images[batch]), labels[batch])
    print("step", step, flush=True)
    while step == 15 and not os.path.exists("killed"):
        time.sleep(0.05)
    optimizer.zero_grad()
    loss.backward()
    nn.utils.clip_grad_norm_(model.parameters(), 1.0)
    optimizer.step()
torch.save(model.state_dict(), "model.pt")
"""


@pytest.fixture
def machines(tmp_path):
    made = [Pc(tmp_path, name, torch=True) for name in ("first", "attic", "cellar", "kitchen")]
    yield made
    for machine in made:
        machine.stop()


@pytest.mark.parametrize(
    ("optimizer", "lent"),
    [("SGD(model.parameters(), 0.1, momentum=0.9)", 24), ("AdamW(model.parameters())", 0)],
    ids=["SGD", "AdamW"],
)
def test_the_weights_are_pythons_although_a_joiner_is_killed(
    machines, monkeypatch, optimizer, lent
):
    first, victim, *others = machines
    first.write({"train.py": SCRIPT.format(optimizer=optimizer)})
    first.start("share", "--hosts", 4, "--coded", "--listen", "127.0.0.1:0", "train.py")
    invitation = first.wait_for(r"thinwire join (tw1\w+)")[1]
    # The first to join holds a plain block, which must be decoded after its death.
    victim.join(invitation).wait_for("multiplying")
    for joiner in others:
        joiner.join(invitation)
    first.wait_for("step 15")
    children = victim.descendants()
    victim.stop()
    assert not survivors(children)
    first.wait_for("attic has left")
    first.write({"killed": ""})
    first.ends_with(0, f"multiplied in 26 of 30 steps, and updated the weights in {lent}")
    for joiner in others:
        joiner.ends_with(0)

    monkeypatch.chdir(first.folder)
    coded = torch.load("model.pt")
    alone = runpy.run_path("train.py")
    for name, weight in alone["model"].state_dict().items():
        assert (coded[name] - weight).norm() < 1e-3 * (weight - alone["start"][name]).norm(), name
