"""Loops that are drawn from what scripts do. DRAWN_LOOPS=200 tries more of them."""

import bisect
import os
import random
import re

import pytest
from share_lab import Lab

pytestmark = [pytest.mark.slow, pytest.mark.distributed]

SEEDS = range(int(os.environ.get("DRAWN_LOOPS", "12")))


@pytest.fixture(scope="module")
def lab():
    yield (lab := Lab())
    lab.close()


LOOP = """
from thinwire.share._whole_calls import delay
delay._MAX_LINES = 999
params = [x for x in track(net).parameters() if x.requires_grad]
scaler = torch.GradScaler("cpu", 64.0, growth_interval=5, enabled=HAS_SCALER)

def evaluate():
    with torch.no_grad():
        net.merge(1)
        record(net.eval()(torch.ones(2, net.width)).sum() * IS_EXACT)
        net.merge(-1)
    net.train()

def clear():
    optimizer.zero_grad(set_to_none=TO_NONE)

number = 0
for actions in CALLS:
    if "evaluate before the call" in actions:
        evaluate()
    loss = loss_of(number)
    if "evaluate before backward" in actions:
        evaluate()
    if "skip before backward" in actions:
        continue
    scaler.scale(loss * (torch.inf if "overflow" in actions else 1)).backward()
    number += 1
    if "evaluate after backward" in actions:
        evaluate()
    if "read" in actions:
        norm = sum(x.grad.abs().sum() for x in params if x.grad is not None)
        record(float(norm) if IS_EXACT else 0)
    if "discard" in actions:
        clear()
        if "step" not in actions or HAS_SCALER:
            continue
    if "step" in actions:
        scaler.unscale_(optimizer)
        if "write" in actions:
            nn.utils.clip_grad_norm_(params, MAX_NORM)
        scaler.step(optimizer)
        scaler.update()
        clear()
"""

NETWORK = """
class Net(nn.Module):
    width = 130
    def __init__(self):
        super().__init__()
        self.down, self.up = nn.Linear(130, 3), nn.Linear(3, 130)
        self.base, self.head = nn.Linear(130, 130).requires_grad_(False), nn.Linear(130, 4)
    def merge(self, sign):
        self.base.weight.data *= 2.0**sign  # which leaves no rounding behind
    def forward(self, x):
        return self.head(self.base(x + self.up(self.down(x))).tanh())
net = Net()
optimizer = torch.optim.SGD([x for x in net.parameters() if x.requires_grad], 0.01, 0.9)
loss_of = lambda number: (net(x := torch.randn(ROWS, 130)) - x[:, :4]).square().mean()
IS_EXACT, MAX_NORM = True, 1.0
"""

COUNTER = """
class Net(nn.Module):
    '''Each batch has a weight of its own, which shows how often its gradient has counted.'''
    width = 100
    def __init__(self):
        super().__init__()
        self.lora = nn.Parameter(torch.zeros(100))
    def merge(self, sign):
        pass
    def forward(self, x):
        return -(self.lora * x).sum()
net = Net()
optimizer = torch.optim.SGD(net.parameters(), 1.0)
loss_of = lambda number: net(torch.eye(100)[number, None])
IS_EXACT, MAX_NORM = False, 99.0
"""

RARE = [
    "evaluate before the call",
    "evaluate before backward",
    "evaluate after backward",
    "skip before backward",
    "read",
    "discard",
    "overflow",
]


def draw_calls(chance, lengths, has_scaler, count):
    """Each call's actions. A loop has some habits in each step, and others now and then."""
    rates = {action: chance.choice([0, 0.03, 0.1]) for action in RARE}
    rates["overflow"] *= has_scaler
    rates["write"] = chance.choice([0, 0.3, 1])
    calls = []
    while len(calls) < count:
        for left in range(chance.choice(lengths))[::-1]:
            actions = [action for action, rate in rates.items() if chance.random() < rate]
            calls.append(actions + ["step"] * (left == 0))
    return calls


def script_for(chance, calls, has_scaler):
    to_none = chance.random() < 0.5
    return f"CALLS, HAS_SCALER, TO_NONE = {calls}, {has_scaler}, {to_none}" + LOOP


@pytest.mark.parametrize("seed", SEEDS)
def test_a_drawn_loop_ends_with_the_weights_of_python(lab, tmp_path, seed):
    chance = random.Random(seed)
    has_scaler = chance.random() < 0.5
    lengths = chance.choice([[4], [4, 1], [2, 3], [1, 2, 3, 5, 8]])
    rows = chance.choice([1, 1, 6])
    calls = draw_calls(
        chance, [1] if rows > 1 and chance.random() < 0.5 else lengths, has_scaler, 70
    )
    network = NETWORK.replace("ROWS", str(rows))
    parts = (1,) * chance.choice([2, 2, 3])
    result = lab.run(tmp_path, network, script_for(chance, calls, has_scaler), parts=parts)
    result.is_pythons(part=0.1)
    assert "warning" not in result.output


@pytest.mark.parametrize("seed", SEEDS)
def test_with_delayed_gradients_each_batch_counts_as_on_one_pc_or_as_documented(
    lab, tmp_path, seed
):
    chance = random.Random(seed)
    has_scaler = chance.random() < 0.5
    calls = draw_calls(chance, chance.choice([[1], [1] * 12 + [2]]), has_scaler, 70)
    parts = (1,) * chance.choice([2, 2, 3])
    script = script_for(chance, calls, has_scaler)
    result = lab.run(tmp_path, COUNTER, script, parts=parts, bits=None, delay=True)
    passes = [actions for actions in calls if "skip before backward" not in actions]
    # The documented differences: the last step, the lines, and the steps beside an overflow.
    steps = [index for index, actions in enumerate(passes) if "step" in actions]
    excused = set(range(steps[-1], 100))
    named = re.findall(r"step (\d+) is dropped: the script has read", result.output)
    excused |= {int(step) - 1 for step in named}
    for index in (index for index, x in enumerate(passes) if "overflow" in x):
        excused.update(steps[: bisect.bisect_left(steps, index)][-1:])
        excused.update(range(index, max(steps[bisect.bisect(steps, index) :][:1], default=0) + 1))
    pairs = enumerate(zip(result.shared["weights"], result.python["weights"], strict=True))
    wrong = {index: float(x) for index, (x, y) in pairs if x != y and (x or index not in excused)}
    assert wrong == {}, result.output
    assert "one step late" in result.output
    assert 1 - result.part("first") > 0.1
