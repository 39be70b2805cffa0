"""Local joiners: exact values through shared memory, in each way, and what may go wrong with it."""

import re

import pytest
from share_lab import CHAOS, Lab
from simulated_card import needs_card

from warm import programs

pytestmark = [pytest.mark.slow, pytest.mark.distributed]

NET = """
from thinwire.share._memory import heap
from thinwire.share._transport import buckets, link, stream
buckets._BUCKET //= 64
buckets.GROUP = stream.GROUP = 1 << 14
device = "cpu"

def net():
    layers = [x for _ in range(6) for x in (nn.Linear(96, 96), nn.Tanh())]
    return track(nn.Sequential(*layers).to(device))

def train(steps=8, calls=1, rows=8, each=lambda step: None):
    model = net()
    optimizer = torch.optim.SGD(model.parameters(), 0.1)
    for step, batches in enumerate(torch.randn(steps, calls, rows, 96)):
        each(step)
        for x in batches:
            (model(x.to(device)) - 1).square().mean().backward()
        optimizer.step()
        optimizer.zero_grad()
    report()

def train_with_trainer(steps=6):
    import transformers as hf

    class Model(nn.Module):
        def forward(self, x):
            return {"loss": (self.layers(x) - 1).square().mean()}

    model = Model()
    model.layers = net()
    args = hf.TrainingArguments("out", max_steps=steps, per_device_train_batch_size=1, optim="sgd",
        gradient_accumulation_steps=6, save_strategy="no", report_to="none", disable_tqdm=True,
        max_grad_norm=0, learning_rate=0.1, dataloader_pin_memory=False, use_cpu=device == "cpu")
    hf.Trainer(model, args, train_dataset=[dict(x=x) for x in torch.randn(6 * steps, 96)]).train()
    report()

def report():
    for name, peer in ENGINE.pool.peers.items() if HOST == "first" else []:
        plain = getattr(peer.link, "_link", peer.link)
        print(f"{name} on the connection: {plain.bytes_sent + plain.bytes_received}")
        print(f"{name} in all: {peer.link.bytes_sent + peer.link.bytes_received}")
"""

WEIGHTS = 4 * 6 * 97 * 96

GPU = """
from simulated_card import simulate_card
device = simulate_card().device
"""

WAYS = {
    "split batch": "train()",
    "alternating batches": "train(calls=4, rows=1)",
    "Trainer": "train_with_trainer()",
}


@pytest.fixture(scope="module")
def lab():
    with programs.with_frameworks():
        lab = Lab("from transformers import Trainer")
    yield lab
    lab.close()


@pytest.fixture
def share(lab, tmp_path):
    def run(*scripts, **settings):
        return lab.run(tmp_path, NET, *scripts, **dict(bits=None, local=True) | settings)

    return run


def printed(result, label):
    return int(result.output.rpartition(f"{label}: ")[2].split()[0])


def part_on_connection(result, name="bob"):
    return printed(result, f"{name} on the connection") / printed(result, f"{name} in all")


@pytest.mark.parametrize("device", ["", pytest.param(GPU, marks=needs_card)], ids=["CPU", "GPU"])
@pytest.mark.parametrize("way", WAYS)
def test_each_way_gives_pythons_weights_through_shared_memory(share, way, device):
    result = share(device, WAYS[way])
    result.is_pythons(part=0.1)
    assert printed(result, "bob in all") > 6 * WEIGHTS
    assert part_on_connection(result) < 0.25
    assert "bits" not in result.output


@pytest.mark.parametrize(
    ("device", "local", "is_early"),
    [("", True, False), ("", False, True), pytest.param(GPU, True, True, marks=needs_card)],
    ids=["CPU", "CPU behind a link", "GPU"],
)
def test_a_gradient_leaves_during_the_pass_only_if_both_can_overlap(share, device, local, is_early):
    script = """
        def encode(self, number, params, plain=stream.GradientStream.encode, **settings):
            if params[0].grad is None:
                print("leaves during the pass", flush=True)
            return plain(self, number, params, **settings)

        stream.GradientStream.encode = encode
        train()
    """
    result = share(device, script, local=local, bits=None if local else 32)
    result.is_pythons(part=0.1)
    assert ("leaves during the pass" in (result.folder / "bob.log").read_text()) == is_early


