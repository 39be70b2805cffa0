"""`--method` on scripts without a line of thinwire: `thinwire run` under torchrun, and `launch`."""

import csv
import html
import json
import os
import re
import shlex
import subprocess
import sys
from pathlib import Path

import pytest
import torch

from thinwire.report import compare, read_record
from thinwire.units import parse_size, parse_time
from thinwire.wire.store import host_store

pytestmark = [pytest.mark.distributed, pytest.mark.slow]

COMMON = """
import os, sys, torch
from torch import nn
from torch.utils.data import DataLoader, DistributedSampler
rank = int(os.environ["RANK"])
torch.manual_seed(0)
rows, net = torch.randn(184, 8), nn.Linear(8, 8)
optimizer = torch.optim.SGD(net.parameters(), lr=0.1)
def loss_of(model, x): return (model(x) - x).square().mean()
def train(model, optimizer):
    for x in rows[rank::2].split(4):
        optimizer.zero_grad()
        loss_of(model, x).backward()
        optimizer.step()
import atexit
atexit.register(lambda: torch.save(net.weight.data.clone(), f"ended-{rank}.pt"))
"""

WRAP = """
torch.distributed.init_process_group("gloo")
model = nn.parallel.DistributedDataParallel(net)
"""

SAVE = """
if rank == 0:
    torch.save(model.module.state_dict(), "saved.pt")
torch.distributed.destroy_process_group()
"""

DDP = WRAP + "train(model, optimizer)" + SAVE

ACCELERATE = """
import accelerate
accelerator = accelerate.Accelerator()
model, optimizer, loader = accelerator.prepare(net, optimizer, DataLoader(rows, 4))
for x in loader:
    optimizer.zero_grad()
    accelerator.backward(loss_of(model, x))
    optimizer.step()
accelerator.wait_for_everyone()
accelerator.save(accelerator.unwrap_model(model).state_dict(), "saved.pt")
"""

LIGHTNING = """
import lightning as L
class Model(L.LightningModule):
    def training_step(self, x): return loss_of(self.net, x)
    def configure_optimizers(self): return optimizer
model = Model()
model.net = net
L.Trainer(max_epochs=1, logger=False, enable_checkpointing=False).fit(model, DataLoader(rows, 4))
if rank == 0:
    torch.save(net.state_dict(), "saved.pt")
"""

TRAINER = """
from transformers import Trainer, TrainingArguments
class Model(nn.Sequential):
    def forward(self, labels): return {"loss": loss_of(self[0], labels)}
args = TrainingArguments("trained", num_train_epochs=1, per_device_train_batch_size=4)
data = [{"labels": x} for x in rows]
trainer = Trainer(Model(net), args, train_dataset=data, optimizers=(optimizer, None))
before = trainer.evaluate(data[:16])["eval_loss"]
assert abs(before - loss_of(net, rows[:16])) < 1e-5
trainer.train()
if rank == 0:
    torch.save(net.state_dict(), "saved.pt")
"""

SLOW_LINK = f"""
sys.path.append({str(Path(__file__).parents[1] / "helpers")!r})
from fixed_measurements import auto_measures
auto_measures(exchange=1.0).start()
"""

BY_HAND = """
for step in range(42):
    loss_of(net, rows).backward()
    if step >= 30:  # passes without an update are no training
        net.weight.data -= 0.01 * net.weight.grad
    if step == 0:
        atexit.register(lambda: step == 41 or os._exit(3))
print('SAVED')
"""

LOCAL = "localsgd:every=8"


def ranks(folder, script, *words, size=2, hosts=False, verbose=True):
    """Run `thinwire run WORDS` as the ranks of one host; returns their exit codes and output."""
    (folder / "t.py").write_text(COMMON + script)
    store = host_store("127.0.0.1")
    place = {"WORLD_SIZE": size, "LOCAL_WORLD_SIZE": size, "MASTER_ADDR": "127.0.0.1"}
    place |= {"MASTER_PORT": store.port, "TORCHELASTIC_USE_AGENT_STORE": True}
    place |= {"TORCHELASTIC_RUN_ID": "none", "THINWIRE_VERBOSE": int(verbose)}
    started = []
    for rank in range(size):
        own = {k: str(v) for k, v in (place | {"RANK": rank, "LOCAL_RANK": rank}).items()}
        if hosts:
            own |= {"LOCAL_RANK": "0", "LOCAL_WORLD_SIZE": "1", "THINWIRE_INTERFACE": "127.0.0.1"}
            own |= {"THINWIRE_HOST_ID": str(rank), "THINWIRE_HOST_NAME": "ab"[rank]}
            own |= {"THINWIRE_HOSTS": "1"}
        with (folder / f"log-{rank}").open("w") as log:
            command = [sys.executable, "-m", "thinwire", "run", *words]
            options = {"cwd": folder, "env": os.environ | own, "stdout": log, "stderr": log}
            started.append(subprocess.Popen(command, **options))
    try:
        codes = [each.wait(300) for each in started]
    finally:
        for each in started:
            each.kill()
    return codes, "".join((folder / f"log-{rank}").read_text() for rank in range(size))


def trained(folder, script, method):
    """The weight that both ranks end with and that the script has saved."""
    codes, output = ranks(folder, script, "--method", method, "t.py")
    assert codes == [0, 0], output
    assert f"t.py trains with {method.replace(':', ' ')} on 2 ranks" in output
    first, second = (torch.load(folder / f"ended-{rank}.pt") for rank in (0, 1))
    assert torch.equal(first, second)
    torch.testing.assert_close(torch.load(folder / "saved.pt")["weight"], first)
    return first


