"""What a card demands beyond the CPU, on the simulated accelerator: one check a function."""

from __future__ import annotations

import os
import threading
import traceback
from types import SimpleNamespace

import pytest
import torch
from class_defaults import pinned
from simulated_accelerator import simulate_accelerator
from torch import nn

import thinwire as tw
from thinwire._base.flat import FiniteLayers, Flat
from thinwire.errors import NonFiniteError
from thinwire.loop.core._refuse import why_not_in_loops
from thinwire.loop.hooks._buckets import open_hook
from thinwire.methods import METHODS, SSGD, GTopK, TopK
from thinwire.report import read_record
from thinwire.report.training_loss import training_loss
from thinwire.testing.processes import run_processes
from thinwire.wire.sockets import connect
from thinwire.worker import Plan, Replica, Worker
from thinwire.worker.batches import SampleStream

pytestmark = [pytest.mark.slow, pytest.mark.distributed]

CHECKS = {}


def check(function):
    CHECKS[function.__name__] = function
    return function


def weights(model):
    return torch.cat([p.detach().cpu().reshape(-1) for p in model.parameters()]).tolist()


def odd(device):
    """No padding before the vector aligns all of its tensors."""
    torch.manual_seed(0)
    with torch.device("cpu"):
        return nn.Sequential(nn.Linear(3, 5), nn.Tanh(), nn.Linear(5, 2)).to(device)


def convolutions(device):
    torch.manual_seed(0)
    model = nn.Sequential(nn.Conv2d(3, 5, 3), nn.Conv2d(5, 4, 1))
    return model.to(device, memory_format=torch.channels_last)


def train(model, optimizer, shape=(4, 3), seed=0, steps=2, clip=False):
    x = torch.randn(shape, generator=torch.Generator().manual_seed(seed), device="cpu")
    for _ in range(steps):
        optimizer.zero_grad()
        model(x.to(next(model.parameters()).device)).square().mean().backward()
        if clip:
            nn.utils.clip_grad_value_(model.parameters(), 0.1)
        optimizer.step()


@check
def the_simulation_refuses_what_a_card_would(rank, card):
    with pytest.raises(RuntimeError, match="invalid device ordinal"):
        torch.ones(1).to("simulated:1")
    card.limit = card.allocated + 4000
    with pytest.raises(torch.OutOfMemoryError):
        torch.ones(1001, device=card.device)
    assert len(torch.ones(1000, device=card.device)) == 1000
    card.limit = None
    model = odd(card.device)
    Flat(model)
    with pytest.raises(RuntimeError, match="misaligned address"):
        model(torch.ones(1, 3, device=card.device))
    weight = convolutions(card.device)[0].weight
    weight.grad = torch.ones(weight.shape, device=card.device)
    with pytest.raises(RuntimeError, match="same layout"):
        torch.optim.AdamW([weight], fused=True).step()


@check
def every_method_takes_odd_sizes_and_a_default_device_beside_a_cpu_rank(rank, card):
    def trained(name, device):
        model = odd(device)
        optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
        every = {"every": 2} if "every" in METHODS[name].__dataclass_fields__ else {}
        every |= {"density": 0.01} if name in ("topk", "gtopk", "oktopk", "lags") else {}
        every |= {"fragments": 2} if name == "streaming" else {}
        with (
            torch.device(device),
            tw.distribute(model, optimizer, method=name, **pinned(name, every)),
        ):
            train(model, optimizer, seed=rank, steps=3)
        return weights(model)

    for name, kind in METHODS.items():
        if name != "auto" and not why_not_in_loops(kind(), 2):
            mixed = trained(name, "cpu" if rank else card.device)
            assert not kind.traits.synchronous or mixed == pytest.approx(
                trained(name, "cpu"), abs=1e-6
            ), name