def test_a_write_in_a_local_joiners_pass_shows(share):
    script = """
        class Net(nn.Sequential):
            def forward(self, x):
                if HOST == "bob" and self.step == 13:
                    self[0].weight.data.mul_(0.5)
                return super().forward(x)

        model = track(Net(*(nn.Linear(96, 96) for _ in range(6))))
        optimizer = torch.optim.SGD(model.parameters(), 0.1)
        for step, x in enumerate(torch.randn(16, 8, 96)):
            model.step = step
            (model(x) - 1).square().mean().backward()
            optimizer.step()
            optimizer.zero_grad()
    """
    share(script).is_pythons(part=0.2)


def test_shared_memory_serves_a_model_with_batch_norm(share):
    script = """
        def net():
            layers = [(nn.Linear(96, 96), nn.Tanh(), nn.BatchNorm1d(96)) for _ in range(4)]
            return track(nn.Sequential(*sum(layers, ())))

        train(rows=32)
    """
    share(script).is_pythons(part=0.2)


@needs_card
@pytest.mark.parametrize("refuses", [False, True], ids=["locked", "refused"])
def test_a_gpu_locks_the_pages_if_it_may_and_then_its_pass_begins_before_the_weights_have_left(
    share, refuses
):
    script = f"""
        from thinwire.share._pool import replicas
        from thinwire.share._transport import shared_link
        simulate_card().runtime.refuses = {refuses}
        counts = []

        def update(*args, plain=stream.WeightStream.update):
            before = simulate_card().waits
            yield from plain(*args)
            counts.append(simulate_card().waits - before)

        # The thread that waits for the copies starts late, so that its waits aren't counted.
        def send(*args, plain=replicas.Replicas.send):
            jobs = []
            shared_link.in_background = jobs.append
            requests = plain(*args)
            for job in jobs:
                job()
            return requests

        stream.WeightStream.update = update
        replicas.Replicas.send = send
        train(steps=4)
        if HOST == "first":
            print("waits:", counts[-1])
    """
    result = share(GPU, script)
    result.is_pythons(part=0.1)
    assert (printed(result, "waits") > 0) == refuses


@needs_card
def test_under_wsl_only_some_pages_are_locked(share):
    script = """
        from thinwire.share._memory import copies
        copies.is_wsl = lambda: True
        copies._MAX_LOCKED_IN_WSL = heap._FIRST_SEGMENT
        train(steps=4)
        if HOST == "first":
            print("mapped:", len(heap.segments()), "locked:", len(simulate_card().runtime.locked))
    """
    result = share(GPU, script)
    result.is_pythons(part=0.1)
    assert printed(result, "mapped") > printed(result, "locked") == 1


def test_the_heaps_stop_growing_after_a_few_steps(share):
    script = """
        heap._FIRST_SEGMENT = heap._USUAL_SEGMENT = 1 << 16
        train(steps=30)
        if HOST == "first":
            print("mapped:", sum(segment.size for segment in heap.segments()))
    """
    result = share(script)
    result.is_pythons(part=0.1)
    assert printed(result, "mapped") < 10 * WEIGHTS


@pytest.mark.parametrize("way", WAYS)
def test_steps_leave_no_tensors_behind_on_a_cpu(share, way):
    """Even one of four bytes can keep glibc from using a large freed block again."""
    script = """
        import gc, itertools
        from torch.optim.optimizer import register_optimizer_step_post_hook
        steps = itertools.count(1)

        def count_tensors(*_):
            if HOST == "first" and (step := next(steps)) in (15, 45):
                gc.collect()
                print(f"at {step}:", sum(type(x) is torch.Tensor for x in gc.get_objects()))

        register_optimizer_step_post_hook(count_tensors)
    """
    result = share(script, WAYS[way].replace("(", "(45, "))
    result.is_pythons(part=0.1)
    assert printed(result, "at 45") - printed(result, "at 15") < 10


