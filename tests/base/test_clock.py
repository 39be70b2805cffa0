"""The training's clock, against a system clock that the test moves."""

import threading

import pytest

from thinwire._base import clock, compiling
from thinwire._base.phases import Stopwatch


@pytest.fixture
def pass_time(monkeypatch):
    system = [0]
    monkeypatch.setattr(clock, "_state", (0, None))
    monkeypatch.setattr(clock, "perf_counter_ns", lambda: system[0])

    def pass_time(seconds):
        system[0] += seconds * 10**9

    return pass_time


def test_loading_kernels_takes_no_time_of_a_phase(pass_time, monkeypatch):
    monkeypatch.setattr(compiling, "_import_kernels", lambda _: pass_time(18))
    watch = Stopwatch()
    pass_time(1)
    with clock.setting_up():
        compiling.load_kernels.__wrapped__("kernels")
        pass_time(2)
        assert clock.now() == 1
    compiling.load_kernels.__wrapped__("kernels")
    pass_time(3)
    assert (clock.now(), clock.setup_seconds(), watch.seconds()) == (4, 38, {"other": 4})


def test_the_clock_runs_while_another_thread_sets_up(pass_time):
    thread = threading.Thread(target=clock.setting_up()(pass_time), args=[5])
    thread.start()
    thread.join()
    assert (clock.now(), clock.setup_seconds()) == (5, 0)
