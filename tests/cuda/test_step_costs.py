"""What a method adds to a step on a GPU, apart from its rounds: launches, and waits of the host."""

import warnings

import pytest
import standin
import torch
import torch.distributed as dist
from gpus import become_host
from torch import nn
from torch.nn.parallel import DistributedDataParallel

import thinwire as tw
from thinwire.testing.processes import run_processes

pytestmark = pytest.mark.device(standin="4090,4090")

LAYERS = 12
WARM_UP, COUNTED = 12, 4

NO_ROUNDS = {"method": "continuous", "pace": "equal", "min_steps": 900, "max_steps": 1000}
ROUNDS = {"method": "continuous", "pace": "equal"}


def counted(step):
    """The launches and the waits of one step."""
    for _ in range(WARM_UP):
        step()
    before = standin.counts()
    for _ in range(COUNTED):
        step()
    after = standin.counts()
    return (after.launches - before.launches) / COUNTED, (after.waits - before.waits) / COUNTED


def convolutions(layout, settings, is_held=False):
    """Each step moves all weights by a known amount, and the script itself moves them too."""
    torch.manual_seed(0)
    net = nn.Sequential(*(nn.Conv2d(4, 4, 3, padding=1, bias=False) for _ in range(LAYERS)))
    net.cuda().to(memory_format=layout)
    first = [param.detach().cpu() for param in net.parameters()]
    _aliases = net.state_dict() if is_held else None
    optimizer = torch.optim.SGD(net.parameters(), 0.01)
    tw.distribute(net, optimizer, **settings)
    x = torch.ones(1, 4, 2, 2).cuda()

    def step():
        optimizer.zero_grad()
        loss = 0 * net(x).sum() + (1 + 2 * dist.get_rank()) * sum(map(torch.sum, net.parameters()))
        loss.backward()
        for param in net.parameters():
            param.data.add_(0.005)
        optimizer.step()

    launches, _ = counted(step)
    tw.finish()
    changes = [now.detach().cpu() - then for now, then in zip(net.parameters(), first, strict=True)]
    return launches, torch.stack(changes) / (WARM_UP + COUNTED)


def scaled(is_fused, settings):
    torch.manual_seed(0)
    ddp = DistributedDataParallel(nn.Linear(16, 16).cuda())
    optimizer = torch.optim.SGD(ddp.parameters(), 0.01, fused=is_fused)
    scaler = torch.amp.GradScaler(init_scale=8.0)
    first = ddp.module.weight.detach().cpu()
    x = torch.ones(1, 16).cuda() * (1 + 2 * dist.get_rank())

    def step(factor=1.0):
        scaler.scale(ddp(x).sum() * factor).backward()
        scaler.step(optimizer)
        scaler.update()
        optimizer.zero_grad()

    with tw.ddp_hook(ddp, **settings):
        _, waits = counted(step)
        step(torch.inf if dist.get_rank() else 1.0)
        for _ in range(3):
            step()
        skipped = tw.stats().skipped
    change = ddp.module.weight.detach().cpu() - first
    return {"waits": waits, "skipped": skipped, "scale": scaler.get_scale(), "change": change}


class Codebook(nn.Linear):
    """Each rank writes its own number into a buffer, and notes what it has found there."""

    def __init__(self, has_buffer):
        super().__init__(16, 16)
        self.register_buffer("book", torch.zeros(4) if has_buffer else None)
        self.found = []

    def forward(self, x):
        if self.book is not None:
            self.found.append(self.book.clone())
            self.book.fill_(1 + dist.get_rank())
        return super().forward(x)


def with_codebook(has_buffer):
    """The waits of 40 local steps, and what the last pass has found."""
    ddp = DistributedDataParallel(net := Codebook(has_buffer).cuda())
    optimizer = torch.optim.SGD(ddp.parameters(), 0.01)
    x = torch.ones(1, 16).cuda()
    with tw.ddp_hook(ddp, **NO_ROUNDS) as hook:
        for number in range(42):
            if number == 2:
                before = standin.counts().waits
            ddp(x).sum().backward()
            optimizer.step()
            optimizer.zero_grad()
            torch.cuda.synchronize()  # or the host would end before any copy has arrived
            hook.loops[0].control.share(None, "test")
        waits = standin.counts().waits - before
    return waits, net.found[-1].tolist() if has_buffer else None


def host(rank, size):
    warnings.simplefilter("ignore")
    become_host(rank)
    dist.init_process_group("nccl")
    outcomes = {}
    for name, settings in {"local": NO_ROUNDS, "exact": {"method": "ssgd"}}.items():
        outcomes[name, "plain"] = convolutions(torch.contiguous_format, settings)
        outcomes[name, "held"] = convolutions(torch.contiguous_format, settings, is_held=True)
        outcomes[name, "last"] = convolutions(torch.channels_last, settings)
    outcomes["rounds", "last"] = convolutions(torch.channels_last, ROUNDS)
    for is_fused in (False, True):
        outcomes["scaled", is_fused] = scaled(is_fused, NO_ROUNDS)
    outcomes["scaled", "rounds"] = scaled(True, ROUNDS)
    for has_buffer in (False, True):
        outcomes["codebook", has_buffer] = with_codebook(has_buffer)
    return outcomes


@pytest.fixture(scope="module")
def ranks():
    outcomes = run_processes(host, 2, deadline=300)
    assert all(isinstance(outcome, dict) for outcome in outcomes), outcomes
    return outcomes


@pytest.mark.parametrize(("method", "for_each_layer"), [("local", 6), ("exact", 3)])
def test_channels_last_costs_a_few_launches_for_each_layer(ranks, method, for_each_layer):
    added = ranks[0][method, "last"][0] - ranks[0][method, "plain"][0]
    assert added <= for_each_layer * LAYERS


@pytest.mark.parametrize("method", ["local", "exact"])
def test_weights_that_the_script_holds_are_copied_together(ranks, method):
    assert ranks[0][method, "held"][0] - ranks[0][method, "plain"][0] <= 3


@pytest.mark.parametrize("method", ["local", "exact", "rounds"])
def test_no_step_merge_or_edit_of_such_weights_is_lost(ranks, method):
    for form in ("last",) if method == "rounds" else ("last", "held"):
        first, second = (rank[method, form][1] for rank in ranks)
        expected = torch.full_like(first, -0.015)
        assert first.equal(second)
        torch.testing.assert_close(first, expected, rtol=0, atol=1e-3)


def test_rank_0s_buffers_reach_the_other_gpu_without_a_wait(ranks):
    for rank in ranks:
        assert rank["codebook", True] == (rank["codebook", False][0], [1.0] * 4)


def test_a_scaler_waits_as_often_as_under_ddp(ranks):
    assert [ranks[0]["scaled", is_fused]["waits"] for is_fused in (False, True)] == [1, 0]


@pytest.mark.parametrize("name", [False, True, "rounds"])
def test_only_the_rank_that_overflows_leaves_its_update_out(ranks, name):
    first, second = (rank["scaled", name] for rank in ranks)
    assert [(x["skipped"], x["scale"]) for x in (first, second)] == [(0, 8), (1, 4)]
    steps = WARM_UP + COUNTED + 4
    expected = torch.full((16, 16), -0.01 * (steps + 3 * (steps - 1)) / 2)
    torch.testing.assert_close(first["change"], expected, rtol=0.02, atol=0)
