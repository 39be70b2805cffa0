"""The closing line's gain, against trainings whose times are known."""

import contextlib
import copy
import hashlib
import os
import threading
import time
from types import SimpleNamespace
from unittest import mock

import pytest
import torch

from thinwire.loop.record._outcome import Counters, Host, aligned, progress_line, since, summarize
from thinwire.loop.record._progress import Progress
from thinwire.loop.record._script_clock import Activity, Contention, Scheduler, ScriptClock
from thinwire.wire.meter import Meter


def rank(steps, step_time, elapsed, warm_up=0.0, batch=10, sent=0):
    first = step_time + warm_up
    return Counters(
        samples=steps * batch,
        steps=steps,
        elapsed=elapsed,
        busy=steps * step_time + warm_up,
        first_elapsed=elapsed / steps,
        first_samples=batch,
        first_busy=first,
        sent=sent,
    )


def closing_line(hosts, **facts):
    return summarize(hosts, **facts).verdict


def test_the_gain_is_over_the_fastest_host_whichever_rank_it_has():
    # Alone, b would take 150 steps of 1 s.
    hosts = [Host("a", [rank(50, 2, 100, sent=10**6)]), Host("b", [rank(100, 1, 100, sent=10**6)])]
    summary = summarize(hosts)
    assert (summary.seconds, summary.seconds_alone) == (100, 150)
    assert summary.verdict == (
        "2 hosts trained for 100 s, and b alone would take at most about 2 min 30 s at this "
        "global batch. The speed-up is at most 1.50×."
    )
    assert summary.details == (
        "The ranks trained on 15 samples a second. "
        "The ranks' shares of the samples were 33 % and 67 %. 2 MB were sent. "
        "The global batch had 20 samples."
    )


def test_steps_of_which_thinwire_takes_a_good_part_give_no_speed_up():
    verdict = closing_line([Host(name, [rank(1000, 0.004, 4)]) for name in "ab"])
    assert "a alone would take at most about 8 s" in verdict
    assert "×" not in verdict


def test_more_samples_are_not_passed_off_as_saved_time():
    hosts = [Host(name, [rank(40, 1, 45)]) for name in "ab"]
    fixed = closing_line(hosts, same_samples=False)
    assert "saved no time: a alone would take at most about 40 s." in fixed
    details = summarize(hosts, same_samples=False).details
    assert "With all 800 samples, a alone would take at most about 80 s." in details
    assert "×" not in fixed
    assert "unless it divides its batch" in fixed
    unknown = summarize(hosts, same_samples=None).details
    assert "only if the script takes fewer steps than on one host, or divides its batch" in unknown


def test_a_long_training_whose_samples_cannot_be_counted_is_not_called_short():
    verdict = closing_line([Host(name, [rank(40, 1, 45, batch=0)]) for name in "ab"])
    assert verdict.startswith("The ranks trained for 45 s. The model's inputs hold no tensor")


def test_a_warm_up_is_paid_once_by_a_host_alone():
    hosts = [Host(name, [rank(100, 1, 200, warm_up=100)]) for name in "ab"]
    assert "1.50×" in closing_line(hosts)  # 300 s alone, and not 400


def test_the_ranks_of_a_host_add_up():
    hosts = [Host("a", [rank(100, 1, 100)] * 2), Host("b", [rank(100, 1, 100)])]
    assert "a alone would take at most about 2 min 30 s at this" in closing_line(hosts)


def test_a_host_that_did_not_help_is_named():
    hosts = [Host("a", [rank(100, 1, 400)]), Host("b", [rank(100, 4, 400)])]
    summary = summarize(hosts)
    assert summary.verdict.endswith("0.50×. b did not help.")
    assert "a lost 75 % of its time to exchanges" in summary.details


@pytest.mark.parametrize("same_samples", [True, False])
@pytest.mark.parametrize("elapsed", [1500, 2500, 4000], ids=["helps", "may not", "does not"])
def test_a_summary_fits_three_lines_of_100_columns(elapsed, same_samples):
    hosts = [Host(name, [rank(1507, 1, elapsed + 7)]) for name in ("gaming-desktop", "old-laptop")]
    verdict = closing_line(hosts, same_samples=same_samples, ddps_exchanges=9000.0)
    assert len(f"thinwire: {verdict} Report: runs/run-20260101-120000/report.html") <= 300