def local_sgd(every, stages=1, exact_steps=0):
    """The DDP script by hand: two models, averaged every so many steps and after each stage."""
    torch.manual_seed(0)
    rows, net = torch.randn(184, 8), torch.nn.Linear(8, 8)
    params = [p.detach().expand(2, *p.shape).clone().requires_grad_() for p in net.parameters()]
    batches = list(zip(rows[0::2].split(4), rows[1::2].split(4), strict=True))
    for step, pair in list(enumerate(batches, start=1)) * stages:
        x = torch.stack(pair)
        loss = (x @ params[0].mT + params[1][:, None] - x).square().mean(dim=(1, 2)).sum()
        for param, grad in zip(params, torch.autograd.grad(loss, params), strict=True):
            param.data -= 0.1 * grad
            if step <= exact_steps or step % every == 0 or step == len(batches):
                param.data[:] = param.data.mean(dim=0)
    return params[0].data[0]


def test_a_ddp_script_takes_the_methods_steps_and_saves_the_shared_model(tmp_path):
    torch.testing.assert_close(trained(tmp_path, DDP, LOCAL), local_sgd(8))
    assert not torch.allclose(local_sgd(8), local_sgd(1), atol=1e-4)


@pytest.mark.usefixtures("frameworks")
@pytest.mark.parametrize(
    ("script", "method"),
    [
        pytest.param(SLOW_LINK + DDP, "auto", id="ddp-auto"),
        pytest.param(ACCELERATE, LOCAL, id="accelerate"),
        pytest.param(LIGHTNING, LOCAL, id="lightning"),
        pytest.param(SLOW_LINK + TRAINER, "auto", id="trainer-auto"),
    ],
)
def test_all_ranks_end_with_the_model_that_the_script_saves(tmp_path, script, method):
    weight = trained(tmp_path, script, method)
    assert weight.diagonal().mean() > 0.1  # it learns the identity, from a mean of 0


MARKS_BATCHES = """
net.register_forward_hook(lambda *_: print("BATCH", file=sys.stderr, flush=True))
"""


@pytest.mark.usefixtures("frameworks")
@pytest.mark.parametrize(
    ("script", "method", "reason", "steps_before"),
    [
        pytest.param(ACCELERATE, "ashl", "the loop doesn't take its", 5, id="accelerate"),
        pytest.param(LIGHTNING, "adsp", "Lightning counts the batches", 0, id="lightning"),
    ],
)
def test_a_framework_whose_batches_cant_be_dealt_says_so_at_the_start(
    tmp_path, script, method, reason, steps_before
):
    trained(tmp_path, MARKS_BATCHES + script, method)
    logs = [(tmp_path / f"log-{rank}").read_text() for rank in (0, 1)]
    before, after = "".join(logs).split("can't give faster ranks more batches, because ")
    assert after.startswith(reason)
    assert before.count("BATCH") == steps_before
    assert [log.count("BATCH") for log in logs] == [23, 23]


def test_the_method_replaces_that_of_the_scripts_own_line(tmp_path):
    script = """
import thinwire as tw
with tw.distribute(net, optimizer, method="gtopk", density=0.1):
    train(net, optimizer)
if rank == 0:
    torch.save(net.state_dict(), "saved.pt")
"""
    torch.testing.assert_close(trained(tmp_path, script, LOCAL), local_sgd(8))


def test_a_model_that_is_wrapped_again_trains_by_the_method_again(tmp_path):
    again = "train(model, optimizer)\ndel model\nmodel = nn.parallel.DistributedDataParallel(net)\n"
    script = WRAP + again + "train(model, optimizer)" + SAVE
    torch.testing.assert_close(trained(tmp_path, script, LOCAL), local_sgd(8, stages=2))


def test_a_trial_pass_may_come_before_the_optimizer(tmp_path):
    late = "del optimizer\nmodel(rows).sum().backward()\n"
    late += "train(model, torch.optim.SGD(net.parameters(), lr=0.1))"
    trained(tmp_path, WRAP + late + SAVE, LOCAL)


def test_only_first_weights_that_differ_are_broadcast(tmp_path):
    frozen = """
net.equal = nn.Parameter(torch.ones(1000), requires_grad=False)
net.own = nn.Parameter(torch.full((3,), rank + 1.0), requires_grad=False)
sizes = []
plain, coalesced = torch.distributed.broadcast, torch.distributed._broadcast_coalesced
torch.distributed.broadcast = lambda x, *a: (sizes.append(x.nbytes), plain(x, *a))
torch.distributed._broadcast_coalesced = lambda group, xs, *a: (
    sizes.extend(x.nbytes for x in xs), coalesced(group, xs, *a))
"""
    check = "assert net.own.tolist() == [1, 1, 1] and sizes == [12], sizes\n"
    trained(tmp_path, frozen + WRAP + check + "train(model, optimizer)" + SAVE, LOCAL)


@pytest.mark.usefixtures("frameworks")
def test_an_old_trainer_sends_only_what_differs_and_gets_no_advice_to_upgrade(tmp_path):
    """Before 5.3, the Trainer makes the settings of DDP only when it wraps the model."""
    old = """
from thinwire.integrations.transformers import _callback
_callback._skip_initial_broadcast = lambda trainer: None
sizes, broadcast = [], torch.distributed._broadcast_coalesced
def counting(group, tensors, *args):
    sizes.extend(tensor.numel() for tensor in tensors)
    return broadcast(group, tensors, *args)
torch.distributed._broadcast_coalesced = counting
"""
    script = old + TRAINER + "assert not sizes, sizes"
    codes, output = ranks(tmp_path, script, "--method", LOCAL, "t.py")
    assert codes == [0, 0], output
    assert "DDP sends the whole model" not in output


