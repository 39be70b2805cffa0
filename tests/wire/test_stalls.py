"""Only a script that does nothing for the others counts as absent."""

import pytest

from thinwire.wire._stalls import ScriptClock


@pytest.mark.parametrize(
    ("looks", "waiting", "absent"),
    [
        ([(False, 5, 100)] * 3, 0, 6),
        ([(False, step, 100) for step in range(3)], 0, 0),
        ([(False, 5, sent) for sent in range(3)], 0, 0),
        ([(True, 5, sent) for sent in range(3)], 6, 0),
        ([(True, step, 100) for step in range(3)], 0, 0),
        ([(False, 5, 100), (True, 5, 100), (False, 5, 100)], 0, 0),
    ],
    ids=["hangs", "is slow", "evaluates", "waits", "waits in each step", "has come meanwhile"],
)
def test_the_clock_tells_a_hanging_script_from_a_slow_one(looks, waiting, absent):
    clock = ScriptClock()
    for look in looks:
        clock.look(3.0, *look)
    assert (clock.waiting, clock.absent) == (waiting, absent)
