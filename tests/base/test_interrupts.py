"""Told to end, once."""

from __future__ import annotations

import signal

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
