"""`close` saves nothing, so to its folder and its workers it is a crash."""

from __future__ import annotations

import errno

import pytest
import torch

from thinwire.errors import DeadlineError, InputError, NonFiniteError, ThinwireError
from thinwire.run.serve import server as server_module
from thinwire.run.serve import shard
from thinwire.run.serve.connection import Connection
from thinwire.run.serve.link import Dialer
from thinwire.run.serve.protocol import Commit, State
from thinwire.testing.toys import Moons


@pytest.mark.parametrize("train", [{"momentum": 0.9}, {"optimizer": "adam", "decay": "linear"}])
def test_resent_commits_restore_the_model_bit_for_bit(lab, train):
    server = lab.server(train=train)
    workers = [lab.link() for _ in range(3)]
    for i in range(24):
        lab.push(workers[i * i % 7 % 3], 0.1 * i - 1)
        if i == 6:
            server.save()
        if i in (15, 23):
            before = server.shard.model()[1]
            server.close()
            server = lab.server(train=train)
            lab.wait_for_line(f"resumed at commit 7; {i - 6} commits are lost unless")
            for model in [lab.start(worker.fetch) for worker in workers]:
                assert torch.equal(model.result(120)[1][1], before)
    assert (server.status().commits, server.status().lost) == (24, 0)


def test_replies_name_the_last_saved_commit_and_the_worker_forgets_it(lab):
    server, worker = lab.server(), lab.link()
    assert [lab.push(worker)[0].saved for _ in range(2)] == [0, 0]
    server.save()
    assert lab.push(worker)[0].saved == 2
    assert len(worker._held) == 1


def test_what_nobody_holds_any_more_is_counted_as_lost(lab, monkeypatch):
    monkeypatch.setattr(shard, "RETURN_WITHIN", 0.0)
    server, dead, small = lab.server(), lab.link(), lab.link(hold=2 * 4 * lab.numel)
    before = server.shard.model()[1]
    for worker in [dead] * 4 + [small] * 5:
        lab.push(worker)
    lab.wait_for_line("exceed --hold")
    server.close()
    dead.close()
    server = lab.server()
    torch.testing.assert_close(lab.push(small)[1][1], before - 3)
    assert (server.status().commits, server.status().lost) == (3, 7)


@pytest.mark.parametrize("lost", [Commit, State])
def test_a_commit_counts_once_whether_it_or_its_reply_is_lost(lab, monkeypatch, lost):
    server, worker, send = lab.server(), lab.link(), Connection.send

    def cut_once(self, message, tensors=()):
        if isinstance(message, lost) and tensors:
            monkeypatch.setattr(Connection, "send", send)
            raise ConnectionError("cut")
        send(self, message, tensors)

    monkeypatch.setattr(Connection, "send", cut_once)
    assert (lab.push(worker) is None) == (lost is State)
    assert server.status().commits == 1
    server.close()
    lab.server()
    assert worker.fetch()[0].applied == 1


def test_a_worker_that_slept_discards_its_outdated_commit(lab):
    server, sleeper, other = lab.server(), lab.link(), lab.link()
    with sleeper._lock:
        sleeper._disconnect()
        lab.push(other)
        next(iter(server.shard.roster.members.values())).heard -= 3600
    assert lab.push(sleeper) is None
    sleeper.fetch()
    assert lab.push(sleeper)
    assert (server.status().commits, server.status().lost) == (2, 0)


def test_a_worker_does_not_carry_commits_into_another_run(lab):
    server, worker = lab.server(), lab.link()
    lab.push(worker)
    server.close()
    server = lab.server(out="another")
    with pytest.raises(InputError, match="a new run"):
        lab.push(worker)
    assert server.status().commits == 0


def test_a_folder_that_does_not_fit_is_refused(lab):
    server = lab.server()
    with pytest.raises(InputError, match="being written by another run"):
        lab.server()
    with pytest.raises(InputError, match=r"cannot listen.*--listen"):
        lab.server(out="another")
    server.close()
    with pytest.raises(InputError, match=r"train\.batch 16, not 3"):
        lab.server(train={"batch": 3})
    state = lab.folder / "run/state.pt"
    state.write_bytes(state.read_bytes()[:-100])
    with pytest.raises(InputError, match="damaged"):
        lab.server()


def test_a_restart_with_another_rate_says_so(lab):
    lab.server().close()
    lab.server(train={"lr": 0.5})
    lab.wait_for_line("differ in train.lr: 1.0 against 0.5")


def test_a_failed_save_is_not_announced_to_workers(lab, monkeypatch):
    def full(*_):
        raise OSError(errno.ENOSPC, "No space left on device")

    server, worker = lab.server(), lab.link()
    lab.push(worker)
    monkeypatch.setattr(server_module, "write_file", full)
    with pytest.raises(ThinwireError, match="No space"):
        server.save()
    assert lab.push(worker)[0].saved == 0


def test_a_diverged_model_ends_the_run_and_is_not_saved(lab):
    server, worker = lab.server(train={"lr": 3e38}, save_every=0.1), lab.link()
    lab.push(worker, 2.0)
    with pytest.raises(NonFiniteError, match="continue from commit 0"):
        lab.train(server)


def test_the_run_fails_when_its_last_worker_meets_nan(lab, monkeypatch):
    server = lab.server()
    monkeypatch.setattr(Moons, "loss", lambda self, model, x, y: model(x).sum() * torch.nan)
    for party in (lab.client(), server):
        with pytest.raises(NonFiniteError, match=r"smaller train\.lr"):
            lab.train(party)


def test_a_worker_gives_up_when_its_patience_ends(lab):
    with pytest.raises(DeadlineError, match="--listen"):
        Dialer(lab.address, lab.keys, 0.0, lab.say).offer()
