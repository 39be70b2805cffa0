"""Dropout, a model's own noise and the script's batches, where a host draws on a GPU."""

import pytest

pytestmark = pytest.mark.device(gpus=2)

OTHER_BATCHES = "global generator on the {} may be other ones"

ENCODER = """
device = "cuda" if torch.cuda.is_available() else "cpu"
net = track(nn.TransformerEncoderLayer(16, 2, 16, batch_first=True).to(device))
data = torch.randn(100, 8, 16).to(device)
optimizer = torch.optim.SGD(net.parameters(), 0.1)

def train(size=lambda step: 8, window=1):
    for step in range(1, 15):
        record(rows := torch.randint(len(data), (size(step),), device=device))
        (net(data[rows]) - data[rows]).square().mean().backward()
        if step % window == 0:
            optimizer.step()
            optimizer.zero_grad()
"""


@pytest.mark.parametrize(
    ("loop", "visible"),
    [
        ("train(lambda step: 8 if step % 4 else 6)", {}),
        ("train(window=2)", {}),
        ("train()", {"first": ""}),
    ],
)
def test_a_script_with_dropout_draws_the_batches_of_python(gpu_share, loop, visible):
    result = gpu_share(ENCODER, loop, visible=visible)
    assert result.part() > 0.2
    assert result.shared["records"] == result.python["records"]
    assert "may be other ones" not in result.output


@pytest.mark.parametrize(
    ("loop", "visible", "place"),
    [("train(lambda step: 19 - step)", {}, "GPU"), ("train(window=2)", {"first": ""}, "CPU")],
)
def test_the_run_says_so_where_the_batches_differ(gpu_share, loop, visible, place):
    result = gpu_share(ENCODER, loop, visible=visible)
    assert result.part() > 0.2
    assert result.shared["records"] != result.python["records"]
    assert OTHER_BATCHES.format(place) in result.output


@pytest.mark.parametrize("without_gpu", ["first", "bob"])
def test_a_generator_that_the_model_holds_reaches_another_kind_of_device(gpu_share, without_gpu):
    script = ENCODER.replace("device=device", "device=device, generator=net.generator")
    loop = "net.generator = torch.Generator(device); train(window=2)"
    result = gpu_share(script, loop, visible={without_gpu: ""})
    assert result.part() > 0.2
    assert result.shared["records"] == result.python["records"]


NOISY = """
class Net(nn.Linear):
    def forward(self, x, seeds):
        draw = lambda shape, source=None: torch.randn(shape, generator=source, device=x.device)
        seeded = lambda seed: torch.Generator(x.device).manual_seed(seed)
        noise = {noise}
        return super().forward(x + noise), noise

net = track(Net(16, 16).to("{device}"))
net.generator = torch.Generator("{device}").manual_seed(1)
optimizer = torch.optim.SGD(net.parameters(), 0.1)
noises = []
for net.step, x in enumerate(torch.randn(10, 8, 16).to("{device}")):
    guess, noise = net(x, list(range(8 * net.step, 8 * net.step + 8)))
    optimizer.zero_grad()
    (guess - noise).square().mean().backward()
    optimizer.step()
    noises.append(noise.cpu())
record(len(torch.cat(noises).unique(dim=0)))
"""


@pytest.mark.parametrize(
    "noise",
    [
        "draw(x.shape, self.generator)",
        "draw(x.shape, seeded(self.step))",
        "torch.cuda.manual_seed(self.step) or draw(x.shape)",
    ],
)
def test_a_batch_whose_parts_would_get_the_same_noise_stays_whole(gpu_share, noise):
    result = gpu_share(NOISY.format(noise=noise, device="cuda"))
    result.is_pythons(part=0, says="from a generator or a seed of its own")


@pytest.mark.parametrize(
    "noise",
    [
        "draw(16, self.generator) * torch.ones_like(x)",
        "torch.stack([draw(16, seeded(seed)) for seed in seeds])",
    ],
)
def test_noise_for_the_whole_batch_or_by_each_samples_seed_is_split(gpu_share, noise):
    gpu_share(NOISY.format(noise=noise, device="cuda")).is_pythons()


def test_a_model_beside_the_current_gpu_gets_new_noise_in_each_step(gpu_share):
    script = NOISY.format(noise="draw(x.shape)", device="cuda:1")
    result = gpu_share(script, visible={"first": "0,1", "bob": "0,1"})
    assert result.part() > 0.25
    assert result.shared["records"] == [80]
