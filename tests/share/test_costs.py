"""What `share` costs a script on the simulated card, in simulated time."""

import pytest
from share_lab import Lab
from simulated_card import needs_card

from warm import programs

pytestmark = [needs_card, pytest.mark.slow, pytest.mark.distributed]

CABLE = 117e6

CARD = """
from simulated_card import simulate_card
from thinwire.share import _time

class Clock:
    now = staticmethod(_time.now)
    sleep_until = staticmethod(lambda moment: spend(max(0.0, moment - _time.now())))

simulate_card().queue.clock = Clock()
device = simulate_card().device
SLOWNESS = 1

class Kernels(torch.autograd.Function):
    # No name leads to the card's counters, which would be a pass's effects.
    work = lambda x: simulate_card().work(x * 0.2 / 24 / 3 * (SLOWNESS if HOST == "bob" else 1))
    forward = staticmethod(lambda _, x: Kernels.work(len(x)) or x.clone())
    backward = staticmethod(lambda _, x: Kernels.work(2 * len(x)) or x)

class Net(nn.Linear):
    def forward(self, x):
        return Kernels.apply(super().forward(x))

def train(net, steps, loading=0.0):
    optimizer = torch.optim.SGD(track(net.to(device)).parameters(), 0.01)
    for x in torch.randn(steps, 24, 8):
        spend(loading)
        x = x.to(device)
        optimizer.zero_grad()
        net(x).square().mean().backward()
        optimizer.step()
    simulate_card().synchronize()
"""


@pytest.fixture(scope="module")
def lab():
    with programs.with_frameworks():
        lab = Lab("from transformers import Trainer")
    yield lab
    lab.close()


@pytest.fixture
def share(lab, tmp_path):
    def run(script, **settings):
        settings = dict(parts=None, bits=None, rate=CABLE) | settings
        result = lab.run(tmp_path, CARD, script, **settings)
        print(f"share takes {1 / result.gain:.3f} times as long; bob computes {result.part():.1%}")
        return result

    return run


def test_without_loading_an_equal_joiner_is_of_use(share):
    result = share("train(Net(8, 4), 60)")
    result.is_pythons(part=0.35)
    assert result.gain > 1.5
    assert result.figures["seconds_alone"] == pytest.approx(result.python["seconds"], rel=0.1)


def test_a_script_that_loading_limits_tries_that_joiner_and_then_keeps_its_overlap(share):
    result = share("train(Net(8, 4), 400, loading=0.2)")
    assert result.python["seconds"] == pytest.approx(400 * 0.2, rel=0.01)
    result.is_pythons(part=0.002, says="divided steps take longer")
    assert 1 / result.gain <= 1.03
    assert result.figures["seconds_alone"] == pytest.approx(result.python["seconds"], rel=0.1)


@pytest.mark.parametrize(
    ("script", "settings"),
    [("", {"hosts": 1}), ("SLOWNESS = 50", {}), ("", {"rate": 500})],
    ids=["none", "slow PC", "slow link"],
)
def test_a_joiner_that_cannot_help_costs_next_to_nothing(share, script, settings):
    assert 1 / share(f"{script}\ntrain(Net(8, 4), 200, loading=0.2)", **settings).gain <= 1.03


def test_a_slow_checked_pass_does_not_make_an_equal_joiner_seem_faster(share):
    script = """
        from thinwire.share._dealing.speeds import Speeds
        from thinwire.share._pool.checks import Check
        import dataclasses

        def finish(self, expected, plain=Check.finish):
            plain(self, dataclasses.replace(expected, seconds=3 * expected.seconds))

        Check.finish = finish
        Speeds.note_check = lambda *x, f=Speeds.note_check: print("slowness", x[-1]) or f(*x)
        train(Net(8, 4), 20)
    """
    lines = share(script).output.splitlines()
    slownesses = [float(line.split()[1]) for line in lines if line.startswith("slowness")]
    assert slownesses == pytest.approx([1, 1], rel=0.1)


def test_a_check_that_records_while_the_card_works_does_not_make_a_joiner_seem_slow(share):
    script = """
        from thinwire.share._checking.sketch import SketchBuilder
        SLOWNESS = 2
        if HOST == "first":
            SketchBuilder.add = lambda *x, f=SketchBuilder.add, **y: spend(0.07) or f(*x, **y)
        optimizer = torch.optim.SGD(track(net := Net(8, 4).to(device)).parameters(), 0.01)
        for call, x in enumerate(torch.randn(64, 24, 8), 1):
            net(x.to(device)).square().mean().backward()
            if call % 4 == 0:
                optimizer.step()
                optimizer.zero_grad()
    """
    result = share(script)
    result.is_pythons(part=0.15, says="take alternating batches")
    assert "times as long" not in result.output


