"""The rules of unequal batches that need no ranks: the sizes, and the kind of loss."""

import itertools
import math
import random
import statistics

import pytest

from thinwire.loop.batches._loss_kind import LossKind
from thinwire.loop.batches._sizes import Limits, ShareRule, Timing, divide


@pytest.mark.parametrize("seed", range(40))
def test_sizes_add_up_keep_their_limits_and_cant_be_improved(seed):
    draw = random.Random(seed)
    batch = draw.choice([1, 2, 3, 6, 8, 16, 24, 100, 256])
    speeds = [2 ** draw.uniform(0, 4) for _ in range(draw.randint(2, 8))]
    most = [draw.choice([batch, 1.3 * batch, math.inf]) for _ in speeds]
    limits = Limits(batch=batch, least=draw.choice([1, 8]), most=most)
    sizes = divide(batch, speeds, limits.unit, limits.least, most)
    assert sum(sizes) == batch * len(speeds)
    assert all(min(limits.least, batch) <= x <= cap for x, cap in zip(sizes, most, strict=True))
    assert batch % 2 or not any(size % 2 for size in sizes)
    times = [size / speed for size, speed in zip(sizes, speeds, strict=True)]
    if sizes[times.index(max(times))] - limits.unit >= limits.least:
        for size, speed, cap in zip(sizes, speeds, most, strict=True):
            assert size + limits.unit > cap or (size + limits.unit) / speed >= max(times)


def test_noise_seldom_changes_the_shares():
    draw, rule, history = random.Random(0), ShareRule(32, 2, 0.0), []
    for _ in range(300):
        timings = []
        for size, seconds in zip(rule.sizes, (1.0, 3.0), strict=True):
            steps = sorted(seconds * (3 + size) * draw.uniform(1, 1.15) for _ in range(4))
            timings.append(Timing(steps[0], (steps[1] + steps[2]) / 2))
        rule.follow(timings, Limits(batch=32, least=1, most=[math.inf] * 2))
        history.append(rule.sizes)
    assert set(history[3:]) <= {(48, 16), (50, 14)}
    assert sum(a != b for a, b in itertools.pairwise(history)) <= 5


def test_shares_settle_although_every_second_step_is_longer():
    """So it is where a method codes on the same processor. A third of a step is fixed."""
    rule, limits = ShareRule(64, 2, 0.0), Limits(batch=64, least=8, most=[math.inf] * 2)
    for _ in range(8):
        times = [32 + rule.sizes[0], 2 * (32 + rule.sizes[1])]
        rule.follow([Timing(seconds, 1.2 * seconds) for seconds in times], limits)
    assert rule.sizes == (96, 32)


def test_a_rank_that_is_slow_only_now_and_then_keeps_its_share():
    rule, limits = ShareRule(32, 2, 0.0), Limits(batch=32, least=1, most=[math.inf] * 2)
    rule.follow([Timing(1.0, 1.0), Timing(1.0, 2.0)], limits)
    assert rule.sizes == rule.equal


def test_a_change_that_noise_has_hidden_is_tried_again():
    rule, limits = ShareRule(32, 2, 0.0), Limits(batch=32, least=1, most=[math.inf] * 2)
    for meeting in range(24):
        stall = 3 if meeting == 1 else 1
        times = [stall * rule.sizes[0], 3 * rule.sizes[1]]
        rule.follow([Timing(seconds, seconds) for seconds in times], limits)
        assert meeting != 2 or rule.sizes == rule.equal
    assert rule.sizes == (48, 16)


def history_of(seconds, num_ranks=2, noise=0.0, seed=0, most=None):
    """The sizes after each of 300 meetings, if a step takes `seconds(meeting, rank, size)`."""
    draw = random.Random(seed)
    rule = ShareRule(32, num_ranks, 0.0)
    limits = Limits(batch=32, least=1, most=most or [math.inf] * num_ranks)
    history = []
    for meeting in range(300):
        timings = []
        for rank, size in enumerate(rule.sizes):
            usual = seconds(meeting, rank, size)
            steps = sorted(usual * draw.uniform(1, 1 + noise) for _ in range(4))
            timings.append(Timing(steps[0], (steps[1] + steps[2]) / 2))
        rule.follow(timings, limits)
        assert sum(rule.sizes) == 32 * num_ranks
        assert all(0 < size <= cap for size, cap in zip(rule.sizes, limits.most, strict=True))
        history.append(rule.sizes)
    return history


