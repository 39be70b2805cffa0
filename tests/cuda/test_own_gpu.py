"""A context on another rank's GPU would take some hundred MB of what that rank has under DDP."""

import threading
import warnings

import pytest
import standin
import torch
import torch.distributed as dist
from torch.nn.parallel import DistributedDataParallel

import thinwire as tw
from thinwire.testing.processes import run_processes
from thinwire.wire.staging import HostCopy

pytestmark = pytest.mark.device(standin="4090,4090")

METHODS = ("continuous", "auto", "ssgd", "gtopk", "lags", "bytescheduler", "diloco", "ashl", "adsp")


def host(rank, size):
    """Returns the GPUs that are open after each stage, as bits."""
    warnings.simplefilter("ignore")
    torch.cuda.set_device(rank)
    dist.init_process_group("nccl")
    opened = {}
    x = torch.ones(4, 64).cuda()
    dist.all_reduce(x, async_op=True).get_future().wait()
    opened["a future"] = standin.counts().opened
    thread = threading.Thread(target=[HostCopy(x)].clear)
    thread.start()
    thread.join()
    opened["a copy that nobody waits for"] = standin.counts().opened
    for method in METHODS:
        model = DistributedDataParallel(torch.nn.Linear(64, 64).cuda())
        optimizer = torch.optim.SGD(model.parameters(), 0.01)
        with tw.ddp_hook(model, method=method, deadline=60):
            for _ in range(6):
                model(x).square().mean().backward()
                optimizer.step()
                optimizer.zero_grad()
        opened[method] = standin.counts().opened
    return opened


@pytest.mark.parametrize("backend", ["nccl", "thinwire"])
def test_each_rank_opens_only_its_own_gpu(backend):
    env = {"THINWIRE_BACKEND": backend} if backend == "thinwire" else {}
    for rank, opened in enumerate(run_processes(host, 2, deadline=300, env=env)):
        assert isinstance(opened, dict), opened
        assert set(opened.values()) == {1 << rank}, opened
