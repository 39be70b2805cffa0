"""A number that grows with the batch and leaves the step keeps the batches equal, and no other."""

import itertools
import runpy
import sys
import textwrap
from types import SimpleNamespace

import pytest
import torch.distributed as dist
from framework_hosts import gathered
from unequal_ranks import RestartError, unequal, wrapped

import thinwire as tw
from thinwire._base import log
from thinwire.loop.batches import _numbers
from thinwire.loop.batches._numbers import NumberWatch
from thinwire.loop.batches._totals import Batch, Kind, Number, Totals
from thinwire.loop.batches._uses import uses_of
from thinwire.loop.core._division import Cause

pytestmark = [pytest.mark.distributed, pytest.mark.usefixtures("on_hosts")]

SCRIPT = """
import collections, json, logging, time, numpy as np, torch, torch.distributed as dist
from torch.utils.data import DataLoader, DistributedSampler
from unequal_ranks import Rows
class Meter:
    def __init__(self):
        self.sum = self.count = 0
    def update(self, value, n=1):
        self.sum += value * n
        self.count += n
    def mean(self):
        return self.sum / self.count
def accuracy(good):
    return good.sum() / len(good)
data = Rows(32 * {steps}); loader = DataLoader(data, 16, sampler=DistributedSampler(data))
rank, world, batch_size, stats = dist.get_rank(), 2, 16, collections.defaultdict(float)
meter, other, kept, lengths, right, seen, total = Meter(), Meter(), [], [], 0, 0, 0
{before}
for step, (_, x, y) in enumerate(loader):
    out = model(x); loss = (out - y).square().mean(); good = (out - y).abs()[:, 0] < 1.5
    optimizer.zero_grad(); loss.backward(); optimizer.step()
{step}
{after}
"""


def outcome(folder, step, after="", before="", *, steps=26, seconds=(0.01, 0.03), method="auto"):
    """Returns the kind of the end, and the obstacle or the reason of a restart."""
    script = folder / f"rank{dist.get_rank()}" / "train.py"
    script.parent.mkdir(exist_ok=True)
    step = textwrap.indent(step, "    ")
    script.write_text(SCRIPT.format(step=step, after=after, before=before, steps=steps))
    with unequal(seconds=seconds) as run, pytest.MonkeyPatch.context() as monkeypatch:
        monkeypatch.setattr(log, "tolerated", lambda _, error: pytest.fail(repr(error)))
        # Each batch takes a second.
        monkeypatch.setattr(
            _numbers, "time", SimpleNamespace(perf_counter=itertools.count().__next__)
        )
        model, optimizer = wrapped(run)
        try:
            with tw.ddp_hook(model, method=method, deadline=60) as hook:
                runpy.run_path(str(script), {"model": model, "optimizer": optimizer}, "__main__")
        except RestartError as error:
            return "restart", str(error)
        finally:
            assert "thinwire" not in map(sys.monitoring.get_tool, range(6))
    end = "shares" if run.batches.trial.has_begun else "equal"
    assert gathered(end) == [end] * 2
    return end, hook.division.batch_obstacle


HITS = "right += good.sum().item()"
SQUARES = "(out - y).square().sum()"

BEFORE_THE_TRIAL = {
    "by the data's length": (HITS, "right / (len(data) / world)"),
    "by a fixed size": (HITS, "right / len(loader) / batch_size"),
    "by the sampler's length": (HITS, "if False: right / len(loader.sampler)"),
    "printed as it is": (HITS, ""),
    "beside a length that is only read": (f"{HITS}; seen += len(x)", "right / 208"),
    "also by a true length": (f"{HITS}; seen += len(x); now = right / seen", "right / 208"),
    "by a count of steps": (f"{HITS}; seen += 1", "right / seen"),
    "a list": ("kept.append(good.sum().item())", "np.mean(kept) / loader.batch_size"),
    "a window": (
        "last.append(good.numpy().sum() + 1000)",
        "",
        "last = collections.deque(maxlen=2)",
    ),
    "a list of tensors": ("kept.append(good.float().sum())", ""),
    "a list of records": ("kept.append({'hits': good.sum(), 'n': len(x)})", ""),
    "each sample's value": ("kept.append(good)", "torch.cat(kept).sum() / 208"),
    "an extended list": ("kept.extend(good.tolist())", ""),
    "a dict by steps": ("stats[step] = good.numpy().sum()", ""),
    "a tensor": ("right = right + good.sum()", ""),
    "NumPy": ("right += np.count_nonzero(good.numpy())", ""),
    "an item": ("stats['hits'] += float(good.sum())", ""),
    "a vector": ("counts[1] += good.sum()", "", "counts = torch.zeros(3)"),
    "a matrix": (
        "counts[step % 5] += good.sum()",
        "",
        "counts = np.zeros((5, 5)); counts = torch.tensor(counts)",
    ),
    "a meter of steps": ("meter.update(good.sum().item()); other.update(loss.item(), len(x))", ""),
    "a moving average": ("total = 0.9 * total + 0.1 * good.sum().item()", ""),
    "a weighted loss": ("total += loss.item() * len(x)", "total / len(data)"),
    "a tiny one": ("small = loss.item() / 1e9; total += small * len(x)", ""),
    "a local that hides a global": (
        "break",
        """
def train(right=0):
    for _, x, y in loader:
        (model(x) - y).square().mean().backward(); optimizer.step()
        right += (y.numpy() > 0).sum()
train()""",
    ),
    "on rank 0": (f"if rank == 0: {HITS}", ""),
    "a line of the log": ("if rank == 0 and step % 10 == 0: f'{good.sum().item() / 16}'", ""),
    "the same beside a list": ("hits = good.sum().item(); f'{hits / 16}'; kept.append(0)", ""),
    "torchmetrics": (
        "metric.update(good.sum())",
        "",
        "import torchmetrics; metric = torchmetrics.SumMetric()",
    ),
}