@pytest.mark.usefixtures("frameworks")
def test_a_trainers_own_sampler_may_have_the_name_of_accelerates(tmp_path):
    """As in ms-swift."""
    own = """
class BatchSamplerShard(list): ...
batches = BatchSamplerShard(x.tolist() for x in torch.arange(184)[rank::2].split(4))
Trainer.get_train_dataloader = lambda _: DataLoader(data, batch_sampler=batches)
trainer.train()
"""
    weight = trained(tmp_path, TRAINER.replace("trainer.train()", own), LOCAL)
    assert weight.isfinite().all()


def test_everything_after_a_module_is_its_own(tmp_path):
    script = "print('GOT', __name__, sys.argv[1:])" + DDP
    theirs = ["--method", "x", "--", "-m", "--cluster", "c", "--seed", "3"]
    codes, output = ranks(tmp_path, script, "--method", LOCAL, "-m", "t", *theirs, size=1)
    assert codes == [0], output
    assert f"GOT __main__ {theirs}" in output


OWN_EXCHANGE = """
import copy, torch.distributed as dist
reference = copy.deepcopy(net)
{setup}
for x in rows.split(8):
    optimizer.zero_grad()
    loss = loss_of(net, x[rank::2])
    loss.backward()
    dist.all_reduce(loss.detach())
    {exchange}
    optimizer.step()
    reference.zero_grad()
    loss_of(reference, x).backward()
    for param in reference.parameters():
        param.data -= 0.1 * param.grad
torch.testing.assert_close(net.weight, reference.weight)
"""

EACH_GRADIENT = "for param in net.parameters(): dist.all_reduce(param.grad.div_(2))"

IN_OPTIMIZER = """
dist.init_process_group("gloo")
def exchange(*_):
    for param in net.parameters():
        part = torch.empty(param.numel() // 2)
        dist.reduce_scatter_tensor(part, param.grad.view(-1) / 2)
        dist.all_gather_into_tensor(param.grad.view(-1), part)
optimizer.register_step_pre_hook(exchange)
"""


@pytest.mark.parametrize(
    ("setup", "exchange", "method"), [(WRAP, EACH_GRADIENT, "ssgd"), (IN_OPTIMIZER, "", "auto")]
)
def test_a_script_may_sum_its_gradients_by_itself(tmp_path, setup, exchange, method):
    script = OWN_EXCHANGE.format(setup=setup, exchange=exchange)
    codes, output = ranks(tmp_path, script, "--method", method, "t.py")
    assert codes == [0, 0], output
    assert output.count("sums its gradients by itself") == 1


def test_auto_takes_over_the_sums_of_a_script_that_bypasses_its_wrapper(tmp_path):
    fast_link = SLOW_LINK.replace("exchange=1.0", "exchange=1e-6")
    script = OWN_EXCHANGE.format(setup=fast_link + WRAP, exchange=EACH_GRADIENT)
    codes, output = ranks(tmp_path, script, "t.py")
    assert codes == [0, 0], output
    assert "t.py trains with auto" in output


AS_KOHYA = """
import torch.distributed as dist
dist.init_process_group("gloo")
model = nn.parallel.DistributedDataParallel(nn.ModuleList([net]))
for x in rows[rank::2].split(4):
    loss_of(net, x).backward()
    for param in net.parameters():
        total = param.grad.clone()
        dist.all_reduce(total)
        param.grad = total / 2
    counts = torch.full_like(net.bias, rank + 1)
    dist.all_reduce(counts)
    assert counts.tolist() == [3] * 8
    optimizer.step()
    optimizer.zero_grad()
if rank == 0:
    torch.save(model.module.state_dict(), "parts.pt")
    torch.save({"weight": torch.load("parts.pt")["0.weight"]}, "saved.pt")
dist.destroy_process_group()
"""


def test_a_script_that_calls_only_parts_of_its_model_takes_local_steps(tmp_path):
    weight = trained(tmp_path, AS_KOHYA, LOCAL)
    torch.testing.assert_close(weight, local_sgd(8, exact_steps=1))
    assert not torch.allclose(weight, local_sgd(1), atol=1e-4)


OWN_BATCHES = """
import copy, accelerate
accelerator = accelerate.Accelerator(cpu=True)
reference = copy.deepcopy(net)
loader = DataLoader(rows.view(-1, 4, 8), collate_fn=lambda items: items[0])
model, optimizer, loader = accelerator.prepare(nn.ModuleList([net]), optimizer, loader)
for x in loader:
    accelerator.backward(loss_of(net, x))
    for param in net.parameters():
        param.grad = accelerator.reduce(param.grad, "mean")
    accelerator.clip_grad_norm_(net.parameters(), 0.5)
    optimizer.step()
    optimizer.zero_grad()
for x in rows.split(8):
    reference.zero_grad()
    loss_of(reference, x).backward()
    nn.utils.clip_grad_norm_(reference.parameters(), 0.5)
    for param in reference.parameters():
        param.data -= 0.1 * param.grad
torch.testing.assert_close(net.weight, reference.weight)
"""