def test_equal_hosts_get_equal_shares_although_both_inspect_their_weights_after_a_call(share):
    script = """
        from thinwire.share._joiner.worker import Worker
        from thinwire.share._pool.workload import Workload
        Workload.refuse_writes = lambda *x, plain=Workload.refuse_writes: spend(0.04) or plain(*x)
        Worker._refuse_writes = lambda *x, plain=Worker._refuse_writes: spend(0.04) or plain(*x)
        train(Net(8, 4), 200)
    """
    share(script).is_pythons(part=0.46)


def test_a_pass_stays_whole_if_dividing_costs_more_than_it_saves(share):
    script = """
        from thinwire.share._transport.stream import WeightStream
        WeightStream.is_behind = lambda *x, plain=WeightStream.is_behind: spend(0.15) or plain(*x)
        train(Net(8, 4), 40)
    """
    share(script).is_pythons(part=0.01, says="dividing it costs 150 ms")


@pytest.mark.parametrize(("is_compiled", "bits"), [(False, 16), (True, 8)])
def test_a_joiner_that_must_wait_for_all_weights_gets_fewer_bits(share, is_compiled, bits):
    script = f"""
        net = Net(8, 4)
        net.unused = nn.ParameterList(torch.ones(1 << 16) for _ in range(8))
        net.inner = nn.Identity()
        if {is_compiled}:
            net.inner.compile()
        train(net, 12)
    """
    assert f"travel in {bits} bits" in share(script, rate=90e6).output


def test_a_trainers_joiner_begins_before_its_last_weights_have_come(share):
    script = """
        import transformers as hf

        class Model(nn.Module):
            def forward(self, x):
                if HOST == "bob":
                    print("awaited:", type(self.layers[-1].weight) is not nn.Parameter, flush=True)
                return {"loss": self.layers(x).square().mean()}

        model = Model()
        model.layers = nn.Sequential(*(nn.Linear(256, 256) for _ in range(3)))
        args = hf.TrainingArguments("out", max_steps=5, per_device_train_batch_size=1, optim="sgd",
            gradient_accumulation_steps=2, save_strategy="no", report_to="none", disable_tqdm=True,
            max_grad_norm=0, learning_rate=0.1, dataloader_pin_memory=False)
        rows = [dict(x=x) for x in torch.randn(10, 256)]
        hf.Trainer(track(model), args, train_dataset=rows).train()
    """
    result = share(script, parts=(1, 1), bits=32)
    result.is_pythons(part=0.2)
    assert (result.folder / "bob.log").read_text().rpartition("awaited: ")[2].startswith("True")


def test_a_trainers_step_of_448_tensors_adds_few_waits_and_kernels_on_the_first_host(share):
    script = """
        import transformers as hf
        from thinwire.share._transport import buckets, stream
        buckets._BUCKET //= 256  # like the tensors, which leaves the counts as they are
        buckets.GROUP = stream.GROUP = buckets.GROUP // 256
        sizes = [256, 256, 256, 64, 256, 64, 256, 256, 256, 896, 256, 896, 896, 256] * 32

        class Model(nn.Module):
            def forward(self, x, mask, labels):
                matrix = torch.cat(list(self.lora)).view(64, -1)[:, ::160]
                return {"loss": F.cross_entropy((x * mask) @ matrix, labels)}

        class Counter(hf.TrainerCallback):
            on_step_begin = lambda *_, **__: simulate_card().restart()

            def on_step_end(self, args, state, *_, **__):
                if state.global_step == state.max_steps:
                    record(simulate_card().waits, simulate_card().kernels - os.in_passes)
                os.in_passes = 0

        class Trainer(hf.Trainer):
            def training_step(self, *args):
                before = simulate_card().kernels
                loss = super().training_step(*args)
                os.in_passes += simulate_card().kernels - before
                return loss

        os.in_passes = 0
        model = Model()
        model.lora = nn.ParameterList(torch.randn(size) / 8 for size in sizes)
        model.frozen = nn.Sequential(*(nn.Linear(130, 130) for _ in range(9))).requires_grad_(False)
        args = hf.TrainingArguments("out", max_steps=5, per_device_train_batch_size=2, optim="sgd",
            gradient_accumulation_steps=4, save_strategy="no", report_to="none", disable_tqdm=True,
            max_grad_norm=0, learning_rate=0.1, dataloader_pin_memory=False)
        rows = [dict(x=x, mask=x > -1, labels=x[:16].argmax()) for x in torch.randn(40, 64)]
        Trainer(track(model), args, train_dataset=rows, callbacks=[Counter]).train()
    """
    result = share(script, parts=(1, 1), bits=4)
    pairs = zip(result.shared["records"], result.python["records"], strict=True)
    waits, kernels = (shared - alone for shared, alone in pairs)
    print(f"a step adds {waits} waits and {kernels} kernels")
    assert result.part() >= 0.2, result.output
    assert 0 < waits <= 20
    assert 100 < kernels <= 500


