"""What `share` does without options, in simulated time."""

import re

import pytest
from share_lab import Lab
from simulated_card import needs_card

from thinwire.share._pool.scheduler import StepState
from warm import programs

pytestmark = [pytest.mark.slow, pytest.mark.distributed]

CABLE = 117e6


@pytest.fixture(scope="module")
def lab():
    with programs.with_frameworks():
        lab = Lab("from transformers import Trainer")
    yield lab
    lab.close()


@pytest.fixture
def share(lab, tmp_path):
    def run(script, slowness=1, rate=CABLE, delay=False):
        settings = dict(parts=None, bits=None, rate=rate, delay=delay)
        return lab.run(tmp_path, f"SLOWNESS = {slowness}", BASE, script, **settings)

    return run


BASE = """
class Spend(torch.autograd.Function):
    pace = 0.01 * (SLOWNESS if HOST == "bob" else 1)
    forward = staticmethod(lambda _, x: spend(Spend.pace * len(x)) or x.clone())
    backward = staticmethod(lambda _, x: spend(2 * Spend.pace * len(x)) or x)

class Net(nn.Sequential):
    def forward(self, x, labels):
        return {"loss": F.cross_entropy(Spend.apply(super().forward(x)), labels)}

net = track(Net(nn.Linear(8, 64), nn.Tanh(), nn.Linear(64, 4)))
"""


def loop(steps=14, rows=24, loss='net(x, x[:, :4].argmax(1))["loss"]', backward=""):
    return f"""
optimizer = torch.optim.SGD(net.parameters(), 0.05)
for x in torch.randn({steps}, {rows}, 8):
    optimizer.zero_grad()
    {loss}.backward({backward})
    optimizer.step()
"""


def trainer(steps=14, rows=12, window=2):
    return f"""
import transformers as hf
args = hf.TrainingArguments("out", max_steps={steps}, per_device_train_batch_size={rows},
    gradient_accumulation_steps={window}, save_strategy="no", report_to="none", disable_tqdm=True,
    use_cpu=True, optim="sgd", learning_rate=0.05)
points = [dict(x=x, labels=x[:4].argmax()) for x in torch.randn(240, 8)]
hf.Trainer(net, args, train_dataset=points).train()
"""


SCRIPTS = pytest.mark.parametrize("script", [loop, trainer], ids=["loop", "Trainer"])


@SCRIPTS
@pytest.mark.parametrize(("slowness", "part", "gain"), [(1, 1 / 2, 1.7), (2, 1 / 3, 1.3)])
def test_a_joiner_gets_the_part_that_its_speed_earns(share, script, slowness, part, gain):
    result = share(script(steps=200), slowness)
    result.is_pythons(part=0.8 * part)
    assert result.part() <= part
    assert result.gain > gain
    assert result.figures["seconds_alone"] == pytest.approx(result.python["seconds"], rel=0.02)
    assert "unlike on one PC" not in result.output


def assert_useless_and_cheap(result):
    """An error that ends the sharing would be cheap too, so the reason must be the joiner's speed.

    It is busy with its checks for most of the 200 steps, and then no plan with it saves time.
    """
    assert result.gain > 0.95
    counts = {StepState(text): count for text, count in result.figures["step_states"].items()}
    assert counts[StepState.CHECKED]
    assert counts[StepState.NO_FREE_JOINER] + counts.get(StepState.NO_SPEED_UP, 0) >= 195, counts
    assert not re.search("computes nothing|has left|trains on first alone:", result.output)


@SCRIPTS
@pytest.mark.parametrize(("slowness", "rate"), [(50, CABLE), (1, 500)], ids=["PC", "link"])
def test_a_useless_joiner_costs_next_to_nothing(share, script, slowness, rate):
    assert_useless_and_cheap(share(script(steps=200), slowness, rate))


BARS = """
import io, rich.console, rich.progress, tqdm
bar = tqdm.tqdm(total=400, initial=100)
display = rich.progress.Progress(console=rich.console.Console(file=io.StringIO()))
display.start()
Net.ask = lambda _, bar=bar, live=display.live: print("bars:", not bar.disable, live.is_started)
Net.forward = lambda self, *x, plain=Net.forward: self.ask() or plain(self, *x)
"""


def test_a_joiner_shows_its_part_the_progress_and_the_gain_in_place_of_the_scripts_bars(share):
    result = share(BARS + loop(steps=80))
    log = (result.folder / "bob.log").read_text()
    after_check = log.partition("passed the check")[2]
    assert ("100/400" in log, "100/400" in after_check) == (True, False)
    assert ("bars: False False" in log, "bars: True" in log) == (True, False)
    states = re.findall(r"bob computes (\d+) % \| step \d+ \(25 %\) \| saved .*\((.*)×\)", log)
    part, gain = map(float, states[-1])
    assert (40 <= part <= 50, gain) == (True, pytest.approx(result.gain, rel=0.15))
    assert len(states) < 10
    assert "second PC" not in result.output