def test_a_bound_that_leaves_the_speed_up_in_doubt_says_so():
    verdict = closing_line([Host(name, [rank(100, 1, 160)]) for name in "ab"])
    assert "at most 1.25×. b may not have helped" in verdict


def test_a_splits_time_is_not_called_a_bound():
    verdict = closing_line([Host(name, [rank(100, 1, 100)]) for name in "ab"], is_split=True)
    assert "roughly 3 min 20 s" in verdict
    assert "at most" not in verdict


def with_parts(counters, **parts):
    """Add seconds of the optimizer, of evaluations or of files to a rank's counters."""
    for name, value in parts.items():
        setattr(counters, name, value)
        counters.busy += value * (name != "eval_samples")
    return counters


@pytest.mark.parametrize("steps", [(101, 101), (151, 51)], ids=["equal steps", "by speed"])
def test_the_optimizer_counts_once_for_each_global_batch(steps):
    ranks = [with_parts(rank(n, 101 / n, 400), updating=3.0 * (n - 1)) for n in steps]
    summary = summarize([Host(name, [own]) for name, own in zip("ab", ranks, strict=True)])
    passes = 202 * 101 / steps[0]
    assert summary.seconds_alone == pytest.approx(passes + 100 * 3)
    assert "The global batch had 20 samples" in summary.details
    assert "With more steps of 10 samples, a alone would take at most about" in summary.details


@pytest.mark.parametrize(
    ("fast", "slow", "seconds"),
    [
        ({"evaluating": 10, "eval_samples": 50}, {"evaluating": 30, "eval_samples": 50}, 20),
        ({"evaluating": 10, "eval_samples": 50}, {}, 10),
        ({}, {"evaluating": 30, "eval_samples": 50}, 30),
        ({"writing": 7}, {"writing": 5}, 7),
        ({}, {"writing": 5}, 5),
    ],
    ids=["divided", "on the fast host", "on the slow host", "both save", "the slow host saves"],
)
def test_evaluations_and_files_dont_grow_with_the_training_samples(fast, slow, seconds):
    hosts = [
        Host("a", [with_parts(rank(100, 1, 150, batch=30), **fast)]),
        Host("b", [with_parts(rank(100, 1, 150, batch=10), **slow)]),
    ]
    assert summarize(hosts).seconds_alone == pytest.approx(400 / 3 + seconds)


def test_no_gain_is_claimed_on_one_host_or_after_one_step():
    assert "×" not in closing_line([Host("a", [rank(100, 1, 100)] * 2)])
    assert "too short" in closing_line([Host(name, [rank(1, 1, 1)]) for name in "ab"])
    assert "too short" in closing_line([Host(name, [Counters()]) for name in "ab"])


def progress_of_a_joiner(first_hosts_counters, earlier=()):
    comm = mock.Mock(rank=1, size=2, hosts=None, meter=Meter(), lost=(), poll=lambda *_: None)
    progress = Progress(comm, mock.Mock(comm=comm, servers=[], params=tuple, length=lambda: 0))
    progress._names = ["a", "b"]
    progress._first_step = 1, 1.0
    progress._counters = [first_hosts_counters, rank(10, 1, 20)]
    progress._earlier.extend(earlier)
    return progress._describe(10, 20.0)


def test_an_unknown_length_is_left_out_and_so_is_the_share_until_all_hosts_are_heard():
    assert progress_of_a_joiner(Counters()) == "step 10"
    assert progress_of_a_joiner(rank(1, 1, 1)) == "step 10"
    assert progress_of_a_joiner(rank(30, 0.5, 20)) == "step 10; b does 25 % and waits 50 %"


def test_the_share_is_that_of_the_last_seconds():
    earlier = [[rank(5, 1, 10), rank(5, 1, 10)]] * 8
    assert "b does 10 % and waits 50 %" in progress_of_a_joiner(rank(50, 0.2, 20), earlier)
    assert "b does 50 %" in progress_of_a_joiner(rank(5, 1, 10), earlier)  # a has fallen silent


def test_a_single_host_has_no_share_of_the_work():
    assert progress_line(10, 0, 0.0, [Host("a", [rank(10, 1, 20)] * 2)], 0) == "step 10"


def test_a_silent_link_doesnt_credit_the_other_host_with_all_the_work():
    before, now = rank(10, 1, 10), rank(11, 1, 500)
    own, other = aligned([now, rank(10, 1, 10)], 0, [rank(5, 1, 5), before])
    assert "a does 50 %" in progress_line(11, 0, 0.0, [Host("a", [own]), Host("b", [other])], 0)


