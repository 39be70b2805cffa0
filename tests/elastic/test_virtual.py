"""Workers die, leave and join on the virtual cluster."""

from __future__ import annotations

import math
from dataclasses import dataclass, replace
from typing import ClassVar

import pytest
import torch

from thinwire import Method
from thinwire.errors import InputError, ThinwireError
from thinwire.methods import METHODS, SSGD
from thinwire.planner import quick_cluster
from thinwire.report.record import Eval, Note
from thinwire.run.experiment import Job, run_virtual
from thinwire.run.settings import MethodSpec, TrainSettings, WireSettings, assign
from thinwire.testing.toys import Quadratic
from thinwire.wire.faults import Crash, FaultPlan, InjectedCrash
from thinwire.wire.virtual.world import VirtualComm

STEPS = 40
TRAIN = TrainSettings(batch=4, epochs=10, lr=0.1, momentum=0.5, evals=4, decay="linear", warmup=6)
SPECS = [
    *("ssgd", "ssgd:accumulate=3", "topk:density=0.3", "gtopk:density=0.3", "localsgd:every=3"),
    *("localsgd:every=4:pace=speed", "diloco:every=4:outer_momentum=0.3"),
    *("ssgd:compress=bf16", "localsgd:every=4:pace=speed:up=int8:down=int8"),
    *("sparseloco:every=2:density=0.5", "saps:density=0.5", "saps:density=0.5:measure=3"),
]


def train(method, *, away=None, crashes=(), losses="elastic", settings=TRAIN):
    """The end, the last test loss and the notes of four workers."""
    cluster, _ = quick_cluster(4, 1e6)
    nodes = [
        replace(node, away=(away or {}).get(i, ()), flops=node.flops / (1 + i))
        for i, node in enumerate(cluster.nodes)
    ]
    job = Job(
        run="",
        label="",
        name="",
        method=MethodSpec.parse(method).build() if isinstance(method, str) else method,
        cluster=replace(cluster, nodes=tuple(nodes)),
        train=settings,
        wire=WireSettings(losses=losses, roll_call=4),
        faults=FaultPlan([Crash(rank=rank, step=step) for rank, step in crashes]),
    )
    lines = []
    end = run_virtual(job, Quadratic(), lines.append)
    loss = [line.loss for line in lines if isinstance(line, Eval)][-1]
    return end, loss, [line.text for line in lines if isinstance(line, Note)]


def test_every_method_that_regroups_is_tried_here():
    able = {name for name, cls in METHODS.items() if cls.traits.elastic and not cls.num_servers}
    assert able == {spec.partition(":")[0] for spec in SPECS}


@pytest.mark.parametrize("spec", SPECS)
@pytest.mark.slow
def test_a_method_learns_while_workers_come_and_go(spec):
    strict, loss, _ = train(spec, losses="strict")
    quiet, _, notes = train(spec)
    assert not notes
    assert quiet.digest == strict.digest or "measure" in spec
    away = {1: ((0.0, 0.2 * quiet.time),), 3: ((0.15 * quiet.time, 0.5),)}
    end, changed, notes = train(spec, away=away, crashes=[(2, 19)])
    assert [" ".join(notes).count(word) for word in ("left", "joined", "died")] == [2, 2, 1]
    assert end.agree
    assert changed < 2 * loss


@pytest.mark.parametrize("optimizer", ["sgd", "adam"])
def test_ssgd_ends_with_the_model_of_a_run_that_nobody_leaves(optimizer):
    settings = replace(TRAIN, optimizer=optimizer, momentum=0.5 * (optimizer == "sgd"))
    _, loss, _ = train("ssgd", losses="strict", settings=settings)
    away, crashes = {1: ((0.0, 0.5),)}, [(2, 7), (3, STEPS)]
    end, changed, notes = train("ssgd", away=away, crashes=crashes, settings=settings)
    assert changed == pytest.approx(loss, rel=1e-4)
    assert end.own_steps == [STEPS + 3 + 4, STEPS - 4 + 4, 7, STEPS]
    assert notes[-1].endswith("died: continuing from step 36 with 2 of 4 workers")


@pytest.mark.parametrize("posts", range(14))
def test_a_death_at_any_message_changes_nothing(posts, monkeypatch):
    settings = replace(TRAIN, epochs=1.25)
    _, loss, _ = train("ssgd", losses="strict", settings=settings)
    left, post = [posts], VirtualComm.post

    def mortal(comm, *args, **kwargs):
        left[0] -= comm.rank == 2
        if comm.rank == 2 and left[0] < 0:
            raise InjectedCrash
        return post(comm, *args, **kwargs)

    monkeypatch.setattr(VirtualComm, "post", mortal)
    end, changed, notes = train("ssgd", settings=settings)
    assert (end.agree, len(notes)) == (True, 1)
    assert changed == pytest.approx(loss, rel=1e-5)


def test_what_a_worker_holds_back_stays_in_the_run_when_it_leaves():
    totals = []

    @dataclass(frozen=True, kw_only=True)
    class Counting(Method):
        traits: ClassVar = SSGD.traits

        def worker(self, w):
            seen = w.remember("seen", torch.zeros(64), ranks="sum")
            for batch in w.batches():
                seen.index_add_(0, batch.index_B, torch.ones(batch.size))
                total = w.all_reduce(seen)
            totals.append(total)

    time = train(Counting())[0].time
    totals.clear()
    train(Counting(), away={1: ((0.1 * time, 0.3 * time),), 3: ((0.4 * time, math.inf),)})
    assert [total.tolist() for total in totals] == [[10.0] * 64] * 3  # each sample once an epoch


def test_a_strict_run_waits_for_a_machine_that_is_away():
    plain, _, _ = train("ssgd", losses="strict")
    end, _, _ = train("ssgd", losses="strict", away={2: ((0.0, 5.0),)})
    assert end.digest == plain.digest
    assert end.time == pytest.approx(5 + plain.time, abs=plain.time / STEPS)


def test_the_death_of_rank_0_ends_the_run():
    with pytest.raises(ThinwireError, match="has lost rank 0"):
        train("ssgd", crashes=[(0, 3)])


@pytest.mark.parametrize(
    ("rank", "losses", "text"), [(0, "elastic", "coordinates"), (1, "strict", "leaves for good")]
)
def test_an_absence_that_a_run_cannot_bear_is_refused(rank, losses, text):
    with pytest.raises(InputError, match=text):
        train("ssgd", away={rank: ((1.0, math.inf),)}, losses=losses)


@pytest.mark.parametrize(
    ("name", "given", "text"),
    [
        ("dpsgd", {"wire.losses": "elastic"}, "needs every worker"),
        ("ssgd", {"wire.losses": "elastic", "wire.collectives": "native"}, "needs every worker"),
        ("ssgd", {"wire.roll_call": 5}, "no effect"),
    ],
)
def test_settings_that_cannot_work_are_refused(name, given, text):
    with pytest.raises(InputError, match=text):
        assign([MethodSpec.parse(name)], given, {}, real=True)
