"""A training whose passes sleep, or keep a simulated GPU busy, while its bytes are real.

    python _sleeping_script.py SETTINGS

SETTINGS is a `_speed_cases.Sleeping` as JSON. It trains under DDP if it finds a rank's variables.

    SLOWDOWN      how many times as long this host's passes take
    TIMED_STEPS   the steps after which the passes take no time, since only the weights are wanted
    GATE          a folder, at which this host waits until GATE_HOSTS hosts have imported
"""

import itertools
import json
import os
import sys
import time
from types import SimpleNamespace

import torch
from torch import nn

WIDTH = 16
COLUMNS = WIDTH * WIDTH
IMAGE = (3, 640, 640)
LEARNING_RATE = 0.02
GATE_SECONDS = 300

settings = SimpleNamespace(**json.loads(sys.argv[1]))
if settings.on_gpu:
    from simulated_card import simulate_card
if settings.in_trainer:
    from transformers import Trainer, TrainerCallback, TrainingArguments


def work(num_samples: int, fraction: float) -> None:
    """Take the time of a layer's forward or backward pass."""
    portion = num_samples / (settings.samples * settings.calls * settings.layers)
    seconds = settings.seconds * portion * fraction * float(os.environ.get("SLOWDOWN", 1))
    if settings.on_gpu:
        simulate_card().work(seconds)
    else:
        time.sleep(seconds)


