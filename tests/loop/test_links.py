"""The link is probed once at a run's start, although its first line and `auto` both need it."""

from __future__ import annotations

from unittest.mock import Mock

import pytest

from thinwire.loop.base import _links
from thinwire.loop.base._links import time_all_reduce
from thinwire.planner import quick_cluster
from thinwire.wire.virtual import World


def timed(rate, nbytes, keep):
    """After a probe for the first line: the next one's result and seconds, and a third one's."""

    def program(comm):
        time_all_reduce(comm, 4 << 20, keep=keep)
        began = comm.now()
        found = time_all_reduce(comm, nbytes)
        second = comm.now()
        time_all_reduce(comm, nbytes)
        return found, second - began, comm.now() - second

    first, second = World(quick_cluster(2, rate, latency=0.05)[0]).run(program)
    assert first[0] == second[0]
    return first


@pytest.mark.parametrize("nbytes", [100_000, 2_400_000, 300_000_000])
def test_a_slow_link_is_not_probed_again_and_the_result_is_the_same(nbytes):
    (found, took, third), (anew, again, _) = (timed(1e6, nbytes, keep) for keep in (True, False))
    assert found == pytest.approx(anew, rel=0.1, abs=0.05)
    assert took == 0
    assert third == pytest.approx(again, abs=0.06)
    assert again > 0.5


@pytest.mark.parametrize(
    ("delays", "count"),
    [({}, 5), ({0: 1.0}, 5), ({4: 0.1}, 6), ({3: 0.09, 4: 0.02}, 6)],
    ids=["steady", "a late rank", "a stall", "a growing window"],
)
def test_the_last_probe_is_repeated_unless_the_one_before_confirms_it(monkeypatch, delays, count):
    times, rate = [], 640e3

    def all_reduce(comm, x, algorithm, tag):
        times.append(0.1 + x.nbytes / rate + delays.get(len(times), 0.0))

    monkeypatch.setattr(_links.collectives, "all_reduce", all_reduce)
    monkeypatch.setattr(_links.collectives, "all_gather", lambda comm, x: [x])
    comm = Mock(size=2, hosts=(0, 1), now=lambda: sum(times))
    assert time_all_reduce(comm, 4_000_000) == pytest.approx((0.1, 0.1 + 4e6 / rate), rel=0.01)
    assert len(times) == count


def test_on_a_faster_link_only_the_larger_probes_are_added():
    (found, took, _), (anew, again, _) = (timed(12.5e6, 3 * 10**8, keep) for keep in (True, False))
    assert found == pytest.approx(anew, rel=0.05)
    assert 0 < took < again - 0.7
