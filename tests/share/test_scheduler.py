"""The scheduler's states and rests."""

import re
from pathlib import Path

import pytest

from thinwire import share
from thinwire.share._dealing.clock import Clock
from thinwire.share._pool.reasons import Certainty, Reasons
from thinwire.share._pool.scheduler import Agenda, Readiness, Scheduler, StepState


@pytest.fixture
def joiners():
    return {"bob": object()}


@pytest.fixture
def scheduler(joiners):
    return Scheduler(Clock(), is_fixed=False, joiners=joiners)


def plan_steps(scheduler, works, least):
    """Plans save time from the work `least` on. Returns which steps were planned at all."""
    agenda = Agenda()
    planned = []
    for work in works:
        planned.append(scheduler.may_share(agenda, has_free_joiner=True))
        if planned[-1]:
            scheduler.note_plan(agenda, work, saves_time=work >= least)
        scheduler.end_step()
    return planned


def test_plans_that_save_no_time_are_made_ever_more_rarely(scheduler):
    planned = plan_steps(scheduler, [1] * 200, least=2)
    assert [step for step, is_planned in enumerate(planned) if is_planned] == [0, 1, 6, 19, 48, 109]
    assert scheduler.counts == {StepState.NO_SPEED_UP: 200}


def test_an_epochs_short_last_step_holds_up_no_other_step(scheduler):
    assert all(plan_steps(scheduler, [4, 1] * 50, least=2))


def test_steps_that_stay_small_rest_after_all(scheduler):
    assert sum(plan_steps(scheduler, [4] + [1] * 200, least=2)) < 20


@pytest.mark.parametrize("until_other_joiners", [False, True])
def test_only_a_refusal_for_the_present_joiners_ends_with_another(
    scheduler, joiners, until_other_joiners
):
    agenda = Agenda()
    scheduler.refuse(agenda, until_other_joiners)
    assert not scheduler.may_share(agenda, has_free_joiner=True)
    joiners["carol"] = object()
    assert scheduler.may_share(agenda, has_free_joiner=True) == until_other_joiners


def test_joiners_that_have_passed_go_on_while_a_newcomers_check_is_postponed(scheduler):
    agenda = Agenda()
    readiness = Readiness(has_passed=True, has_untested=True, has_newcomer=True)
    decisions = [scheduler.decide(agenda, readiness) for _ in range(12)]
    assert decisions == [StepState.CHECKED] * 10 + [StepState.SHARED] * 2


def test_a_step_with_a_shared_call_counts_as_shared(scheduler):
    for state in (StepState.REFUSED, StepState.SHARED, StepState.CHECKED):
        scheduler.note(state)
    scheduler.end_step()
    assert scheduler.counts == {StepState.SHARED: 1}


def test_only_a_firmer_reason_gets_a_second_line_and_a_success_takes_it_back():
    lines = []
    reasons = Reasons("first", lines.append)
    for reason, certainty in zip("abcd", [1, 3, 3, 2], strict=True):
        reasons.tell("model", "Net", reason, Certainty(certainty))
    assert lines == ["Net trains on first alone for now: a", "Net trains on first alone: b"]
    assert reasons.lines == lines[1:]
    reasons.note_shared("model")
    reasons.note_shared("model")
    assert (len(lines), reasons.lines, reasons.reason_of("Net")) == (3, [], "")


def test_a_mere_attempt_takes_back_an_obstacle_but_not_a_measured_loss():
    lines = []
    reasons = Reasons("first", lines.append)
    for certainty in (Certainty.FOR_NOW, Certainty.UNTIL_LOOP_CHANGES):
        reasons.tell("model", "Net", "why", certainty)
        reasons.note_shared("model", is_attempt=True)
    assert ["is shared now" in line for line in lines] == [False, False, True]


def test_a_model_that_is_shared_by_turns_gets_few_lines_but_hears_each_new_firm_reason():
    lines = []
    reasons = Reasons("first", lines.append)
    for _ in range(100):
        reasons.tell("model", "Net", "old", Certainty.FOR_GOOD)
        reasons.note_shared("model")
    reasons.tell("model", "Net", "new", Certainty.FOR_GOOD)
    assert (len(lines), lines[-1]) == (7, "Net trains on first alone: new")


