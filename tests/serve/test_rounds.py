"""DiLoCo's round on the server."""

from __future__ import annotations

import pytest
import torch

from thinwire._base.flat import Flat
from thinwire.cluster import load_cluster
from thinwire.methods import DiLoCo
from thinwire.run.experiment import Job, run_virtual
from thinwire.run.serve.protocol import Commit, pack_numbers, unpack_numbers
from thinwire.run.settings import TrainSettings
from thinwire.testing.toys import Moons
from thinwire.worker import Batch, Replica


def push(lab, worker, number, value, samples=1, step=1000.0):
    """A future of the reply's numbers and model."""
    numbers = pack_numbers({"round": number, "short": 0, "length": 99, "step": step, "trip": 0})

    def commit():
        state, tensors = worker.commit(Commit(0, samples, numbers=numbers), lab.tensors(value))
        return unpack_numbers(state.numbers), tensors[1]

    return lab.start(commit)


@pytest.mark.parametrize("settings", ["every=4", "every=5", "every=4:up=int8:down=int8"])
def test_equal_workers_end_with_the_parameters_of_diloco(lab, monkeypatch, settings):
    (x, y), replicas = Moons().train_data(), {}

    def next_batch(self, step, stream):
        index = torch.arange(16) + 16 * ((2 * step + replicas.setdefault(self, len(replicas))) % 16)
        return Batch(index, x[index], y[index], 0.5)

    monkeypatch.setattr(Replica, "next_batch", next_batch)
    train = {"lr": 0.05, "momentum": 0.5, "epochs": 2.0, "decay": "linear"}
    server = lab.server(f"diloco:pace=equal:{settings}", train, wait_for=2)
    start = server.shard.model()[1]
    lab.train(server, lab.client(), lab.client())
    (model := Moons().model()).load_state_dict(torch.load(lab.folder / "run/model.pt"))
    replicas.clear()
    method, cluster = DiLoCo(every=int(settings[6])), load_cluster("gigabit").select([0, 1])
    job = Job(
        run="", label="", name="", method=method, cluster=cluster, train=TrainSettings(**train)
    )
    run_virtual(job, Moons(), lambda _: None)
    expected = next(iter(replicas)).params
    # With int8: one quantisation step of the whole change.
    within = float((expected - start).abs().max()) / 127 if "int8" in settings else 1e-6
    torch.testing.assert_close(Flat(model).params_P.data, expected, atol=within, rtol=0)
    if "int8" in settings:
        status = server.status()
        assert max(status.sent, 2 * status.members[0].sent) < 0.6 * status.commits * expected.nbytes


def test_changes_count_by_their_samples_and_the_faster_worker_gets_more_steps(lab):
    lab.server("localsgd:every=6")
    fast, slow = lab.link(), lab.link()
    start, _ = (each.fetch()[1][1] for each in (fast, slow))
    replies = push(lab, fast, 1, 1.0, 3, step=1000), push(lab, slow, 1, 5.0, 1, step=2000)
    (first, model), (second, _) = (each.result(120) for each in replies)
    torch.testing.assert_close(model, start + 2)
    assert (first["stride"], second["stride"]) == (1.5, 3)
    assert first["seconds"] == pytest.approx(8000, abs=120)


def test_a_worker_that_starts_late_gets_the_progress_of_its_rounds_model(lab):
    server = lab.server("diloco:pace=equal")
    early, late = lab.link(), lab.link()
    early.fetch()
    reply = push(lab, early, 1, 1.0, samples=3)
    with server.shard.lock:
        assert server.shard.lock.wait_for(lambda: server.shard.commits, 120)
    assert late.fetch()[0].samples == 0
    push(lab, late, 1, 1.0, samples=3).result(120)
    reply.result(120)
    assert late.fetch()[0].samples == 6


def test_a_silent_worker_is_not_waited_for_and_its_late_change_counts_once(lab):
    server = lab.server("localsgd:deadline=0.01")
    quick, silent = lab.link(), lab.link()
    start, _ = (each.fetch()[1][1] for each in (quick, silent))
    for number in (1, 2, 3):
        push(lab, quick, number, 1.0).result(120)
    assert push(lab, silent, 1, 8.0).result(120)[0]["round"] == 4
    torch.testing.assert_close(push(lab, quick, 4, 2.0).result(120)[1], start + 3 + (8 / 2 + 2) / 2)
    assert server.status().samples == 5


def test_a_restarted_server_replays_its_rounds_bit_for_bit(lab):
    server, workers = lab.server("diloco"), [lab.link(), lab.link()]
    for each in workers:
        each.fetch()
    for number in range(1, 5):
        for reply in [push(lab, each, number, i + 0.1 * number) for i, each in enumerate(workers)]:
            before = reply.result(120)[1]
        if number == 1:
            server.save()
    server.close()
    server = lab.server("diloco")
    for model in [lab.start(each.fetch) for each in workers]:
        assert torch.equal(model.result(120)[1][1], before)
    assert (server.status().commits, server.status().lost) == (8, 0)
