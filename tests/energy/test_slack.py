"""Fast machines that slow down into the time for which they would wait."""

from __future__ import annotations

import pytest

from thinwire.cluster import load_cluster
from thinwire.energy.curve import Curve, Point, cheapest
from thinwire.energy.slack import measured_curves, pace
from thinwire.errors import InputError
from thinwire.planner.slack import use_slack

CLOCKS = [1000 / 1.3, 800, 900, 1000]


def closed(clock: float) -> Point:
    """Time is one over the clock, power 50 W and its cube."""
    f = clock / 1000
    return Point(setting=clock, time=1 / f, energy=(50 + 200 * f**3) / f)


CURVE = Curve(name="closed", unit="MHz", points=tuple(closed(clock) for clock in CLOCKS))


def test_overlapped_communication_is_slack_for_all():
    """A step of 1 s of computing beside 1.3 s of communication."""
    found = pace([1.0, 1.0], [CURVE] * 2, idle=20.0, exchange=1.3, overlapped=True)
    assert [point.setting for point in found.points] == [CLOCKS[0]] * 2
    assert found.step == pytest.approx(1.3, abs=1e-9)
    assert found.slowdown == 0
    each = (50 + 200 / 1.3**3) * 1.3
    assert found.energy == pytest.approx(2 * each)
    assert found.energy_before == pytest.approx(2 * (250 + 0.3 * 20))


@pytest.mark.parametrize("bound", [0.0, 0.12, 0.26, 0.5])
def test_one_machine_without_communication_takes_the_cheapest_clock(bound):
    found = pace([1.0], [CURVE], idle=20.0, max_slowdown=bound)
    assert found.points[0] == cheapest(CURVE, max_slowdown=bound)
    assert found.energy == pytest.approx(found.points[0].energy)


def test_the_slowest_machine_keeps_its_clock_and_the_step_its_length():
    found = pace([1.0, 1.12, 2.0], [CURVE] * 3, idle=20.0)
    assert found.points[2] == CURVE.top
    assert found.step == found.step_before == 2.0
    assert found.energy < found.energy_before


def test_a_machine_that_idles_above_its_work_is_refused():
    with pytest.raises(InputError, match="lowest power measured"):
        pace([1.0], [CURVE], idle=200.0)


def test_shipped_measurements_give_the_published_best_limits():
    curves = measured_curves()
    assert len(curves) == 32
    for name, limit, saved, bound in (
        ("V100, resnet50", 150, 0.204, 9.0),
        ("V100, resnet50", 200, 0.111, 0.1),
        ("A40, resnet50", 175, 0.218, 9.0),
        ("A40, resnet18", 175, 0.252, 9.0),
    ):
        best = cheapest(curves[name], max_slowdown=bound)
        assert best.setting == limit
        assert curves[name].saving(best) == pytest.approx(saved, abs=0.0005)


@pytest.mark.slow
def test_eight_machines_with_a_straggler_save_15_percent_within_1_percent_of_the_time():
    cluster, curve = load_cluster("gpu-straggler"), measured_curves()["V100, resnet50"]
    used = use_slack(cluster, curve, 50.0, 0.01)
    assert used.saving >= 0.15
    assert used.slowdown <= 0.01
    assert used.saving == pytest.approx(used.pacing.saving, abs=0.01)
    assert used.cluster.nodes[-1].power_busy == pytest.approx(curve.top.power)


def test_a_method_whose_machines_do_not_wait_has_no_slack():
    with pytest.raises(InputError, match="no slack"):
        use_slack(load_cluster("gpu-straggler"), CURVE, 20.0, 0.0, method="asgd")


@pytest.mark.slow
def test_a_slow_link_is_slack_where_the_method_overlaps_and_the_bound_always_holds():
    even, curve = load_cluster("gigabit").select([0, 1]), measured_curves()["V100, resnet50"]
    plain, overlapped = (
        use_slack(even, curve, 50.0, 0.01, batch=32, method=name) for name in ("ssgd", "ddp")
    )
    assert overlapped.saving > plain.saving >= 0
    assert max(plain.slowdown, overlapped.slowdown) <= 0.01