@check
def a_record_has_every_loss_and_waits_for_none(rank, card):
    def waits(**options):
        model = odd(card.device)
        optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
        x, loss = torch.ones(4, 3, device=card.device), torch.zeros((), device=card.device)
        with tw.distribute(model, optimizer, method="localsgd", every=100, **options):
            card.restart()
            for _ in range(25):
                count = card.waits  # in the last step, a rank that has ended may ask for weights
                optimizer.zero_grad()
                model(x).square().mean().backward()
                optimizer.step()
                tw.log(loss=loss.add_(1 + rank), norm=x.sum())
            return count

    folder = os.path.join(os.environ["CHECKPOINTS"], "record")
    waits()  # the threads of the check before may still be ending
    counts = waits(record=folder), waits()
    assert counts[0] == counts[1], counts
    if rank == 0:
        run = read_record(folder).runs[0]
        assert training_loss(run).values.tolist() == [1.5 * step for step in range(1, 26)]
        assert [line.values["norm"] for line in run.steps] == [12.0] * 3


@check
def a_leading_scalar_costs_no_copy_of_the_model(rank, card):
    model = nn.Sequential(nn.PReLU(), nn.Linear(64, 64)).to(card.device)
    flat = Flat(model, keep_layout=True)
    assert [p.data_ptr() % 16 for p in model.parameters()] == [0, 0, 0]
    assert model[1].weight.data_ptr() == flat.params_P.data_ptr() + 4


@check
def a_checkpoint_of_the_cpu_resumes_on_a_default_device(rank, card):
    found = []
    for device in ("cpu", card.device):
        model = odd(device)
        optimizer = torch.optim.SGD(model.parameters(), lr=0.1, momentum=0.9)
        with torch.device(device), tw.distribute(model, optimizer, method="diloco:paper", every=2):
            if found:
                tw.load(os.environ["CHECKPOINTS"])
            else:
                train(model, optimizer, seed=rank, steps=3)
                tw.save(os.environ["CHECKPOINTS"])
            train(model, optimizer, seed=rank)
            if found:
                tw.save(os.environ["CHECKPOINTS"])
        found.append(weights(model))
    assert found[0] == found[1]


@check
def channels_last_stays_and_trains_as_in_plain_torch(rank, card):
    for device, method in (("cpu", "ssgd"), ("cpu", "ddp"), (card.device, "ddp")):
        plain, model = convolutions(device), convolutions(device)
        optimizers = [torch.optim.AdamW(m.parameters(), fused=True) for m in (plain, model)]
        train(plain, optimizers[0], (2, 3, 5, 5), steps=4, clip=True)
        with tw.distribute(model, optimizers[1], method=method):
            train(model, optimizers[1], (2, 3, 5, 5), clip=True)
            saved = optimizers[1].state_dict()  # row-major, as released versions stored it
            saved["state"][0] = {key: x.contiguous() for key, x in saved["state"][0].items()}
            optimizers[1].load_state_dict(saved)
            train(model, optimizers[1], (2, 3, 5, 5), clip=True)
            for ours, theirs in zip(model.parameters(), plain.parameters(), strict=True):
                assert ours.stride() == ours.grad.stride() == theirs.stride()
        assert weights(model) == weights(plain)


class Recurrent(nn.Module):
    """Moves its RNN's weights at each call, as `flatten_parameters` does with cuDNN."""

    def __init__(self, moves=False, dropout=0.0):
        super().__init__()
        self.rnn, self.head, self.moves, self.dropout = (
            nn.RNN(3, 5),
            nn.Linear(5, 1),
            moves,
            dropout,
        )

    def forward(self, x):
        for param in self.rnn.parameters() if self.moves else ():
            param.data = param.data.clone()
        return self.head(nn.functional.dropout(self.rnn(x)[0], self.dropout))


def replica_of(comm, make, device, shape=(8, 3)):
    x = torch.randn(shape, generator=torch.Generator().manual_seed(0))
    task = SimpleNamespace(
        model=make, train_data=lambda: (x, x), loss=lambda model, x, y: model(x).square().mean(),
        evaluate=lambda model: (0.0, 0.0), uses_rngs=("torch",), timing_only=False,
        flops_per_sample=1,
    )  # fmt: skip
    plan = Plan(shares=(2, 2), steps=3, speeds=(1.0, 1.0))
    return Replica(task, plan, comm, lambda *_: None, torch.device(device))


