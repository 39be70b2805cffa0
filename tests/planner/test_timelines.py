"""Timelines of the best methods add up to the steps they are drawn for."""

import itertools

import pytest

from thinwire.planner import make_workload, plan
from thinwire.planner.machines import delivered
from thinwire.planner.simulate import Scene
from thinwire.planner.timed import load_of_table
from thinwire.planner.timelines import StepTimeline, timelines

JOB = make_workload(params=4_000_000, batch=8, step_time=0.2)


def seconds(timeline: StepTimeline, rank: int, what: str) -> float:
    return sum(a.end - a.start for a in timeline.activities if (a.rank, a.what) == (rank, what))


def check(timeline: StepTimeline) -> None:
    """Every worker computes or waits, one thing at a time, within what is shown."""
    for rank in range(len(timeline.nodes)):
        mine = sorted(
            (a.start, a.end)
            for a in timeline.activities
            if a.rank == rank and a.what in ("compute", "wait")
        )
        assert mine
        assert mine[0][0] >= 0.0
        assert mine[-1][1] <= timeline.shown + 1e-9
        assert all(a[1] <= b[0] + 1e-9 for a, b in itertools.pairwise(mine))
    assert all(a.end >= a.start for a in timeline.activities)


@pytest.mark.parametrize("slowdowns", [(1,), (1, 2), (1, 1, 1, 1)])
def test_formulas_fill_whole_steps_and_the_busiest_waits_as_its_row_says(switch, slowdowns):
    found = plan(JOB, switch(*slowdowns))
    rows = {found.name_of(row): row for row in found.predictions}
    drawn = timelines(found, switch(*slowdowns))
    assert len(drawn) == min(3, 2 * len(slowdowns) - 1)
    assert drawn[0].label == found.chosen.short
    for each in drawn:
        check(each)
        waits = [seconds(each, rank, "wait") for rank in range(len(each.nodes))]
        assert min(waits) / each.shown == pytest.approx(rows[each.label].exposed_share)
        assert seconds(each, 0, "compute") + waits[0] == pytest.approx(each.shown)


def test_a_traced_method_waits_as_its_row_says_on_the_machines_in_use(switch, simulated):
    cluster = switch(1, 1, 20, rate=1e9)
    found = simulated(cluster, job=JOB, methods=[])
    rows = {found.name_of(row): row for row in found.predictions}
    scene = Scene.of(JOB, delivered(cluster), load_of_table(JOB.described))
    drawn = timelines(found, cluster, scene)
    assert drawn[0].nodes == ("n0", "n1")
    for each in drawn:
        check(each)
        waited = sum(seconds(each, rank, "wait") for rank in range(len(each.nodes)))
        share = waited / each.shown / len(each.nodes)
        assert share == pytest.approx(rows[each.label].waiting, abs=0.05)
        assert any(a.what == "send" for a in each.activities) == (len(each.nodes) > 1)