@pytest.mark.usefixtures("frameworks")
def test_a_script_like_kohyas_clips_the_mean_gradient_and_gets_no_warning(tmp_path):
    fast_link = SLOW_LINK.replace("exchange=1.0", "exchange=1e-6")
    codes, output = ranks(tmp_path, fast_link + OWN_BATCHES, "t.py", hosts=True)
    assert codes == [0, 0], output
    assert "t.py trains with auto" in output
    assert "Warning" not in output


def test_a_method_on_buckets_refuses_a_script_that_bypasses_its_wrapper(tmp_path):
    codes, output = ranks(tmp_path, AS_KOHYA, "--method", "gtopk:paper", "t.py")
    assert codes == [2, 2], output
    assert "never calls its DDP wrapper" in output


IN_CLOSURE = """
expected = nn.Linear(8, 8)
expected.load_state_dict(net.state_dict())
for x in rows[:24].split(8):
    optimizer.step(lambda: loss_of(model, x[rank::2]).backward())
    optimizer.zero_grad()
    grads = torch.autograd.grad(loss_of(expected, x), list(expected.parameters()))
    for param, grad in zip(expected.parameters(), grads):
        param.data -= 0.1 * grad
    torch.testing.assert_close(net.weight, expected.weight)
"""


def test_a_first_pass_inside_the_optimizers_closure_is_averaged_too(tmp_path):
    codes, output = ranks(tmp_path, WRAP + IN_CLOSURE, "--method", "wfbp", "t.py")
    assert codes == [0, 0], output
    assert "t.py trains with wfbp" in output


@pytest.mark.parametrize(
    ("method", "setup"), [("auto", WRAP), (LOCAL, IN_OPTIMIZER)], ids=["loss", "named"]
)
def test_a_summed_loss_or_a_named_method_is_still_refused(tmp_path, method, setup):
    script = OWN_EXCHANGE.format(setup=setup, exchange="")
    codes, output = ranks(tmp_path, script, "--method", method, "t.py")
    assert codes == [2, 2], output
    assert "without reaching" in output


@pytest.mark.parametrize(
    ("script", "said"),
    [
        ("train(net, optimizer); print('SAVED')", "has taken 10 optimizer steps without reaching"),
        (WRAP + "train(model.module, optimizer); print('SAVED')", "has taken 10 optimizer steps"),
        (BY_HAND, "has updated its weights 11 times without reaching"),
        ("sys.exit(0)", "has ended without reaching a place where localsgd can act"),
        ("import subprocess; subprocess.run(['deepspeed', 'a.py'])", "reach: deepspeed a.py"),
        ("import os; os.system('mpirun a.py')", "reach: mpirun a.py"),
        ("import os; os.execvp('mpiexec', ['mpiexec', 'a.py'])", "reach: mpiexec a.py"),
    ],
    ids=[
        "plain loop",
        "past the wrapper",
        "by hand",
        "no training",
        "deepspeed",
        "shell",
        "exec",
    ],
)
def test_a_script_where_the_method_cannot_act_is_an_error(tmp_path, script, said):
    codes, output = ranks(tmp_path, script, "--method", LOCAL, "t.py")
    assert codes == [2, 2], output
    assert said in output
    if "without reaching" in said:
        lines = (
            'import thinwire as tw\n  model, optimizer = tw.distribute(model, optimizer, method="'
        )
        assert f'{lines}localsgd", every=' in output
        assert "\n  tw.finish()" in output
    assert "SAVED" not in output


def test_a_scripts_exception_is_shown_as_its_own_and_ends_the_other_rank(tmp_path):
    script = WRAP + "train(model, optimizer)\nassert rank == 0, 'broken'\ntrain(model, optimizer)"
    codes, _ = ranks(tmp_path, script, "--method", LOCAL, "t.py")
    assert codes == [1, 1]
    assert "broken" in (tmp_path / "log-0").read_text()
    assert 'Traceback (most recent call last):\n  File "t.py"' in (tmp_path / "log-1").read_text()


# What the run says.

TALKS_SOON = """
from thinwire.loop.record import _progress
_progress._FIRST_LINE = _progress._NEXT_LINE = _progress._SEND = 0.0
"""


@pytest.mark.parametrize(
    ("flags", "label"),
    [(["--method", LOCAL], LOCAL), (["--method", "ssgd"], "ssgd"), ([], "auto")],
    ids=["a loop", "buckets", "no method"],
)
def test_every_host_says_how_it_goes_and_whether_it_helped(tmp_path, flags, label):
    codes, output = ranks(tmp_path, TALKS_SOON + DDP, *flags, "--out", "out", "t.py", hosts=True)
    assert codes == [0, 0], output
    (run,) = read_record(tmp_path / "out").runs
    assert (run.start.label, run.start.nodes, run.end.samples) == (label, ["a", "b"], 184)
    assert re.match(r"2 hosts trained for .* and [ab] alone would take", run.end.outcome)
    page = (tmp_path / "out/report.html").read_text()
    assert f">{html.escape(run.end.outcome.partition('. ')[0])}" in page
    assert re.search(r"(?s)>final loss<.* were sent", page)
    for rank, where in enumerate(["Report: out/report.html", "The report is on a, in "]):
        lines = (tmp_path / f"log-{rank}").read_text()
        assert "a and b have met; the link carries about" in lines
        assert f"t.py trains with {label.replace(':', ' ')} on 2 ranks" in lines
        assert re.search(rf"step \d+(, loss [\d.]+)?; {'ab'[rank]} does [\d.]+ % and waits", lines)
        assert "does 100 %" not in lines
        assert ("auto chose --method" in lines) == (label == "auto")
        assert "\r" not in lines
        assert lines.splitlines()[-1].startswith(f"thinwire: {run.end.outcome} {where}")


