"""Every method that a DDP script can take trains under NCCL as it does on CPUs under gloo."""

import json
import subprocess
import sys
import time
import warnings

import pytest
import torch
import torch.distributed as dist
from class_defaults import pinned
from gpus import become_host
from pcs import Pc
from torch import nn

import thinwire as tw
from thinwire.methods.table import METHODS
from thinwire.testing.processes import run_processes

pytestmark = pytest.mark.device(gpus=2)

IN_A_SCRIPT = [name for name in METHODS if name not in ("alone", "backup", "gradcode")]
SHORT_RUN = {"every": 4, "density": 0.1, "dense_below": 50, "fragments": 2}
"""Settings with which a few steps of a small model meet all that a method does."""


def trained(name, device):
    """The change of the weights, and the final loss over the first."""
    torch.manual_seed(0)
    net = nn.Sequential(nn.Linear(32, 64), nn.Tanh(), nn.Linear(64, 8)).to(device)
    batches = torch.randn(2, 12, 16, 32).to(device)

    def loss_of(model, x):
        return (model(x) - x[..., :8] - 1).square().mean()

    start, first_loss = (
        nn.utils.parameters_to_vector(net.parameters()),
        loss_of(net, batches).item(),
    )
    start = start.detach()
    model = nn.parallel.DistributedDataParallel(net)
    optimizer = torch.optim.SGD(model.parameters(), 0.01 if name == "demo" else 0.1)
    settings = {key: x for key, x in SHORT_RUN.items() if key in METHODS[name].__dataclass_fields__}
    hook = tw.ddp_hook(model, method=name, **pinned(name, settings))
    for x in batches[dist.get_rank()]:
        optimizer.zero_grad()
        loss_of(model, x).backward()
        optimizer.step()
    hook.close()
    change = nn.utils.parameters_to_vector(net.parameters()) - start
    return change.detach().cpu(), loss_of(net, batches).item() / first_loss


def with_each(rank, size, device, names):
    warnings.simplefilter("ignore")
    become_host(rank)
    dist.init_process_group("nccl" if device == "cuda" else "gloo")
    outcomes = {"backend": dist.group.WORLD.name()}
    for name in names:
        print(f"rank {rank} begins {name} on {device}", flush=True)
        outcomes[name] = trained(name, device)
    dist.destroy_process_group()
    return outcomes


def on_two_ranks(device, names, **variables):
    variables["STANDIN_COPY_MS"] = "1"
    ranks = run_processes(with_each, 2, device, names, deadline=900, env=variables)
    assert all(isinstance(outcomes, dict) for outcomes in ranks), ranks
    return ranks


def repeats_on_cpus(name):
    """QSGD rounds by the random numbers of its device."""
    return METHODS[name]().traits.synchronous and name != "qsgd"


@pytest.fixture(scope="module")
def on_cpus():
    return on_two_ranks("cpu", list(filter(repeats_on_cpus, IN_A_SCRIPT)))[0]


@pytest.fixture(scope="module")
def on_gpus():
    return on_two_ranks("cuda", IN_A_SCRIPT)


@pytest.mark.parametrize("name", IN_A_SCRIPT)
def test_the_ranks_learn_one_model_and_it_is_that_of_the_cpus(on_gpus, on_cpus, name):
    (change, loss), (other, _) = (outcomes[name] for outcomes in on_gpus)
    assert on_gpus[0]["backend"] == "nccl"
    assert change.equal(other)
    assert loss < 0.9
    if repeats_on_cpus(name):
        assert (change - on_cpus[name][0]).norm() < 1e-4 * change.norm()


def test_thinwires_backend_can_take_the_place_of_nccl(on_cpus):
    for outcomes in on_two_ranks("cuda", ["ssgd", "gtopk"], THINWIRE_BACKEND="thinwire"):
        assert outcomes.pop("backend") == "thinwire"
        for name, (change, _) in outcomes.items():
            assert (change - on_cpus[name][0]).norm() < 1e-4 * change.norm()


