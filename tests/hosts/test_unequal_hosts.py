"""`run --hosts` with real launchers and ranks: unequal batches, their trial, and the restart."""

import json
import re

import pytest
from pcs import Pc

from thinwire.report import read_record

pytestmark = [pytest.mark.distributed, pytest.mark.slow]

SCRIPT = """
import copy, json, math, pathlib, sys, time, torch, torch.distributed as dist
from torch.utils.data import DataLoader, DistributedSampler, TensorDataset
from thinwire.loop.core._timing import StepTimer
from thinwire.loop.launch import current_launch

dist.init_process_group("gloo")
rank, habit = dist.get_rank(), sys.argv[1]
time.busy = 0.0  # in a variable of the script, it would be a number that grows with the batch
StepTimer._busy = lambda _: time.busy  # rank 1 needs three times as long for a sample
torch.manual_seed(0)
torch.set_default_dtype(torch.float64)
x = torch.randn(1920, 16)
data = TensorDataset(x, x.roll(1, 1) + torch.randn(1920, 16))
net = torch.nn.Linear(16, 16)
model = torch.nn.parallel.DistributedDataParallel(net)
optimizer = torch.optim.SGD(model.parameters(), 0.01)
loader = DataLoader(data, 32, sampler=DistributedSampler(data))
samplers = [DistributedSampler(data, 2, each) for each in (0, 1)]

def as_under_ddp(output, y):
    return (output - y).square().sum() / 1024 if habit == "sum" else (output - y).square().mean()

def loss_of(output, y):
    if habit == "sum":
        return 2 * as_under_ddp(output, y)
    if habit == "shape" or (habit == "joiner's shape" and rank) or (habit == "late" and step > 40):
        output = output.view(32, 16)
    if habit == "late" and step == 38 and rank == 0:
        torch.save(net.state_dict(), "saved.pt")
    if habit == "gather":
        dist.all_gather([torch.empty_like(y), torch.empty_like(y)], y)
    return as_under_ddp(output, y)

step, seen, sizes, errors = 0, 0, [], []
try:
    for epoch in range(2):
        for sampler in (loader.sampler, *samplers):
            sampler.set_epoch(epoch)
        rows = torch.tensor([list(sampler) for sampler in samplers]).split(32, 1)
        for row, (x, y) in zip(rows, loader):
            if habit == "skip" and len(x) < 32:
                continue
            if habit == "break" and len(x) != 32:
                break
            if habit == "lost" and rank and step == 12:
                print("in the trial", flush=True)
                time.sleep(600)
            rate = optimizer.param_groups[0]["lr"] = (1 + math.cos(step / 50)) / 4
            before = copy.deepcopy(net)
            before.zero_grad()
            loss = loss_of(model(x), y)
            time.busy += len(x) * (1, 3)[rank]
            optimizer.zero_grad()
            loss.backward()
            optimizer.step()
            dist.all_reduce(loss.detach().clone())
            step += 1
            seen += 2 * len(x) * (habit == "count")
            sizes.append(len(x))
            x, y = data[row.flatten()]
            as_under_ddp(torch.nn.functional.linear(x, before.weight, before.bias), y).backward()
            error = before.weight - rate * before.weight.grad - net.weight
            errors.append(error.abs().max().item())
finally:
    dist.destroy_process_group()
end = {"sizes": sizes, "errors": errors, "settings": dict(current_launch().settings)}
pathlib.Path(f"end-{rank}.json").write_text(json.dumps(end))
"""


@pytest.fixture
def pcs(tmp_path):
    first, joiner = (Pc(tmp_path, name, torch=True) for name in ("first", "joiner"))
    first.write({"train.py": SCRIPT})
    yield first, joiner
    first.stop()
    joiner.stop()


def trained(pcs, habit, *options):
    first, joiner = pcs
    joiner.join(first.host(*options, "train.py", habit)).ends_with(0)
    first.ends_with(0)
    assert "Traceback" not in first.output + joiner.output
    return json.loads((first.folder / "end-0.json").read_text())


@pytest.mark.parametrize("habit", ["mean", "sum"])
def test_the_faster_host_gets_more_of_ddps_batch_by_default(pcs, habit):
    end = trained(pcs, habit, "--out", "out")
    assert (len(end["sizes"]), set(end["sizes"][15:])) == (60, {48})
    assert max(end["errors"][30:]) < 1e-12
    for pc in pcs:
        assert "the ranks' batches have 48 and 16 samples from step" in pc.output
    page = (pcs[0].folder / "out/report.html").read_text()
    assert re.search(r"shares of the samples were 7\d % and 2\d %", page)
    assert "48 and 16 samples" in page
    assert "shares of the samples" in page


