"""DiLoCo and its kin: where they equal simpler methods, and their rules written out."""

from __future__ import annotations

import dataclasses
from types import SimpleNamespace

import pytest
import torch

from thinwire._base import flat
from thinwire.api.reproduce._rounds_bed import scene_of
from thinwire.cluster import load_cluster
from thinwire.collectives import pieces
from thinwire.collectives.sites import all_reduce_by_sites, all_reduce_in_site
from thinwire.errors import InputError, WorkerFailedError
from thinwire.methods import StreamingDiLoCo
from thinwire.methods.background import start_sum_in_pieces, start_sum_with_feedback, sum_in_4_bits
from thinwire.planner import make_workload, quick_cluster
from thinwire.planner.simulate import Scene, simulate
from thinwire.run.settings import MethodSpec
from thinwire.wire.virtual import World
from thinwire.worker import worker

PLAIN = "outer_lr=1:outer_momentum=0"


def method(text):
    return MethodSpec.parse(text).build()


@pytest.mark.parametrize(
    ("special", "simple"),
    [
        (f"diloco:every=4:{PLAIN}", "localsgd:every=4"),
        (f"diloco:every=4:pace=speed:{PLAIN}", "localsgd:every=4:pace=speed"),
        (f"diloco:every=1:{PLAIN}", "ssgd"),
        (f"diloco:every=4:site_every=2:site_size=3:{PLAIN}", "localsgd:every=2"),
        ("diloco:every=4:site_every=2:site_size=1", "diloco:every=4"),
        ("diloco:every=4:site_every=4:site_size=2:pace=speed", "diloco:every=4:pace=speed"),
        ("streaming:every=4:fragments=1:delay=0:mixing=0:bits=32", "diloco:every=4"),
        ("streaming:every=4:fragments=1:delay=0:merge=keep:bits=32", "diloco:every=4"),
        ("sparseloco:every=4:density=1:bits=32", "localsgd:every=4"),
        ("slowmo:every=4:outer_momentum=0", "localsgd:every=4"),
        ("postlocal:after=0:every=4", "localsgd:every=4"),
        ("postlocal:after=14", "ssgd"),
        ("postlocal:after=5:every=1", "ssgd"),
    ],
)
def test_special_settings_give_a_simpler_method(run_method, special, simple):
    uneven = {"steps": 14, "momentum": 0.0, "shares": (6, 4, 2), "speeds": (1.0, 0.5, 0.25)}
    found, wanted = (run_method(method(each), 3, **uneven).params for each in (special, simple))
    torch.testing.assert_close(found[0], wanted[0])
    assert torch.equal(found[0], found[2])


