"""`continuous` codes on a GPU that has room and in main memory otherwise, and waits for neither."""

import gc
import time
import warnings
from unittest import mock

import pytest
import standin
import torch
import torch.distributed as dist
from gpus import become_host, take_workspaces
from torch import nn
from torch.nn.parallel import DistributedDataParallel

import thinwire as tw
from thinwire.loop.core._running import running
from thinwire.loop.shared import _sharing
from thinwire.methods.continuous import _gap, _steering
from thinwire.testing.processes import run_processes

pytestmark = pytest.mark.device(gpus=2)

WIDTH, LAYERS, STEPS = 384, 8, 22
TIMED = 8
"""The first steps wait for the GPU to time it, and a later one to compare the ranks' data."""
NUM_PARAMS = LAYERS * WIDTH * WIDTH


def trained(method, pause_at=None, **settings):
    """What a training of a fresh model has needed, and what it has learnt."""
    gc.collect()
    before = torch.cuda.memory_allocated()
    torch.manual_seed(0)
    net = nn.Sequential(*(nn.Linear(WIDTH, WIDTH, bias=False) for _ in range(LAYERS))).cuda()
    first = nn.utils.parameters_to_vector(net.parameters()).detach().cpu()
    ddp = DistributedDataParallel(net)
    optimizer = torch.optim.SGD(net.parameters(), 0.01)
    hook = method and tw.ddp_hook(ddp, method=method, **settings)
    x = torch.ones(1, WIDTH).cuda()
    for step in range(STEPS):
        if step == TIMED:
            torch.cuda.reset_peak_memory_stats()
            counts = standin.counts()
        # Rank 0 moves every weight by -0.01 in each step, and rank 1 by -0.03.
        loss = 0 * ddp(x).sum() + (1 + 2 * dist.get_rank()) * sum(map(torch.sum, net.parameters()))
        loss.backward()
        optimizer.step()
        optimizer.zero_grad()
        if step == pause_at and dist.get_rank() == 0:
            time.sleep(3)
    now = standin.counts()
    outcome = {
        "peak": (torch.cuda.max_memory_allocated() - before) / NUM_PARAMS,
        "waits": now.waits - counts.waits,
        "to host": (now.bytes_to_host - counts.bytes_to_host) / NUM_PARAMS / (STEPS - TIMED),
    }
    if method == "continuous":
        outcome["state"] = running[0].worker.state.theta.device.type
    if hook:
        hook.close()
    change = nn.utils.parameters_to_vector(net.parameters()).detach().cpu() - first
    return outcome | {"change": change}


def with_habits():
    """A script that logs a sum, evaluates on a full GPU, and loads other weights."""
    torch.manual_seed(0)
    net = nn.Sequential(*(nn.Linear(WIDTH, WIDTH, bias=False) for _ in range(LAYERS))).cuda()
    ddp = DistributedDataParallel(net)
    optimizer = torch.optim.SGD(net.parameters(), 0.01)
    kept = [net[0].weight.detach()]
    hook = tw.ddp_hook(ddp, method="continuous", pace="equal")
    x = torch.ones(1, WIDTH).cuda() * (1 + dist.get_rank())

    def train(steps):
        for _ in range(steps):
            ddp(x).square().mean().backward()
            optimizer.step()
            optimizer.zero_grad()

    train(TIMED)
    before = standin.counts().bytes_to_host
    dist.all_reduce(torch.ones(1).cuda())
    outcome = {"copied by a sum": (standin.counts().bytes_to_host - before) / NUM_PARAMS}
    train(1)
    torch.cuda.reset_peak_memory_stats()
    allocated = torch.cuda.memory_allocated()
    with mock.patch.object(_sharing.Sharing, "_report") as report, hook.shared():
        outcome["sent for the mean"] = report.call_args.args[0].nbytes / NUM_PARAMS
        kept.append(net[1].weight.detach())
        outcome["shown"] = (torch.cuda.max_memory_allocated() - allocated) / NUM_PARAMS
    train(2)
    if dist.get_rank() == 1:
        for param in net.parameters():
            param.data.copy_(torch.eye(WIDTH) / 2)
    train(4)
    outcome["state"] = running[0].worker.state.theta.device.type
    hook.close()
    outcome["are kept"] = [x.equal(layer.weight) for x, layer in zip(kept, net, strict=False)]
    return outcome | {"weight": net[0].weight.detach().cpu()}


