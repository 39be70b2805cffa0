"""A script's totals that assume equal batches are found in its first steps, and no others."""

import runpy
import textwrap

import pytest
from torch import nn

from thinwire.loop.batches._totals import Counts, unequal_total
from thinwire.loop.core._division import Cause

START = """
import argparse, math, time, torch, torch.distributed as dist
from torch.utils.data import DataLoader, DistributedSampler, TensorDataset
data, tests = (TensorDataset(torch.zeros(n, 4), torch.zeros(n)) for n in (1000, 300))
args = argparse.Namespace(batch_size=32, log_every=32, gpus=2, accumulated=2)
loader = DataLoader(data, args.batch_size, sampler=DistributedSampler(data, 2, 0))
held_out = DataLoader(tests, args.batch_size, sampler=DistributedSampler(tests, 2, 0))
world, stats, loss = 2, {"seen": 0}, torch.zeros(())
"""

LOOP = """
right = seen = total = 0
losses = []
for step, (x, y) in enumerate(loader):
    guess = x.argmax(1)
    look()
    right += (guess == y).sum().item()
{step}
{after}
"""


class Stop(Exception):
    """Carries the verdict out of the script's first step."""


def verdict(tmp_path, text):
    def look(model=None):
        raise Stop(unequal_total(Counts(2, 32, 32, 1000), model or nn.Identity()))

    (script := tmp_path / "train.py").write_text(START + textwrap.dedent(text))
    with pytest.raises(Stop) as stopped:
        runpy.run_path(str(script), {"look": look}, "__main__")
    marked = [n for n, line in enumerate(script.read_text().splitlines(), 1) if "# here" in line]
    return stopped.value.args[0], marked


def loop(step="", after=""):
    return LOOP.format(step=textwrap.indent(step, "    "), after=after)


def in_function(text, after=""):
    return f"def train(loader):\n{textwrap.indent(text, '    ')}\n{after or 'train(loader)'}"


TRAINER = """
class Trainer:
    def __init__(self):
        self.loader, self.right, self.n = loader, 0, len(data) // world
    def step(self, x, y):
        for optimizer in range(2):
            look()
        loss.backward()
        self.right += x.argmax(1).eq(y).sum()
    def report(self):
        return self.right.item() / self.n  # here
    def fit(self):
        for batch in self.loader:
            self.step(*batch)
Trainer().fit()
"""

ASSUMING = [
    loop(after="print(100 * right / (len(data) / world))  # here"),
    loop(after="print(right * dist.get_world_size() / len(loader.dataset))  # here"),
    loop(after="print(right / len(data) * args.gpus)  # here"),
    loop("total += loss.item() * len(x)", "print(total / len(data))  # here"),
    loop(after="print(f'{right / len(loader.sampler):.2f}')  # here"),
    loop(after="print(right / loader.sampler.num_samples)  # here"),
    loop(after="print(right / (len(loader) * loader.batch_size))  # here"),
    loop(after="print(right / len(loader) / 32)  # here"),
    loop(after="n = math.ceil(len(data) / world)\nright /= n  # here"),
    loop("print(right / ((step + 1) * args.batch_size))  # here"),
    loop("print((guess == y).sum() / args.batch_size)  # here"),
    loop("seen += args.batch_size", "print(right / seen)  # here"),
    loop("total = total + loss.item() * x.size(0)", "print(total / 500)  # here"),
    loop("losses.append(loss * len(x))", "print(sum(losses) / (len(data) // 2))  # here"),
    loop("seen += len(x) * world  # here"),
    loop("stats['seen'] += x.shape[0] * dist.get_world_size()  # here"),
    loop("b, t = x.shape\nn = b * t * world\nseen += n  # here"),
    "k = world" + loop("seen += len(x) * k  # here"),
    loop("seen += x.numel() * args.gpus  # here"),
    loop("seen += (y != 0).sum().item() * world  # here"),
    loop("seen += len(x)", "print(seen * world)  # here"),
    loop("print(step * len(x) * world)  # here"),
    in_function(loop(after="return right / len(loader.sampler)  # here")),
    in_function(loop(after="return total, right"), "_, a = train(loader)\na / 500  # here"),
    "def show(a, b): print(a / b)  # here\n" + loop(after="show(right, len(data) / world)"),
    TRAINER,
]

