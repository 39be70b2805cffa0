"""Parts from times, and the judgement of whether dividing pays."""

import itertools
import random
from collections import deque
from unittest import mock

import pytest

from thinwire._base.parts import parse_parts
from thinwire.errors import InputError
from thinwire.share._by_rows.strategy import RowSplitter
from thinwire.share._dealing.clock import Clock
from thinwire.share._dealing.dealer import (
    CutCost,
    Speed,
    deal_batches,
    deal_rows,
    duration,
    work_of,
)
from thinwire.share._dealing.precision import Load, Precision
from thinwire.share._dealing.speeds import Speeds
from thinwire.share._pool.pool import Pool
from thinwire.share._pool.scheduler import Scheduler
from thinwire.share._report import Journal, Outcome
from thinwire.share._settings import Sharing
from thinwire.share._transport.messages import Weights


def hosts(chance, count):
    others = [Speed(chance.uniform(0.3, 4), chance.choice([0, 2, 30])) for _ in range(count - 1)]
    return [Speed(1.0), *others]


def test_a_small_gain_brings_earlier_shares_back_but_no_new_ones():
    workload = mock.Mock(**{"pool.fixed": False, "replicas.least_rows": 1})
    splitter = RowSplitter(workload, pause=None)
    delays = [0, 1.3, 2, 0, 1.3]
    own = [splitter.deal(32, 32, [Speed(1), Speed(1, delay)])[0] for delay in delays]
    assert own == [16, 16, 17, 16, 17]


def test_no_other_division_of_the_rows_ends_sooner():
    for chance in map(random.Random, range(100)):
        rows, speeds = chance.randint(2, 14), hosts(chance, 3)
        pairs = itertools.product(range(rows), repeat=2)
        best = min(duration(speeds, [rows - a - b, a, b]) for a, b in pairs if a + b < rows)
        counts = deal_rows(rows, rows, speeds)
        assert (sum(counts), duration(speeds, counts)) == (rows, pytest.approx(best))


def test_each_row_of_a_step_is_dealt_once_and_fits_its_hosts_memory():
    for chance in map(random.Random, range(200)):
        rows = [chance.randint(1, 9) for _ in range(chance.randint(1, 6))]
        costs = [count * chance.randint(1, 5) for count in rows]
        speeds = [*hosts(chance, 3), Speed(1.0, max_rows=2)]
        hands = deal_batches(rows, costs, speeds)
        dealt = sorted((piece.batch, row) for hand in hands for piece in hand for row in piece.rows)
        assert dealt == [(batch, row) for batch, count in enumerate(rows) for row in range(count)]
        assert all(0 < len(piece.rows) <= 2 for piece in hands[-1])
        assert duration(speeds, [work_of(hand, rows, costs) for hand in hands]) <= sum(costs) + 1e-9


@pytest.mark.parametrize(
    ("costs", "joiner", "sizes"),
    [
        ([1, 1, 1, 1], Speed(1.0), [[6, 6], [6, 6]]),
        ([1, 1, 1, 1], Speed(2.0), [[6, 6, 4], [2, 6]]),
        ([1, 3, 1, 1], Speed(1.0), [[6], [6, 6, 6]]),
        ([1, 1, 1, 1], Speed(1.0, delay=2.0), [[6, 6, 6], [6]]),
        ([1, 1, 1, 1], Speed(50.0), [[6, 6, 6, 6], []]),
    ],
)
def test_micro_batches_go_by_tokens_speed_and_link(costs, joiner, sizes):
    hands = deal_batches([6] * 4, costs, [Speed(1.0), joiner])
    assert [[len(piece.rows) for piece in hand] for hand in hands] == sizes