EVALUATING = """
from thinwire.share._pool.checks import Check
Check.begin = lambda *x, plain=Check.begin, **y: spend({seconds}) or plain(*x, **y)
net = Net(8, 4).to(device)
optimizer = torch.optim.SGD(track(net).parameters(), 0.01)
for step, x in enumerate(torch.randn({steps}, 24, 8).to(device), 1):
    optimizer.zero_grad()
    net(x).square().mean().backward()
    optimizer.step()
    if step % 5 == 0:
        with torch.no_grad():
            net(x[:2]).sum().item()
"""


def test_costly_checks_after_frequent_evaluations_end_the_sharing(share):
    result = share(EVALUATING.format(seconds=0.8, steps=400))
    result.is_pythons(part=0.002, says="Evaluating less often would help")
    assert 1 / result.gain <= 1.05


def test_the_wait_for_queued_steps_is_no_part_of_an_evaluations_pause(share):
    result = share(EVALUATING.format(seconds=0.8, steps=90))  # before a nap, which has no events
    assert result.figures["unshared"]["pauses"] < 1.5  # the last pause is by the host's time


def test_cheap_checks_after_frequent_evaluations_do_not(share):
    result = share(EVALUATING.format(seconds=0.02, steps=400))
    assert "Evaluating less often" not in result.output
    assert result.gain > 1.4


def test_no_batch_is_offloaded_if_the_measured_exchange_outweighs_the_joiners_speed(share):
    script = """
        from thinwire.share._pool.replicas import Replicas
        Replicas.send = lambda *x, plain=Replicas.send: spend(0.15) or plain(*x)
        SLOWNESS = 0.7
        train(Net(8, 4), 100)
    """
    result = share(script)
    result.is_pythons(part=0.002)
    assert "computes each batch" not in result.output


def test_a_transform_of_each_sample_is_not_searched_for_weights(share):
    script = """
        from thinwire.share._script import watcher
        watcher.weights_of = lambda x, f=watcher.weights_of: print("read", type(x).__name__) or f(x)
        nn.Identity()(torch.ones(1))
        train(Net(8, 4), 2)
    """
    output = share(script).output
    assert "read Net" in output
    assert "read Identity" not in output


def test_checks_time_a_first_host_whose_batches_are_all_offloaded(share):
    script = """
        from thinwire.share._dealing.speeds import Speeds
        from thinwire.share._pool import checks
        checks._MAX_BRIEF = 0
        def note(speeds, work, seconds, plain=Speeds.note_own):
            if ENGINE.pool.clock.passes > 40:
                print("timed:", seconds)
            plain(speeds, work, seconds)
        Speeds.note_own = note
        SLOWNESS = 0.25
        Kernels.work = lambda x, plain=Kernels.work: plain(24 * x)
        torch.randn = lambda steps, *_, plain=torch.randn: plain(steps, 1, 8)
        train(Net(8, 4), 70)
    """
    result = share(script)
    result.is_pythons(part=0.6, says="computes each batch of Net whole")
    times = [float(line.split()[1]) for line in result.output.splitlines() if "timed:" in line]
    assert times == [pytest.approx(0.2, rel=0.1)]


def test_a_joiners_wait_for_unused_weights_does_not_hide_its_gpus_time(share):
    script = """
        from thinwire.share._dealing.speeds import Speeds
        def note(speeds, joiner, work, seconds, elapsed, plain=Speeds.note_part):
            print("computed:", seconds)
            plain(speeds, joiner, work, seconds, elapsed)
        Speeds.note_part = note
        net = Net(8, 4)
        net.unused = nn.ParameterList(torch.zeros(1 << 16) for _ in range(4))
        train(net, 8)
    """
    result = share(script, parts=(1, 1), bits=32, rate=1e7)
    times = [float(line.split()[1]) for line in result.output.splitlines() if "computed:" in line]
    assert min(times) >= 0.1
