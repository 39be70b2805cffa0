"""Published methods written with public names alone, and what their theory says of them."""

from __future__ import annotations

from dataclasses import dataclass
from typing import ClassVar

import pytest
import torch
from adsp import ADSP
from diloco import DiLoCo
from odsgd import ODSGD
from saps import SAPS

from thinwire import Method, Server, Traits, Worker
from thinwire.methods import SSGD, LocalSGD


@pytest.mark.parametrize("warmup", [0, 5])
def test_odsgd_with_one_worker_is_sgd(run_method, warmup):
    steps = {"steps": 20, "momentum": 0.0}
    found = run_method(ODSGD(warmup=warmup), 1, **steps)
    assert torch.equal(found.params[0], run_method(SSGD(), 1, **steps).params[0])


def test_odsgd_hides_the_exchange_behind_computing(run_method):
    waits = [
        run_method(ODSGD(warmup=warmup), 2, steps=40).world.endpoints[1].meter.waited
        for warmup in (40, 1)
    ]
    assert waits[1] < 0.5 * waits[0]


@pytest.mark.slow
def test_workers_of_adsp_commit_equally_often_whatever_their_speed(run_method):
    found = run_method(ADSP(check=0.3), 3, speeds=(1.0, 1.0, 0.25), steps=400)
    commits = [end.meter.messages_sent + end.meter.local.messages_sent
               for end in found.world.endpoints[:3]]  # fmt: skip
    assert min(commits) > 5
    assert max(commits) <= 1.3 * min(commits)


def test_saps_sends_its_part_of_the_model_and_tests_the_mean(run_method):
    found = run_method(SAPS(compress=4), 4, steps=40)
    numel = found.params[0].numel()
    sent = sum(end.meter.sent for end in found.world.endpoints) / (4 * 40)
    assert sent == pytest.approx(4 * numel / 4 + 24, rel=0.1)
    assert len(found.evals) > 5
    assert not torch.equal(found.params[0], found.params[1])


def test_diloco_whose_outer_step_takes_the_mean_is_local_sgd(run_method):
    found = run_method(DiLoCo(every=4, lr=1.0, momentum=0.0), 3, steps=16)
    torch.testing.assert_close(
        found.params[0], run_method(LocalSGD(every=4), 3, steps=16).params[0]
    )
    assert torch.equal(found.params[0], found.params[2])


@dataclass(frozen=True, kw_only=True)
class Sharded(Method):
    """S-SGD through as many servers as workers, each with a part of the parameters."""

    traits: ClassVar[Traits] = Traits(
        traffic="8·m", staleness="0", synchronous=True, evaluate_at="call"
    )

    def servers(self, size: int) -> int:
        return size

    def worker(self, w: Worker) -> None:
        for batch in w.batches():
            gradient = w.gradient(batch) * batch.weight
            for i, part in enumerate(w.parts):
                w.send(w.size + i, gradient[part])
            for i, part in enumerate(w.parts):
                w.params[part] = w.receive(w.size + i)[1]

    def server(self, s: Server) -> None:
        part = s.parts[s.rank - s.size]
        own = s.optimizer(s.params[part], momentum=0.9)
        for _ in range(s.plan.steps):
            own.apply(torch.stack([s.receive(rank)[1] for rank in range(s.size)]).sum(0))
            for rank in range(s.size):
                s.send(rank, own.params)


def test_servers_may_divide_the_parameters(run_method):
    found, plain = run_method(Sharded(), 3, steps=12), run_method(SSGD(), 3, steps=12)
    torch.testing.assert_close(found.params[0], plain.params[0])
    assert torch.equal(found.params[0], found.params[2])