COMPILES_LONG = """
from thinwire._base import clock, compiling
from thinwire.methods.continuous import _stream
real_clock, waits = clock.perf_counter_ns, []
clock.perf_counter_ns = lambda: real_clock() + len(waits) * 10**14
def takes_a_day(call): return lambda *args: waits.append(call) or call(*args)
def no_kernels(module): raise ImportError(module)
_stream.COMPILED_FROM = 1
if rank == 1:
    compiling._import_kernels = takes_a_day(no_kernels)
else:  # it has its kernels, and waits for the other rank
    compiling._import_kernels = no_kernels
    _stream.Stream._agree = takes_a_day(_stream.Stream._agree)
atexit.register(lambda: print("days:", len(waits)))
"""


def test_no_clock_counts_the_compiling_and_the_summary_has_the_records_figures(tmp_path):
    script = SLOW_LINK + COMPILES_LONG + DDP
    codes, output = ranks(tmp_path, script, "--out", "out", "t.py", hosts=True)
    assert codes == [0, 0], output
    assert output.count("days: 1") == 2
    end = read_record(tmp_path / "out").runs[0].end
    times = [end.training_time, end.time_alone, end.time, *(sum(x.values()) for x in end.phases)]
    assert all(0 < seconds < 10**4 for seconds in times), times  # a tenth of one such day
    printed = output.splitlines()
    summaries = [line for line in printed if line.startswith(f"thinwire: {end.outcome}")]
    assert len(summaries) == 2
    figures = [parse_time(x) for x in re.findall(r"[\d.]+ [µm]?s\b", end.outcome)]
    assert figures[:2] == pytest.approx([end.training_time, end.time_alone], rel=0.05)
    assert "took another 27 h" in end.outcome


HEAVY_OPTIMIZER = """
from thinwire._base import clock
from thinwire.methods.continuous import _stream
real_clock, hours = clock.perf_counter_ns, []
clock.perf_counter_ns = lambda: real_clock() + sum(hours) * 3600 * 10**9
end_step = _stream.Stream.end_step
_stream.Stream.end_step = lambda *args: hours.append(5) or end_step(*args)
torch.distributed.init_process_group("gloo")
model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(4, 4))
optimizer = torch.optim.SGD(model.parameters(), 0.01)
optimizer.register_step_post_hook(lambda *_: hours.append(30))
for step in range(12):
    optimizer.zero_grad()
    loss = model.train()(torch.randn(2, 4)).square().mean()
    hours.append(2)
    loss.backward()
    optimizer.step()
    if step == 5:
        with torch.no_grad():
            model.eval()(torch.randn(3, 4))
        hours.append(20)
"""


@pytest.mark.parametrize(("method", "updates"), [("continuous", 12), ("ssgd", 11)])
def test_the_time_alone_has_the_optimizer_once_and_none_of_thinwires_work(
    tmp_path, method, updates
):
    """On DDP's buckets, the last step ends before its update."""
    flags = "--method", method, "--parts", "equal", "--out", "out"
    codes, output = ranks(tmp_path, HEAVY_OPTIMIZER, *flags, "t.py", hosts=True)
    assert codes == [0, 0], output
    end = read_record(tmp_path / "out").runs[0].end
    assert end.time_alone / 3600 == pytest.approx(updates * 30 + 12 * 2 * 2 + 2 * 20, abs=0.5)
    assert re.search(r"would take at most about [^.]* at this global batch", end.outcome)
    assert "The global batch had 4 samples" in output
    for phases in end.phases if method == "ssgd" else ():  # the evaluation is in neither
        hours = [phases["compute"] / 3600, phases["apply"] / 3600]
        assert hours == pytest.approx([12 * 2, 12 * 30], abs=0.5)


LOSSES = """
torch.distributed.init_process_group("gloo")
model = nn.parallel.DistributedDataParallel(net)
data = torch.randn(1600, 8) * torch.rand(1600, 1) * 2
true = []
for step, x in enumerate(DataLoader(data, 8, sampler=DistributedSampler(data))):
    if rank == 0 and step == 50:
        net(data)  # an evaluation that looks like training
    with torch.no_grad():
        true.append([len(x), loss_of(net, x).item()])
    optimizer.zero_grad()
    for half in x.chunk(2):
        (loss_of(model, half) / 2).backward()
    optimizer.step()
if rank == 0:
    net(data)
torch.save(torch.tensor(true), f"true-{rank}.pt")
"""


@pytest.mark.parametrize(("method", "parts"), [("ssgd", "3:1"), ("continuous", "equal")])
def test_a_reports_loss_counts_every_step_and_all_ranks_by_their_samples(tmp_path, method, parts):
    flags = "--method", method, "--parts", parts, "--out", "out"
    codes, output = ranks(tmp_path, LOSSES, *flags, "t.py")
    assert codes == [0, 0], output
    true = torch.stack([torch.load(tmp_path / f"true-{rank}.pt") for rank in range(2)])
    samples, losses = true.unbind(2)
    assert samples[:, -1].tolist() == ([12, 4] if parts == "3:1" else [8, 8])
    means = (samples * losses).sum(0) / samples.sum(0)
    with (tmp_path / "out/curves.csv").open() as file:
        curve = [float(row["train_loss"]) for row in csv.DictReader(file)]
    assert curve == pytest.approx(means.tolist(), rel=1e-4)
    record = read_record(tmp_path / "out")
    (row,) = compare(record).rows
    assert row.final_loss.mean == pytest.approx(means[-10:].mean().item(), rel=1e-4)
    assert row.may_flatter == (method == "continuous")
    end = record.runs[0].end
    assert end.samples == 1600
    assert end.shares == pytest.approx((samples.sum(1) / 1600).tolist())


