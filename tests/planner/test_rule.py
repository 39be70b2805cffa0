"""The rule behind `plan` and `auto`."""

from __future__ import annotations

from dataclasses import replace

import pytest
import torch
from torch import nn

from thinwire._base.thin_rounds import AVERAGE_BITS, DENSE_BITS, MOST_ROUNDS
from thinwire.cluster import Cluster, Node, Site
from thinwire.methods import Auto, Continuous
from thinwire.methods._fitting import Facts, fitted
from thinwire.planner import make_workload, plan, quick_cluster
from thinwire.planner.advise import situation_of
from thinwire.planner.kinds import mostly_embeddings, peak_rate, size_of_weights
from thinwire.planner.rule import (
    AS_FAST,
    CODING_PASSES,
    MAX_STEPS,
    MIN_STEPS,
    VALUE_BYTES,
    Situation,
    advise,
    while_waiting,
)
from thinwire.report import Note
from thinwire.run.experiment import Job, resolve_auto, run_virtual
from thinwire.run.settings import TrainSettings
from thinwire.tasks import Digits

PAIR = Situation(step_times=(1.0, 1.0), num_params=10**6, exchange=20, steps=1000)


def with_rounds_of(length, **fields):
    """`PAIR` on a link on which a dense round takes as long as so many steps."""
    return replace(PAIR, exchange=length * 4 / VALUE_BYTES, **fields)


def test_exact_gradients_are_taken_while_they_cost_little():
    cheap = advise(replace(PAIR, exchange=0.99 * (AS_FAST - 1))).best
    dear = advise(replace(PAIR, exchange=1.01 * (AS_FAST - 1))).best
    assert cheap.arguments == 'method="ssgd"'
    assert cheap.step_time == pytest.approx(AS_FAST, rel=0.01)
    assert dear.arguments == 'method="continuous"'
    assert dear.step_time == 1


def test_exact_gradients_are_taken_where_coding_would_take_as_long_as_they_do():
    slow_memory = replace(PAIR, exchange=1.0, pass_time=MIN_STEPS / CODING_PASSES)
    assert advise(slow_memory).best.method == "ssgd"
    assert advise(replace(slow_memory, pass_time=0.0)).best.method == "continuous"


def test_uneven_machines_reach_their_joint_speed_only_where_the_loop_allows_it():
    uneven = replace(PAIR, step_times=(1.0, 3.0), exchange=0.01)
    best = advise(uneven).best
    assert best.method == "continuous"
    assert 1 / best.batch_time == pytest.approx(1 + 1 / 3)
    assert advise(replace(uneven, by_speed=False)).best.method == "ssgd"
    assert advise(replace(uneven, by_speed=False, exchange=20)).best.step_time == 3


def test_an_option_that_is_not_allowed_is_not_advised():
    assert advise(PAIR, lambda option: option.host_bytes == 0).best.method == "ssgd"
    assert advise(PAIR, lambda option: False).best.method == "ssgd"
    fast = replace(PAIR, exchange=0.01)
    assert advise(fast, lambda option: option.method != "ssgd").best.method == "continuous"


def test_one_machine_trains_alone():
    advice = advise(replace(PAIR, step_times=(1.0,)))
    assert advice.announcement == 'auto chose method="alone": there is one machine.'


def test_ranks_wait_only_where_the_link_carries_no_average_within_the_bound():
    longest = MAX_STEPS * DENSE_BITS / AVERAGE_BITS
    assert advise(with_rounds_of(0.8 * longest)).best.step_time == pytest.approx(1)
    best = advise(with_rounds_of(3 * longest)).best
    assert best.bits == AVERAGE_BITS / MAX_STEPS
    assert best.step_time == pytest.approx(3 * (1 + PAIR.headers / best.bits), rel=1e-3)


@pytest.mark.parametrize("steps", [None, 5, 100, 10**5])
def test_the_rule_counts_with_the_settings_of_the_bare_name(steps):
    method = fitted(Continuous, Facts(ranks=2, steps=steps or 0))
    assert replace(PAIR, steps=steps).max_steps == method.max_steps
    assert method.min_steps == MIN_STEPS


@pytest.mark.parametrize("round_time", [0.5, 4.0, 40.0])
def test_a_slower_link_gets_thinner_rounds_and_no_longer_ones(round_time):
    best = advise(with_rounds_of(round_time, pass_time=1e-3)).best
    assert best.every == MIN_STEPS
    assert (best.codec == CODING_PASSES * 1e-3) == (best.bits == DENSE_BITS)
    assert best.codec > 0
    assert best.sent == pytest.approx((best.bits + PAIR.headers) / 8 * PAIR.num_params, rel=0.01)
    assert best.communication < 1
    assert (best.bits == DENSE_BITS) == (round_time < MIN_STEPS)


@pytest.mark.parametrize(("machines", "latencies"), [(2, 1), (3, 2), (4, 2), (8, 2)])
def test_a_round_takes_one_latency_between_two_hosts_and_two_among_more(machines, latencies):
    cluster, _ = quick_cluster(machines, 1e9, latency=0.1)
    situation = situation_of(make_workload(params=100, step_time=0.1), cluster)
    assert while_waiting(situation).latency == pytest.approx(latencies * 0.1)


def test_several_rounds_under_way_hide_a_latency_of_several_steps():
    def best(one_way):
        return advise(replace(PAIR, exchange=2 * one_way + 1, latency=2 * one_way)).best

    assert (best(MOST_ROUNDS - 1).every, best(MOST_ROUNDS - 1).step_time) == (1, 1)
    assert best(3 * MOST_ROUNDS).every == pytest.approx(3, rel=0.02)
    assert best(3 * MOST_ROUNDS).step_time == 1
    assert best(MAX_STEPS).step_time > 1.5