@pytest.mark.parametrize("floor", [0.0, 0.3, 0.8])
def test_equal_hosts_get_equal_parts_again_although_a_cut_piece_is_slow(floor):
    rows, costs, cut, speeds = [4, 4], [4.0, 4.0], CutCost(), [Speed(1.0), Speed(1.9)]
    for step in range(8):
        hands = deal_batches(rows, costs, speeds, floor=cut.floor)
        for piece in hands[0]:
            cut.note(4.0, len(piece.rows) / 4, work_of([piece], rows, costs, floor))
        if step >= 3:  # the joiner's busy moment is over
            paces = [
                work_of(x, rows, costs, floor) / work_of(x, rows, costs, cut.floor) for x in hands
            ]
            speeds = list(map(Speed, paces))
    assert cut.floor == pytest.approx(floor)
    assert [work_of(hand, rows, costs) for hand in hands] == [4, 4]


def test_a_slower_link_gets_fewer_bits_but_at_least_eight_and_no_stale_weights():
    rates = (8e6, 7.9e6, 1.1e6, 0.9e6, 0.3e6, 1.0)
    load = Load(count=10**6, piece=3.0, step=12.0)
    assert list(map(load.choose, rates)) == list(map(Precision, [32, 16, 8, 8, 8, 8]))


def test_more_than_eight_bits_must_cross_in_half_of_a_forward_pass():
    load = Load(count=10**6, piece=3.0, step=12.0)
    assert [load.choose(rate).bits for rate in (4.1e6, 3.9e6, 2.1e6)] == [16, 8, 8]


@pytest.mark.parametrize(("backlog", "count"), [(15_000, 1), (1000, 0)])
def test_weights_that_travel_for_minutes_are_named_once(monkeypatch, backlog, count):
    link = mock.Mock(limit=0, heard=0.0, bytes_sent=500, backlog=backlog, receive=lambda _: None)
    monkeypatch.setattr("thinwire.share._time.now", lambda: link.heard)
    lines = []
    pool = Pool(Sharing(), "first", lines.append, deque([("bob", link)]), lambda: None)
    pool.poll()[0].ask(Weights(model=0), [], 0)
    link.bytes_sent += 1000
    for link.heard in (5.0, 21.0, 40.0):
        pool.poll()
    assert len(lines) == count
    assert all("another 5 min 15 s" in line and "run --hosts" in line for line in lines)


def test_a_forward_pass_hides_no_weights_from_a_joiner_that_awaits_them():
    sizes = dict(count=10**6, piece=3.0, step=12.0)
    assert Load(**sizes).choose(1e7).bits == 32
    assert Load(**sizes, awaits_weights=True).choose(1e7).bits == 8


def test_a_cost_of_dividing_counts_once_it_has_recurred():
    speeds, costs = Speeds(), []
    for seconds in (3.0, 0.25, 0.25, 0.5):  # the first has compiled a codec
        speeds.note_cost("sending", seconds)
        speeds.note_cost("adding", 0.125)
        costs.append(speeds.cost)
    speeds.forget_costs()
    assert [*costs, speeds.cost] == [0, 0.375, 0.375, 0.375, 0]


def test_neither_a_useless_link_nor_a_wavering_one_changes_the_bits():
    load = Load(count=10**6, piece=3.0, step=12.0)
    assert load.choose_for_all([8e6, 1.1e6, 1e3], None).bits == 8
    assert [load.choose_for_all([x], Precision(32)).bits for x in (7.9e6, 6e6)] == [32, 16]


def run_clock(passes):
    """Each pass is its seconds alone and its seconds when divided. Some are checked."""
    clock, total, was_alone = Clock(), 0.0, False
    scheduler = Scheduler(clock, is_fixed=False, joiners={})
    for alone, divided in passes:
        is_alone = scheduler.rest_of() is not None or clock.passes % 50 == 8
        scheduler.end_step()
        if is_alone:
            scheduler.note_alone("step", 8, alone, was_alone)
        else:
            scheduler.note_shared("step", 8, divided, pace=alone)
        total += alone if is_alone else divided
        was_alone = is_alone
    return clock, scheduler, total


