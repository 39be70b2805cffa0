"""Workers that return, and losses beyond s: the training ends as on one machine."""

from __future__ import annotations

import copy

import pytest
import torch
from message_faults import Drop, Partition
from torch import nn

from thinwire.coded import CodedLinear, CodedSGD, NotEnoughAnswersError, code_layers
from thinwire.errors import InputError
from thinwire.wire import Crash, Work


def train_beside_plain(master, update="workers", steps=16):
    """Steps of a second each, repeated where they fail. Returns the errors."""
    torch.manual_seed(0)
    plain = nn.Sequential(nn.Linear(32, 32), nn.Tanh(), nn.Linear(32, 32)).double()
    model = copy.deepcopy(plain)
    code_layers(model, master, k=4, smallest=1, update=update)
    settings = {"lr": 0.1, "momentum": 0.9, "weight_decay": 0.01}
    ours = CodedSGD(master, model.parameters(), **settings)
    theirs = torch.optim.SGD(plain.parameters(), **settings)
    errors = []
    for x in torch.randn(steps, 4, 32).double():
        for _ in range(5):
            ours.zero_grad()
            try:
                master.backward((model(x) - x).square().mean())
                break
            except NotEnoughAnswersError as error:
                errors.append(str(error))
        theirs.zero_grad()
        (plain(x) - x).square().mean().backward()
        for optimizer in (ours, theirs):
            optimizer.step()
            optimizer.param_groups[0]["lr"] *= 0.9
        master.comm.spend(Work(elapsed=1.0))
    torch.testing.assert_close(model.state_dict(), plain.state_dict(), rtol=0, atol=1e-10)
    return errors


def test_a_worker_far_behind_is_sent_no_work_and_is_repaired_when_it_returns(coded):
    def freeze(comm):
        if comm.rank == 3 and comm.now() < 1:
            comm.spend(Work(elapsed=10.0))

    def program(master):
        assert train_beside_plain(master) == []
        return master.status, {rank: peer.sent for rank, peer in master.comm.meter.peers.items()}

    lines = []
    later = [Crash(rank=rank, step=85) for rank in (1, 2)]  # from then on it is needed
    status, sent = coded(
        program, 6, before_product=freeze, faults=later, max_backlog=8000, announce=lines.append
    )
    assert lines[3:] == ["repair: workers [3] got new blocks"]
    assert [status[rank] for rank in (1, 2, 3)] == ["gone", "gone", "ready"]
    assert sent[3] < 0.85 * sent[4]


@pytest.mark.parametrize("update", ["workers", "master"])
def test_a_worker_that_missed_updates_never_answers_from_its_old_blocks(coded, update):
    lines, cuts = [], [Partition(group=(i,), start=3 * i, end=3 * i + 2) for i in (1, 2, 3)]
    errors = coded(lambda m: train_beside_plain(m, update), 6, faults=cuts, announce=lines.append)
    assert errors == []
    repaired = (1, 2, 3) if update == "workers" else ()  # else every step brings new blocks
    assert lines[3:] == [f"repair: workers [{i}] got new blocks" for i in repaired]


@pytest.mark.parametrize("seed", range(3))
def test_any_message_may_be_lost_where_there_is_a_backup(coded, seed):
    lines, faults = [], [Drop(probability=0.03, seed=seed)]
    coded(train_beside_plain, 6, faults=faults, backup_every=4, announce=lines.append)
    assert len(lines) > 4


@pytest.mark.parametrize("at", range(33, 38))  # each request of a step
@pytest.mark.parametrize(("update", "backup_every"), [("workers", 4), ("master", 0)])
def test_after_s_plus_one_deaths_the_step_is_repeated_on_spares(coded, update, backup_every, at):
    faults = [Crash(rank=rank, step=at) for rank in (1, 3, 4)]
    errors = coded(
        lambda m: train_beside_plain(m, update, 11), 7, faults=faults, backup_every=backup_every
    )
    assert len(errors) == 1
    assert "workers [1, 3, 4] have died or left" in errors[0]


def test_the_death_of_all_workers_is_named_too(coded):
    def program(master):
        layer = CodedLinear(master, 32, 32, k=2, s=1)
        master.comm.spend(Work(elapsed=5.0))
        with pytest.raises(NotEnoughAnswersError, match="have died"):
            layer(torch.ones(32))

    coded(program, 3, faults=[Crash(rank=rank, step=0) for rank in (1, 2, 3)])


def test_without_a_backup_a_checkpoint_restores_the_layer(coded):
    def program(master):
        plain, layer, x = nn.Linear(32, 32), CodedLinear(master, 32, 32, k=4), torch.ones(32)
        for message in ("have died", "load a checkpoint"):
            with pytest.raises(NotEnoughAnswersError, match=message):
                layer(x)
        layer.load_state_dict(plain.state_dict())
        torch.testing.assert_close(layer(x), plain(x))
        with pytest.raises(InputError, match="in the middle of a step"):
            master.repair()

    coded(program, 7, faults=[Crash(rank=rank, step=1) for rank in (1, 2, 3)])