UNEDITED = """
import json, os, pathlib, torch, torch.distributed as dist
from torch import nn
from torch.utils.data import DataLoader, DistributedSampler

torch.cuda.set_device(gpu := int(os.environ["LOCAL_RANK"]))
dist.init_process_group("nccl")
torch.manual_seed(0)
data = torch.randn(320, 96)
net = nn.Sequential(nn.Linear(96, 96), nn.Tanh(), nn.Linear(96, 8)).cuda()
loss_of = lambda model, x: (model(x) - x[:, :8] - 1).square().mean()
first_loss = loss_of(net, data.cuda()).item()
model = nn.parallel.DistributedDataParallel(net, device_ids=[gpu])
optimizer = torch.optim.AdamW(model.parameters(), 3e-3)
scaler = torch.GradScaler("cuda", 2.0**22, backoff_factor=2.0**-12)  # the first step overflows
loader = DataLoader(data, 8, sampler=DistributedSampler(data), pin_memory=True)
for epoch in range(2):
    loader.sampler.set_epoch(epoch)
    for x in loader:
        optimizer.zero_grad()
        with torch.autocast("cuda", torch.float16):
            loss = loss_of(model, x.cuda(non_blocking=True))
        scaler.scale(loss).backward()
        scaler.unscale_(optimizer)
        nn.utils.clip_grad_norm_(model.parameters(), 1.0)
        scaler.step(optimizer)
        scaler.update()
    dist.all_reduce(torch.ones(1, device="cuda"))  # as for a metric
backend = dist.group.WORLD.name()
dist.destroy_process_group()
outcome = backend, loss_of(net, data.cuda()).item() / first_loss
pathlib.Path(f"{gpu}.json").write_text(json.dumps(outcome))
"""


@pytest.mark.parametrize(
    "method",
    [
        *("auto", "gtopk", "lags", "oktopk", "diloco", "saps", "mg-wfbp", "odsgd"),
        *("adsp", "ashl", "bytescheduler"),
    ],
)
def test_an_unedited_script_in_float16_learns_one_model(tmp_path, method):
    (tmp_path / "train.py").write_text(UNEDITED)
    flags = ["--hosts", "1", "--processes", "2", "--method", method]
    command = [sys.executable, "-m", "thinwire", "run", *flags, "train.py"]
    subprocess.run(command, cwd=tmp_path, check=True)
    first, second = (json.loads((tmp_path / f"{gpu}.json").read_text()) for gpu in range(2))
    assert first == second
    assert first[0] == "nccl"
    assert first[1] < 0.8


def summing_in_each_step(rank, size):
    warnings.simplefilter("ignore")
    become_host(rank)
    dist.init_process_group("nccl")
    sums = []
    for name in ("ashl", "adsp"):
        model = nn.parallel.DistributedDataParallel(nn.Linear(16, 16).cuda())
        optimizer = torch.optim.SGD(model.parameters(), 0.02)
        with tw.ddp_hook(model, method=name, deadline=60):
            for x in torch.randn(30, 4, 16).cuda():
                time.sleep(0.03 * rank)  # so rank 0's sum is on its GPU before the other's commit
                optimizer.zero_grad()
                model(x).square().mean().backward()
                optimizer.step()
                dist.all_reduce(total := torch.ones(1, device="cuda"))
                sums.append(total.item())
    dist.destroy_process_group()
    return sums


def test_the_parameter_server_answers_while_a_scripts_collective_holds_its_gpu():
    assert run_processes(summing_in_each_step, 2, deadline=300) == [[2.0] * 60] * 2


def test_two_hosts_train_under_tls_and_the_script_still_sees_nccl(tmp_path):
    first, joiner = (Pc(tmp_path, name, torch=True) for name in ("first", "joiner"))
    first.write({"train.py": UNEDITED.replace("WORLD.name()", "WORLD.name(), dist.get_backend()")})
    try:
        joiner.join(
            first.host("--processes", 1, "train.py", env={"THINWIRE_VERBOSE": "1"}),
            "--processes",
            1,
        ).ends_with(0)
        first.ends_with(0, "gloo and NCCL can't encrypt")
    finally:
        first.stop()
        joiner.stop()
    outcomes = [json.loads((x / "0.json").read_text()) for x in (first.folder, joiner.received)]
    assert outcomes[0] == outcomes[1]
    assert outcomes[0][0] == ["thinwire", "nccl"]
    assert outcomes[0][1] < 0.8