@pytest.mark.parametrize(("divided", "most"), [(0.5, 0.53), (1.1, 1.02), (3.0, 1.02)])
def test_dividing_stops_where_it_is_slower_and_the_time_alone_is_known(divided, most):
    clock, scheduler, total = run_clock([(1, divided)] * 2000)
    assert total / 2000 < most
    assert total + clock.saved == pytest.approx(2000)
    assert clock.saving.spread == (0, 0)
    assert scheduler.is_slower == (divided > 1)


@pytest.mark.parametrize("later", [0.5, 1.3, 3.0])
def test_a_machine_whose_speed_changes_goes_on_dividing_and_knows_its_time(later):
    alone = [1.0] * 20 + [later] * 160
    clock, scheduler, total = run_clock((x, 0.6 * x) for x in alone)
    # The pace is a median of three, and so follows a change one step late.
    for saved in (clock.saving.low, clock.saved, clock.saving.high):
        assert total + saved == pytest.approx(sum(alone) - (later - 1))
    assert total < 0.64 * sum(alone)
    assert not scheduler.is_slower


def test_a_slow_start_stands_for_only_a_part_of_the_run():
    alone = [1.3] * 3 + [1.0] * 177
    clock, _, total = run_clock((x, 0.6) for x in alone)
    assert total + clock.saved == pytest.approx(sum(alone), rel=0.02)


def test_dividing_stops_where_it_slows_the_first_hosts_own_part():
    clock, scheduler, total = run_clock((1, x) for x in [0.5] * 20 + [2.0] * 480)
    assert scheduler.is_slower
    assert total / 500 < 1.02
    assert total + clock.saved == pytest.approx(500)


def test_one_slow_undivided_pass_is_no_saving():
    clock = Clock()
    for seconds in (1.0, 20.0):
        clock.undivided("step", 8, seconds)
    clock.divided("step", 8, 1.0)
    assert clock.saved == 0


def test_the_closing_line_gives_a_range_where_the_timings_disagree():
    journal = Journal("alice")
    journal.add({"alice": 1, "bob": 1}, None)
    figures = dict(journal=journal, seconds=20.0, saved=10.0, traffic=0)
    assert "about 30 s (25 s to 31 s," in Outcome(**figures, spread=(5.0, 1.0)).verdict
    assert "about 30 s, 1.50" in Outcome(**figures, spread=(1.0, 1.0)).verdict


def test_the_summary_gives_no_ratio_where_the_timings_disagree_by_more_than_the_saving():
    journal = Journal("alice")
    journal.add({"alice": 1, "bob": 1}, None)
    figures = dict(journal=journal, seconds=20.0, saved=4.0, traffic=0)
    assert Outcome(**figures, spread=(2.0, 1.5)).verdict.endswith("1.20× as long")
    assert Outcome(**figures, spread=(3.0, 1.5)).verdict.endswith("uncertain to give a speed-up")


def test_the_closing_line_counts_the_wait_against_sharing_and_names_stay_text(tmp_path):
    journal = Journal("alice")
    journal.devices["<i>bob"], journal.waited = "CPU", 10.0
    for step in range(5000):
        journal.add({"alice": 3, "<i>bob": 1}, 1 / (1 + step))
    outcome = Outcome(journal=journal, seconds=20.0, saved=20.0, traffic=0)
    assert outcome.verdict.endswith("alice alone would have needed about 30 s, 1.50× as long")
    assert journal.parts() == {"alice": 0.75, "<i>bob": 0.25}
    assert len(journal.points) <= 400
    page = outcome.write(tmp_path).read_text()
    assert ("&lt;i&gt;bob" in page, "<i>bob" in page) == (True, False)


@pytest.mark.parametrize("text", ["", "2", "2:", "2:0", "1:-1", "nan:1", "1:inf", "2,1"])
def test_wrong_parts_get_an_example(text):
    with pytest.raises(InputError, match="as in 2:1"):
        parse_parts(text)


def test_parts_name_the_number_of_hosts():
    assert Sharing(parts=(2, 1, 1)).num_awaited == 2
    with pytest.raises(InputError, match="2 numbers for --hosts 3"):
        Sharing(hosts=3, parts=(2, 1))
