"""The time outside the training passes, in the summary and in the outlook. Time is simulated."""

import pytest
from share_lab import Lab
from simulated_card import needs_card

from warm import programs

pytestmark = [pytest.mark.slow, pytest.mark.distributed]

CABLE = 117e6

MODEL = """
class Spend(torch.autograd.Function):
    forward = staticmethod(lambda _, x: spend(0.01 * len(x)) or x.clone())
    backward = staticmethod(lambda _, x: spend(0.02 * len(x)) or x)

class Net(nn.Linear):
    def forward(self, x, labels):
        return {"loss": F.cross_entropy(Spend.apply(super().forward(x)), labels)}

net = track(Net(8, 4))
torch.optim.SGD.step = lambda *_, plain=torch.optim.SGD.step: spend(0.18) or plain(*_)
spend(5)
"""

LOOP = """
optimizer = torch.optim.SGD(net.parameters(), 0.05)
for step, batch in enumerate(torch.randn(60, 24, 8), 1):
    for x in batch.chunk(CALLS):
        net(x, x[:, :4].argmax(1))["loss"].backward()
    optimizer.step()
    optimizer.zero_grad()
    spend(PAUSE * (step % 20 == 0))
"""

TRAINER = """
import transformers as hf

class Samples(hf.TrainerCallback):
    on_step_end = lambda _, args, state, *rest, **more: spend(PAUSE * (state.global_step % 20 == 0))

args = hf.TrainingArguments("out", max_steps=60, per_device_train_batch_size=12, use_cpu=True,
    gradient_accumulation_steps=2, save_strategy="no", report_to="none", disable_tqdm=True,
    optim="sgd", learning_rate=0.05)
points = [dict(x=x, labels=x[:4].argmax()) for x in torch.randn(240, 8)]
hf.Trainer(net, args, train_dataset=points, callbacks=[Samples]).train()
"""

SCRIPTS = {
    "one call": LOOP.replace("CALLS", "1"),
    "alternating batches": LOOP.replace("CALLS", "2"),
    "Trainer": TRAINER,
}


@pytest.fixture(scope="module")
def lab():
    with programs.with_frameworks():
        lab = Lab("from transformers import Trainer")
    yield lab
    lab.close()


@pytest.fixture
def share(lab, tmp_path):
    return lambda *texts, **more: lab.run(tmp_path, *texts, parts=None, rate=CABLE, **more)


@pytest.mark.parametrize("name", SCRIPTS)
def test_the_summary_names_the_time_that_stays_on_the_first_host(share, name):
    result = share(MODEL, SCRIPTS[name].replace("PAUSE", "9"))
    result.is_pythons(part=0.2, says="of the run went into work that stays on first: 5 s before")
    expected = {"before": 5, "pauses": 3 * 9.18, "between_steps": 57 * 0.18}
    assert result.figures["unshared"] == pytest.approx(expected, abs=0.6)
    assert "With them" not in result.output


@pytest.mark.parametrize("name", ["one call", "Trainer"])
def test_the_outlook_counts_the_pauses_once_they_have_come(share, name):
    result = share(MODEL, SCRIPTS[name].replace("PAUSE", "9"), hosts=1)
    verdict, correction = (line for line in result.output.splitlines() if "at most" in line)
    assert "at most 1.66×" in verdict
    # Twenty steps of 0.9 s and a pause take 27 s, and a joiner saves at most 20 × 0.36 s of that.
    assert "34 % of the time goes into pauses" in correction
    assert correction.endswith("at most 1.35× as fast")


def test_the_calls_of_a_model_that_trains_in_eval_mode_lie_in_no_gap(share):
    result = share(MODEL, "net.eval()", SCRIPTS["one call"].replace("PAUSE", "0"))
    assert result.figures["unshared"]["between_steps"] == pytest.approx(59 * 0.18, abs=0.6)


def test_short_pauses_get_no_line(share):
    assert "pauses" not in share(MODEL, SCRIPTS["one call"].replace("PAUSE", "0.5"), hosts=1).output


def test_thinwires_own_start_counts_as_a_loss(share):
    start = "if HOST == 'first':\n    spend(7)\n    ENGINE.note_start(7)"
    result = share(start, MODEL, SCRIPTS["one call"].replace("PAUSE", "0"))
    assert result.figures["seconds"] == pytest.approx(result.shared["seconds"])
    assert result.figures["seconds_alone"] == pytest.approx(result.python["seconds"], rel=0.02)
    assert result.figures["unshared"]["before"] == pytest.approx(5)


@needs_card
def test_waiting_for_a_gpus_pass_is_no_time_between_steps(lab, tmp_path):
    script = """
        from simulated_card import simulate_card
        card = simulate_card()
        net = track(nn.Linear(8, 4).to(card.device))
        net.forward = lambda x, plain=net.forward: card.work(0.3) or plain(x)
        optimizer = torch.optim.SGD(net.parameters(), 0.05)
        for x in torch.randn(11, 24, 8).to(card.device):
            loss = net(x).square().mean()
            loss.backward()
            card.work(0.1)
            optimizer.step()
            loss.item()
    """
    result = lab.run(tmp_path, script, parts=None, hosts=1, bits=None)
    assert result.figures["unshared"]["between_steps"] == pytest.approx(10 * 0.1, rel=0.05)
