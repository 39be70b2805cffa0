"""Scripts with CUDA graphs of their own, and those that send their weights to another process."""

import gc
import re
import time
import traceback
import warnings

import pytest
import standin
import torch
import torch.distributed as dist
from gpus import become_host
from pcs import Pc
from torch import nn
from torch.multiprocessing.reductions import reduce_tensor
from torch.nn.parallel import DistributedDataParallel

import thinwire as tw
from thinwire.loop.core._running import running
from thinwire.testing.processes import run_processes
from thinwire.wire.staging import HostCopy

pytestmark = pytest.mark.device(standin="4090,4090")

SCENARIOS = {}


def scenario(function):
    SCENARIOS[function.__name__] = function
    return function


def network():
    torch.manual_seed(0)
    net = nn.Sequential(nn.Linear(16, 64), nn.ReLU(), nn.Linear(64, 16)).cuda()
    torch.manual_seed(1 + dist.get_rank())
    return net


def batch():
    return torch.randn(16, 16, device="cuda")


def train(model, optimizer, steps):
    for _ in range(steps):
        optimizer.zero_grad()
        x = batch()
        (loss := (model(x) - x).square().mean()).backward()
        optimizer.step()
    return loss.item()


def hooked(net, method="continuous"):
    ddp = DistributedDataParallel(net)
    optimizer = torch.optim.AdamW(net.parameters(), 1e-2, capturable=True)
    return ddp, optimizer, tw.ddp_hook(ddp, method=method, deadline=60)


def captured(call):
    graph = torch.cuda.CUDAGraph()
    with torch.cuda.graph(graph):
        result = call()
    return graph, result


def evaluation(net, x, pause=0.0):
    with torch.no_grad():
        return captured(lambda: (net(x), time.sleep(pause))[0])


def is_refused(call):
    with pytest.raises(tw.InputError, match="captures a training step in a CUDA graph"):
        captured(call)


@scenario
def a_model_that_was_graphed_before_the_training_learns():
    for method in ("continuous", "auto"):
        net = torch.cuda.make_graphed_callables(network(), (batch(),))
        ddp, optimizer, hook = hooked(net, method)
        with hook:
            assert train(ddp, optimizer, 60) < 0.2


@scenario
def a_graph_follows_the_weights_into_a_second_stage():
    ddp, optimizer, hook = hooked(net := network())
    with hook:
        train(ddp, optimizer, 3)
        graph, output = evaluation(net, x := batch())
        train(ddp, torch.optim.SGD(net.parameters(), 0.5), 3)
    graph.replay()
    assert output.equal(net(x))


@scenario
def without_a_graph_the_weights_lie_in_the_vector():
    evaluation(net := network(), batch())
    gc.collect()
    _ddp, _, hook = hooked(net)
    with hook:
        assert net[0].weight.data_ptr() == running[0].flat.params_P.data_ptr()


@scenario
def a_replayed_evaluation_gets_the_mean():
    x = torch.ones(1, 16, device="cuda")
    graph, output = evaluation(net := network(), x)
    ddp, optimizer, hook = hooked(net, "localsgd")
    with hook:
        for _ in range(2):
            train(ddp, optimizer, 5)
            net.eval()
            graph.replay()
            net.train()
            outputs = [torch.empty_like(output) for _ in range(2)]
            dist.all_gather(outputs, output)
            assert outputs[0].equal(outputs[1])


@scenario
def rounds_keep_out_of_a_capture():
    """Rank 1 trains on, so that more sums reach rank 0 than wait for its next step."""
    ddp, optimizer, hook = hooked(net := network())
    with hook:
        train(ddp, optimizer, 10)
        if dist.get_rank() == 0:
            with standin.paused(stream := torch.cuda.Stream()), torch.cuda.stream(stream):
                copy = HostCopy(batch())
            running[0].comm.start(lambda comm: comm.sleep(0.5) or copy.wait(comm), "late")
            graph, output = evaluation(net, x := batch(), pause=2.0)
            graph.replay()
            with torch.no_grad():
                assert output.equal(net(x))
        assert train(ddp, optimizer, 50) < 0.2


@scenario
def each_part_of_a_step_is_refused():
    ddp, optimizer, hook = hooked(net := network())
    with hook:
        train(ddp, optimizer, 2)
        x = batch()
        is_refused(lambda: ddp(x))
        is_refused(optimizer.step)
        is_refused(lambda: optimizer.zero_grad(set_to_none=False))
        is_refused(lambda: nn.utils.clip_grad_norm_(net.parameters(), 1.0))
        is_refused(lambda: net[0](x).sum().backward())
        other = nn.Linear(16, 1).cuda()  # its training is the script's own business
        captured(lambda: other(x).sum().backward())
    ddp, optimizer, hook = hooked(network(), "ssgd")
    with hook:
        is_refused(lambda: ddp(x))