def test_a_quiet_run_keeps_the_scripts_own_method_and_prints_only_its_closing_line(tmp_path):
    script = "import thinwire as tw\ntrain(*tw.distribute(net, optimizer, method='localsgd'))"
    codes, output = ranks(
        tmp_path, TALKS_SOON + script, "--quiet", "t.py", hosts=True, verbose=False
    )
    assert codes == [0, 0], output
    lines = [line for line in output.splitlines() if line.startswith("thinwire:")]
    assert [line.split(" for ")[0] for line in lines] == ["thinwire: 2 hosts trained"] * 2
    (page,) = tmp_path.glob("runs/run-*/report.html")
    assert read_record(page).runs[0].start.label == "localsgd"


WAITS_OF_DDP = """
from thinwire.loop.interface import open_hooks
dist, seen = torch.distributed, set()
def note(place): seen.update((place, hook.comm.meter.phases.current) for hook in open_hooks)
plain = dist._broadcast_coalesced
dist._broadcast_coalesced = lambda *args: note("buffers") or plain(*args)
dist.init_process_group("gloo")
net.register_buffer("statistics", torch.zeros(1))
model = nn.parallel.DistributedDataParallel(net, find_unused_parameters=True)
for x in rows[:8].split(2):
    def queue(_): torch.autograd.Variable._execution_engine.queue_callback(lambda: note("unused"))
    loss = loss_of(model, x)
    handle = net.weight.view(-1).grad_fn.next_functions[0][0].register_hook(lambda *_: queue(_))
    loss.backward()
    handle.remove()
    note("step")
assert seen == {("buffers", "wait"), ("unused", "wait"), ("step", "compute")}, seen
"""


def test_the_waits_inside_ddp_do_not_count_as_work(tmp_path):
    codes, output = ranks(tmp_path, WAITS_OF_DDP, "--method", "ddp", "t.py")
    assert codes == [0, 0], output


OWN_HOOK = """
from torch.distributed.algorithms.ddp_comm_hooks.default_hooks import allreduce_hook
model.register_comm_hook(None, lambda group, bucket: allreduce_hook(group, bucket))
train(model, optimizer)
"""


def test_a_script_with_its_own_hook_gets_a_report_but_no_gain_that_was_not_measured(tmp_path):
    codes, output = ranks(tmp_path, WRAP + OWN_HOOK + SAVE, "t.py", hosts=True)
    assert codes == [0, 0], output
    assert output.count("2 ranks trained on 184 samples") == 2, output
    assert "×" not in output
    assert len(list(tmp_path.glob("runs/run-*/report.html"))) == 1


# Trainings in other processes.

WRAPPERS = {
    "a child": "subprocess.run([sys.executable, 'inner.py'], check=True)",
    "torchrun in a shell": "os.system(f'{sys.executable} -m torch.distributed.run inner.py')",
    "accelerate launch": "from accelerate.commands.launch import main\n"
    "sys.argv[1:] = ['inner.py']; main()",
}


@pytest.mark.parametrize("wrapper", WRAPPERS)
def test_a_training_that_the_program_starts_gets_the_method(tmp_path, wrapper):
    (tmp_path / "inner.py").write_text(COMMON + DDP)
    (tmp_path / "outer.py").write_text("import os, subprocess, sys\n" + WRAPPERS[wrapper])
    codes, output = ranks(tmp_path, "", "--method", LOCAL, "outer.py")
    assert codes == [0, 0], output
    torch.testing.assert_close(torch.load(tmp_path / "saved.pt")["weight"], local_sgd(8))
    assert output.count("Report: ") == 1


OPENS_THEN_STARTS = """
import subprocess, sys, torch
def main():
    torch.distributed.init_process_group("gloo")
    subprocess.run([sys.executable, "inner.py"], check=True)
if __name__ == "__main__":
    main()
"""


def test_a_tools_command_may_open_a_group_before_it_starts_its_script(tmp_path):
    (tmp_path / "inner.py").write_text(COMMON + DDP.replace("torch.distributed.init_pro", "#"))
    (tmp_path / "tool.py").write_text(OPENS_THEN_STARTS)
    (package := tmp_path / "tool-1.dist-info").mkdir()
    (package / "METADATA").write_text("Name: tool\nVersion: 1\n")
    (package / "entry_points.txt").write_text("[console_scripts]\nfine-tune = tool:main\n")
    codes, output = ranks(tmp_path, "", "--method", LOCAL, "fine-tune", "sft", "--config", "a")
    assert codes == [0, 0], output
    torch.testing.assert_close(torch.load(tmp_path / "saved.pt")["weight"], local_sgd(8))


def test_a_child_that_would_hang_at_its_parents_group_is_stopped(tmp_path):
    (tmp_path / "inner.py").write_text(COMMON + DDP)
    (tmp_path / "outer.py").write_text(OPENS_THEN_STARTS)
    codes, output = ranks(tmp_path, "", "--method", LOCAL, "outer.py")
    assert codes == [1, 1], output
    assert "Give thinwire inner.py itself" in output