@pytest.mark.parametrize(
    "name",
    ["diloco", "slowmo", "localsgd", "sparseloco", "streaming:bits=32", "streaming:merge=keep"],
)
def test_the_size_of_pieces_changes_no_bit(run_method, monkeypatch, name):
    wanted = run_method(method(f"{name}:every=4"), 2, steps=10).params
    for module, key in ((flat, "PIECE"), (pieces, "PIECE"), (worker, "PIECES_ABOVE")):
        monkeypatch.setattr(module, key, max(1, len(wanted[0]) // 11))
    assert all(map(torch.equal, run_method(method(f"{name}:every=4"), 2, steps=10).params, wanted))


def test_a_sum_in_four_bits_can_be_formed_and_read_in_pieces(monkeypatch):
    def summed(finish):
        def program(comm):
            x = torch.randn(2003, generator=torch.Generator().manual_seed(comm.rank))
            return finish(SimpleNamespace(comm=comm, rank=comm.rank, size=3, phase=comm.phase), x)

        return World(quick_cluster(3, 1e6)[0]).run(program)

    def in_pieces(w, x):
        read = start_sum_in_pieces(w, x, 4, "sum")()
        return torch.cat([read(slice(start, start + 167)) for start in range(0, len(x), 167)])

    wanted = summed(lambda w, x: start_sum_in_pieces(w, x, 4, "sum")()(slice(0, len(x))))
    monkeypatch.setattr(flat, "PIECE", 256)
    assert all(map(torch.equal, summed(in_pieces), wanted))


@pytest.mark.parametrize("size", [2, 3])
@pytest.mark.parametrize("numel", [1, 2003])
def test_the_sum_in_four_bits_is_of_what_the_workers_read_as_sent(size, numel):
    def program(comm):
        w = SimpleNamespace(comm=comm, rank=comm.rank, size=size, phase=comm.phase)
        x = torch.randn(numel, generator=torch.Generator().manual_seed(comm.rank))
        wait, sent = start_sum_with_feedback(w, x, 4, "sum")
        sum_in_4_bits(comm, in_place := x.clone())  # as an evaluation, beside a fragment
        assert torch.equal(in_place, wait()(slice(0, numel)))
        return x, sent(slice(0, numel)), in_place

    vectors, sent, sums = zip(*World(quick_cluster(size, 1e6)[0]).run(program), strict=True)
    assert all(torch.equal(each, sums[0]) for each in sums)
    assert (sent[0] - vectors[0]).norm() < 0.25 * vectors[0].norm()
    if size == 2:
        assert torch.equal(sums[0], sum(sent))
    else:  # rounded once more
        assert (sums[0] - sum(sent)).norm() <= 0.8 * (sums[0] - sum(vectors)).norm() + 1e-6


@pytest.mark.parametrize("in_place", [False, True])
def test_only_a_restart_in_place_reuses_the_tensors_it_is_given(in_place):
    body = SimpleNamespace(plan=SimpleNamespace(seed=0), params=torch.zeros(3))
    w = worker.Worker(SimpleNamespace(rank=0, size=1), body)
    state = {"theta": torch.ones(3), "memory": torch.ones(3)}
    w.resume(4, state, in_place=in_place)
    w.remember_zeros("memory", w.remember_model("theta").add_(1)).add_(1)
    assert [int(x[0]) for x in vars(w.state).values()] == [2, 2]
    assert [int(x[0]) for x in state.values()] == [1 + in_place] * 2


def test_slowmo_with_rounds_of_one_step_is_ssgd_with_momentum(run_method):
    found = run_method(method("slowmo:every=1:outer_momentum=0.9"), 3, momentum=0.0)
    torch.testing.assert_close(found.params[0], run_method(method("ssgd"), 3).params[0])


def test_steps_by_speed_do_not_wait_for_the_slowest(run_method):
    equal, paced = (
        run_method(method(f"diloco:every=10:pace={pace}"), 2, steps=20, speeds=(1.0, 0.25))
        for pace in ("equal", "speed")
    )
    assert paced.world.elapsed < 0.5 * equal.world.elapsed


def test_sums_by_sites_hold_for_ranks_in_any_order():
    sites = (0, 1, 1, 0, 4, 0, 1, 0)

    def program(comm):
        sums = all_reduce_in_site, all_reduce_by_sites
        return [float(add(comm, torch.tensor([2.0**comm.rank]), sites)) for add in sums]

    inside = {0: 1 + 8 + 32 + 128, 1: 2 + 4 + 64, 4: 16}
    assert World(load_cluster("two-sites")).run(program) == [[inside[s], 255] for s in sites]


def test_two_levels_send_one_model_a_round_over_the_line_between_two_sites():
    cluster, load = load_cluster("two-sites"), scene_of(10**7, 1.0, 1.0).load
    nodes = tuple(dataclasses.replace(n, egress=1e10, ingress=1e10) for n in cluster.nodes)
    workload = make_workload(params=10**7, step_time=1e-3)
    scene = Scene.of(workload, dataclasses.replace(cluster, nodes=nodes), load)
    found = simulate(scene, "diloco", {"every": 8, "site_every": 2})
    assert 8 * found.step_time == pytest.approx(4e7 / (50e6 / 8), rel=0.03)


def test_two_levels_without_sites_say_what_to_give(run_method):
    with pytest.raises((InputError, WorkerFailedError), match="give site_size"):
        run_method(method("diloco:site_every=2"), 2)


@pytest.mark.parametrize(
    "text",
    [
        "diloco:every=0", "diloco:outer_lr=nan", "diloco:outer_momentum=1", "diloco:site_every=7",
        "diloco:site_size=2", "streaming:delay=8", "streaming:fragments=31", "streaming:mixing=1",
        "streaming:bits=8", "sparseloco:bits=4", "sparseloco:density=0", "sparseloco:decay=2",
        "demo:decay=1", "postlocal:after=-1",
    ],
)  # fmt: skip
def test_a_setting_out_of_range_is_named(text):
    with pytest.raises(InputError, match=text.partition(":")[2].replace("=", " = ")):
        method(text)


def test_a_merge_that_is_unknown_or_ignores_mixing_is_refused():
    with pytest.raises(InputError, match="valid: mix, keep"):
        StreamingDiLoCo(merge="add")
    with pytest.raises(InputError, match="mixing has no effect"):
        StreamingDiLoCo(merge="keep", mixing=0.25)
