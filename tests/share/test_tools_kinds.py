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
    share(script).is_pythons(part=0.2, says="take alternating batches of")


def test_a_warm_up_of_single_calls_is_explained_once_and_without_false_advice(share):
    result = share("train(Detector(), lambda call: 1 if call < 8 else 2 if call < 14 else 4)")
    result.is_pythons(part=0.2, says="take alternating batches of")
    (line,) = (line for line in result.output.splitlines() if "trains on first alone" in line)
    assert "Its inputs differ in length" in line
    assert "once the script accumulates gradients" in line
    assert "contrastive" not in result.output
    assert "isn't split by samples" not in result.output


def test_a_contrastive_loss_is_named_rather_than_the_labels_that_it_caches(share):
    """As in open_clip. Returning the labels wouldn't help."""
    script = """
        class Contrastive(Detector):
            def forward(self, images, *_):
                features = self.body(images)
                self.labels = torch.arange(len(images))
                return F.cross_entropy(features @ features.T, self.labels)
        batch = lambda: [torch.randn(6, 8)]
        train(Contrastive(), lambda call: 1, calls=12)
    """
    result = share(script)
    result.is_pythons(part=0, says="such as a contrastive loss")
    assert "With --delay" in result.output


TEXT_ENCODER = """
class Adapter(nn.Module):
    def __init__(self, layer):
        super().__init__()
        self.lora_down = nn.Linear(layer.in_features, 2, bias=False)
        self.lora_up = nn.Linear(2, layer.out_features, bias=False)
        nn.init.zeros_(self.lora_up.weight)
        self.plain, layer.forward = layer.forward, self.forward
    def forward(self, x):
        return self.plain(x) + self.lora_up(self.lora_down(x))

class Text(nn.Sequential):
    def forward(self, tokens):
        hidden = super().forward(tokens).cumsum(1)
        return hidden, hidden[:, -1]

class UNet(nn.ModuleList):
    def forward(self, latents, times, text):
        return self[0](latents) * times + self[1](text).mean((1, 2))

text = Text(nn.Embedding(9, 8), nn.Linear(8, 8)).requires_grad_(False).eval()
unet = UNet([nn.Conv2d(4, 4, 1), nn.Linear(8, 8)]).requires_grad_(False).eval()
network = track(nn.ModuleList([Adapter(text[1]), Adapter(unet[1])]))
optimizer = torch.optim.AdamW(network.parameters())
for step in range(14):
    hidden = text(torch.randint(9, (1, 7)))[0]
    unet(torch.randn(1, 4, 2, 2).requires_grad_(), torch.rand(1), hidden).square().mean().backward()
    nn.utils.clip_grad_norm_(network.parameters(), 1.0)
    optimizer.step()
    optimizer.zero_grad()
"""


@pytest.mark.parametrize(
    ("hosts", "beginnings"),
    [(1, ["won't help with Text or UNet:"]), (2, ["Text trains on", "UNet trains on"])],
)
def test_a_text_encoder_that_trains_gets_the_setting_that_helps(share, hosts, beginnings):
    """kohya's scripts train like this by default."""
    result = share(TEXT_ENCODER, parts=(1, 1) if hosts == 2 else None, hosts=hosts, bits=None)
    result.is_pythons(part=0)
    for beginning in beginnings:
        (line,) = (line for line in result.output.splitlines() if beginning in line)
        assert "its batch has one sample" in line
        assert "--network_train_unet_only" in line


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
    share(CHUNKS, script).is_pythons(part=0.3, says="take alternating batches of")


def test_fabric_in_mixed_precision_allows_passes_outside_its_backward(share):
    """litgpt trains like this."""
    script = """
        from lightning.fabric import Fabric
        fabric = Fabric(accelerator="cpu", precision="bf16-mixed")
        net = track(Chunks())
        train_chunks(*fabric.setup(net, torch.optim.SGD(net.parameters(), 0.1)), fabric.backward)
    """
    share(CHUNKS, script).is_pythons(part=0.3, says="take alternating batches of Chunks")


BUILDS_ITS_LOSS = """
class Criterion:
    __module__ = "json"  # a library's class
    def __init__(self, limit=1e6):
        self.settings, self.factor, self.limit = net.settings, 1.0, limit
    def __call__(self, loss):
        return self.factor * loss.clamp(max=self.limit)

class Yolo(Detector):
    def forward(self, *inputs):
        if getattr(self, "criterion", None) is None:
            self.criterion = Criterion()
        return self.criterion(super().forward(*inputs))

net = Yolo()
net.settings = __import__("types").SimpleNamespace(folder=f"runs/{HOST}")
"""


def test_what_the_first_pass_builds_may_name_its_hosts_folder_until_it_is_replaced(share):
    """As Ultralytics' loss does. The new limit changes no batch, so no check would show it."""
    script = """
        def after(call):
            if call == 47:
                net.criterion = Criterion(limit=1e5)
        train(net, lambda call: 2, after)
    """
    share(BUILDS_ITS_LOSS, script).is_pythons(part=0.2, says="has changed criterion")


def test_joiners_follow_the_schedule_inside_a_librarys_loss(share):
    """As that of YOLO26."""
    script = """
        Criterion.__name__ = "E2ELoss"
        def after(call):
            if call % 10 == 9:
                net.criterion.factor *= 0.9
        train(net, lambda call: 2, after)
    """
    share(BUILDS_ITS_LOSS, script).is_pythons(part=0.3)


def test_the_joiner_works_again_after_the_first_host_was_timed_alone(share):
    """A timing that fell into a shared window didn't count, and so came again in each window."""
    share("train(Detector(), lambda call: 2, calls=100)").is_pythons(part=0.4)