@pytest.fixture
def alone(lab, tmp_path):
    def run(*scripts, about="second PC"):
        result = lab.run(
            tmp_path, "SLOWNESS = 1", BASE, *scripts, parts=None, hosts=1, bits=None, rate=CABLE
        )
        result.is_pythons(part=0)
        assert result.shared["seconds"] == result.python["seconds"]  # so no pass was added
        return [line for line in result.output.splitlines() if re.search(about, line)]

    return run


@SCRIPTS
def test_a_run_that_nobody_has_joined_tells_the_most_that_an_equal_pc_gains(alone, script):
    step = "torch.optim.SGD.step = lambda *_, plain=torch.optim.SGD.step: spend(0.18) or plain(*_)"
    [verdict] = alone(step, script())
    assert "may help: it could share 80 % of a step" in verdict
    assert len(verdict.split()) < 40
    assert "at most 1.66× as fast" in verdict
    assert verdict.endswith("if a batch's samples are independent")


def test_a_run_to_which_a_pc_has_connected_tells_no_outlook(alone):
    assert alone("HOST == 'first' and ENGINE.expect_joiner()", loop()) == []


def accumulating(steps=14, rows=1, window=1):
    return f"""
optimizer = torch.optim.SGD(net.parameters(), 0.002, 0.9)  # a higher rate would amplify rounding
for number, x in enumerate(torch.randn({steps}, {rows}, 8), 1):
    net(x, x[:, :4].argmax(1))["loss"].backward()
    if number % {window} == 0:
        optimizer.step()
        optimizer.zero_grad()
"""


def test_the_outlook_of_single_rows_that_accumulate_is_that_of_whole_calls(alone):
    [verdict] = alone("Spend.pace = 0.5", accumulating(steps=14, rows=1, window=4))
    assert "at most 1.71× as fast" in verdict
    assert verdict.endswith("with alternating batches")


def test_the_outlook_of_single_rows_says_what_the_delay_would_save(alone):
    [line] = alone("Spend.pace = 0.5", accumulating(), about="--delay")
    assert "with an equal PC about 2.0× as fast, but delayed gradients can raise the loss" in line


LAYERED = """
class Net(nn.ModuleList):
    def forward(self, x, labels):
        for layer in self:
            x = x + Spend.apply(layer(x).tanh())
        return {"loss": F.cross_entropy(x, labels)}
net = Net(nn.Sequential() for _ in range(12))
for layer in net:
    layer.add_module("lora", nn.Linear(8, 8))
track(net)
"""


@pytest.mark.parametrize(
    ("window", "slowness", "part", "gain"),
    [
        (4, 1, 1 / 2, 1.6),
        (4, 2, 1 / 4, 1.2),
        (8, 0.5, 5 / 8, 2.1),
        (1, 1, 1 / 2, 1.7),
        (1, 2, 1 / 3, 1.2),
    ],
)
def test_whole_calls_go_by_the_hosts_speeds(share, window, slowness, part, gain):
    script = accumulating(steps=320, rows=1, window=window)
    result = share(LAYERED + script, slowness, delay=window == 1)
    assert result.part() == pytest.approx(part, rel=0.15)
    assert result.gain > gain
    assert result.figures["seconds_alone"] == pytest.approx(result.python["seconds"], rel=0.03)
    assert ("one step late" in result.output) == (window == 1)
    assert window == 1 or result.error < 1e-4


@pytest.mark.parametrize(("floor", "gain"), [(0, 1.65), (11, 1.42)], ids=["rows", "whole calls"])
def test_between_two_exact_ways_the_faster_one_stays(share, floor, gain):
    """Two calls a step gain at most 1.5. With a floor, half a batch takes as long as the whole."""
    spend = f"""
Spend.forward = staticmethod(lambda _, x: spend(0.01 * max(len(x), {floor})) or x.clone())
Spend.backward = staticmethod(lambda _, x: spend(0.02 * max(len(x), {floor})) or x)
"""
    script = accumulating(steps=600, rows=12, window=2)
    result = share(spend + script)
    result.is_pythons()
    assert result.gain > gain


def test_a_try_of_splitting_that_loses_goes_straight_back_to_alternating_batches(share):
    """The loss shows only from step to step, so no plan foresees it."""
    spend = """
import os
Net.forward = lambda n, x, y, plain=Net.forward: vars(os).update(rows=len(x)) or plain(n, x, y)
"""
    script = accumulating(steps=300, rows=12, window=2)
    result = share(spend + script + "    spend(0.4 * (vars(os).pop('rows', 12) < 12))")
    result.is_pythons()
    assert "trains alone" not in result.output
    assert result.gain > 1.38


@pytest.mark.parametrize("window", [1, 4])
@pytest.mark.parametrize(("slowness", "rate"), [(50, CABLE), (1, 500)], ids=["PC", "link"])
def test_a_joiner_that_is_useless_for_whole_calls_costs_next_to_nothing(
    share, window, slowness, rate
):
    script = accumulating(steps=200, rows=1, window=window)
    assert_useless_and_cheap(share(LAYERED + script, slowness, rate, delay=window == 1))


