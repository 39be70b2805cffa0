"""Whole runs: the simulator's methods, shards, a user's task, the record and the commands."""

from __future__ import annotations

import io
import shlex
import sys
import threading

import pytest
import torch
from rich.console import Console

from thinwire._base.flat import Flat, digest
from thinwire.cluster import load_cluster
from thinwire.errors import InputError
from thinwire.methods import METHODS
from thinwire.methods.changes import Changes, ChangesRule
from thinwire.methods.serving import Served
from thinwire.report import read_record, render
from thinwire.run.experiment import Job, run_virtual
from thinwire.run.serve.connection import Connection
from thinwire.run.serve.job import describe
from thinwire.run.serve.protocol import Commit, State
from thinwire.run.settings import MethodSpec, TrainSettings
from thinwire.testing.toys import Moons

SERVED = [name for name, method in METHODS.items() if issubclass(method, Served)]

OWN_TASK = """
from torch import nn
from thinwire.testing.toys import Moons

class Mine(Moons):
    def model(self):
        return nn.Sequential(nn.BatchNorm1d(2), nn.Linear(2, 2))

    def train_data(self):
        x, y = super().train_data()
        return x + 10, y
"""


def trained(lab) -> torch.nn.Module:
    model = Moons().model()
    model.load_state_dict(torch.load(lab.folder / "run/model.pt"))
    return model


@pytest.mark.parametrize(
    ("method", "count"), [("asgd", 1), ("asgd", 3), ("ssp", 1), ("dcasgd", 1), ("easgd", 2)]
)
def test_one_worker_gives_the_bits_of_the_simulator(lab, method, count):
    train = {"lr": 0.125, "momentum": 0.5, "epochs": 2.0}
    train |= {"decay": "cosine", "warmup": 3} if count == 1 else {}
    shards = tuple(lab.reserve() for _ in range(count))
    servers = [
        lab.server(method, train, f"run{i or ''}", listen=shards[i], shards=shards, shard=i)
        for i in range(count)
    ]
    lab.train(*servers, lab.client(addresses=shards))
    job = Job(
        run="0",
        label=method,
        name=method,
        method=MethodSpec.parse(method).build(),
        cluster=load_cluster("gigabit").select([0]),
        train=TrainSettings(**train),
    )
    assert digest(Flat(trained(lab)).params_P) == run_virtual(job, Moons(), lambda _: None).digest


@pytest.mark.parametrize("method", [*SERVED, "diloco:every=4", "auto:up=topk:down=int8"])
def test_every_method_learns_through_a_lost_reply_and_can_be_resumed(lab, method, monkeypatch):
    send = Connection.send

    def cut_once(self, message, tensors=()):
        if isinstance(message, State) and message.position == 1 and tensors:
            monkeypatch.setattr(Connection, "send", send)
            raise ConnectionError("cut")
        send(self, message, tensors)

    monkeypatch.setattr(Connection, "send", cut_once)
    server = lab.server(method, {"lr": 0.05, "epochs": 4}, wait_for=2)
    first = Moons().evaluate(server._setup.replica.model)[1]
    _, *commits = lab.train(server, lab.client(), lab.client())
    assert (server.status().commits, server.status().dropped) == (sum(commits), 0)
    assert Moons().evaluate(trained(lab))[1] < first
    server.close()
    assert lab.server(method, {"lr": 0.05, "epochs": 8}).status().commits == sum(commits)


@pytest.mark.parametrize(
    "method", ["ashl:coarse_density=0.1:down=topk:threshold=1e-9", "adsp:density=0.1:down=topk"]
)
def test_sparse_replies_stay_exact_through_a_lost_reply_and_a_crash(lab, method, monkeypatch):
    copies, taken, paused, restarted = {}, [], threading.Event(), threading.Event()
    reply, take, send = ChangesRule.reply, Changes.take, Connection.send

    def noting(self, worker, density, /, **numbers):
        message = reply(self, worker, density, **numbers)
        copies[message.numbers["stamp"]] = self._copies[worker].params_P.clone()
        return message

    def checking(self, message):
        take(self, message)
        assert torch.equal(self._w.params, copies[message.numbers["stamp"]])
        taken.append("compressed" in message.numbers)
        if len(taken) == 4:
            paused.set()
            assert restarted.wait(120)

    def cut_once(self, message, tensors=()):
        if isinstance(message, State) and len(taken) == 2 and tensors:
            monkeypatch.setattr(Connection, "send", send)
            raise ConnectionError("cut")
        send(self, message, tensors)

    monkeypatch.setattr(ChangesRule, "reply", noting)
    monkeypatch.setattr(Changes, "take", checking)
    monkeypatch.setattr(Connection, "send", cut_once)
    train = {"lr": 0.05, "epochs": 6}
    server = lab.server(method, train)
    first = Moons().evaluate(server._setup.replica.model)[1]
    worker = lab.start(lab.client().run)
    assert paused.wait(120)
    server.close()
    server = lab.server(method, train)
    restarted.set()
    lab.train(server)
    assert worker.result(120) == server.status().commits
    assert taken[:6] == [False, True] * 3  # the whole model at first, and after either mishap
    assert Moons().evaluate(trained(lab))[1] < first
    assert any("fine stage never began" in line for line in lab.lines) == method.startswith("ashl")


