"""The rule behind `plan` and `auto`."""

from __future__ import annotations

import random
import re
from dataclasses import replace
from pathlib import Path

import pytest
import torch
from torch import nn

from thinwire.cluster import Cluster, Node, Site
from thinwire.compress.cost import ROUND_PASSES
from thinwire.loop.shared import _mean
from thinwire.methods import Auto, build_method
from thinwire.methods.harm import Cautions
from thinwire.planner import make_workload, options, plan, quick_cluster
from thinwire.planner.advise import situation_of
from thinwire.planner.kinds import mostly_embeddings, peak_rate, size_of_weights
from thinwire.planner.losses import WORST_MISS
from thinwire.planner.options import options_for
from thinwire.planner.rule import Situation, advise
from thinwire.report import Note
from thinwire.run.experiment import Job, resolve_auto, run_virtual
from thinwire.run.settings import TrainSettings, WireSettings
from thinwire.tasks import Digits

LORA = Situation(step_times=(0.55, 0.55), num_params=600_000, exchange=1, steps=160, adapters=True)
SCRATCH = Situation(step_times=(1.0, 1.0), num_params=10**6, exchange=20, steps=400)


def situations(count):
    draw = random.Random(0)
    for _ in range(count):
        size, exchange = draw.choice([2, 2, 3, 4, 9]), 10 ** draw.uniform(-3, 4)
        yield Situation(
            step_times=tuple(draw.uniform(1, 3) for _ in range(size)),
            num_params=10 ** draw.randint(0, 9),
            exchange=exchange,
            optimizer=draw.choice(["sgd", "adamw", "muon"]),
            steps=int(10 ** draw.uniform(0, draw.choice([2, 5]))),
            hosts=draw.choice([None, tuple(rank // 2 * 2 for rank in range(size))]),
            inside=exchange * draw.uniform(0, 0.1),
            **{key: draw.random() < 0.3 for key in ("adapters", "fine_tune", "embeddings")},
            by_speed=draw.random() < 0.5,
            rate=draw.choice([0.0, 0.02, 0.3]),
        )


@pytest.mark.filterwarnings("error")
def test_no_candidate_is_too_short_or_too_sparse_for_the_cautions():
    methods = set()
    for at in situations(120):
        for option in options_for(at):
            method = build_method(option.method, option.settings)
            Cautions(method, 0, len(at.step_times)).length(at.steps)
            assert at.by_speed or not method.paced
            methods.add(option.method)
    assert methods == {"ssgd", "localsgd", "diloco", "streaming", "sparseloco"}


def test_the_advice_is_about_the_fastest_of_those_that_are_allowed_and_near_ddp():
    for at, room in zip(situations(60), [0, 8, 12] * 20, strict=True):
        best = advise(at, lambda each, room=room: each.host_bytes <= room).best
        able = [each for each in options_for(at) if each.near_ddp and each.host_bytes <= room]
        assert best in able
        assert best.price <= 2
        assert best.step_time <= 1.1 * min(each.step_time for each in able)


def test_the_ends_are_exact_training_and_one_machine():
    assert advise(replace(LORA, exchange=0.02)).best.arguments == 'method="ssgd"'
    assert advise(replace(LORA, exchange=1e5)).one_machine


@pytest.mark.parametrize("steps", [80, 160])
def test_a_short_fine_tune_of_adapters_takes_local_steps_by_speed(steps):
    at = replace(LORA, step_times=(0.5, 1.0), latency=0.1, steps=steps)
    best = advise(at).best
    assert (best.method, best.settings["pace"]) == ("localsgd", "speed")
    assert best.step_time < 1.1 * 2 / 3


@pytest.mark.parametrize("steps", [60, 100, 1000])
def test_a_full_fine_tune_keeps_two_machines_busy(steps):
    at = Situation(step_times=(1.5, 1.5), num_params=82_000_000, exchange=28, pass_time=0.02)
    advice = advise(replace(at, steps=steps, fine_tune=True))
    assert advice.best.step_time < 1.3 * 1.5
    assert not advice.one_machine


def test_a_short_training_gets_neither_sparse_rounds_nor_longer_ones_than_were_measured():
    best = advise(replace(SCRATCH, exchange=400)).best
    assert (best.method, best.every) == ("streaming", 32)


def test_streaming_waits_longer_for_a_fragment_only_where_that_hides_more_of_the_link():
    def streaming(exchange):
        options = options_for(replace(SCRATCH, step_times=(1.0, 1.0), exchange=exchange), [32])
        return [x for x in options if x.method == "streaming" and x.settings["outer_lr"] == 1]

    assert {x.settings["delay"] for x in streaming(20.0)} == {4}
    short, long = (x for x in streaming(200.0) if "pace" not in x.settings)
    assert (long.settings["delay"], short.settings["delay"]) == (7, 4)
    assert long.waiting == 0 < short.waiting
    assert long.price > short.price


def test_twice_the_learning_rate_costs_as_much_as_four_times_the_steps_of_a_round():
    def price(rate, every):
        found = options_for(replace(SCRATCH, rate=rate))
        return next(
            x.price for x in found if (x.family, x.every) == ("localsgd:lr_scale=1.4", every)
        )

    assert price(0.16, 8) == pytest.approx(price(0.08, 32))
    assert price(0.16, 8) > price(0.08, 8)
    assert price(0.001, 32) == price(0.05, 32)


def test_only_a_high_rate_on_dense_weights_gets_a_ramp():
    def ramps(**fields):
        found = options_for(replace(SCRATCH, **{"steps": 300, "rate": 0.15} | fields))
        return {x.settings.get("lr_ramp") for x in found if "lr_scale" in x.settings}

    assert (ramps(), ramps(steps=10**5)) == ({100}, {500})
    assert ramps(rate=0.05) == ramps(adapters=True) == ramps(embeddings=True) == {None}


def test_a_low_learning_rate_lowers_no_price_on_more_than_two_machines():
    three = replace(SCRATCH, step_times=(1.0,) * 3)
    low, unknown = ([x.price for x in options_for(at)] for at in (replace(three, rate=0.03), three))
    assert low == unknown


def test_a_high_learning_rate_gets_short_rounds_without_outer_momentum():
    usual, high = (advise(replace(SCRATCH, exchange=200, rate=x)).best for x in (0.08, 0.16))
    assert [x.settings.get("outer_momentum", 0) for x in (usual, high)] == [0.3, 0]
    assert high.every <= usual.every / 4


def test_rounds_by_speed_are_longer_where_the_times_of_steps_vary():
    unequal = replace(LORA, step_times=(0.3, 0.6), exchange=1.0, steps=240)
    steady, varying = (advise(replace(unequal, varying=x)).best for x in (False, True))
    assert varying.settings["pace"] == "speed"
    assert varying.every > steady.every


def test_rounds_end_where_the_script_evaluates_and_saves():
    at = replace(LORA, step_times=(1.0, 1.0), exchange=40.0, steps=1000)
    assert advise(at).best.method == "streaming"  # its models are never equal
    assert advise(replace(at, shown_every=(1000,))).best == advise(at).best
    aligned = advise(replace(at, shown_every=(50, 100)), lambda x: x.method != "streaming").best
    assert (aligned.method, aligned.every) == ("localsgd", 50)


@pytest.mark.parametrize(
    ("spec", "shown", "seconds"),
    [
        ("localsgd:every=20", {"shown_every": (30, 90)}, 17 * 40),  # 16 of 33 end a round
        ("localsgd:every=20:up=int8", {"shown_every": (30,)}, 17 * 10),
        ("localsgd:every=20:up=int8", {"shown_at_end": True, "shown_after_rounds": 0.1}, 0),
        ("localsgd:every=32:up=int8", {"shown_at_end": True, "shown_inside": 0.01}, 11 * 10),
        ("streaming:every=40", {"shown_every": (200,), "shown_at_end": True}, 5 * 5.16),
        ("streaming:every=40", {"shown_after_rounds": 0.025}, 25 * 5.16),
    ],
)
def test_one_model_inside_a_round_costs_an_exchange_in_the_methods_bits(spec, shown, seconds):
    def option(**shown):
        found = options_for(replace(LORA, exchange=40.0, steps=1000, **shown))
        return next(x for x in found if f"{x.spec}:".startswith(f"{spec}:") and plain(x))

    def plain(x):
        return "up" in spec or x.method == "streaming" or len(x.settings) == 1

    assert 1000 * (option(**shown).step_time - option().step_time) == pytest.approx(seconds, 0.01)


def test_the_bits_of_an_evaluation_are_those_of_the_method():
    assert options._ROUNDED_FROM == _mean._ROUNDED_FROM
    for option in options_for(replace(SCRATCH, step_times=(1.0,) * 4, hosts=(0, 0, 2, 2))):
        form = build_method(option.method, option.settings).mean_form
        nbytes = options._mean_bytes(SCRATCH, option.method, option.settings)
        assert round(nbytes, 1) == {"none": 4, "bf16": 2, "int8": 1, "e3m0": 0.5}[form]


def test_the_end_of_streaming_comes_on_top_of_what_its_steps_cannot_hide():
    at = replace(LORA, step_times=(1.0, 1.0), exchange=160.0)
    option = next(x for x in options_for(at) if x.spec.startswith("streaming:every=16:delay=2"))
    once = 160 * 0.516 / 4
    assert option.step_time == pytest.approx(1 + (once / 16 - 0.5) + once / 160)


def test_rounds_fit_an_epoch_of_any_length():
    at = replace(LORA, step_times=(1.0, 1.0), exchange=40.0, steps=1020, shown_every=(51,))
    assert advise(at, lambda x: x.method != "streaming").best.every == 51


def test_the_range_of_the_loss_holds_for_all_published_trainings():
    page = (Path(__file__).parents[2] / "docs/results/auto.md").read_text(encoding="utf-8")
    rows = re.findall(r"\| (\d\.\d) \| \**(−?\d\.\d) \(", page)
    misses = [float(loss.replace("−", "-")) - float(expected) for expected, loss in rows]
    assert len(misses) == 64
    assert WORST_MISS >= max(misses) == pytest.approx(2.0)


def test_a_gathered_checkpoint_costs_the_other_ranks_weights_and_moments():
    def step_time(spec, *gathered_every):
        at = replace(LORA, step_times=(1.0, 1.0), exchange=40.0, latency=0.0, steps=1000)
        options = options_for(replace(at, gathered_every=gathered_every))
        return next(option.step_time for option in options if option.spec.startswith(spec))

    # Between two hosts, an exchange takes as long as one copy of the weights in one direction.
    local = "localsgd:every=20"
    assert step_time(local, 100, 200) - step_time(local) == pytest.approx(2 * 40 / 100)
    # Every second checkpoint is inside a round, and so has other weights than rank 0's.
    assert step_time(local, 30) - step_time(local) == pytest.approx((2 * 33 + 17) * 40 / 1000)
    assert step_time("ssgd", 100) == step_time("ssgd")


def test_local_steps_of_adam_are_scaled_and_those_of_sgd_are_not():
    for at in (SCRATCH, LORA, replace(SCRATCH, fine_tune=True)):
        assert advise(at).best.settings["lr_scale"] == 1.4
    assert not any("lr_scale" in x.settings for x in options_for(replace(SCRATCH, optimizer="sgd")))


def test_two_levels_keep_the_scale_that_their_price_was_measured_with():
    for option in options_for(replace(SCRATCH, step_times=(1.0,) * 4, hosts=(0, 0, 2, 2))):
        assert ("lr_scale" in option.family) == ("lr_scale" in option.settings)


def test_large_embeddings_get_shorter_rounds():
    slow = replace(SCRATCH, exchange=200)
    assert 1 < advise(replace(slow, embeddings=True)).best.every < advise(slow).best.every


def test_steps_by_speed_have_a_price_with_large_embeddings():
    unequal = replace(SCRATCH, step_times=(1.0, 2.0))
    assert "pace" in advise(unequal).best.settings
    assert "pace" not in advise(replace(unequal, embeddings=True)).best.settings


def test_the_line_states_the_price_and_what_was_not_measured():
    advice = advise(SCRATCH)
    low = advice.best.price
    assert f"a final loss {low:.1f} to {low + 2.3:.1f} % above DDP's" in advice.announcement
    assert "nothing was measured" not in advice.announcement
    assert "with the optimizer muon" in advise(replace(LORA, optimizer="muon")).announcement


def test_the_line_compares_with_one_machine_by_the_clock_and_guesses_no_loss():
    slow = advise(SCRATCH, lambda each: each.method != "streaming")
    assert "One machine" not in slow.announcement
    uneven = advise(replace(SCRATCH, step_times=(9.0, 1.0), by_speed=False))
    assert "would be faster on the same samples: try that of rank 1" in uneven.announcement
    assert "One machine" not in advise(replace(SCRATCH, exchange=0.01)).announcement


def test_a_faster_setting_that_ends_higher_is_named_and_not_taken():
    advice = advise(replace(SCRATCH, step_times=(1.0,) * 4))
    assert advice.best.arguments == 'method="ssgd", compress="bf16"'
    assert "the same loss" not in advice.announcement
    assert f"{advice.soonest.arguments} would be" in advice.announcement
    assert advice.soonest.price > 2


def test_ranks_that_are_already_apart_get_about_the_lowest_price():
    at = replace(SCRATCH, step_times=(1.0,) * 4)
    best = advise(at, lambda each: each.every > 1).best
    assert best.risk <= 1.1 * min(each.risk for each in options_for(at) if each.every > 1)


def test_the_passes_are_those_of_the_simulator():
    for form, (_, *passes) in options._NARROW.items():
        assert tuple(passes) == ROUND_PASSES[form]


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
    situations = (situation_of(job, two_hosts(ranks)) for ranks in (1, 3))
    one, three = (advise(at, lambda each: each.method != "streaming").best for at in situations)
    assert three.settings == {**one.settings, "site_every": 1}


def test_the_kind_of_a_training_is_read_from_its_model_and_optimizer():
    model = nn.Sequential(nn.Embedding(1000, 8), nn.Linear(8, 8), nn.Linear(8, 2))
    assert mostly_embeddings(model)
    assert size_of_weights(model) < 0.5  # the embedding's is 1
    model.append(nn.Linear(8, 1000))[-1].weight = model[0].weight
    assert not mostly_embeddings(model)
    optimizer = torch.optim.AdamW([{"params": model.parameters(), "lr": 0.1}])
    torch.optim.lr_scheduler.LambdaLR(optimizer, lambda step: step / 100)
    assert peak_rate(optimizer) == 0.1


@pytest.mark.parametrize(("lr", "fine_tune"), [(1e-5, True), (1e-2, False)])
def test_a_task_with_a_small_rate_is_a_fine_tune(lr, fine_tune):
    train = TrainSettings(optimizer="adamw", momentum=0, lr=lr)
    job = resolve_auto(auto_job(train), Digits())
    assert job.advice.situation.fine_tune is fine_tune
    assert not job.advice.situation.embeddings


def test_native_collectives_get_whole_values():
    written = auto_job(TrainSettings())
    native = replace(written, wire=WireSettings(collectives="native"))
    assert [resolve_auto(x, Digits()).advice.best.narrow for x in (written, native)] == [
        True,
        False,
    ]


def auto_job(train):
    cluster = quick_cluster(2, 1e5, flops=1e9)[0]
    return Job(run="", label="", name="auto", method=Auto(), cluster=cluster, train=train)


def test_a_task_trains_by_the_advice_and_records_it():
    job, lines = resolve_auto(auto_job(TrainSettings(epochs=0.5, evals=1)), Digits()), []
    assert run_virtual(job, Digits(), lines.append).agree
    (note,) = (line.text for line in lines if isinstance(line, Note))
    assert f"every={job.method.period}" in note