OBSTACLES = {
    "one sample. A batch of 2 or more would help. The machines take alternating": loop(rows=1),
    "one sample. With gradient_acc": trainer(rows=1, window=1),
    "a batch of 16 or more": "net = Net(*net, nn.BatchNorm1d(4))" + loop(rows=12),
    "lists of images do. The machines take alternating": "net = Net(*net, nn.BatchNorm1d(4))\n"
    "Net.forward = lambda n, x, y, boxes, plain=Net.forward: plain(n, x, y)"
    + loop(rows=12, loss='net(x, x[:, :4].argmax(1), torch.ones(5, 4))["loss"]'),
    "must see each batch whole": "net = Net(*net, nn.BatchNorm1d(4))" + trainer(rows=24, window=1),
    "no tensor that could be split": "Net.forward = lambda n: {'loss': n[0].bias.sum()}"
    + loop(loss='net()["loss"]'),
    "steps inside backward": "net[0].bias.register_post_accumulate_grad_hook(print)" + trainer(),
    "hook on 1 would": "seen = []\nnet[1].register_forward_hook(lambda *x: seen.append(x))"
    + loop(),
    "differentiates its gradient": loop(backward="create_graph=True"),
    "calls no nn.Module": loop(loss="net[0].bias.sum()"),
    "3 % of a step of 24 s. The rest": loop() + "    spend(23.28)",
    "hardly more than an exchange": "Spend.pace = 1e-5" + loop(),
    "40 MB each way, or 10.3 MB in 8 bits, which takes too long even over 1 Gbit/s": ""
    "Spend.pace = 2e-4\nnet = Net(*net)\n"
    "net.unused = nn.Parameter(torch.empty(10**7))" + loop(),
}


@pytest.mark.parametrize("reason", OBSTACLES)
def test_it_names_the_obstacle_that_its_first_steps_show(alone, reason):
    [verdict] = alone(OBSTACLES[reason])
    assert ("a second PC won't help" in verdict, reason in verdict) == (True, True), verdict
    is_of_batch = list(OBSTACLES).index(reason) < 6
    assert ("unless it is faster" in verdict) == is_of_batch


def test_it_warns_of_a_kept_value(alone):
    script = """
Net.forward = lambda n, x, y, plain=Net.forward: setattr(n, "last", x) or plain(n, x, y)
"""
    assert "call also sets last. If that depends on the samples" in alone(script + loop())[1]


ON_A_CARD = """
from simulated_card import simulate_card
card = simulate_card()
net = track(nn.Linear(8, 4).to(card.device))
net.forward = lambda x, plain=net.forward: card.work(0.3) or plain(x)
optimizer = torch.optim.SGD(net.parameters(), 0.05)
for step, x in enumerate(torch.randn(24, 24, 8).to(card.device)):
    if step == 1:
        waits = card.waits
    optimizer.zero_grad()
    net(x).square().mean().backward()
    card.work(0.1)
    optimizer.step()
record(card.waits - waits)
"""


@needs_card
def test_it_times_a_card_without_waiting_for_it(lab, tmp_path):
    result = lab.run(tmp_path, ON_A_CARD, parts=None, hosts=1, bits=None)
    assert result.shared["records"] == result.python["records"] == [0]
    assert "share 75 % of a step of 400 ms" in result.output


PREFETCHING = """
import os
optimizer = torch.optim.SGD(net.parameters(), 0.05)
from thinwire.share import _time
for x in torch.randn(300, 24, 8):
    # A loader's worker needs 0.75 s for a batch, and begins it when the last one is taken.
    spend(max(0, vars(os).get("ready", 0) - _time.now()))
    os.ready = _time.now() + 0.75
    optimizer.zero_grad()
    net(x, x[:, :4].argmax(1))["loss"].backward()
    optimizer.step()
"""


def test_a_script_that_waits_for_its_loader_is_told_of_no_gain(share):
    result = share(PREFETCHING)
    assert result.gain == pytest.approx(1, abs=0.02)
    assert result.figures["seconds_alone"] == pytest.approx(result.python["seconds"], rel=0.02)


@pytest.mark.parametrize(("outside", "pauses"), [(0.0, 1), (0.4, 0)])
def test_the_first_hosts_pass_pauses_only_for_a_joiner_that_is_short_of_time(
    share, outside, pauses
):
    """The joiner's backward pass takes 0.24 s, and the first host's next forward pass 0.12 s."""
    counting = f"""
from thinwire.share._whole_calls.own import OwnBackward
torch.optim.SGD.step = lambda *_, plain=torch.optim.SGD.step: spend({outside}) or plain(*_)
OwnBackward._as_handed_over = lambda own, now, plain=OwnBackward._as_handed_over: (
    print("goes on" if own.has_begun else "begins") or plain(own, now)
)
"""
    script = accumulating(steps=60, rows=1, window=1)
    result = share(counting + LAYERED + script, delay=True)
    num_passes = result.output.count("begins")
    assert num_passes > 20
    assert result.output.count("goes on") / num_passes == pytest.approx(pauses, abs=0.2)
