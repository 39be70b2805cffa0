"""The closing line's gain, against trainings whose times are known."""

from types import SimpleNamespace
from unittest import mock

import pytest

from thinwire.loop.record._outcome import Counters, Host, aligned, progress_line, since, summarize
from thinwire.loop.record._progress import Progress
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
        "2 hosts trained for 100 s, and b alone would take about 2 min 30 s for the same samples, "
        "1.50× as long."
    )
    assert summary.details == (
        "The ranks trained on 15 samples a second. "
        "The ranks' shares of the samples were 33 % and 67 %. 2 MB were sent."
    )


def test_steps_of_which_thinwire_takes_a_good_part_give_no_speed_up():
    verdict = closing_line([Host(name, [rank(1000, 0.004, 4)]) for name in "ab"])
    assert "a alone would take at most about 8 s" in verdict
    assert "×" not in verdict


def test_more_samples_are_not_passed_off_as_saved_time():
    hosts = [Host(name, [rank(40, 1, 45)]) for name in "ab"]
    fixed = closing_line(hosts, same_samples=False)
    assert "saved no time: a alone would take about 40 s for these steps, and 80 s for all" in fixed
    assert "×" not in fixed
    assert "only if the script takes fewer steps" in summarize(hosts, same_samples=None).details


def test_a_long_training_whose_samples_cannot_be_counted_is_not_called_short():
    verdict = closing_line([Host(name, [rank(40, 1, 45, batch=0)]) for name in "ab"])
    assert verdict.startswith("The ranks trained for 45 s. The model's inputs hold no tensor")


def test_a_warm_up_is_paid_once_by_a_host_alone():
    hosts = [Host(name, [rank(100, 1, 200, warm_up=100)]) for name in "ab"]
    assert "1.50× " in closing_line(hosts)  # 300 s alone, and not 400


def test_the_ranks_of_a_host_add_up():
    hosts = [Host("a", [rank(100, 1, 100)] * 2), Host("b", [rank(100, 1, 100)])]
    assert "a alone would take about 2 min 30 s for the same samples, 1.50×" in closing_line(hosts)


def test_a_host_that_did_not_help_is_named():
    hosts = [Host("a", [rank(100, 1, 400)]), Host("b", [rank(100, 4, 400)])]
    assert "0.50× as long. b did not help: a waited 75 %" in closing_line(hosts)


def test_no_gain_is_claimed_on_one_host_or_after_one_step():
    assert "×" not in closing_line([Host("a", [rank(100, 1, 100)] * 2)])
    assert "too short" in closing_line([Host(name, [rank(1, 1, 1)]) for name in "ab"])
    assert "too short" in closing_line([Host(name, [Counters()]) for name in "ab"])


def progress_of_a_joiner(first_hosts_counters, earlier=()):
    comm = mock.Mock(rank=1, size=2, hosts=None, meter=Meter(), lost=(), poll=lambda *_: None)
    progress = Progress(comm, mock.Mock(comm=comm, servers=[], length=lambda: 0))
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