@pytest.mark.parametrize(
    ("habit", "cause"),
    [
        ("shape", r"shape '\[32, 16\]' is invalid.*, at train.py:\d+"),
        ("joiner's shape", r"rank 1 on joiner: RuntimeError: shape"),
        ("skip", "skips a batch of another size"),
        ("break", "skips a batch of another size"),
        ("count", "`seen` in train.py grows with the batch"),
    ],
)
def test_a_script_that_fails_the_trial_starts_again_with_equal_batches(pcs, habit, cause):
    end = trained(pcs, habit)
    assert end["sizes"] == [32] * 60
    assert max(end["errors"]) < 1e-12
    for pc in pcs:
        (line,) = [line for line in pc.output.splitlines() if "starts again" in line]
        assert re.search(cause, line), pc.output
    (folder,) = (pcs[0].folder / "runs").iterdir()
    (run,) = read_record(folder).runs
    assert run.status == "ok"
    assert not list(pcs[0].folder.glob("rescued-*"))
    # More steps for the faster host would spoil a count too.
    assert (end["settings"] == {"pace": "equal"}) == (habit == "count")


OWN_FOLDER = SCRIPT.replace(
    "torch.manual_seed(0)\n",
    """torch.manual_seed(0)
import os
os.makedirs("experiment")
torch.save(torch.zeros(1), "experiment/start.pt")
assert len(sys.argv) == 2 or not os.path.exists(".set-aside"), "no second start"
""",
)


def test_the_second_attempt_finds_no_folder_of_the_first_on_any_host(pcs):
    first, joiner = pcs
    first.write({"train.py": OWN_FOLDER})
    assert trained(pcs, "shape")["sizes"] == [32] * 60
    for pc, folder in ((first, first.folder), (joiner, joiner.received)):
        (aside,) = folder.glob(".set-aside/first-attempt-*")
        assert [path.name for path in aside.rglob("*")] == ["experiment", "start.pt"]
        assert f"is now in {aside}: experiment\n" in pc.output


def test_an_error_of_the_second_attempt_repeats_the_cause_and_the_flag(pcs):
    first, joiner = pcs
    first.write({"train.py": OWN_FOLDER})
    joiner.join(first.host("train.py", "shape", "fails again"))
    for pc in pcs:
        pc.ends_with(1)
        last = pc.output.splitlines()[-1]
        assert re.search("no second start.*is invalid for input.*--parts equal", last), pc.output


def test_a_script_that_gathers_in_each_step_is_never_tried(pcs):
    end = trained(pcs, "gather")
    assert end["sizes"] == [32] * 60
    assert max(end["errors"]) < 1e-12
    assert "batches stay equal" in pcs[0].output
    assert "starts again" not in pcs[0].output


def test_a_stage_that_a_child_process_has_trained_is_never_repeated(pcs):
    first, joiner = pcs
    stages = "import runpy, subprocess, sys\n"
    stages += "subprocess.run([sys.executable, 'train.py', 'gather'], check=True)\n"
    stages += "runpy.run_path('train.py')\n"
    first.write({"stages.py": stages})
    joiner.join(first.host("--send", "train.py", "stages.py", "shape")).ends_with(0)
    first.ends_with(0, "because the script has trained before")
    assert "starts again" not in first.output
    assert json.loads((first.folder / "end-0.json").read_text())["sizes"] == [32] * 60


def test_a_failure_after_the_trial_ends_the_run_and_names_the_flag(pcs):
    first, joiner = pcs
    joiner.join(first.host("--require-all", "train.py", "late")).ends_with(1)
    first.ends_with(1, "with 48 and 16 samples. If the script needs equal ones, start it with")
    assert "starts again" not in first.output


def test_a_host_that_is_lost_in_the_trial_ends_the_run_with_the_rescue(pcs):
    first, joiner = pcs
    joiner.join(first.host("train.py", "lost")).wait_for("in the trial")
    joiner.stop()
    first.ends_with(1, "are saved in")
    assert "starts again" not in first.output


@pytest.mark.parametrize(
    ("options", "size"), [("--method ssgd --parts 1:3", 16), ("--parts equal", 32)]
)
def test_parts_hold_from_the_first_step(pcs, options, size):
    assert trained(pcs, "sum", *options.split())["sizes"] == [size] * 60


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ("--parts 3", "give auto, equal, or a number above 0 for each rank"),
        ("--parts 3:1:1", "has 3 numbers for 2 ranks"),
        ("--parts auto --split", "no effect with --split"),
        ("--parts auto --method diloco:pace=speed", "Leave out one of the two"),
    ],
)
def test_parts_that_dont_fit_are_refused(pcs, options, message):
    first, _ = pcs
    first.start("run", "--hosts", 1, "--processes", 2, *options.split(), "train.py", "mean")
    first.ends_with(2, message)
    assert "starting" not in first.output