def test_a_second_training_in_a_child_is_stopped_and_a_helper_is_left_alone(tmp_path):
    (tmp_path / "inner.py").write_text(COMMON + DDP.replace("saved.pt", "second.pt"))
    children = """
import subprocess
helper = "import sys; assert 'torch' not in sys.modules"
subprocess.run([sys.executable, "-B", "-c", helper], check=True)  # with an option it starts cold
subprocess.run([sys.executable, "inner.py"], check=True)
"""
    codes, output = ranks(tmp_path, DDP + children, "--method", LOCAL, "t.py")
    assert codes == [1, 1], output
    assert "has trained as this rank" in output
    assert not (tmp_path / "second.pt").exists()


def thinwire(folder, line):
    (folder / "t.py").touch()
    (folder / "hosts.toml").write_text('[[hosts]]\nname = "a"\naddress = "10.0.0.1"\n')
    command = [sys.executable, "-m", "thinwire", *shlex.split(line)]
    return subprocess.run(command, cwd=folder, capture_output=True, text=True, timeout=120)


@pytest.mark.parametrize(
    ("line", "end"),
    [
        (
            "--method auto hosts.toml t.py --method x",
            "-m thinwire run --method auto t.py --method x",
        ),
        ("--method diloco hosts.toml -m a.b c", "-m thinwire run --method diloco -m a.b c"),
        ("hosts.toml t.py --method x", "29500 t.py --method x"),
    ],
)
def test_launch_imposes_a_method_only_where_it_is_given_one(tmp_path, line, end):
    done = thinwire(tmp_path, f"launch {line}")
    assert done.stdout.strip().endswith(end), done.stderr


@pytest.mark.parametrize(
    ("line", "said"),
    [
        ("launch --method localsdg hosts.toml t.py", "localsgd"),
        ("launch --method localsgd:evry=2 hosts.toml t.py", "every"),
        ("launch hosts.toml --method auto t.py", "--method must come before hosts.toml"),
        ("run t.py --method auto", "put that first"),
        (
            "run --method auto t.py",
            "thinwire run --processes 2 --method auto t.py",
        ),
        ("run --method auto --seed 1 t.py", "--seed has no effect"),
        ("run --method auto gone.py", "gone.py: no such file"),
        ("run --method auto -m gone.cli", "has no module 'gone'"),
    ],
)
def test_a_wrong_command_line_says_what_to_type(tmp_path, line, said):
    done = thinwire(tmp_path, line)
    assert done.returncode == 2
    assert said in done.stderr


# Two wrappers.

GAN = """
import json
from thinwire.loop.interface import hook_of, open_hooks
torch.distributed.init_process_group("gloo")
def wrapped(width, out):
    layers = nn.Linear(8, width), nn.BatchNorm1d(width), nn.ReLU(), nn.Linear(width, out)
    return nn.parallel.DistributedDataParallel(nn.Sequential(*layers))
models = {"maker": wrapped(64, 8), "critic": wrapped(4096, 1)}
maker, critic = models.values()
optimizers = {name: torch.optim.Adam(models[name].parameters(), 1e-4) for name in TRAINED}
schedulers = {name: torch.optim.lr_scheduler.StepLR(optimizers[name], 10) for name in TRAINED}
torch.manual_seed(rank)
first = 1
if os.path.exists("state.pt"):
    state = torch.load("state.pt")
    first = state["step"] + 1
    for name in TRAINED:
        models[name].module.load_state_dict(torch.load(f"{name}.pt"))
        optimizers[name].load_state_dict(state[name][0])
        schedulers[name].load_state_dict(state[name][1])

def update(name, loss):
    models[name].zero_grad()
    loss.backward()
    if name in TRAINED:
        optimizers[name].step()
        schedulers[name].step()
    else:
        for param in models[name].parameters():
            param.data -= 1e-4 * param.grad

def train_maker():
    critic.requires_grad_(False).train(ORDER[0] == "critic")
    update("maker", (critic(maker(torch.randn(16, 8))) - 1).square().mean())

def train_critic():
    critic.requires_grad_(True).train()
    scores = critic(torch.cat([torch.randn(16, 8), maker(torch.randn(16, 8)).detach()]))
    update("critic", (scores[:16] - 1).square().mean() + scores[16:].square().mean())

def save(step):
    for name in ORDER:
        torch.save(models[name].module.state_dict(), f"{name}.pt" if rank == 0 else "other.pt")
    state = {x: (optimizers[x].state_dict(), schedulers[x].state_dict()) for x in TRAINED}
    torch.save(state | {"step": step}, "state.pt" if rank == 0 else "other.pt")

for step in range(first, first + 20):
    for name in ORDER:
        {"maker": train_maker, "critic": train_critic}[name]()
    if step % 10 == 0 and rank in SAVERS:
        save(step)
    if step % 10 == 0:
        with torch.no_grad():
            maker.eval()(rows)
        maker.train()
hooks = {name: hook_of(model.module) for name, model in models.items()}
torch.distributed.destroy_process_group()
facts = {name: type(hook.method).__name__ for name, hook in hooks.items()}
facts["sent"] = sum(hook.comm.meter.sent for hook in hooks.values())
json.dump(facts, open(f"facts-{rank}.json", "w"))
torch.save({name: model.module.state_dict() for name, model in models.items()}, f"last-{rank}.pt")
"""

BOTH = ("maker", "critic")
CRITIC_BYTES = 4 * (4096 * 12 + 1)


