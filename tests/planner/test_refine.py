"""Simulated plans."""

import functools

import pytest

from thinwire.cluster import cluster_from_toml, load_cluster
from thinwire.errors import InputError
from thinwire.planner import make_workload, plan
from thinwire.planner.advise import advice_for
from thinwire.planner.simulate import Scene, simulate
from thinwire.planner.timed import load_of_table


@pytest.mark.slow
@pytest.mark.parametrize(("slow", "rate"), [(1, 1e6), (2, 12.5e6), (4, 1e10)])
def test_simulating_confirms_the_formulas_and_keeps_the_advice(simulated, switch, slow, rate):
    cluster = switch(1, 1, slow, rate=rate)
    found = simulated(cluster)
    assert found.line == plan(found.workload, cluster).line
    for row in found.predictions:
        if row.method not in ("ddp", "accumulate"):  # a single tensor can't overlap
            assert row.closed_form_step_time == pytest.approx(row.step_time, rel=0.1), row.label


def test_rows_on_which_formula_and_simulation_disagree_are_named(simulated, switch):
    assert "ddp (0.6" in simulated(switch(1, 1, rate=7e7), methods=[]).how_exact[-1]


def test_messages_that_are_all_latency_are_called_so(simulated, switch):
    job = make_workload(params=1000, step_time=0.02)
    assert simulated(switch(1, 1, latency=0.05), job=job, methods=[])["ddp"].limit == "latency"


def test_what_the_budget_leaves_no_time_for_keeps_its_formula(simulated, switch):
    found = simulated(switch(1, 1, rate=1e6), budget=0.0, every_method=True)
    assert {row.label for row in found.predictions if row.steps} == {"alone", "ddp", found.best}
    assert "was used up" in found.skipped[found["topk"].label]
    assert "times slower" in found.skipped["wfbp groups=merged"]


def test_a_named_method_can_be_advised_and_its_loss_is_called_unknown(simulated, switch):
    found = simulated(switch(1, 1), methods=[("topk", {"density": 0.002})])
    assert found.line.endswith('method="topk", density=0.002)')
    assert "is not known" in " ".join(found.why)
    assert "122 ms" in found.warnings[-1]  # the published implementation: 61 ns a parameter
    assert simulated(switch(1, 1, rate=1e10), methods=[("topk", {})]).choice == "ssgd"


def test_a_method_that_leaves_the_work_to_one_machine_is_named(simulated, switch):
    job = make_workload(params=200_000, step_time=0.02)
    found = simulated(switch(1, 1, rate=1e6), job=job, methods=[("asgd", {})])
    assert "with asgd, n0 trains on" in " ".join(found.warnings)


def test_machines_without_a_common_route_are_refused():
    text = """
        schema = 1
        name = "apart"
        latency = "1 ms"
        [defaults]
        link = "1 Gbit/s"
        memory_rate = "8 GB/s"
        flops = "1 TFLOP/s"
        [[nodes]]
        name = "a"
        [[nodes]]
        name = "b"
        [[links]]
        from = "a"
        to = "b"
        rate = "0 Mbit/s"
    """
    with pytest.raises(InputError, match="no route"):
        cluster_from_toml(text, "apart.toml")


@functools.cache
def ruled_and_simulated(name):
    nodes = {"two-sites": range(1, 7), "cities14": range(5)}[name]
    job, cluster = make_workload(params=10**8, step_time=0.01), load_cluster(name).select(nodes)
    found = simulate(Scene.of(job, cluster, load_of_table(job.described)), "continuous")
    return advice_for(job, cluster).best, found


@pytest.mark.slow
@pytest.mark.parametrize("name", ["two-sites", "cities14"])
def test_the_rule_prices_all_to_all_traffic_on_uneven_networks(name):
    best, found = ruled_and_simulated(name)
    price = found.step_time / found.bytes_per_step
    assert best.step_time / best.sent == pytest.approx(price, rel=0.05)


MISSES_ROUNDS = pytest.mark.xfail(
    reason="ranks miss half of the rounds, which the rule ignores; see plan_model.md",
    raises=AssertionError,
    strict=True,
)


@pytest.mark.slow
@pytest.mark.parametrize("name", ["two-sites", pytest.param("cities14", marks=MISSES_ROUNDS)])
def test_the_rule_foresees_a_step_that_waits_for_an_uneven_network(name):
    best, found = ruled_and_simulated(name)
    assert best.step_time == pytest.approx(found.step_time, rel=0.25)