@pytest.mark.parametrize("device", ["", pytest.param(GPU, marks=needs_card)], ids=["CPU", "GPU"])
def test_a_model_that_is_larger_than_the_bound_passes_in_pieces(share, device):
    script = """
        heap.PIECE = 10_000
        heap.Heap.allocate = lambda self, size, is_slot=False, plain=heap.Heap.allocate: (
            setattr(self, "_bound", 1 << 16) or plain(self, size, is_slot))
        train()
    """
    result = share(device, script)
    result.is_pythons(part=0.1)
    assert part_on_connection(result) < 0.25


@pytest.mark.parametrize(
    ("script", "settings", "says"),
    [
        ("train()", {"bits": 4}, "travel in 4 bits"),
        ("train_with_trainer()", {"delay": True}, "the weights of the step before"),
        ("train(steps=16, rows=1)", {"delay": True, "bits": 32}, "late"),
    ],
    ids=["bits", "stale weights", "delayed gradients"],
)
def test_explicit_bits_and_delay_keep_their_effect(share, script, settings, says):
    result = share(script, **settings)
    assert says in result.output
    assert result.part() > 0.1
    assert 1e-5 < result.error < 0.3
    assert part_on_connection(result) < 0.5


def test_a_remote_joiner_gets_its_own_precision_and_rounds_nothing_for_a_local_one(share):
    script = """
        from thinwire.share._dealing.precision import Load, Precision
        Load.choose_for_all = lambda *_: Precision(4)

        def note(bucket, *args, plain=stream.Reference.follow):
            print("got", args[0].bits, flush=True)
            return plain(bucket, *args)

        def encode(*args, plain=stream.GradientStream.encode, **named):
            print("sent", named["bits"], flush=True)
            return plain(*args, **named)

        stream.Reference.follow = note
        stream.GradientStream.encode = encode
        train(steps=10, rows=9)
    """
    result = share(script, parts=(1, 1, 1), local=["bob"])

    def kinds(name):
        lines = (result.folder / f"{name}.log").read_text().splitlines()
        return {line for line in lines if line.startswith(("got", "sent"))}

    assert kinds("bob") == {"got 32", "sent 32"}
    assert kinds("carol") >= {"got 4", "sent 4"}
    assert min(result.part("bob"), result.part("carol")) > 0.1
    assert result.error < 0.1


def test_without_shared_memory_the_connection_serves_and_a_line_says_so(share):
    script = """
        if HOST == "first":
            from thinwire.share._memory import partner
            for joiner in partner.expected.values():
                joiner.problem = "none is left"
        train()
    """
    result = share(script, bits=32)
    result.is_pythons(part=0.1, says="bob gets no shared memory (none is left)")
    assert part_on_connection(result) == 1


@pytest.mark.parametrize("way", ["split batch", "alternating batches"])
def test_local_joiners_are_killed_frozen_and_cut_off_at_random_points(share, way):
    script = f"""
        RATES = dict(forward=0.15, backward=0.15, receiving=0.03, sending=0.03)
        from thinwire.share._checking import sketch
        sketch.WIDTH = 61

        class Fate(nn.Module):
            forward = lambda _, x: Tempt.apply(x)

        def net(plain=net):
            model = plain()
            model.insert(6, Fate())
            return model

        train(steps=40, each=revive, **{dict(rows=9) if "split" in way else dict(calls=3, rows=1)})
    """
    result = share(CHAOS, script, parts=(1, 1, 1), restart=True)
    kinds = [line.split()[1] for line in (result.folder / "faults").read_text().splitlines()]
    print(len(kinds), "accidents")
    assert set(kinds) == {"kill", "freeze", "cut"}
    result.is_pythons(part=0.02)


@needs_card
def test_a_local_joiners_gpu_holds_only_a_part_of_the_weights_twice(share):
    script = """
        buckets.GROUP = 1 << 23
        def read(*args, plain=stream.Reference.read):
            print("bytes:", (vector := plain(*args)).nbytes, flush=True)
            return vector
        stream.Reference.read = read
        train(steps=4)
    """
    sizes = re.findall(r"bytes: (\d+)", (share(GPU, script).folder / "bob.log").read_text())
    assert max(map(int, sizes)) < WEIGHTS / 2
