"""Told to end, once."""

from __future__ import annotations

import itertools
import signal
import sys
import threading

import pytest

from thinwire._base.interrupts import interrupted_once


@pytest.mark.parametrize("first", [signal.SIGINT, signal.SIGTERM], ids=lambda n: n.name)
def test_the_first_signal_interrupts_and_those_after_it_cut_nothing_short(first):
    numbers = (signal.SIGINT, signal.SIGTERM)
    before = [signal.getsignal(number) for number in numbers]
    put_away: list[str] = []

    def work() -> None:
        with interrupted_once():
            try:
                signal.raise_signal(first)
            finally:
                for number in numbers:
                    signal.raise_signal(number)
                put_away.append("all")

    with pytest.raises(KeyboardInterrupt):
        work()
    assert put_away == ["all"]
    assert [signal.getsignal(number) for number in numbers] == before


def _interrupted_at(point: int, lock) -> bool:
    """Whether a wait has so many places where Python runs a handler. It runs ours at the last."""
    condition, places, reached = threading.Condition(lock), itertools.count(), []

    def at_each_call(frame, event, _):
        inside = frame.f_globals is vars(threading) and event in ("call", "c_return")
        if inside and next(places) == point:
            reached.append(True)
            sys.setprofile(None)
            signal.getsignal(signal.SIGTERM)(signal.SIGTERM, frame)

    try:
        with interrupted_once():
            sys.setprofile(at_each_call)
            with condition:
                condition.wait(0.001)
            len(reached)
            sys.setprofile(None)
    except KeyboardInterrupt:
        assert reached
        assert sys.getprofile() is None
        return True
    assert not reached
    return False


@pytest.mark.parametrize("make_lock", [threading.Lock, threading.RLock])
def test_a_signal_anywhere_in_a_wait_interrupts_it_and_leaves_its_lock_free(make_lock):
    for point in itertools.count():
        lock = make_lock()
        if not _interrupted_at(point, lock):
            break
        with pytest.raises(RuntimeError):
            lock.release()
    assert point > 8