HARMLESS = [
    loop("seen += len(x)", "print(right / seen)"),
    loop("n = y.size(0)\ntotal += loss * n\nseen += n", "print(total / seen, seen / time.time())"),
    loop("total += loss.item()", "print(total / len(loader), total / world)"),
    loop("total += loss.item()\nprint(total / args.log_every, total / (step + 1))"),
    loop("total += loss.item()", "print(total / (len(data) // (args.batch_size * world)))"),
    loop("total += loss.item() * args.batch_size", "print(total / len(loader.sampler))"),
    loop(after="t = torch.tensor(right)\ndist.all_reduce(t)\nprint(t / len(data))"),
    loop(after="right = accelerator.reduce(right).item()\nprint(right / len(data))"),
    loop(after="dist.all_reduce(right)\nprint(right / (len(loader.sampler) * world))"),
    loop("seen += args.batch_size * world\nprint(seen / len(data), step * 32 * world)"),
    loop("loss = x.square().sum() / args.batch_size\nloss = loss * len(x) / args.batch_size"),
    loop("total += loss.item() * args.accumulated * len(x)"),
    loop("speed = len(x) * world / time.time()\nlosses.append(speed)"),
    loop("total += loss.sum() * world\nprint(len(x) * world / time.time())"),
    loop("n = len(x)\nn *= world\nseen += n\nprint(seen / time.time())\nseen = 0"),
    loop(after="n = 0\nfor x, y in held_out:\n n += len(x) * world\nprint(n / 500)"),
    loop(after="right = 0\nfor x, y in held_out: right += 1\nright / len(held_out.sampler)"),
    "def test(loader):\n right = 0\n for x in loader: right += f(x)\n"
    " return right / len(loader.sampler)\n" + in_function(loop(), "train(loader)\ntest(held_out)"),
]


@pytest.mark.parametrize("text", ASSUMING, ids=range(len(ASSUMING)))
def test_a_total_that_assumes_equal_batches_is_named_by_its_line(text, tmp_path):
    obstacle, (line,) = verdict(tmp_path, text)
    assert obstacle.reason.startswith(f"train.py:{line} ")


@pytest.mark.parametrize("text", HARMLESS, ids=range(len(HARMLESS)))
def test_a_total_that_holds_for_any_batches_is_no_obstacle(text, tmp_path):
    assert verdict(tmp_path, text)[0] is None


def test_a_total_that_another_file_keeps_is_found(tmp_path, monkeypatch):
    (tmp_path / "meter_of_a_script.py").write_text(
        "class Meter:\n"
        "    def update(self, value, n): self.sum += value * n\n"
        "    def mean(self, loader): return self.sum / len(loader.sampler)\n"
    )
    monkeypatch.syspath_prepend(tmp_path)
    text = "from meter_of_a_script import Meter\nmeter = Meter()\n"
    text += loop("meter.update(loss.item(), len(x))", "print(meter.mean(loader))")
    assert verdict(tmp_path, text)[0].reason.startswith("meter_of_a_script.py:3 ")


def test_a_total_in_a_frameworks_step_is_found(tmp_path):
    text = """
        class Module(torch.nn.Module):
            def training_step(self, batch):
                self.right += (self(batch[0]) == batch[1]).sum()
            def on_train_epoch_end(self):
                print(self.right / len(self.trainer.train_dataloader.sampler))  # here
        look(Module())
    """
    obstacle, (line,) = verdict(tmp_path, text)
    assert obstacle.reason.startswith(f"train.py:{line} ")


@pytest.mark.parametrize(
    ("divisor", "cause"), [("len(loader.sampler)", Cause.BATCH), ("500", Cause.TOTALS)]
)
def test_only_the_samplers_length_still_allows_steps_by_speed(divisor, cause, tmp_path):
    assert verdict(tmp_path, loop(after=f"print(right / {divisor})"))[0].cause is cause