@pytest.mark.parametrize("fixed", [(20, 24), (20, 20), (24, 20), (20, 22, 24, 28)])
@pytest.mark.parametrize("until", [2, 30, 200])
def test_sizes_that_no_longer_gain_become_equal_again(fixed, until):
    def seconds(meeting, rank, size):
        is_loaded = meeting < until and rank == len(fixed) - 1
        return fixed[rank] + size * is_loaded

    history = history_of(seconds, len(fixed))
    assert history[1][-1] <= 20
    assert statistics.mode(history[2 * until + 20 :] or history[-20:]) == (32,) * len(fixed)


@pytest.mark.parametrize("fixed", [(20, 24), (20, 22, 24, 28)])
@pytest.mark.parametrize("noise", [0.15, 0.5])
def test_noise_doesnt_lead_the_sizes_away_where_a_step_takes_as_long_for_any(fixed, noise):
    histories = [
        history_of(lambda _, rank, size: fixed[rank], len(fixed), noise, seed) for seed in range(5)
    ]
    assert statistics.fmean(max(sizes) for history in histories for sizes in history[100:]) < 40


def test_ranks_that_are_as_fast_with_any_batch_share_what_a_slow_one_leaves():
    def seconds(_, rank, size):
        return (15, 20, 24, 3 * size)[rank]

    assert statistics.mode(history_of(seconds, 4)[20:]) == (40, 40, 40, 8)
    limited = history_of(seconds, 4, most=[math.inf, math.inf, 36, 32])
    assert statistics.mode(limited[20:]) == (42, 42, 36, 8)


def test_probes_become_rare_where_unequal_sizes_do_gain():
    history = history_of(lambda _, rank, size: (20, 2 * size)[rank])
    assert history.count((54, 10)) >= 290
    assert history[150:].count((54, 10)) >= 149


def test_sizes_that_stop_gaining_go_back_although_all_times_have_followed_them():
    def seconds(meeting, rank, size):
        if rank == 0:
            return size
        return 3 * size if meeting < 10 else 32

    history = history_of(seconds)
    assert history[9] == (48, 16)
    assert statistics.mode(history[30:]) == (32, 32)


SAMPLES = {
    "alike": lambda draw, step: draw.gauss(2, 0.5),
    "falling": lambda draw, step: draw.expovariate(1) * (0.05 + 0.8**step),
    "few are wrong": lambda draw, step: 5.0 if draw.random() < 0.03 else 0.001,
    "of either sign": lambda draw, step: draw.gauss(0, 1),
}


@pytest.mark.parametrize("sizes", [(48, 16), (20, 12), (7, 1)])
@pytest.mark.parametrize("name", SAMPLES)
@pytest.mark.parametrize("kind", ["mean", "sum"])
def test_the_kind_of_a_loss_is_found_and_seldom_mistaken(kind, name, sizes):
    verdicts = []
    for seed in range(4):
        draw, loss = random.Random(seed), LossKind()
        for step in range(150):
            divisors = sizes if kind == "mean" else (1, 1)
            sums = [abs(sum(SAMPLES[name](draw, step) for _ in range(n))) for n in sizes]
            loss.add(sizes, [sums[0] / divisors[0], sums[1] / divisors[1]])
            verdicts.append(loss.kind)
    # Weights for a mean would be wrong for a sum, while equal ones are unbiased for both.
    if kind == "sum":
        assert "mean" not in verdicts
    else:
        assert verdicts.count("sum") <= 0.05 * len(verdicts)
    if name in ("alike", "falling"):
        assert verdicts[149::150] == [kind] * 4
