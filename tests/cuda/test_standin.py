"""The stand-in gives the CPU's values by CUDA's operators, and fails where CUDA says it does."""

import copy
import os
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor

import pytest
import standin
import torch
import torch.distributed as dist
import torch.nn.functional as F
from gpus import become_host
from torch import nn
from torch.testing import assert_close
from torch.utils._python_dispatch import TorchDispatchMode

from thinwire.testing.processes import run_processes

on_standin = pytest.mark.device(standin="4090:1:200,4090")

CHECKS = {}


def check(function):
    CHECKS[function.__name__] = function
    return function


def raises(words, call):
    with pytest.raises(RuntimeError, match=words):
        call()


def same_as_cpu(model, x, operator, dtype=None):
    class Names(TorchDispatchMode):
        def __torch_dispatch__(self, func, types, args=(), kwargs=None):
            names.add(str(func))
            return func(*args, **(kwargs or {}))

    names, found = set(), []
    for device in ("cpu", "cuda:1"):
        net = copy.deepcopy(model).to(device)
        with Names(), torch.autocast("cuda", dtype, enabled=bool(dtype)):
            y = net(x.to(device))
        y = (y[0] if isinstance(y, tuple) else y).float()
        y.sin().sum().backward()
        found.append(
            torch.cat(
                [
                    t.flatten().cpu()
                    for t in (y, *net.buffers(), *(p.grad for p in net.parameters()))
                ]
            )
        )
    assert (found[0] - found[1]).norm() < (5e-2 if dtype else 1e-5) * found[0].norm()
    assert operator in " ".join(names), names


@check
def convolutions():
    net = nn.Sequential(
        nn.Conv2d(3, 8, 3),
        nn.BatchNorm2d(8),
        nn.SiLU(),
        nn.Conv2d(8, 8, 3, groups=8),
        nn.MaxPool2d(2),
        nn.GroupNorm(2, 8),
        nn.ConvTranspose2d(8, 2, 2, 2),
    )
    for dtype in (None, torch.half):
        same_as_cpu(net, torch.randn(4, 3, 12, 12), "cudnn_batch_norm", dtype)


@check
def attention():
    net = nn.Sequential(
        nn.Embedding(9, 32),
        nn.TransformerEncoderLayer(32, 2, 32, 0.0, "gelu"),
        nn.RMSNorm(32),
        nn.LogSigmoid(),
        nn.LogSoftmax(-1),
    )
    same_as_cpu(net, torch.randint(9, (5, 7)), "efficient_attention")
    same_as_cpu(net, torch.randint(9, (5, 7)), "flash_attention.", torch.bfloat16)


@check
def a_backward_pass_has_the_dropout_of_its_forward_pass():
    for dtype in (torch.float32, torch.float16):
        query, key, value = torch.rand(3, 2, 2, 9, 16, device="cuda", dtype=dtype)
        output = F.scaled_dot_product_attention(query, key, value.requires_grad_(), dropout_p=0.5)
        output.sum().backward()
        # The output is linear in the values.
        assert_close((value.grad * value).sum(2), output.sum(2), rtol=5e-3, atol=0)
        assert not output.allclose(F.scaled_dot_product_attention(query, key, value), 0.1)


@check
def other_formulas():
    class Sampler(nn.Linear):
        def forward(self, x):
            return F.grid_sample(x, super().forward(x), align_corners=True)

    same_as_cpu(Sampler(5, 2), torch.randn(2, 3, 4, 5), "cudnn_grid_sampler")
    x = torch.randint(9, (8, 8)).float()
    half = x.cuda().half()
    assert_close(x.long().cuda().histc(3).cpu(), x.histc(3).long())
    assert_close(torch.mm(half, half, torch.float32).cpu(), x @ x)
    assert_close(torch.addmm(half, half, half, torch.float32, beta=2).cpu(), 2 * x + x @ x)


@check
def rnns():
    for kind in (nn.LSTM, nn.GRU):
        same_as_cpu(
            kind(5, 6, 2, batch_first=True, bidirectional=True), torch.randn(3, 4, 5), "_cudnn_rnn"
        )


@check
def values_that_decide_sizes():
    x = torch.randn(40, 40)
    for call in (
        torch.nonzero,
        torch.unique,
        lambda x: x[x > 0],
        lambda x: x.topk(3)[1],
        lambda x: x.flatten().sort()[0].cumsum(0),
        lambda x: torch.linalg.qr(x)[0],
        lambda x: x.abs().long()[0].bincount(),
        lambda x: x.clone().index_put_((x > 0,), x[x > 0] * 2),
    ):
        assert_close(call(x.cuda()).cpu(), call(x))


@check
def optimizers_and_scaler():
    ends = []
    for device, options in (("cpu", {}), ("cuda", {}), ("cuda", {"fused": True})):
        weight = torch.ones(9, device=device, requires_grad=True)
        optimizer, scaler = (
            torch.optim.AdamW([weight], 0.1, **options),
            torch.GradScaler(device, 2.0**17),
        )
        for _ in range(6):
            optimizer.zero_grad()
            scaler.scale(weight.half().square().sum().float()).backward()
            scaler.step(optimizer)
            scaler.update()
        ends.append((weight.cpu(), scaler.get_scale()))
    assert_close(ends[1:], ends[:2])