IN_THE_TRIAL = {
    "all ranks' samples": ("seen += len(x) * world", ""),
    "the same on rank 0": ("if rank == 0: seen += x.numel() * world", ""),
    "the same in the end": ("seen += len(x)", "seen * world"),
    "the same by the step": ("seen = step * len(x) * world", ""),
    "by a count of usual batches": (f"{HITS}; seen += batch_size", "right / seen"),
    "a step's accuracy": ("hits = good.sum().item(); now = hits / batch_size", ""),
    "the same as a tensor": ("logging.debug('%s', good.sum() / batch_size)", ""),
    "the same in a text": ("f'{good.sum() / batch_size:.2f}'", ""),
    "summed errors": (f"total += {SQUARES}.item()", "total / len(loader)"),
    "the same with a graph": (f"total = total + {SQUARES}", ""),
    "the same logged by rank 0": (
        f"errors = {SQUARES}\nif rank == 0: kept.append(errors.item())",
        "",
    ),
}

HARMLESS = {
    "a mean loss": ("total += loss.item(); kept.append(loss.detach())", "total / len(loader)"),
    "a mean accuracy": ("kept.append(good.float().mean().item())", "np.mean(kept)"),
    "a step's accuracy": ("hits = good.sum().item(); now = 100 * hits / len(x)", ""),
    "by a summed length": (f"{HITS}; seen += y.size(0)", "100.0 * right / seen"),
    "as tensors": ("right += good.sum(); seen += len(x); f'{right.item() / seen}'", ""),
    "by a list of lengths": (
        "kept.append(good.sum().item()); lengths.append(len(x))",
        "sum(kept) / sum(lengths)",
    ),
    "a weighted loss": ("total += loss.item() * len(x); seen += len(x)", "total / max(seen, 1)"),
    "by tokens": ("n = (y > 0).sum().item(); total += loss.item() * n; seen += n", "total / seen"),
    "meters": ("meter.update(good.float().mean() * 100, len(x)); other.update(loss.item())", ""),
    "a rising mean": ("meter.update(step**2 / 7, len(x)); meter.now = meter.mean()", ""),
    "summed over the ranks": (
        "n = good.sum(); dist.all_reduce(n); right += n.item()",
        "right / len(data)",
    ),
    "read and then summed": (
        "n = torch.tensor(good.sum().item()); dist.all_reduce(n); total += n",
        "",
    ),
    "true lengths": ("seen += len(x); lengths.append(len(x))", "100 * seen / len(data)"),
    "usual batches": ("seen += batch_size * world", ""),
    "one step's samples": ("seen = (seen + len(x) * world) * (step % 4 < 3)", ""),
    "times": ("total += 0.01 * len(x) * (1 + step % 3 / 10)", ""),
    "a rank's own rate": ("kept.append(len(x) / (0.8 + step % 3 / 100))", ""),
    "Python's own counts": ("__warningregistry__ = {'version': 2 * step * len(x)}", ""),
    "a list of each step": ("boxes = [x[0].sum() for _ in range((step * 3 + rank) % 5 + 1)]", ""),
    "a library's log": ("json.dumps({'loss': loss.item(), 'step': step, 'n': len(x)})", ""),
    "torchmetrics": (
        "metric.update(good, y[:, 0] > 0)",
        "",
        "import torchmetrics; metric = torchmetrics.Accuracy('binary')",
    ),
}


