"""WFBP-PS and ByteScheduler-PS: the overlapped methods, with servers in place of an all-reduce."""

from __future__ import annotations

import pytest
import torch
from torch import nn

import thinwire as tw
from thinwire.errors import InputError
from thinwire.methods import SSGD, WFBP, ByteScheduler
from thinwire.testing.processes import run_processes

SERVED = [
    WFBP(via="servers"),
    WFBP(via="servers", groups="merged", at_once=1),
    ByteScheduler(via="servers", partition=100, credit=250),
]


@pytest.mark.parametrize("method", SERVED, ids=repr)
@pytest.mark.parametrize("shares", [(5,), (2, 3, 5)])
def test_they_compute_what_ssgd_does(run_method, method, shares):
    ours, plain = (run_method(m, len(shares), shares=shares, steps=12) for m in (method, SSGD()))
    assert all(each.equal(ours.params[0]) for each in ours.params)
    torch.testing.assert_close(ours.params[0], plain.params[0])


@pytest.mark.parametrize("kind", [WFBP, ByteScheduler])
def test_every_worker_sends_to_every_other(run_method, kind):
    """An all-reduce of four has partners, and never all three."""
    for via, everybody in (("servers", True), ("all-reduce", False)):
        last = run_method(kind(via=via), 4, steps=1).world.endpoints[-1].meter
        assert (sum(peer.sent > 0 for peer in last.peers.values()) == 3) == everybody


def test_checkpoints_from_before_the_setting_know_their_method():
    assert repr(WFBP()) == "WFBP(groups='tensor', bucket_bytes=26214400, at_once=0)"
    assert repr(ByteScheduler(partition=1, credit=2)) == "ByteScheduler(partition=1, credit=2)"
    assert repr(WFBP(via="servers")).endswith("at_once=0, via='servers')")
    with pytest.raises(InputError, match="valid: all-reduce, servers"):
        ByteScheduler(via="server")


def own_loops(rank: int, size: int) -> list[list[float]]:
    found = []
    for name in ("ssgd", "wfbp", "bytescheduler"):
        torch.manual_seed(0)
        model = nn.Sequential(nn.Linear(4, 6), nn.Tanh(), nn.Linear(6, 2))
        optimizer = torch.optim.SGD(model.parameters(), lr=0.1, momentum=0.5)
        settings = {} if name == "ssgd" else {"via": "servers"}
        with tw.distribute(model, optimizer, method=name, **settings):
            for x in torch.randn(size, 4, 5, 4)[rank]:
                optimizer.zero_grad()
                model(x).square().mean().backward()
                optimizer.step()
        found.append(torch.cat([p.detach().flatten() for p in model.parameters()]).tolist())
    return found


@pytest.mark.distributed
def test_they_do_so_in_an_own_loop_on_real_processes():
    first, *others = run_processes(own_loops, 3)
    assert others == [first] * 2
    plain, *served = first
    assert served == [pytest.approx(plain, abs=1e-6)] * 2
