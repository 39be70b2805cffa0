"""The advice by formulas."""

import csv
import json
from dataclasses import replace
from importlib import resources
from types import SimpleNamespace

import pytest

from thinwire.cluster import Cluster, Node, Site, Trace, load_cluster
from thinwire.methods import build_method
from thinwire.planner import Settings, make_workload, plan, quick_cluster
from thinwire.planner.advise import advice_for
from thinwire.planner.machines import PAYLOAD, delivered, left_out, subsets

JOB = make_workload(params=2_000_000, step_time=0.2)


def test_a_link_that_keeps_up_gets_an_exact_method(switch):
    found = plan(JOB, switch(1, 1, 1, 1, rate=1e10))
    assert found.choice == "ssgd"
    assert found.chosen.speedup_alone == pytest.approx(4, rel=0.01)
    assert not any(row.without for row in found.predictions)


@pytest.mark.parametrize("rate", [1e6, 1e7, 1e8, 1e9])
def test_the_line_to_paste_is_what_the_rule_chooses(switch, rate):
    job, cluster = replace(JOB, steps=10**5), switch(1, 1, 1.2, rate=rate)
    best, found = advice_for(job, delivered(cluster)).best, plan(job, cluster)
    tw = SimpleNamespace(distribute=lambda *_, method, **given: (build_method(method, given), 0))
    exec(found.line, scope := {"tw": tw, "model": 0, "optimizer": 0})
    assert scope["model"] == build_method(best.method, best.settings)
    assert found[found.choice].step_time == pytest.approx(best.step_time)


@pytest.mark.parametrize(
    ("size", "latency", "words"),
    [
        (2, 0.01, "takes 230 ms, which is per sample 1.7× faster than one machine."),
        (2, 0.6, "takes 820 ms, which is per sample 2.0× slower than one machine."),
        (4, 0.2, "takes 630 ms, which is per sample 1.3× faster than one machine."),
    ],
)
def test_a_plan_says_what_a_step_takes_if_it_must_wait(switch, size, latency, words):
    cluster = switch(*[1] * size, rate=JOB.num_params * 0.516 / 0.02, latency=latency)
    nodes = tuple(replace(node, memory_rate=1e18) for node in cluster.nodes)  # coding is free
    found = plan(JOB, replace(cluster, nodes=nodes, measured_links=True))
    (reason,) = (text for text in found.why if "waits for its own round" in text)
    assert reason.endswith(words)


def test_an_exact_plan_says_nothing_of_waiting_for_rounds(switch):
    assert "round" not in " ".join(plan(JOB, switch(1, 1, rate=1e10)).why)


def test_sparse_gradients_are_shown_and_not_advised():
    found = plan(make_workload("gpt2", batch=4), quick_cluster(4, 12.5e6)[0])
    assert found["topk"].speedup_alone > 3
    assert found["topk"].extra is None
    assert found.choice not in ("topk", "gtopk")


@pytest.mark.parametrize(("size", "rate"), [(4, 12.5e6), (4, 5e5), (8, 12.5e6)])
def test_a_plan_states_the_aim_for_the_loss(switch, size, rate):
    found = plan(JOB, switch(*[1] * size, rate=rate))
    assert found.choice == "continuous"
    assert [found[name].loss_increase for name in ("continuous", "ddp", "topk")] == [2, 0, None]
    assert "aims at DDP's loss within 2 %" in found.verdict


def test_equal_steps_are_in_the_line_if_they_were_asked_for(switch):
    found = plan(JOB, switch(1, 1, 1.2), Settings(local_steps="equal"))
    assert found.line.endswith('method="continuous", pace="equal")')


def test_a_second_machine_that_gains_little_is_not_advised(switch):
    assert plan(JOB, switch(1, 19)).choice == "alone"
    assert plan(JOB, switch(1, 5)).choice == "continuous"


def test_a_hopeless_link_leaves_one_machine(switch):
    found = plan(make_workload(params=10**9, step_time=0.001), switch(1, 1, rate=1e4))
    assert (found.choice, found.line, found.proposal) == ("alone", "", None)
    assert found.verdict.startswith("Use one machine (n0)")


def test_a_single_node_has_nothing_to_exchange(switch):
    found = plan(JOB, switch(1))
    assert "nothing to exchange" in found.verdict
    assert [row.label for row in found.ranked] == ["alone"]
    assert found["ddp"].speedup_alone == 1


def test_a_straggler_is_named_and_batches_by_speed_proposed(switch):
    found = plan(JOB, switch(1, 1, 1.5, 2, rate=1e10), Settings(local_steps="equal"))
    assert any("waits for n3" in text for text in found.warnings)
    assert found.proposal.settings.batch == "by_speed"


def test_a_straggler_is_left_out_before_the_updates_are_changed(switch):
    found = plan(JOB, switch(10, 1, 1, 1, rate=1e10))
    assert found.verdict.startswith("Leave n0 out and use ssgd")
    assert (found.proposal.nodes, found.proposal.instead) == (("n1", "n2", "n3"), True)
    assert found["ddp"].limit == "the slowest node"