def test_a_death_releases_those_who_wait_for_it(lab):
    server = lab.server("ssp:bound=0")
    slow, fast = lab.raw(), lab.link()
    held = lab.start(lambda: lab.push(fast))
    with server.shard.lock:
        assert server.shard.lock.wait_for(lambda: server.shard.commits, 120)
        assert not held.done()
    slow.socket.close()
    assert held.result(120)


def test_an_error_in_the_rule_ends_the_run(lab, monkeypatch):
    server = lab.server()
    monkeypatch.setattr(server.shard.center, "apply", lambda _: 1 / 0)
    lab.raw().send(Commit(1, 1), lab.tensors())
    with pytest.raises(ZeroDivisionError):
        lab.train(server)
    assert read_record(lab.folder / "run").runs[0].status == "failed"


def test_a_task_in_a_file_with_batch_norm(lab, monkeypatch):
    monkeypatch.setattr(sys, "path", list(sys.path))
    (lab.folder / "mine.py").write_text(OWN_TASK)
    (lab.folder / "other.py").write_text(OWN_TASK.replace("10, y", "10, 1 - y"))
    lab.task = f"{lab.folder}/mine.py:Mine"
    server = lab.server(train={"lr": 0.05, "epochs": 4})
    with pytest.raises(InputError, match="give --task"):
        lab.client(task=None)
    with pytest.raises(InputError, match="--own-data"):
        lab.client(task=f"{lab.folder}/other.py:Mine")
    lab.train(server, lab.client(task=f"{lab.folder}/other.py:Mine", own_data=True))
    mean = torch.load(lab.folder / "run/model.pt")["0.running_mean"]
    torch.testing.assert_close(mean, Moons().train_data()[0].mean(0) + 10, atol=0.2, rtol=0)


def test_own_data_need_the_servers_alphabet(lab):
    lab.task, text = "text", "it's the miller's wheel\n" * 200
    for name, mark in (("a", "'"), ("b", "~")):
        (lab.folder / name).write_text(text.replace("'", mark))
    lab.server(data=str(lab.folder / "a"))
    with pytest.raises(InputError, match=r"vocabulary.*text-bytes"):
        lab.client(data=str(lab.folder / "b"), own_data=True)


def test_shards_in_the_wrong_order_are_refused(lab):
    shards = lab.reserve(), lab.address
    lab.server(shards=shards, shard=1)
    with pytest.raises(InputError, match="shard 1 of 2, not 0 of 2"):
        lab.client(addresses=shards[::-1]).run()


@pytest.mark.parametrize(
    ("method", "given", "words"),
    [
        ("ssgd", {}, "or serve .*asgd"),
        ("asgd", {"train.parts": "classes:2"}, "no effect"),
        ("asgd", {"wire.deadline": 3}, "no effect"),
    ],
)
def test_what_needs_fixed_ranks_is_refused(method, given, words):
    with pytest.raises(InputError, match=words):
        describe("digits", method, given)


def test_momentum_is_off_unless_asked_for():
    assert describe("mine:Task", "asgd", {}).train["momentum"] == 0
    assert describe("mine:Task", "asgd", {"train.momentum": 0.5}).train["momentum"] == 0.5


def serve_command(lab) -> list[str]:
    where = "--listen", str(lab.address), "--out", str(lab.folder / "run")
    return ["thinwire", "serve", "--task", lab.task, "-s", "train.epochs=3", *where]


@pytest.mark.distributed
@pytest.mark.slow
def test_the_printed_command_joins_and_outlasts_a_stopped_server(lab):
    server = lab.process(*serve_command(lab), "--wait-for", "2")
    lab.wait_for_line("watch:  http://127.0.0.1:")
    (line,) = (line for line in lab.lines if "join:" in line)
    worker = lab.process(*shlex.split(line)[1:], "--name", "[/b]<i>")
    lab.wait_for_line("joined from")
    server.terminate()
    assert server.wait(120) == 130
    server = lab.process(*serve_command(lab))
    assert (worker.wait(120), server.wait(120)) == (0, 0), lab.lines
    (run,) = read_record(lab.folder / "run").runs
    assert (run.status, run.start.nodes, run.end.commits) == ("ok", ["[/b]<i>"], [48])
    assert run.evals[-1].loss == pytest.approx(Moons().evaluate(trained(lab))[1])
    render(lab.folder / "run", console=Console(file=io.StringIO()))
    assert "[/b]<i>" not in (lab.folder / "run/report.html").read_text()


@pytest.mark.distributed
@pytest.mark.slow
def test_under_torchrun_rank_0_serves_and_all_ranks_work(lab):
    launcher = "torch.distributed.run --standalone --local-addr 127.0.0.1 --nproc-per-node 2 -m"
    process = lab.process(*launcher.split(), *serve_command(lab), THINWIRE_TOKEN=lab.keys.token)
    assert process.wait(240) == 0, lab.lines
    commits = read_record(lab.folder / "run").runs[0].end.commits
    assert (len(commits), sum(commits)) == (2, 48)