def task_trained(method, *args):
    with connect() as comm:
        replica = replica_of(comm, *args)
        METHODS[method]().worker(Worker(comm, replica, SampleStream(8, 0)))
        assert weights(replica.model) == replica.params.cpu().tolist()
        return weights(replica.model)


@check
def a_tasks_weights_learn_wherever_they_lie(rank, card):
    for method in ("ssgd", "bytescheduler"):
        expected = task_trained(method, Recurrent, "cpu")
        for device in ("cpu", card.device):
            moved = task_trained(method, lambda: Recurrent(moves=True), device)
            assert moved == pytest.approx(expected, abs=1e-6)  # BLAS rounds by the address
        last, first = (
            task_trained(
                method, lambda f=f: convolutions("cpu").to(memory_format=f), "cpu", (8, 3, 5, 5)
            )
            for f in (torch.channels_last, torch.contiguous_format)
        )
        assert last == pytest.approx(first, abs=1e-6)
    rnn = nn.LSTM(4, 4).to(card.device)
    before = [p.data_ptr() for p in rnn.parameters()]
    assert [p.data_ptr() for p in Flat(rnn, keep_layout=True).params] == before


@check
def a_tasks_dropout_differs_by_rank_and_resumes(rank, card):
    with connect() as comm:
        first, second = (
            replica_of(comm, lambda: Recurrent(dropout=0.5), card.device) for _ in "ab"
        )
        batch = first.batch_of(0, 0, SampleStream(8, 0))
        gradient = first.gradient(batch).cpu()
        assert not torch.equal(*Worker(comm, first).all_gather(gradient))
        second.load_state_dict(first.state_dict())
        later = [each.gradient(batch).cpu().tolist() for each in (first, second)]
        assert later[0] == later[1] != gradient.tolist()


@check
def only_the_hooks_thread_touches_the_buckets_of_ddp(rank, card):
    def means(method, device):
        params = [torch.empty(20), torch.empty(20)]
        with open_hook(method, connect()) as hook:
            for _ in range(2):
                buckets = [
                    SimpleNamespace(
                        index=lambda i=i: i, is_last=lambda i=i: i == 1,
                        parameters=lambda i=i: [params[i]],
                        buffer=lambda i=i: torch.arange(20.0).roll(3 * rank + i).to(device),
                    )
                    for i in range(2)
                ]  # fmt: skip
                found = [future.wait().cpu().tolist() for future in list(map(hook.send, buckets))]
        return found

    card.restart()
    for method in (SSGD(), TopK(density=0.2), GTopK(density=0.2)):
        assert means(method, card.device) == means(method, "cpu")
    assert list(card.threads) == [threading.current_thread().name]


@check
def backward_waits_a_few_times_and_sends_no_nan(rank, card):
    model = nn.Sequential(*(nn.Linear(4, 4) for _ in range(24))).to(card.device)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    x = torch.ones(1, 4, device=card.device)
    tw.distribute(model, optimizer, method="ddp")
    loss = model(x).sum()
    card.restart()
    loss.backward()
    assert card.waits <= 8 + 2, card.waits  # of 48 tensors; two are for the bucket's copy
    optimizer.step()
    tw.finish()
    flat, sent = Flat(model), []
    flat.view(19).fill_(torch.nan)
    with pytest.raises(NonFiniteError, match=r"9\.bias"):
        list(map(FiniteLayers(flat, sent.append, NonFiniteError).add, range(48)))
    assert sent == list(range(19))


def program(rank, size):
    card, found = simulate_accelerator(), {}
    for name, function in CHECKS.items():
        try:
            found[name] = function(rank, card)
        except BaseException:
            found[name] = traceback.format_exc()
    return found


@pytest.fixture(scope="module")
def ranks(tmp_path_factory):
    if torch.__version__ < "2.14":
        pytest.skip("this torch can't have a simulated accelerator")
    folder = str(tmp_path_factory.mktemp("card"))
    return run_processes(
        program, 2, env={"CHECKPOINTS": folder, "OMP_NUM_THREADS": "1"}, deadline=180
    )


@pytest.mark.parametrize("name", CHECKS)
def test_on_a_card(ranks, name):
    for found in ranks:
        assert isinstance(found, dict), found
        assert not found[name], found[name]