def timed_steps(scheduler, seconds_of, count):
    """Steps take a second alone. Returns those that were left alone for a timing."""
    agenda = Agenda()
    timed = []
    for _ in range(2):
        scheduler.note_alone("kind", 1.0, 1.0, is_steady=True)
    for step in range(count):
        is_shared = scheduler.may_share(agenda, has_free_joiner=True)
        scheduler.end_step()
        if is_shared:
            scheduler.note_shared("kind", 1.0, seconds_of(step))
        else:
            scheduler.note_alone("kind", 1.0, 1.0, is_steady=step - 1 in timed)
            timed.append(step)
    return timed


def test_the_first_host_is_rarely_timed_while_shared_steps_stay_steady(scheduler):
    assert timed_steps(scheduler, lambda step: 0.5 + step % 3 / 100, 2100) == [2000, 2001]


@pytest.mark.parametrize("later", [0.3, 0.7])
def test_it_is_timed_again_once_they_change(scheduler, later):
    timed = timed_steps(scheduler, lambda step: 0.5 if step < 300 else later, 1000)
    assert len(timed) == 2
    assert 300 < timed[0] < 310


def test_a_costly_attempt_is_followed_by_a_rest_that_makes_up_for_it(scheduler):
    agenda = Agenda()
    scheduler.note_plan(agenda, 1.0, saves_time=False, steps_lost=20)
    assert scheduler.rest_of(agenda).until == 2000


@pytest.mark.parametrize(("seconds", "length"), [(0.002, 4000), (1.0, 100)])
def test_the_rest_of_short_steps_also_makes_up_for_the_watching(scheduler, seconds, length):
    agenda = Agenda()
    scheduler.note_alone("kind", 1.0, seconds, is_steady=True)
    scheduler.note_plan(agenda, 1.0, saves_time=False, steps_lost=1)
    assert scheduler.rest_of(agenda).until == length


def test_failures_of_any_workload_lengthen_the_rests_until_sharing_has_paid(joiners):
    scheduler = Scheduler(clock := Clock(), is_fixed=False, joiners=joiners)

    def length_of_a_rest():
        agenda = Agenda()
        scheduler.note_plan(agenda, 1.0, saves_time=False, steps_lost=1)
        return scheduler.rest_of(agenda).until

    for _ in range(2):
        scheduler.note_alone("kind", 1.0, 0.002, is_steady=True)
    assert [length_of_a_rest() for _ in range(5)] == [4000, 8000, 16_000, 32_000, 32_000]
    for _ in range(30):
        scheduler.note_shared("kind", 1.0, 0.001)
    assert length_of_a_rest() == 1  # the run is ahead
    clock.overhead = 1.0
    assert length_of_a_rest() == 4000


@pytest.mark.parametrize(("later", "is_slower"), [(0.6, False), (1.2, True)])
def test_a_doubt_that_is_settled_late_goes_by_the_latest_steps(scheduler, later, is_slower):
    for _ in range(2):
        scheduler.note_alone("kind", 1.0, 1.0, is_steady=True)
    for seconds in [1.2] * 6 + [later] * 10:
        scheduler.end_step()
        scheduler.note_shared("kind", 1.0, seconds)
    scheduler.note_alone("kind", 1.0, 1.0, is_steady=False)
    for _ in range(3):
        scheduler.note_shared("kind", 1.0, 1.2)
    assert scheduler.is_slower == is_slower


def test_only_the_scheduler_changes_its_state():
    owner = r"(scheduler|agenda|schedule)\."
    change = re.compile(rf"{owner}([\w.]+ [-+|]?= |_|stay_alone|restart|is_due)|schedule\.note")
    files = Path(share.__file__).parent.rglob("*.py")
    assert {x.name for x in files if change.search(x.read_text("utf-8"))} == {"scheduler.py"}