@scenario
def a_step_that_was_captured_before_the_method_is_refused():
    net = network()
    optimizer = torch.optim.AdamW(net.parameters(), capturable=True)
    train(net, optimizer, 1)
    x = batch()
    for call in (optimizer.step, lambda: net(x).sum().backward()):
        kept = captured(call)
        with pytest.raises(tw.InputError, match="CUDA graph"):
            tw.distribute(net, optimizer, method="localsgd")
        del kept
        gc.collect()


@scenario
def thinwires_backend_refuses_to_be_captured():
    x = batch()
    with pytest.raises(RuntimeError, match="can't be a part of a CUDA graph"):
        captured(lambda: dist.all_reduce(x))
    dist.all_reduce(x := torch.ones(1).cuda())
    assert x.item() == 2


def address_for_others(x):
    """Where another process finds a tensor. The stand-in's handle ends with a block's address."""
    offset, *_, handle, size, storage_offset = reduce_tensor(x)[1][3:10]
    assert size == x.untyped_storage().nbytes()
    return int.from_bytes(handle[-64:-56], "little") + storage_offset + offset * x.itemsize


@scenario
def another_process_gets_the_weights_own_memory():
    net = network()
    early = address_for_others(net[2].weight.data)
    ddp, optimizer, hook = hooked(net)
    with hook:
        train(ddp, optimizer, 3)
        assert net[2].weight.data_ptr() == early
        for param in net.parameters():
            assert address_for_others(param.data[1:]) == param.data[1:].data_ptr()
        assert train(ddp, optimizer, 50) < 0.2


def host(rank, size):
    warnings.simplefilter("ignore")
    become_host(rank)
    dist.init_process_group("nccl")
    errors = {}
    for name, function in SCENARIOS.items():
        try:
            function()
        except (Exception, pytest.fail.Exception):
            errors[name] = traceback.format_exc()
        gc.collect()
    return errors


@pytest.fixture(scope="module")
def errors():
    ranks = run_processes(host, 2, deadline=600, env={"THINWIRE_BACKEND": "thinwire"})
    assert all(isinstance(rank, dict) for rank in ranks), ranks
    return ranks[1] | ranks[0]


@pytest.mark.parametrize("name", SCENARIOS)
def test_on_two_hosts(errors, name):
    assert name not in errors, errors[name]


WHOLE_STEP = """
import os, torch, torch.distributed as dist
torch.cuda.set_device(int(os.environ["LOCAL_RANK"]))
dist.init_process_group("nccl")
torch.manual_seed(0)
net = torch.nn.Sequential(torch.nn.Linear(16, 64), torch.nn.ReLU(), torch.nn.Linear(64, 16)).cuda()
torch.manual_seed(1 + dist.get_rank())
x, graph = torch.randn(16, 16, device="cuda"), torch.cuda.CUDAGraph()

def step():
    loss = (model(x) - x).square().mean()
    loss.backward()
    optimizer.step()
    return loss

with torch.cuda.stream(torch.cuda.Stream()):
    model = torch.nn.parallel.DistributedDataParallel(net)
    optimizer = torch.optim.AdamW(net.parameters(), 1e-2, capturable=True)
    for _ in range(11):
        step()
        optimizer.zero_grad()
with torch.cuda.graph(graph):
    loss = step()
for _ in range(60):
    x.normal_()
    graph.replay()
print(f"has learnt: {loss.item() < 0.2}, with {net[0].weight.sum().item()}.", flush=True)
"""


@pytest.mark.parametrize("backend", ["auto", "thinwire"])
def test_a_captured_step_trains_as_under_torchrun_where_nccl_can(tmp_path, backend):
    pc = Pc(tmp_path, "first", torch=True)
    pc.write({"train.py": WHOLE_STEP})
    words = ("run", "--hosts", 1, "--processes", 2, "train.py")
    try:
        pc.start(*words, env={"THINWIRE_BACKEND": backend})
        pc.ends_with(2 if backend == "thinwire" else 0, "captures a training step in a CUDA graph")
    finally:
        pc.stop()
    endings = re.findall(r"has learnt: (\w+), with (\S+)\.", pc.output)
    if backend == "thinwire":
        assert not endings
        assert "DDP needs NCCL" in pc.output
        assert "starts again" not in pc.output
    else:
        assert endings == [("True", endings[0][1])] * 2
        assert pc.output.count("trains as under torchrun") == 1