class Product(torch.autograd.Function):
    """Multiplies by a few of the weights, and gives all of them a gradient.

    So the processor only writes each gradient once, and has next to nothing to compute.
    """

    @staticmethod
    def forward(ctx, x, *weights):
        work(len(x), settings.forward)
        # One value of each column, from rows all over the tensor.
        stride = 1 + COLUMNS * ((len(weights[0]) - 1) // (COLUMNS - 1))
        matrix = weights[0].view(-1)[::stride][:COLUMNS].clone().view(WIDTH, WIDTH)
        ctx.save_for_backward(x, matrix)
        ctx.shapes = [weight.shape for weight in weights]
        return x @ matrix

    @staticmethod
    def backward(ctx, slope):
        work(len(slope), 1 - settings.forward)
        x, matrix = ctx.saved_tensors
        shape = ctx.shapes[0]
        gradient = (x.T @ slope).view(1, COLUMNS).repeat(len(ctx.shapes) * shape[0], 1)
        starts = range(0, gradient.numel(), shape.numel())
        parts = [gradient.data.as_strided_(shape, (COLUMNS, 1), start) for start in starts]
        return slope @ matrix.T, *parts


class Layer(nn.Module):
    """Has a module for each of its tensors. All their rows begin as `first_row`."""

    def __init__(self, first_row: torch.Tensor):
        super().__init__()
        num_rows = max(1, round(settings.weights / settings.tensors / COLUMNS))
        for number in range(settings.tensors // settings.layers):
            holder = nn.Module()
            holder.weight = nn.Parameter(first_row.repeat(num_rows, 1))
            self.add_module(f"lora_{number}" if settings.is_lora else f"dense_{number}", holder)

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        return x + Product.apply(x, *(holder.weight for holder in self.children())).tanh() / 2


class Model(nn.ModuleList):
    """Returns its loss, as the models of Transformers and Ultralytics do."""

    def forward(self, x: torch.Tensor) -> dict[str, torch.Tensor]:
        if settings.on_gpu:
            x = x[:, 0, 0, :WIDTH]
        y = x
        for layer in self:
            y = layer(y)
        target = x.roll(1, -1)
        if settings.is_contrastive:
            labels = torch.arange(len(x), device=x.device)
            return {"loss": nn.functional.cross_entropy(y @ target.T / WIDTH, labels)}
        return {"loss": (y - target).square().mean()}


def end_step(step: int) -> None:
    """Print the time for the benchmark."""
    print(f"step ends at {time.perf_counter():.4f}")
    if str(step) == os.environ.get("TIMED_STEPS"):
        os.environ["SLOWDOWN"] = "0"


def train_in_a_loop(model: nn.Module, batches: list[torch.Tensor]) -> None:
    """Under DDP, each rank takes its half of the samples."""
    optimizer = torch.optim.SGD(model.parameters(), LEARNING_RATE / settings.calls, foreach=True)
    if "RANK" in os.environ:
        torch.distributed.init_process_group("gloo")
        model = nn.parallel.DistributedDataParallel(model, init_sync=False)
        batches = [batch.chunk(2)[int(os.environ["RANK"])] for batch in batches]
    loader = itertools.cycle(batches)
    for step in range(1, settings.steps + 1):
        for batch in itertools.islice(loader, settings.calls):
            loss = model(batch)["loss"]
            loss.backward()
        optimizer.step()
        optimizer.zero_grad()
        loss.item()  # as a progress bar does
        end_step(step)


def train_in_a_trainer(model: nn.Module, batches: list[torch.Tensor]) -> None:
    """The calls of a step are its micro-batches."""
    args = TrainingArguments(
        "out",
        max_steps=settings.steps,
        per_device_train_batch_size=settings.samples,
        gradient_accumulation_steps=settings.calls,
        optim="sgd",
        learning_rate=LEARNING_RATE,
        save_strategy="no",
        disable_tqdm=True,
        use_cpu=True,
    )
    stopwatch = TrainerCallback()
    stopwatch.on_step_end = lambda _, state, *__, **___: end_step(state.global_step)
    data = [{"x": x} for x in torch.cat(batches)]
    Trainer(model, args, train_dataset=data, callbacks=[stopwatch]).train()


def make_batches(device: torch.device) -> list[torch.Tensor]:
    """Images lie on the GPU as floats, as Ultralytics hands them to its model."""
    if not settings.on_gpu:
        return list(torch.randn(settings.steps * settings.calls, settings.samples, WIDTH))
    lines = torch.randint(256, (settings.calls + 1, settings.samples, 1, 1, IMAGE[-1])) / 255
    return [line.repeat(1, *IMAGE[:-1], 1).to(device) for line in lines]


def sketch_change(model: nn.Module, first_row: torch.Tensor) -> list[float]:
    """A random projection of all weights' change, which keeps distances on average."""
    generator = torch.Generator().manual_seed(0)
    sketch = torch.zeros(COLUMNS)
    for weight in model.parameters():
        change = weight.detach().cpu() - first_row
        sketch += torch.randn(len(change), generator=generator) @ change
    return [float(f"{value:.8g}") for value in sketch.tolist()]


def wait_at_the_gate(folder: str) -> None:
    """Keep one run's imports out of the steps of the runs beside it."""
    os.makedirs(os.path.join(folder, str(os.getpid())), exist_ok=True)
    deadline = time.monotonic() + GATE_SECONDS
    while len(os.listdir(folder)) < int(os.environ["GATE_HOSTS"]) and time.monotonic() < deadline:
        time.sleep(0.25)


def main() -> None:
    """Train, and print how the weights have changed."""
    device = torch.device("cpu")
    if settings.on_gpu:
        simulate_card().run_in_real_time()
        simulate_card().queue.guards_copies = False
        device = simulate_card().device
    torch.manual_seed(0)
    first_row = torch.randn(COLUMNS) / 4
    model = Model(Layer(first_row) for _ in range(settings.layers)).to(device)
    batches = make_batches(device)
    if "GATE" in os.environ:
        wait_at_the_gate(os.environ["GATE"])
    train = train_in_a_trainer if settings.in_trainer else train_in_a_loop
    train(model, batches)
    print("the change is", json.dumps(sketch_change(model, first_row)))
    if "RANK" in os.environ:
        torch.distributed.barrier()
        os._exit(0)  # gloo's threads may abort the interpreter's shutdown


main()