def test_one_hosts_set_up_doesnt_pair_its_work_with_the_others_earlier_work():
    joiner = rank(10, 1, 10)
    joiner.setup = 20.0
    own, other = aligned([rank(30, 1, 30), joiner], 0, [rank(10, 1, 10), rank(20, 1, 20)])
    assert "a does 75 %" in progress_line(30, 0, 0.0, [Host("a", [own]), Host("b", [other])], 0)


def test_a_rank_that_was_unheard_at_first_doesnt_count_for_a_longer_time_than_this_one():
    first, own, other = rank(1, 1, 1), rank(10, 1, 10), rank(10, 1, 10)
    first.setup = own.setup = other.setup = 20.0
    own, other = since([own, other], [first, Counters()])
    assert "a does 50 %" in progress_line(10, 0, 0.0, [Host("a", [own]), Host("b", [other])], 0)


def test_planning_is_no_part_of_a_machines_time_alone_and_a_servers_bytes_count():
    comm = mock.Mock(rank=0, size=1, hosts=None, meter=Meter(), lost=(), now=lambda: seconds)
    server = SimpleNamespace(sent=10**12)
    training = mock.Mock(comm=comm, params=tuple, servers=[server])
    progress, seconds = Progress(comm, training), 0.0
    for step in range(1, 4):
        progress.count(10)
        seconds += 0.5
        with progress.aside(), progress.aside():
            seconds += 2
            comm.meter.phases.spent["wait"] += 10**9
        progress.stepped(step)
    assert progress._counters[0].rate_alone == pytest.approx(20)
    assert progress._counters[0].sent >= server.sent


class Machine:
    """A rank's clocks, which only the test moves."""

    def __init__(self):
        self.now = self.exchanging = self.delayed = self.background = 0.0
        self.clock = ScriptClock(
            lambda: self.now,
            lambda: self.exchanging,
            lambda: Contention(self.delayed, self.background),
        )

    def spend(self, seconds, exchanging=0.0, delayed=0.0, background=0.0):
        self.now += seconds
        self.exchanging += exchanging
        self.delayed += delayed
        self.background += background


def test_each_part_of_a_step_is_timed_and_thinwires_own_are_left_out(tmp_path):
    machine = Machine()
    clock = machine.clock
    optimizer = torch.optim.SGD([torch.ones(1, requires_grad=True)], 0.1)
    optimizer.register_step_post_hook(lambda *_: machine.spend(2))

    class Slow:
        def __reduce__(self):
            machine.spend(8)
            return int, ()

    with contextlib.ExitStack() as undo:
        clock.watch(undo, updates=True)
        clock.train()
        machine.spend(1)
        clock.evaluate(5)
        machine.spend(104, exchanging=100)
        torch.save(Slow(), tmp_path / "file")
        with clock.doing(Activity.ASIDE):  # a plan's own passes and updates
            clock.train()
            clock.evaluate(5)
            optimizer.step()
            machine.spend(100)
        clock.train()
        optimizer.step()
        machine.spend(300, exchanging=100)  # the step waits for its own round
        assert clock.eval_samples == 5
        parts = {Activity.TRAINING: 1, Activity.UPDATING: 2, Activity.EVALUATING: 4}
        assert clock.end_step() == parts | {Activity.WRITING: 8}

        optimizer.step()  # as on DDP's buckets, where the script goes on after the update
        machine.spend(16)
        clock.train()
        assert clock.end_step() == {Activity.TRAINING: 16, Activity.UPDATING: 2}


@pytest.mark.parametrize(
    ("spent", "own"),
    [
        ({"delayed": 3, "background": 3}, 7),
        ({"background": 3}, 10),
        ({"delayed": 5, "background": 1}, 9),
        ({"delayed": 3, "background": 3, "exchanging": 4}, 6),
    ],
    ids=["one core", "a spare core", "other programs", "during a wait"],
)
def test_background_threads_count_only_where_they_delay_the_script(spent, own):
    machine = Machine()
    machine.clock.train()
    machine.spend(10, **spent)
    assert machine.clock.end_step() == {Activity.TRAINING: own}


