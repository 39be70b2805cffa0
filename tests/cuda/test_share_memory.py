"""A script that fits its GPU under `python` fits under share, with CUDA's own allocator."""

import pytest

pytestmark = pytest.mark.device

# The first host gets the memory that `python` has needed, and SLACK MiB more.
BASE = """
import pathlib
peak = torch.cuda.max_memory_reserved
if HOST == "first":
    limit = int(pathlib.Path("../peak").read_text()) + (SLACK << 20)
    torch.cuda.set_per_process_memory_fraction(limit / torch.cuda.mem_get_info()[1])

def mebibytes(count, device="cuda"):
    return torch.empty(count << 20, dtype=torch.uint8, device=device)

class Keep(torch.autograd.Function):
    forward = staticmethod(lambda ctx, x, size: ctx.save_for_backward(mebibytes(size)) or x.clone())
    backward = staticmethod(lambda _, gradient: (gradient, None))

class Lora(nn.Module):
    '''Each of four layers keeps `size` MiB of activations for each token.'''
    def __init__(self, size=32, rank=4):
        super().__init__()
        self.size = size
        self.lora_down, self.lora_up = nn.Linear(16, rank), nn.Linear(rank, 16)
    def forward(self, x):
        y = self.lora_up(self.lora_down(x))
        for _ in range(4):
            y = Keep.apply(y.tanh(), self.size * x.shape[1])
        return y

def train(net, batch=lambda call: torch.randn(1, 1, 16), calls=16, window=1, after=None, run=None):
    optimizer = torch.optim.SGD(track(net).parameters(), 0.01)
    for call in range(1, 1 + calls):
        # The delay never applies the last gradient. Any other that is lost must show.
        factor = 1 if call < calls else 1e-3
        (factor * (run or net)(batch(call).cuda()).square().mean()).backward()
        if call % window == 0:
            optimizer.step()
            optimizer.zero_grad()
        after and after(call)
"""

END = """
if HOST == "python":
    pathlib.Path("../peak").write_text(str(peak()))
"""


@pytest.fixture
def share(gpu_share):
    def run(*texts, slack=4, **settings):
        return gpu_share(f"SLACK = {slack}", BASE, *texts, END, **settings)

    return run


def is_delayed(result, part=0.25):
    assert "one step late" in result.output
    assert result.part() >= part, result.output
    assert result.error < 0.02


@pytest.mark.parametrize("window", [1, 2, 4])
def test_between_two_calls_the_script_has_the_memory_of_its_activations(share, window):
    script = f"""
        def after(call):
            record(torch.cuda.memory_allocated() >> 20)
            if call > 10:
                mebibytes(128)
        peak = torch.cuda.max_memory_allocated
        train(Lora().cuda(), calls=20, window={window}, after=after)
    """
    result = share(script, slack=60, delay=window == 1)
    assert result.shared["records"] == result.python["records"]
    is_delayed(result) if window == 1 else result.is_pythons()


def test_no_second_workspace_of_cublas_splits_a_block_of_a_nearly_full_gpu(share):
    share("train(Lora(128).cuda(), window=2)", slack=90).is_pythons()


@pytest.mark.parametrize(
    "use", ["decoder.cuda().cpu()", "torch.cuda.empty_cache() or mebibytes(300)"]
)
def test_a_pass_waits_on_an_empty_gpu_and_ends_when_the_script_needs_all_of_it(share, use):
    script = f"""
        decoder = nn.Module()
        decoder.register_buffer("bulk", mebibytes(1, "cpu")[:1].expand(300 << 20))
        decoder.cpu = lambda bulk=decoder.bulk: decoder.register_buffer("bulk", bulk)
        def after(call):
            record(torch.cuda.memory_allocated() >> 20)
            if call in (11, 16, 22):
                {use}
        peak = torch.cuda.max_memory_allocated
        train(Lora(12).cuda(), calls=24, after=after)
    """
    result = share(script, slack=36, delay=True)
    assert max(result.shared["records"]) >= max(result.python["records"]) + 48
    is_delayed(result)


GROWTHS = {
    "a longer batch": "train(net, lambda call: torch.randn(1, 8 if call in (11, 12) else 1, 16))",
    "an attribute": "train(net, after=lambda call: setattr(net, 'size', 96 if call > 10 else 12))",
    "in backward": """
        def backward(_, gradient):
            mebibytes(300 if os.path.exists("late") else 1)
            return gradient, None
        Keep.backward = staticmethod(backward)
        net.size = 32
        train(net, after=lambda call: call == 10 and pathlib.Path("late").touch())
    """,
}


@pytest.mark.parametrize("growth", GROWTHS)
def test_the_delay_gives_up_its_weights_for_a_pass_that_needs_more(share, growth):
    setup = """
        net = Lora(12)
        net.lora_unused = nn.Parameter(torch.zeros(3 << 20))
        net.cuda()
        peak = torch.cuda.max_memory_allocated
    """
    is_delayed(share(setup, GROWTHS[growth], slack=24, delay=True), part=0.05)


EMBEDDING = """
from thinwire.share._transport import buckets, stream
buckets.GROUP = stream.GROUP = 1 << 20
net = nn.Sequential(nn.Embedding(3 << 14, 64), nn.Linear(64, 4)).cuda()
tokens = lambda call, rows=8: torch.arange(rows) * 6000 + call
"""