@pytest.mark.parametrize("name", BEFORE_THE_TRIAL)
def test_a_count_or_a_weighted_loss_keeps_equal_batches_without_a_second_start(name, tmp_path):
    end, obstacle = outcome(tmp_path, *BEFORE_THE_TRIAL[name], steps=10)
    assert end == "equal"
    assert "train.py" in obstacle.reason
    assert "grows with the batch" in obstacle.reason
    # Where steps go by speed, the sampler's length is true.
    assert obstacle.cause is (Cause.BATCH if "sampler" in name else Cause.TOTALS)


@pytest.mark.parametrize("name", IN_THE_TRIAL)
def test_any_other_number_that_grows_with_the_batch_fails_the_trial(name, tmp_path):
    end, reason = outcome(tmp_path, *IN_THE_TRIAL[name])
    assert end == "restart"
    assert "grows with the batch" in reason


@pytest.mark.parametrize("name", HARMLESS)
def test_a_number_that_holds_for_any_batches_is_no_obstacle(name, tmp_path):
    assert outcome(tmp_path, *HARMLESS[name]) == ("shares", None)


@pytest.mark.parametrize("method", ["ssgd", "continuous"])
def test_the_line_names_the_variable(method, tmp_path):
    _, obstacle = outcome(tmp_path, "meter.update(good.sum())", steps=10, method=method)
    assert obstacle.reason.startswith("`meter.sum` in train.py grows")


def test_without_a_trial_a_count_of_all_ranks_samples_rules_out_steps_by_speed(
    tmp_path, monkeypatch
):
    monkeypatch.setattr("thinwire.loop.batches._balancer.largest_batches", lambda *_: [16, 16])
    end, obstacle = outcome(tmp_path, "seen += len(x) * world", steps=10)
    assert (end, obstacle.cause) == ("equal", Cause.TOTALS)


@pytest.mark.slow
def test_a_compiled_model_is_watched_without_a_further_compilation(tmp_path):
    before = """
graphs = []
model.module.layers.compile(backend=lambda graph, _: graphs.append(None) or graph)
accuracy = torch.compile(lambda good: good.float().mean(), backend="eager", fullgraph=True)
"""
    after = "assert len(graphs) == 2  # for the first size, and for any"
    assert outcome(tmp_path, "total += accuracy(good).item()", after, before) == ("shares", None)


def test_variables_are_watched_where_python_cannot_monitor_calls(tmp_path, monkeypatch):
    monkeypatch.setattr(_numbers, "_monitoring", None)
    assert outcome(tmp_path, HITS, steps=10)[0] == "equal"
    assert outcome(tmp_path, *HARMLESS["meters"])[0] == "shares"


GENERATED = """
names = dict(__name__="torch._inductor.runtime.compile_tasks.cabc", __file__="/cache/cabc.py")
exec("def call(x): return x.sum().item()", names)
"""


def test_code_that_a_compiler_has_generated_is_not_watched(tmp_path):
    """A copy of its numbers would lie in the pool of a CUDA graph, which torch refuses."""
    assert outcome(tmp_path, "names['call'](good)", before=GENERATED)[0] == "shares"


def test_a_total_in_an_object_of_a_main_module_without_a_file_is_watched(tmp_path):
    """As in a notebook."""
    ending = outcome(tmp_path, "meter.sum += good.sum().item()", before="del __file__")
    assert ending[0] == "equal"
    assert "sum" in ending[1].reason


@pytest.mark.parametrize(("size", "is_obstacle"), [(1, False), (4, True)])
def test_a_pair_for_each_step_is_no_total_of_batches_of_one_sample(size, is_obstacle):
    """Beside four samples, eight values may be two for each."""
    batches = [Batch(position, size, 1.0) for position in range(6)]
    values = [(position, 2.0 * size, 2.0 * size) for position in range(6)]
    numbers = {"train.py:.history#values": Number(Kind.VALUES, False, uses_of("", None), values)}
    totals = Totals()
    totals.add([(batches, numbers)] * 2)
    assert (totals.obstacle(is_untried=True) is not None) == is_obstacle


def test_steady_steps_are_not_watched(tmp_path, monkeypatch):
    step = "if step > 30: assert sys.monitoring.get_tool(4) is None"
    reads, plain = [], NumberWatch._read_variables
    monkeypatch.setattr(NumberWatch, "_read_variables", lambda *x: reads.append(1) or plain(*x))
    assert outcome(tmp_path, step, before="import sys", steps=60)[0] == "shares"
    assert 16 < len(reads) < 30
