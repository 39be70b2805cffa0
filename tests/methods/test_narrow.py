"""`compress` of ssgd and ddp, and `up` and `down` of localsgd and diloco."""

from __future__ import annotations

from types import SimpleNamespace

import pytest
import torch

from thinwire.api.reproduce._rounds_bed import scene_of
from thinwire.errors import InputError
from thinwire.methods.fit import check_collectives
from thinwire.planner import make_workload, quick_cluster
from thinwire.planner.simulate import Scene, simulate
from thinwire.run.settings import MethodSpec
from thinwire.wire.virtual import World
from thinwire.worker import Plan, Worker

UNEVEN = {"steps": 14, "momentum": 0.0, "shares": (6, 4, 2), "speeds": (1.0, 0.5, 0.25)}


def method(text):
    return MethodSpec.parse(text).build()


@pytest.mark.parametrize(
    ("plain", "more", "error"),
    [
        ("ssgd", "compress=bf16", 2**-8),
        ("ssgd:accumulate=3", "compress=fp16", 2**-11),
        ("ddp:bucket_bytes=300", "compress=bf16", 2**-8),
        ("localsgd:every=4:pace=speed", "up=int8:down=int8", 2**-8),
        ("localsgd:every=4", "down=fp16", 2**-11),
        ("diloco:every=4", "up=bf16:down=bf16", 2**-8),
        ("diloco:every=4:site_every=2:site_size=2", "up=int8", 2**-8),
    ],
)
def test_fewer_bits_train_the_same_model_to_within_their_rounding(run_method, plain, more, error):
    start = run_method(method("ssgd"), 1, steps=1, lr=1e-30).params[0]
    wanted, found = (run_method(method(x), 3, **UNEVEN) for x in (plain, f"{plain}:{more}"))
    assert all(torch.equal(found.params[0], each) for each in found.params)
    moved = (wanted.params[0] - start).abs().max()
    assert 0 < (found.params[0] - wanted.params[0]).abs().max() < 2 * error * moved


@pytest.mark.parametrize("text", ["ssgd:compress=fp16", "ddp:compress=bf16"])
def test_two_ranks_apply_the_sum_of_their_rounded_gradients(feed_method, text):
    gradients = torch.randn(2, 2, 12, generator=torch.Generator().manual_seed(0))
    dtype = torch.float16 if "fp16" in text else torch.bfloat16
    for found in feed_method(method(text), gradients, [(2, 4), (4,)]).directions:
        assert torch.equal(found, (gradients / 2).to(dtype).float().sum(0))


@pytest.mark.parametrize("size", [1, 2, 3])
@pytest.mark.parametrize(
    "text",
    [
        "ssgd:accumulate=3:compress=fp16",
        "localsgd:every=3:up=int8",
        "diloco:every=3:pace=speed:up=bf16:down=int8",
    ],
)
def test_the_bytes_are_those_predicted(run_method, text, size):
    found = run_method(method(text), size, steps=8)
    sent = [endpoint.meter.sent for endpoint in found.world.endpoints]
    assert sent == method(text).sent_bytes(len(found.params[0]), size, 8)


def drift(fed, text, changes, state=None):
    """Workers whose weights start at 1000 and change by so much in each of 40 steps."""
    (body_class, cluster), size = fed, len(changes)
    plan = Plan(shares=(1,) * size, steps=40, speeds=(1.0,) * size)

    def program(comm):
        body = body_class(plan, comm.rank, [changes[0].shape], [changes[comm.rank]] * 40)
        body.params += 1000
        body.apply = body.params.add_
        w = Worker(comm, body)
        w.state = SimpleNamespace(**(state or {}))
        method(text).worker(w)
        return body.params - 1000, w.state

    return World(cluster(size)).run(program)


@pytest.mark.parametrize("size", [2, 3])
def test_rounds_round_the_changes_and_lose_nothing_of_them(fed, size):
    changes = [(1 + rank) * torch.tensor([1.0, 1e-3] * 3).double() for rank in range(size)]
    ends = drift(fed, "localsgd:every=2:up=int8:down=int8", changes)
    wanted, unsent = 40 * sum(changes) / size, sum(state.unsent for _, state in ends)
    torch.testing.assert_close(ends[0][0] - unsent, wanted)
    # A weight in 8 bits would be off by 4, and without feedback the small changes would be lost.
    assert (ends[0][0] - wanted).abs().max() < wanted.min() / 2


def test_one_worker_rounds_nothing_and_drops_what_would_be_stale(fed):
    change = torch.tensor([1.0, 1e-3]).double()
    stale = {"theta": torch.zeros(2), "unsent": torch.ones(2)}
    ((moved, state),) = drift(fed, "localsgd:every=2:up=int8", [change], stale)
    torch.testing.assert_close(moved, 40 * change)
    assert not vars(state)


def test_a_plan_counts_fewer_bytes_and_the_time_of_rounding():
    def planned(rate, **settings):
        load, workload = scene_of(10**7, 1.0, 1.0).load, make_workload(params=10**7, step_time=1e-3)
        scene = Scene.of(workload, quick_cluster(2, rate)[0], load)
        return simulate(scene, "localsgd", {"every": 2, **settings}).step_time

    assert planned(1e6) / planned(1e6, up="int8") == pytest.approx(4, rel=0.02)
    assert planned(1e13, up="int8") > planned(1e13, up="bf16") > planned(1e13)


def test_a_repr_names_the_settings_only_where_they_are_used():
    assert [repr(method(name)) for name in ("ssgd", "ddp", "localsgd", "diloco")] == [
        "SSGD(accumulate=1)",
        "DDP(bucket_bytes=26214400)",
        "LocalSGD(every=8, pace='equal')",
        "DiLoCo(every=30, outer_lr=0.7, outer_momentum=0.9, pace='equal', site_every=0, "
        "site_size=0)",
    ]
    assert repr(method("ssgd:compress=bf16")) == "SSGD(accumulate=1, compress='bf16')"
    assert repr(method("localsgd:up=int8")) == "LocalSGD(every=8, pace='equal', up='int8')"


@pytest.mark.parametrize(
    ("name", "key"),
    [("ssgd", "compress"), ("ddp", "compress"), ("localsgd", "up"), ("diloco", "down")],
)
def test_an_unknown_form_is_refused_with_the_valid_ones(name, key):
    with pytest.raises(InputError, match=f"{key} = 'int4'; valid: none, .*fp16, bf16"):
        type(method(name))(**{key: "int4"})


@pytest.mark.parametrize("text", ["ssgd:compress=bf16", "localsgd:up=int8", "diloco:down=bf16"])
def test_native_collectives_are_refused_since_they_would_not_be_used(text):
    check_collectives(method(text.partition(":")[0]), "native")
    with pytest.raises(InputError, match="has no effect"):
        check_collectives(method(text), "native")