@pytest.mark.parametrize(("bits", "local"), [(32, True), (8, False)])
def test_a_large_gradient_is_exchanged_without_room_for_a_copy(share, bits, local):
    result = share(EMBEDDING, "train(net, tokens, calls=8)", bits=bits, local=local)
    assert result.part() > 0.25, result.output
    assert result.error < (1e-4 if bits == 32 else 0.02)


@pytest.mark.survives("ZeroDivisionError")
def test_the_first_host_takes_over_a_share_without_room_for_a_second_gradient(share):
    script = """
        class Failing(nn.Module):
            def forward(self, x):
                if HOST == "bob" and os.path.exists("../first/late"):
                    x.register_hook(lambda _: 1 / 0)
                return x
        net.append(Failing())
        train(net, tokens, calls=6, after=lambda call: call == 4 and pathlib.Path("late").touch())
    """
    share(EMBEDDING, script).is_pythons(part=0.1, says="computes the share of bob again")


def test_a_split_that_needs_a_second_gradient_is_refused_on_a_full_gpu(share):
    script = """
        net[0].weight.register_hook(lambda gradient: None)
        train(net, tokens, calls=6)
    """
    share(EMBEDDING, script).is_pythons(part=0, says="no room for a second gradient")


def test_a_checked_call_frees_its_outputs_as_early_as_the_script_does(share):
    script = """
        class Wide(Lora):
            def forward(self, x):
                y = super().forward(x)
                y.register_hook(lambda _: mebibytes(100).numel() and None)
                return y.repeat(1, 3 << 16, 1)
        net = Wide(0).cuda()
        train(net, calls=6, window=2, run=lambda x: net(x)[:, 0])
        record(torch.cuda.max_memory_allocated() >> 20)
    """
    share(script, slack=20).is_pythons(part=0.1)


@pytest.mark.parametrize("window", [1, 2], ids=["split", "alternating"])
def test_activations_that_are_saved_on_the_cpu_are_so_on_all_hosts(share, window):
    script = f"""
        class Offloaded(Lora):
            def forward(self, x):
                before = torch.cuda.memory_allocated()
                y = super().forward(x)
                assert torch.cuda.memory_allocated() < before + (1 << 20)
                return y
        net = Offloaded(1).cuda()
        Lora.forward(net, torch.zeros(4, 1, 16).cuda())  # which makes cuBLAS's workspace
        def run(x):
            with torch.autograd.graph.save_on_cpu(pin_memory=True):
                return net(x)
        train(net, lambda _: torch.randn(4, 1, 16), window={window}, run=run)
    """
    share(script).is_pythons()


SWAPPING = """
from torch.utils.checkpoint import checkpoint
def swap(leaving, coming):
    leaving.base.data = leaving.base.data.cpu()
    coming.base.data = coming.base.data.cuda()
class Block(nn.Linear):
    def __init__(self):
        super().__init__(16, 16)
        self.base = nn.Parameter(torch.ones(3 << 20), requires_grad=False)
    def forward(self, x):
        return super().forward(x * self.base[:16]).tanh()
class Net(nn.Sequential):
    def forward(self, x, labels=None):
        x = checkpoint(self[0], x, use_reentrant=False)
        swap(self[0], self[1])
        x.register_hook(lambda _: swap(self[1], self[0]))
        y = checkpoint(self[1], x, use_reentrant=False)
        return y if labels is None else {"loss": y.square().mean()}
net = Net(Block().cuda(), Block().cuda())
def begin_swapping():
    swap(net[1], net[0])
    torch.cuda.empty_cache()
    torch.cuda.reset_peak_memory_stats()
"""
SWAPS = ".base between the GPU and main memory. Saving that memory by"


def test_a_model_that_swaps_blocks_trains_alone_and_is_told_why(share):
    script = "begin_swapping(); train(net, lambda _: torch.randn(4, 16), calls=5)"
    share(SWAPPING, script).is_pythons(part=0, says=SWAPS)


TRAINER = """
import transformers as hf
def trainer_of(net, samples, **more):
    args = hf.TrainingArguments("out", max_steps=6, per_device_train_batch_size=4, optim="sgd",
        learning_rate=0.1, save_strategy="no", report_to="none", disable_tqdm=True,
        per_device_eval_batch_size=1, dataloader_pin_memory=False)
    points = [{"x": x, "labels": 0} for x in samples]
    return hf.Trainer(track(net), args, train_dataset=points, **more)
"""


def test_a_trainer_whose_blocks_do_not_fit_twice_trains_alone(share, frameworks):
    script = "trainer = trainer_of(net, torch.randn(24, 16)); begin_swapping(); trainer.train()"
    share(TRAINER, SWAPPING, script).is_pythons(part=0, says=SWAPS)


def test_a_trainer_shares_a_large_gradient_on_a_full_gpu(share, frameworks):
    script = """
        class Net(nn.Sequential):
            def forward(self, x, labels):
                return {"loss": super().forward(x).square().mean()}
        trainer_of(Net(*net), torch.arange(24) * 2000).train()
    """
    share(TRAINER, EMBEDDING, script, local=True).is_pythons()


def test_an_evaluation_reads_no_batch_ahead_onto_a_full_gpu(share, frameworks):
    script = """
        import time
        class Net(nn.Linear):
            def forward(self, x, labels):
                self.training or (mebibytes(60), time.sleep(0.2))
                return {"loss": super().forward(x[:, :16]).square().mean()}
        trainer = trainer_of(Net(16, 1), torch.randn(24, 16))
        trainer.train()
        record(trainer.evaluate([{"x": torch.ones(3 << 20), "labels": 0}] * 10)["eval_loss"])
    """
    share(TRAINER, script, local=True).is_pythons()