def test_thin_links_and_other_sites_are_left_out_by_name(switch):
    plain = switch(1, 1, 1, 1)
    thin = replace(plain, nodes=(*plain.nodes[:3], replace(plain.nodes[3], egress=1e6)))
    nodes = tuple(replace(n, site=site) for n, site in zip(plain.nodes, "eeww", strict=True))
    apart = replace(plain, nodes=nodes, sites=(Site(name="e"), Site(name="w")))
    for cluster, gone in ((thin, "n3"), (apart, "w")):
        assert [left_out(cluster, each) for each in subsets(cluster, [1] * 4, range(4))] == [gone]


def test_a_plan_ignores_absences_and_says_so(switch):
    found = plan(JOB, switch(1, 1, away=((0.0, 5.0),)))
    assert found.predictions == plan(JOB, switch(1, 1)).predictions
    assert "ignores `away`" in " ".join(found.assumptions)


def test_a_plan_warns_of_one_machine_with_nearly_all_the_speed(switch):
    assert "n0 has 95 % of the computing power" in plan(JOB, switch(1, 19)).warnings[0]
    assert "nearly all" not in " ".join(plan(JOB, switch(1, 2)).warnings)


@pytest.mark.parametrize(("seconds", "short"), [(0.002, True), (0.1, False)])
def test_short_steps_are_less_certain(switch, seconds, short):
    told = plan(replace(JOB, step_times=(seconds,)), switch(1)).how_exact
    assert any("a few milliseconds" in each for each in told) is short


def test_only_nominal_links_lose_headers_and_get_a_range(switch):
    nominal, measured = plan(JOB, switch(1, 1)), plan(JOB, switch(1, 1, kernel_rates={"code": 1e9}))
    assert measured["ddp"].transfer == pytest.approx(8e6 / 12.5e6, rel=1e-3)
    assert nominal["ddp"].transfer == pytest.approx(measured["ddp"].transfer / PAYLOAD)
    assert "not measured" in nominal.how_exact[0]
    assert measured.to_dict()["predictions"][1]["step_range"] is None


@pytest.mark.parametrize("rate", [1e7, 8e7, 1e9])  # exposed, just hidden, hidden
def test_the_range_is_the_step_at_the_full_and_at_half_the_rate(switch, rate):
    ends = [
        plan(JOB, replace(switch(1, 1, rate=r), measured_links=True), methods=())
        for r in (rate, rate / 2)
    ]
    for row in plan(JOB, switch(1, 1, rate=rate), methods=()).predictions[:6]:
        assert row.step_range == pytest.approx([end[row.label].step_time for end in ends])


@pytest.mark.parametrize("rate", [1e5, 3e5])  # the ranks wait; they do only at half the rate
def test_the_range_of_continuous_counts_that_its_rounds_get_thinner_first(switch, rate):
    job = replace(JOB, num_params=10_000_000)
    ends = [
        plan(job, replace(switch(1, 1, rate=r), measured_links=True))["continuous"].step_time
        for r in (rate, rate / 2)
    ]
    step_range = plan(job, switch(1, 1, rate=rate))["continuous"].step_range
    assert step_range == pytest.approx(ends, rel=1e-3)
    assert ends[1] > 1.2 * ends[0]


def test_steps_that_others_measured_on_four_gpus_lie_in_the_range():
    text = resources.files("thinwire.api.reproduce").joinpath("four_l40s_grid.csv").read_text()
    cells = [cell for cell in csv.DictReader(text.splitlines()) if cell["link_mbit_s"] != "0"]
    assert len(cells) == 22
    for cell in cells:
        job = make_workload(params=30_846_720, step_time=float(cell["compute_ms"]) / 1e3)
        cluster, _ = quick_cluster(4, int(cell["link_mbit_s"]) * 125e3, memory_rate=864e9)
        rows = plan(job, cluster, Settings(every=int(cell["every"]))).predictions
        low, high = rows[1 if cell["method"] == "ddp" else 5].step_range
        assert low <= float(cell["step_ms"]) / 1e3 <= high, cell


def test_assumptions_are_told():
    busy = Trace(times=(0.0, 30.0), values=(1.0, 0.5), period=60.0)
    nodes = (
        Node(name="a", flops=1e12, memory_rate=1e11, egress=1e8, ingress=1e8, speed=busy),
        Node(name="b", flops=1e12, memory_rate=1e11, egress=1e8, ingress=1e8, jitter=0.1),
    )
    job = make_workload(params=1000, step_time=1.0)
    found = plan(job, Cluster(name="c", nodes=nodes, default_latency=0.0), assumptions=("mine",))
    text = " ".join(found.assumptions)
    assert found.assumptions[0] == "mine"
    assert all(word in text for word in ("average: a.", "Jitter", "fastest node's"))


@pytest.mark.parametrize("name", ["office", "gigabit", "two-sites", "one-straggler", "cities14"])
def test_every_preset_can_be_planned_and_written_as_json(name: str):
    found = plan(make_workload("resnet50", batch=32), load_cluster(name))
    read = json.loads(json.dumps(found.to_dict(), allow_nan=False))
    assert read["schema"] == 1
    assert [p["method"] for p in read["predictions"]] == [p.method for p in found.predictions]
    assert read["choice"] == found.choice
    assert len(read["nodes"]) == len(found.nodes)


def test_two_plans_are_equal():
    job, cluster = make_workload("bert-base", batch=8), load_cluster("two-sites")
    assert plan(job, cluster) == plan(job, cluster)