def test_the_headers_alone_can_make_the_rounds_of_a_small_model_rarer():
    small = replace(PAIR, num_params=1000, exchange=40.0)  # 100 bytes a step
    assert advise(small).best.sent == pytest.approx(100, rel=0.01)
    assert advise(small).best.every > 4


def test_a_waiting_step_takes_the_slowest_machine_the_latency_and_an_average():
    slow = replace(PAIR, step_times=(1.0, 3.0), exchange=641.0, latency=1.0)  # 20 s for a bit
    assert while_waiting(slow).step_time == pytest.approx(3 + 0.5 + 6 * 3, rel=0.01)
    less_slow = replace(slow, exchange=161.0)  # an average now takes under six steps
    assert while_waiting(less_slow).step_time == pytest.approx(3.5 + 5 * AVERAGE_BITS, rel=0.01)


def test_direct_sends_are_held_up_by_an_uplink_that_a_ring_passes_once():
    cluster = two_hosts(2)
    sites = tuple(replace(site, host=False) for site in cluster.sites)
    job = make_workload(params=10**7, step_time=0.01)
    situation = situation_of(job, replace(cluster, sites=sites))
    # Two machines send a quarter of the model to each of two others, twice, at 1 MB/s.
    dense_round = situation.bit_time * DENSE_BITS
    assert dense_round == pytest.approx(2 * 10 * VALUE_BYTES, rel=0.01)


def test_the_brief_choice_fits_two_rows_and_its_warning_is_a_line_of_its_own():
    advice = advise(replace(PAIR, step_times=(12.3, 1.23), exchange=123.0, by_speed=False))
    choice, fewer = advice.briefly("auto chose", ["desktop", "laptop"], 1.25e6)
    assert choice.startswith("auto chose local steps")
    assert (len(choice) < 180, "method" in choice, "10 Mbit/s" in choice) == (True, False, True)
    assert fewer.endswith("try laptop alone.")


def test_the_announcement_says_if_one_machine_is_about_as_fast():
    assert "One machine" not in advise(PAIR).announcement
    assert not advise(PAIR).one_machine
    uneven = replace(PAIR, step_times=(9.0, 1.0))
    assert "One machine would be almost as fast" in advise(uneven).announcement
    equal_steps = advise(replace(uneven, by_speed=False))
    assert equal_steps.one_machine
    assert "would be faster on the same samples: try that of rank 1" in equal_steps.announcement
    assert "try the laptop alone" in equal_steps.announce("auto chose", "the laptop")


def test_a_small_batch_does_not_count_as_a_fast_machine():
    short_step = replace(PAIR, step_times=(0.2, 1.8), exchange=0.01, by_speed=False)
    assert advise(short_step).one_machine
    advice = advise(replace(short_step, step_times=(1.0, 1.0), batch_factors=(0.1, 1.9)))
    assert "almost as fast on the same samples: try that of rank 1" in advice.announcement


def test_a_host_is_compared_with_all_its_ranks():
    hosts = replace(PAIR, step_times=(2.0, 2.0, 1.0, 1.0), hosts=(0, 0, 2, 2), by_speed=False)
    assert "try that of rank 2 alone" in advise(hosts).announcement
    assert "One machine" not in advise(replace(hosts, inside=0.5)).announcement


def two_hosts(ranks):
    """With so many ranks on each, and 1 MB/s between them."""
    sites = tuple(Site(name=name, host=True, uplink=1e6, downlink=1e6) for name in "ab")
    alike = {"flops": 1e12, "memory_rate": 1e11, "egress": 1e10, "ingress": 1e10}
    nodes = tuple(Node(name=f"{at}{i}", site=at, **alike) for at in "ab" for i in range(ranks))
    return Cluster(name="hosts", nodes=nodes, sites=sites, default_latency=1e-5)


def test_an_exchange_costs_by_hosts_and_not_by_ranks():
    job = replace(make_workload(params=10**6, step_time=0.2), steps=400)
    one, three = (plan(job, two_hosts(ranks)) for ranks in (1, 3))
    assert three["ddp"].communication == pytest.approx(one["ddp"].communication, rel=0.01)
    one, three = (advise(situation_of(job, two_hosts(ranks))).best for ranks in (1, 3))
    assert three.bits == pytest.approx(one.bits, rel=0.01)


def test_the_kind_of_a_training_is_read_from_its_model_and_optimizer():
    model = nn.Sequential(nn.Embedding(1000, 8), nn.Linear(8, 8), nn.Linear(8, 2))
    assert mostly_embeddings(model)
    assert size_of_weights(model) < 0.5  # the embedding's is 1
    model.append(nn.Linear(8, 1000))[-1].weight = model[0].weight
    assert not mostly_embeddings(model)
    optimizer = torch.optim.AdamW([{"params": model.parameters(), "lr": 0.1}])
    torch.optim.lr_scheduler.LambdaLR(optimizer, lambda step: step / 100)
    assert peak_rate(optimizer) == 0.1


def auto_job(train):
    cluster = quick_cluster(2, 1e5, flops=1e9)[0]
    return Job(run="", label="", name="auto", method=Auto(), cluster=cluster, train=train)


def test_a_task_trains_by_the_advice_and_records_it():
    job, lines = resolve_auto(auto_job(TrainSettings(epochs=0.5, evals=1)), Digits()), []
    assert run_virtual(job, Digits(), lines.append).agree
    (note,) = (line.text for line in lines if isinstance(line, Note))
    assert note.startswith('auto chose method="continuous"')
