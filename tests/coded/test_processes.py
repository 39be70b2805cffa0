"""Coded layers over real processes: killed, stopped, counted."""

from __future__ import annotations

import os
import signal

import pytest
import torch

from thinwire.coded import CodedLinear, CodedSGD, Master, NotEnoughAnswersError, serve_coded
from thinwire.testing.processes import Ended, run_processes
from thinwire.wire import Packet
from thinwire.wire.sockets import connect

pytestmark = pytest.mark.distributed


STEPS = 20
KILLED = {5: 2, 9: 6}


def regression(linear, optimizer, backward, before):
    """The losses of some steps."""
    torch.manual_seed(0)
    layer, losses = linear(64, 64), []
    stepper = optimizer(layer.parameters())
    for step in range(STEPS):
        before(step)
        x = torch.randn(32, 64)
        stepper.zero_grad()
        loss = (layer(x) - x).square().mean()
        backward(loss)
        stepper.step()
        losses.append(float(loss.detach()))
    return layer, losses


def killed(rank, size):
    with connect(losses="elastic") as comm:
        if rank:
            comm.post(0, Packet((torch.tensor([os.getpid()]),)), "pid")
            return serve_coded(comm)
        pids = [0, *(int(comm.wait(src, "pid").packet.buffers[0]) for src in range(1, size))]
        with Master(comm, timeout=120.0, announce=lambda line: None) as master:
            layer, losses = regression(
                lambda a, b: CodedLinear(master, a, b, k=4, s=2),
                lambda own: CodedSGD(master, own, lr=0.5, momentum=0.5),
                master.backward,
                lambda step: step in KILLED and os.kill(pids[KILLED[step]], signal.SIGKILL),
            )
            os.kill(pids[1], signal.SIGKILL)
            with pytest.raises(NotEnoughAnswersError) as caught:
                layer(torch.randn(32, 64))
        return losses, str(caught.value)


def test_killed_workers_change_nothing_until_too_few_are_left():
    (losses, error), *workers = run_processes(killed, 7)
    _, expected = regression(
        torch.nn.Linear,
        lambda own: torch.optim.SGD(own, lr=0.5, momentum=0.5),
        lambda loss: loss.backward(),
        lambda step: None,
    )
    assert losses == pytest.approx(expected, rel=1e-3)
    assert losses[-1] < losses[0] / 2
    assert [i for i, end in enumerate(workers, 1) if end == Ended(-signal.SIGKILL)] == [1, 2, 6]
    assert "workers [1, 2, 6] have died or left" in error


def stopped(rank, size):
    with connect(losses="elastic") as comm:
        if rank:
            comm.post(0, Packet((torch.tensor([os.getpid()]),)), "pid")
            return serve_coded(comm)
        pids = [int(comm.wait(src, "pid").packet.buffers[0]) for src in (1, 2, 3)]
        with Master(comm, announce=lambda line: None) as master:
            layer = CodedLinear(master, 32, 32, k=4, s=2)
            x = torch.randn(3, 32)
            with torch.no_grad():
                before = layer(x)
                master.pool.timeout = 0.5
                for pid in pids:
                    os.kill(pid, signal.SIGSTOP)
                with pytest.raises(NotEnoughAnswersError) as caught:
                    layer(x)
                for pid in pids:
                    os.kill(pid, signal.SIGCONT)
                master.pool.timeout = 60.0
                torch.testing.assert_close(layer(x), before, rtol=0, atol=1e-5)
        return str(caught.value)


def test_stopped_workers_are_named_in_time_and_go_on_when_they_are_back():
    text = run_processes(stopped, 7)[0]
    assert "none came for 0.5 s: workers [1, 2, 3" in text  # a busy machine may delay others, too
    assert text.endswith("have not answered")


def traffic(rank, size):
    """Bytes that the master sends in a step, where the workers update and where it does."""
    with connect(losses="elastic") as comm:
        if rank:
            return serve_coded(comm)
        sent = []
        with Master(comm, announce=lambda line: None) as master:
            for update in ("workers", "master"):
                layer = CodedLinear(master, 512, 512, k=4, s=2, code="sazd", update=update)
                kind = CodedSGD if update == "workers" else torch.optim.SGD
                first = (master,) if update == "workers" else ()
                optimizer = kind(*first, layer.parameters(), lr=0.1)
                x = torch.randn(32, 512).requires_grad_()
                for _ in range(3):  # the first sends the weights, too
                    before = comm.meter.sent
                    optimizer.zero_grad()
                    master.backward(layer(x).square().mean())
                    optimizer.step()
                sent.append(comm.meter.sent - before)
            return sent, layer.coded.by_row.lengths


def test_traffic_is_that_of_the_formulas_and_weights_do_not_travel():
    width, batch, size = 512, 32, 4
    (sent, again), lengths = run_processes(traffic, 7)[0]
    down = size * 6 * batch * (width + width)
    assert sent == pytest.approx(down, rel=0.02)
    weights = size * 2 * sum(lengths) * width
    assert again == pytest.approx(down + weights, rel=0.02)
    up = size * 2 * batch * sum(lengths)
    assert (again + up) / (sent + up) > 4.0