def train_gan(folder, order=BOTH, savers=(0,), trained=BOTH, method="auto"):
    """The output, and each model's method. The ranks end with the same weights."""
    script = f"ORDER, SAVERS, TRAINED = {order}, {savers}, {trained}\n{SLOW_LINK}{GAN}"
    codes, output = ranks(folder, script, "--method", method, "t.py")
    assert codes == [0, 0], output
    first, second = (torch.load(folder / f"last-{rank}.pt") for rank in (0, 1))
    for name in BOTH:
        assert first[name]["0.weight"].equal(second[name]["0.weight"])
    facts = [json.loads((folder / f"facts-{rank}.json").read_text()) for rank in (0, 1)]
    (sent,) = re.findall(r"([\d.]+ \w+) were sent", output)
    assert parse_size(sent) == pytest.approx(sum(own["sent"] for own in facts), rel=0.05)
    return output, [facts[0][name] for name in BOTH]


@pytest.mark.parametrize("order", [BOTH, BOTH[::-1]])
def test_both_models_get_the_method_are_saved_by_one_rank_and_resume(tmp_path, order):
    for _ in range(2):
        output, methods = train_gan(tmp_path, order)
        assert methods == ["Continuous", "Continuous"]
        assert not re.search("under way|every step\\.|busy with|restarts|starts without", output)
        ddps = parse_size(re.findall(r"DDP would have sent about ([\d.]+ \w+)", output)[0])
        assert ddps == pytest.approx(2 * 20 * CRITIC_BYTES, rel=0.05)
        for name, last in torch.load(tmp_path / "last-1.pt").items():
            assert torch.load(tmp_path / f"{name}.pt")["0.weight"].equal(last["0.weight"])
    assert output.count("auto resumes with the checkpoint's method") == 2


def test_a_checkpoint_of_a_critic_that_was_on_plain_ddp_gives_both_models_the_method(tmp_path):
    train_gan(tmp_path)
    state = torch.load(tmp_path / "state.pt")
    del state["critic"][0]["param_groups"][0]["thinwire"]
    torch.save(state, tmp_path / "state.pt")
    output, methods = train_gan(tmp_path)
    assert methods == ["Continuous", "Continuous"]
    assert "for a further model, auto chose" in output
    assert "tw.ddp_hook" not in output


def test_all_ranks_save_the_mean_of_both_models(tmp_path):
    output, _ = train_gan(tmp_path, savers=(0, 1), method="localsgd:every=8")
    assert "its own model" not in output


def test_a_model_that_is_updated_by_hand_is_named_counted_and_delays_no_save(tmp_path):
    output, methods = train_gan(tmp_path, order=BOTH[::-1], trained=("maker",))
    assert methods == ["Continuous", "SSGD"]
    assert output.count("a further model, a Sequential, keeps DDP's exact gradients") == 1
    assert "busy with something else" not in output


BESIDE_PLAIN_DDP = """
import warnings, thinwire as tw
warnings.simplefilter("always")
torch.distributed.init_process_group("gloo")
model = nn.parallel.DistributedDataParallel(net)
tw.ddp_hook(model, method="localsgd", every=100)
plain = nn.parallel.DistributedDataParallel(nn.Linear(8, 8))
for step, x in enumerate(rows[rank::2].split(4)):
    loss_of(plain, x).backward()
    optimizer.zero_grad()
    loss_of(model, x).backward()
    optimizer.step()
    if step == 10 and rank == 0:
        torch.save(net.state_dict(), "saved.pt")
tw.finish()
"""


def test_a_save_beside_a_wrapper_that_the_script_has_not_hooked_is_answered_at_once(tmp_path):
    (tmp_path / "t.py").write_text(COMMON + BESIDE_PLAIN_DDP)
    command = [sys.executable, "-m", "torch.distributed.run", "--nproc-per-node=2", "t.py"]
    command[3:3] = ["--rdzv-backend=c10d", "--rdzv-endpoint=127.0.0.1:0"]
    done = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, timeout=300)
    assert done.returncode == 0, done.stderr
    assert (tmp_path / "saved.pt").exists()
    assert "busy with something else" not in done.stderr


ACCELERATED_GAN = """
import accelerate
accelerator = accelerate.Accelerator()
critic = nn.Linear(8, 1)
for_critic = torch.optim.SGD(critic.parameters(), 0.01, 0.9)
maker, critic, optimizer, for_critic = accelerator.prepare(net, critic, optimizer, for_critic)
first = 10 * os.path.exists("state")
if first:
    accelerator.load_state("state")
for step in range(first, 20):
    x = rows[rank::2].split(4)[step]
    for stepping, aim in (for_critic, 0), (optimizer, 1):
        critic.requires_grad_(not aim)
        stepping.zero_grad()
        fake = maker(x)
        accelerator.backward((critic(fake if aim else fake.detach()) - aim).square().mean())
        stepping.step()
    if step == 9:
        accelerator.save_state("state")
torch.distributed.destroy_process_group()
torch.save([*net.parameters(), *critic.parameters()], f"from-{first}-{rank}.pt")
"""


@pytest.mark.usefixtures("frameworks")
def test_accelerates_checkpoint_resumes_both_models_exactly(tmp_path):
    for _ in range(2):
        codes, output = ranks(tmp_path, ACCELERATED_GAN, "--method", LOCAL, "t.py")
        assert codes == [0, 0], output
    whole, resumed = (torch.load(tmp_path / f"from-{first}-1.pt") for first in (0, 10))
    assert all(map(torch.equal, whole, resumed))


def test_the_summary_counts_both_models_on_ddps_buckets(tmp_path):
    output, methods = train_gan(tmp_path, method="ssgd")
    assert methods == ["SSGD", "SSGD"]
    assert "DDP would have sent" not in output
