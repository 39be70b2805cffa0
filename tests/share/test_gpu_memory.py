"""What a first run on a real GPU meets: full memory, loaders' workers, and events that fail."""

import gc
import weakref

import pytest
import torch
from share_lab import Lab
from simulated_card import needs_card

from thinwire.share._script.trees import dump, load


@pytest.fixture(scope="module")
def lab():
    yield (lab := Lab())
    lab.close()


@pytest.fixture
def share(lab, tmp_path):
    return lambda *texts, **settings: lab.run(tmp_path, *texts, **settings)


def on_gpu(test):
    return needs_card(pytest.mark.slow(pytest.mark.distributed(test)))


CARD = """
from simulated_card import simulate_card
card = simulate_card()
gpu = torch.get_device_module(card.device)

def train(net, shape, window=1, calls=30, rate=0.01):
    optimizer = torch.optim.SGD(track(net.to(card.device)).parameters(), rate)
    for call in range(1, 1 + calls):
        net(torch.randn(shape).to(card.device)).square().mean().backward()
        if call % window == 0:
            optimizer.step()
            optimizer.zero_grad()
"""


def test_sending_and_receiving_leave_no_tensor_to_the_garbage_collector():
    batch = torch.zeros(3)
    gc.disable()
    try:
        data, tensors = dump([batch], batch.device)
        load(data, tensors, batch.device)
        memories = [weakref.ref(x.untyped_storage()) for x in (batch, *tensors)]
        del batch, tensors
        assert [memory() for memory in memories] == [None, None]
    finally:
        gc.enable()


@on_gpu
def test_the_first_hosts_gpu_keeps_no_old_batches(share):
    script = """
        import gc; gc.disable()
        class Net(nn.Linear):
            def forward(self, x):
                return super().forward(x[:, :8])
        train(Net(8, 1), (64, 4096), window=4, calls=60)
        record(card.peak / 2**20)
    """
    result = share(CARD, script)
    assert result.part() > 0.25
    assert result.shared["records"][0] < result.python["records"][0] + 3


LORA = """
class Net(nn.Module):
    def __init__(self):
        super().__init__()
        self.lora_down, self.lora_up = nn.Linear(256, 32), nn.Linear(32, 256)
    def forward(self, x):
        return x + self.lora_up(self.lora_down(x))
card.limit = 20 << 20
"""


@on_gpu
@pytest.mark.parametrize("then", ["", "gpu.empty_cache()"])
def test_a_peak_before_the_training_takes_no_room_and_stays_in_the_statistics(share, then):
    script = f"""
        torch.empty(card.limit, dtype=torch.uint8, device=card.device)
        {then}
        train(Net(), (1, 256))
        record(gpu.max_memory_allocated())
    """
    result = share(CARD, LORA, script, delay=True)
    assert result.part() > 0.25, result.output
    assert result.shared["records"] == result.python["records"]


@on_gpu
def test_a_peak_inside_each_pass_counts_also_below_an_earlier_one(share):
    script = """
        torch.empty(card.limit, dtype=torch.uint8, device=card.device)
        class Filling(Net):
            def forward(self, x):
                torch.empty((20 << 20) - (3 << 17), dtype=torch.uint8, device=x.device)
                return super().forward(x)
        train(Filling(), (1, 256))
    """
    share(CARD, LORA, script, delay=True).is_pythons(part=0, says="no room")


@on_gpu
@pytest.mark.parametrize("is_windows", [True, False])
@pytest.mark.survives("OutOfMemoryError")
def test_a_joiner_whose_driver_spills_gets_smaller_pieces(share, is_windows):
    script = f"""
        from thinwire.share._script import devices
        devices.has_windows_drivers = lambda: {is_windows}
        if HOST == "bob":
            card.limit, card.spills = 3 << 20, True
        net = nn.Sequential(nn.Linear(4, 4096), nn.Tanh(), nn.Linear(4096, 1))
        train(net, (128, 4), calls=12, rate=2e-4)
    """
    result = share(CARD, script)
    result.is_pythons(part=0.05)
    assert ("run out of memory" in result.output) == is_windows


@on_gpu
@pytest.mark.parametrize(
    ("broken", "shape", "window"),
    [
        ("Event.elapsed_time", (8, 8), 1),
        ("Event.query", (1, 8), 4),
        ("Event", (1, 8), 4),
        ("synchronize", (8, 8), 1),
    ],
)
def test_an_error_in_timing_does_not_end_the_script(share, broken, shape, window):
    script = f"""
        import sys
        def failing(plain):
            def call(*args, **kwargs):
                if sys._getframe(1).f_globals["__name__"].endswith("_script.devices"):
                    raise NotImplementedError
                return plain(*args, **kwargs)
            return call
        gpu.{broken} = failing(gpu.{broken})
        train(nn.Linear(8, 2), {shape}, {window}, calls=40)
    """
    share(CARD, script).is_pythons(part=0.2)


@pytest.mark.slow
@pytest.mark.distributed
def test_a_joiner_stops_its_loaders_workers_and_the_first_host_keeps_its_own(share):
    script = """
        import multiprocessing, pathlib, psutil, time
        loader = torch.utils.data.DataLoader(
            torch.randn(80, 8), 8, num_workers=2, persistent_workers=True,
            multiprocessing_context="fork",  # this script has no guard
        )
        batches = iter(loader)
        pids = " ".join(str(child.pid) for child in multiprocessing.active_children())
        pathlib.Path("workers").write_text(pids)
        net = track(nn.Linear(8, 1))
        optimizer = torch.optim.SGD(net.parameters(), 0.01)
        for batch in batches:
            optimizer.zero_grad()
            net(batch).square().mean().backward()
            optimizer.step()
        if HOST == "first":
            pids = list(map(int, pathlib.Path("../bob/workers").read_text().split()))
            deadline = time.monotonic() + 60
            while any(map(psutil.pid_exists, pids)):
                assert time.monotonic() < deadline
                time.sleep(0.05)
            assert len(pids) == 2
        del batches, loader
    """
    share(script).is_pythons()