@check
def generator():
    x, host, state = (
        torch.ones(99, device="cuda"),
        torch.get_rng_state(),
        torch.cuda.get_rng_state(),
    )
    first, second = F.dropout(x), F.dropout(x)
    torch.cuda.set_rng_state(state)
    assert F.dropout(x).equal(first)
    assert not first.equal(second)
    assert host.equal(torch.get_rng_state())


@check
def errors():
    x = torch.ones(2, 2, device="cuda")
    raises("same device", lambda: x + x.cpu())
    raises("same device", lambda: x @ x.to("cuda:1"))
    raises("not implemented for 'Long'", lambda: x.long() @ x.long())
    raises("out of memory", lambda: torch.empty(50 << 20, device="cuda"))
    if not (child := os.fork()):
        raises("forked subprocess", lambda: torch.ones(1, device="cuda"))
        os._exit(0)
    assert os.waitpid(child, 0)[1] == 0


@check
def a_missing_wait_gives_old_values():
    x, host = torch.zeros(9, device="cuda"), torch.zeros(9).pin_memory()
    torch.cuda.synchronize()
    before = standin.counts()
    with standin.paused(torch.cuda.current_stream()):
        host.copy_(x.add_(1), non_blocking=True)
        assert standin.counts()[:2] == (before.launches + 1, before.waits)
        with torch.cuda.stream(torch.cuda.Stream()):
            assert x.sum().item() == 0 == host.sum()
    assert x.sum().item() == 9 == host.sum()


@check
def page_locking():
    x, runtime = torch.zeros(9999), torch.cuda.cudart()
    assert not int(runtime.cudaHostRegister(x.data_ptr(), x.nbytes, 0))
    assert x.is_pinned()
    assert int(runtime.cudaHostRegister(x.data_ptr() + 8, 8, 0))
    raises("already mapped", lambda: torch.ones(1, device="cuda"))
    assert not int(runtime.cudaHostUnregister(x.data_ptr()))


@check
def a_failed_kernel_is_reported_later_and_stays():
    x, index = torch.ones(3, device="cuda"), torch.tensor([7], device="cuda")
    with standin.paused(torch.cuda.current_stream()):
        x[index]
    raises("device-side assert", torch.cuda.synchronize)
    raises("device-side assert", x.sum)


@check
def a_graph_computes_only_when_it_is_replayed():
    x, graph = torch.zeros(99, device="cuda"), torch.cuda.CUDAGraph()
    with torch.cuda.graph(graph):
        y = x.add_(1) * 2
        noise = torch.rand_like(x)
    assert not x.any()
    graph.replay()
    first = noise.clone()
    graph.replay()
    assert (y[0].item(), noise.equal(first)) == (4, False)


@check
def another_thread_spoils_a_capture():
    x, event = torch.ones(1, device="cuda"), torch.cuda.Event()
    event.record()

    def capture(mode):
        with torch.cuda.graph(torch.cuda.CUDAGraph(), capture_error_mode=mode):
            x.add_(1)
            with ThreadPoolExecutor(1) as pool:
                errors.append(pool.submit(event.query).exception())

    errors = []
    capture("thread_local")
    raises("capture|90", lambda: capture("global"))
    assert [error is None for error in errors] == [True, False]


def run_check(rank, size, name):
    torch.manual_seed(0)
    CHECKS[name]()


@on_standin
@pytest.mark.parametrize("name", CHECKS)
def test_the_standin(name):
    assert run_processes(run_check, 1, name, deadline=600) == [None]


def collectives(rank, size):
    become_host(rank)
    dist.init_process_group("nccl", device_id=0)
    for dtype in (torch.int64, torch.float16, torch.bfloat16, torch.float32):
        rows = torch.tensor([[1, 8], [5, 2]], dtype=dtype, device="cuda")
        own = rows[rank]
        dist.all_reduce(x := own.clone(), dist.ReduceOp.MAX)
        assert x.tolist() == [5, 8]
        dist.all_gather_into_tensor(x := torch.empty_like(rows), own)
        assert x.equal(rows)
        dist.reduce_scatter_tensor(x := own[:1].clone(), own)
        assert x.item() == [6, 10][rank]
        dist.all_to_all_single(x := own.clone(), own)
        assert x.equal(rows[:, rank])
        dist.broadcast(x := own.clone(), 1, dist.new_group([0, 1]))
        assert x.equal(rows[1])
        calls = [dist.P2POp(dist.irecv, x, 1 - rank), dist.P2POp(dist.isend, own, 1 - rank)]
        for work in dist.batch_isend_irecv(calls):
            work.wait()
        assert x.equal(rows[1 - rank])
    raises("cpu", lambda: dist.all_reduce(torch.ones(1)))
    dist.destroy_process_group()


@on_standin
def test_nccl_gives_each_collective_its_values():
    assert run_processes(collectives, 2, deadline=600) == [None, None]


def test_another_build_of_torch_is_a_reason_to_skip(tmp_path):
    (tmp_path / "torch").mkdir()
    (tmp_path / "torch/__init__.py").touch()
    (tmp_path / "torch/version.py").write_text("__version__, cuda = '2.14.1+cpu', None")
    env = os.environ | {"PYTHONPATH": str(tmp_path)}
    run = subprocess.run([sys.executable, standin.__file__], env=env, capture_output=True)
    assert run.returncode == 77
    assert run.stderr.endswith((b"built for CUDA 13, not 2.14.1+cpu\n", b"Linux on x86-64\n"))