def host(rank, size):
    warnings.simplefilter("ignore")
    become_host(rank)
    take_workspaces()
    dist.init_process_group("nccl")
    outcomes = {"ddp": trained(None)}
    torch.cuda.empty_cache()
    total = torch.cuda.get_device_properties(torch.cuda.current_device()).total_memory
    # What DDP has needed, and one of the allocator's segments, which has several such models.
    reserved = torch.cuda.max_memory_reserved() + (20 << 20)
    outcomes["local"] = trained("localsgd", every=1000)
    outcomes["roomy"] = trained("continuous", pace="equal")
    with mock.patch.object(_gap, "_LIMIT", float("inf")):  # these ranks pull apart, and would wait
        outcomes["without waiting"] = trained("continuous", pace="equal")
    outcomes["paused"] = trained("continuous", pause_at=4, pace="equal")
    with mock.patch.object(_steering, "choose_form", return_value=_steering.RoundForm(0.16, 43)):
        outcomes["thin"] = trained("continuous", pace="equal", max_steps=1000)
    outcomes["habits"] = with_habits()
    gc.collect()
    torch.cuda.empty_cache()
    torch.cuda.reset_peak_memory_stats()
    if rank == 1:  # so the two ranks code in different places
        torch.cuda.set_per_process_memory_fraction(reserved / total)
    outcomes["full"] = trained("continuous", pace="equal")
    return outcomes


@pytest.fixture(scope="module")
def ranks():
    outcomes = run_processes(host, 2, deadline=180, env={"STANDIN_COPY_MS": "2"})
    assert all(isinstance(outcome, dict) for outcome in outcomes), outcomes
    return outcomes


@pytest.mark.parametrize("name", ["roomy", "paused", "full"])
def test_both_ranks_end_with_the_mean_of_their_steps(ranks, name):
    first, second = (rank[name]["change"] for rank in ranks)
    assert first.equal(second)
    torch.testing.assert_close(first, torch.full_like(first, -0.02 * STEPS), rtol=0.01, atol=0)


def test_with_room_only_the_codes_leave_the_gpu(ranks):
    for rank in ranks:
        assert rank["roomy"]["state"] == "cuda"
        assert 0 < rank["roomy"]["to host"] < 0.6


def test_a_gpu_selects_the_signs_and_only_their_codes_leave_it(ranks):
    first, second = (rank["thin"] for rank in ranks)
    assert (first["state"], first["change"].equal(second["change"])) == ("cuda", True)
    assert 0 < first["to host"] < 0.035  # the link carries 0.02, and the rest is samples
    assert first["change"].mean() == pytest.approx(-0.02 * STEPS, rel=0.1)


def test_what_fits_under_ddp_fits_with_the_state_in_main_memory(ranks):
    assert [rank["full"]["state"] for rank in ranks] == ["cuda", "cpu"]
    assert ranks[1]["full"]["peak"] < ranks[1]["ddp"]["peak"]


@pytest.mark.parametrize("name", ["roomy", "thin", "full"])
def test_the_averaging_adds_no_wait_for_the_gpu(ranks, name):
    assert ranks[1][name]["waits"] <= ranks[1]["local"]["waits"]


def test_local_steps_dont_wait_for_the_gpu_to_look_for_nan(ranks):
    assert ranks[1]["without waiting"]["waits"] < (STEPS - TIMED) / 2


def test_a_logged_sum_leaves_the_model_on_the_gpu(ranks):
    assert all(rank["habits"]["copied by a sum"] < 0.01 for rank in ranks)


def test_a_shown_mean_lies_in_the_parameters_and_needs_no_second_model(ranks):
    for rank in ranks:
        assert rank["habits"]["are kept"] == [True, True]
        assert rank["habits"]["shown"] < 2  # bytes for each weight, of which a model has 4
        assert rank["habits"]["sent for the mean"] <= 0.5


def test_loaded_weights_reach_a_common_model_on_the_gpu(ranks):
    first, second = (rank["habits"] for rank in ranks)
    assert (first["state"], first["weight"].equal(second["weight"])) == ("cuda", True)
    torch.testing.assert_close(first["weight"], torch.eye(WIDTH) / 2, rtol=0, atol=1e-3)