@pytest.mark.skipif(not os.path.exists("/proc/self/schedstat"), reason="only Linux tells that")
def test_a_background_thread_on_the_same_core_is_seen():
    def burn(seconds):
        until = time.thread_time() + seconds
        while time.thread_time() < until:
            hashlib.sha256(bytes(1 << 20))  # without the GIL

    has_burnt, may_end = threading.Event(), threading.Event()
    thread = threading.Thread(
        target=lambda: (burn(0.1), has_burnt.set(), may_end.wait()), name="thinwire"
    )
    scheduler, cores = Scheduler(), os.sched_getaffinity(0)
    os.sched_setaffinity(0, [min(cores)])
    try:
        before = scheduler.read()
        thread.start()
        while not has_burnt.is_set():
            burn(0.001)
        after = scheduler.read()
    finally:
        may_end.set()
        os.sched_setaffinity(0, cores)
    thread.join()
    assert after.background - before.background >= 0.1
    assert after.delayed - before.delayed > 0.05
    assert scheduler.read().background >= after.background


def lines_of_a_training(wait_of_step, num_steps):
    """Two equal hosts take steps of 1 s, and wait so long in each."""
    comm = mock.Mock(rank=0, size=2, hosts=None, meter=Meter(), lost=(), now=lambda: seconds)
    comm.poll = lambda *_: None
    progress = Progress(comm, mock.Mock(comm=comm, params=tuple, servers=[]))
    progress._names = ["a", "b"]
    progress._show = lambda *_: None
    seconds, lines = 0.0, []
    with mock.patch("thinwire.loop.record._progress.tell", lines.append):
        for step in range(1, num_steps + 1):
            progress.count(10)
            seconds += 1 + wait_of_step(step)
            comm.meter.phases.spent["wait"] += round(wait_of_step(step) * 1e9)
            progress.stepped(step)
            progress._counters[1] = copy.copy(progress._counters[0])  # it arrives a step late
    return lines


def test_the_line_tells_waiting_from_thinwires_own_work():
    comm = mock.Mock(rank=0, size=2, hosts=None, meter=Meter(), lost=(), now=lambda: seconds)
    comm.poll = lambda *_: None
    progress = Progress(comm, mock.Mock(comm=comm, params=tuple, servers=[], length=lambda: 0))
    progress._names = ["a", "b"]
    progress._show = lambda *_: None
    spent = comm.meter.phases.spent
    spent["wait"] = 50 * 10**9  # before the training
    seconds = 0.0
    for step in range(1, 4):
        progress.count(10)
        seconds += 10
        spent["wait"] += 2 * 10**9
        spent["encode"] += (7 if step == 1 else 3) * 10**9
        progress.stepped(step)
        progress._counters[1] = copy.copy(progress._counters[0])
    assert progress._describe(3, seconds) == "step 3; a does 50 % and waits 20 %, overhead 30 %"


def test_a_host_that_doesnt_pay_is_named_early_and_once():
    line = (
        "from step 11 to 15, b did not help: that took 12 s, and a alone would have been sooner, "
        "with at most about 8 s"
    )
    assert lines_of_a_training(lambda step: 2, 15) == [line]
    assert lines_of_a_training(lambda step: 2, 100) == [line]


def test_a_slow_start_and_a_single_pause_are_no_slowdown_but_a_late_one_is():
    assert not lines_of_a_training(lambda step: 10 if step < 9 or step == 150 else 0.5, 300)
    (line,) = lines_of_a_training(lambda step: 2 if step > 100 else 0, 200)
    assert "b did not help" in line


def test_a_host_that_begins_late_gets_no_larger_share_in_the_first_line():
    early = Counters(samples=70, elapsed=10, first_samples=10, first_elapsed=6)
    late = Counters(samples=30, elapsed=4.5, first_samples=10, first_elapsed=0.5)
    hosts = [Host(name, [own]) for name, own in zip("ab", since([early, late]), strict=True)]
    assert "b does 25 %" in progress_line(9, 0, 0.0, hosts, 1)


def test_ddps_time_has_the_slow_ranks_share_the_exchanges_and_the_scripts_collectives():
    hosts = [
        Host("a", [Counters(samples=90, steps=9, elapsed=10, busy=10)]),
        Host("b", [Counters(samples=30, steps=9, elapsed=10, busy=10)]),
    ]
    verdict = summarize(hosts, ddps_exchanges=40.0, scripts_waits=7.0).verdict
    assert "DDP would take about 57 s or more" in verdict
