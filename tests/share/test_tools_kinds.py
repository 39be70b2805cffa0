"""What training tools do around their calls, in scripts that need none of those tools."""

import pytest
from share_lab import Lab

pytestmark = [pytest.mark.slow, pytest.mark.distributed]


@pytest.fixture(scope="module")
def lab():
    yield (lab := Lab("import lightning.fabric"))
    lab.close()


@pytest.fixture
def share(lab, tmp_path):
    return lambda *texts, **settings: lab.run(tmp_path, BASE, *texts, **settings)


BASE = """
import copy

class Detector(nn.Module):
    def __init__(self):
        super().__init__()
        self.body = nn.Sequential(nn.Linear(8, 16), nn.Tanh(), nn.Linear(16, 4))
    def forward(self, images, owners, boxes):
        guesses = self.body(images)
        return sum((guess - boxes[owners == n]).square().sum() for n, guess in enumerate(guesses))

def batch():
    owners = torch.arange(5).repeat_interleave(torch.randint(2, 4, (5,)))
    return torch.randn(5, 8), owners, torch.rand(len(owners), 4)

def train(net, window, after=lambda call: None, calls=60):
    optimizer = torch.optim.SGD(track(net).parameters(), 0.002, 0.9)
    last = -1
    for call in range(calls):
        net(*batch()).backward()
        if call - last >= window(call):
            record(nn.utils.clip_grad_norm_(net.parameters(), 10.0))
            optimizer.step()
            optimizer.zero_grad(set_to_none=call % 8 < 4)
            last = call
        after(call)
"""


@pytest.mark.parametrize("evaluated", ["net", "copy.deepcopy(net)"])
def test_an_evaluation_in_inference_mode_may_come_inside_a_window(share, evaluated):
    """Ultralytics' windows run on across the end of an epoch."""
    script = f"""
        net = Detector()
        evaluated = {evaluated}
        def after(call):
            if call % 7 == 6:
                with torch.inference_mode():
                    record(evaluated(*batch()))
        train(net, lambda call: 4, after)
    """
    share(script).is_pythons(part=0.2, says="take whole calls of")


def test_a_warm_up_of_single_calls_is_explained_once_and_without_false_advice(share):
    result = share("train(Detector(), lambda call: 1 if call < 8 else 2 if call < 14 else 4)")
    result.is_pythons(part=0.2, says="take whole calls of")
    (line,) = (line for line in result.output.splitlines() if "trains on first alone" in line)
    assert "Its inputs differ in length" in line
    assert "once the script accumulates gradients" in line
    assert "contrastive" not in result.output


CHUNKS = """
class Chunks(Detector):
    def forward(self, images):
        return [self.finish(self.body(chunk)) for chunk in images.split(2)]
    def finish(self, chunk):
        return chunk

def train_chunks(net, optimizer, backward):
    for call in range(1, 41):
        backward(torch.cat(net(torch.randn(5, 8))).square().mean())
        if call % 4 == 0:
            optimizer.step()
            optimizer.zero_grad()
"""


def test_a_hook_that_the_call_puts_on_its_outputs_runs_on_any_host(share):
    script = """
        class Clamped(Chunks):
            def finish(self, chunk):
                chunk.register_hook(lambda gradient: gradient.clamp(-0.01, 0.01))
                return chunk
        net = track(Clamped())
        train_chunks(net, torch.optim.SGD(net.parameters(), 0.1), torch.Tensor.backward)
    """
    share(CHUNKS, script).is_pythons(part=0.3, says="take whole calls of")


def test_fabric_in_mixed_precision_allows_passes_outside_its_backward(share):
    """litgpt trains like this."""
    script = """
        from lightning.fabric import Fabric
        fabric = Fabric(accelerator="cpu", precision="bf16-mixed")
        net = track(Chunks())
        train_chunks(*fabric.setup(net, torch.optim.SGD(net.parameters(), 0.1)), fabric.backward)
    """
    share(CHUNKS, script).is_pythons(part=0.3, says="take whole calls of Chunks in turn")
