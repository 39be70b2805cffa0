"""Meeting and commands, with threads as ranks."""

import contextlib
import os
import threading
from concurrent.futures import ThreadPoolExecutor

import pytest
from torch.distributed import HashStore

from thinwire.errors import RendezvousError
from thinwire.planner.measure import group as groups
from thinwire.planner.measure.group import Group, Interrupted, Watchdog
from thinwire.wire._generation import Notes
from thinwire.wire.rendezvous import Place


@pytest.fixture
def rank(monkeypatch):
    monkeypatch.setattr(groups, "_POLL", 0.005)
    store = HashStore()

    def make(number, size=2, execute=None):
        place = Place(rank=number, size=size, master="127.0.0.1", port=1)
        return Group(Notes(store, place), place, execute or (lambda word: f"{number}:{word}"))

    return make


def test_commands_are_run_and_an_absent_rank_is_skipped(rank):
    with ThreadPoolExecutor() as pool:
        leader, other = rank(0, 3), rank(2, 3)
        other._join()
        followed = pool.submit(other.follow, 30.0, 30.0)
        assert list(leader.wait_for_ranks(0.0, print)) == [0, 2]
        assert leader.run("work", {0: "a", 1: "b", 2: "c"}, 30.0, str) == {0: "0:a", 2: "2:c"}
        assert leader.run("work", {}, 30.0, str) == {}
        assert leader.run("work", {2: "d"}, 30.0, str) == {2: "2:d"}
        leader.close()
    assert followed.result() is None
    assert leader.lost == {1: "never joined"}
    with pytest.raises(RendezvousError, match="rank 0 began without this rank"):
        rank(1, 3).follow(0.0, 0.0)


def test_ranks_follow_a_restarted_rank_0_and_ignore_the_old_commands(rank):
    old = rank(0)
    old.wait_for_ranks(0.0, print)
    old.close()
    with ThreadPoolExecutor() as pool:
        pool.submit(rank(1).follow, 30.0, 30.0)
        with contextlib.closing(rank(0)) as leader:
            leader.wait_for_ranks(30.0, print)
            assert leader.run("work", {1: "a"}, 30.0, str) == {1: "1:a"}


def test_a_rank_can_be_taken_once(rank):
    rank(1)._join()
    with pytest.raises(RendezvousError, match="rank 1 is already taken"):
        rank(1).follow(30.0, 30.0)


@pytest.mark.parametrize(
    ("limit", "dead_after", "why"),
    [(0.02, 60, "did not finish work within 0.02 s"), (60, 0.02, "sent no heartbeat for 0.02 s")],
)
def test_a_silent_rank_is_named_and_not_asked_again(rank, monkeypatch, limit, dead_after, why):
    monkeypatch.setattr(groups, "_DEAD_AFTER", dead_after)
    leader = rank(0)
    rank(1)._join()
    leader.wait_for_ranks(30.0, print)
    for seconds in (limit, 3600.0):
        assert leader.run("work", {0: "a", 1: "b"}, seconds, str) == {0: "0:a"}
        assert leader.alive == [0]
        assert why in leader.lost[1]


def test_interrupted_ranks_hand_in_their_partial_results(rank):
    def interrupted(word):
        raise Interrupted(f"half of {word}")

    leader, results = rank(0, execute=interrupted), {}
    with ThreadPoolExecutor() as pool:
        pool.submit(rank(1, execute=interrupted).follow, 30.0, 30.0)
        leader.wait_for_ranks(30.0, print)
        with pytest.raises(KeyboardInterrupt):
            leader.run("work", {0: "a", 1: "b"}, 3600.0, str, results)
    assert results == {0: "half of a", 1: "half of b"}


def test_an_absent_and_a_silent_rank_0_are_named(rank):
    with pytest.raises(RendezvousError, match="rank 0 never joined"):
        rank(1).follow(0.0, 0.0)
    leader = rank(0)
    with ThreadPoolExecutor() as pool:
        followed = pool.submit(rank(1).follow, 30.0, 0.0)
        leader.wait_for_ranks(30.0, print)
    assert "rank 0 stopped responding" in str(followed.exception())


@pytest.mark.slow
@pytest.mark.parametrize(("block", "call"), [(0.01, 60.0), (60.0, 0.01), (60.0, 60.0)])
def test_the_watchdog_exits_only_when_a_limit_passes(monkeypatch, capsys, block, call):
    exited, due = threading.Event(), block != call
    monkeypatch.setattr(os, "_exit", lambda code: code == 1 and exited.set())
    with Watchdog(block, "no answer", call) as watchdog, watchdog.call():
        assert exited.wait(60.0 if due else 0.05) == due
    assert capsys.readouterr().err == "no answer\n" * due
