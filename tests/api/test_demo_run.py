"""The parts of `thinwire demo`. tests/hosts/test_demo_run_command.py runs the whole of it."""

import os
import socket
import threading
import time
from dataclasses import replace
from types import SimpleNamespace

import psutil
import pytest

from thinwire._base.system.processes import is_running
from thinwire.api._demo_run import slowdown
from thinwire.api._demo_run.command import run_demo
from thinwire.api._demo_run.link import Direction, Link
from thinwire.api._demo_run.programs import Programs
from thinwire.api._demo_run.report import write_report
from thinwire.api._demo_run.results import Demo, Point, Row, extrapolate
from thinwire.api._demo_run.setting import fit_setting
from thinwire.errors import InputError, ThinwireError
from thinwire.wire._invitations.address import Address

WAITS = "import time; time.sleep(600)"
HAS_CHILD = f"""
import subprocess, sys
child = subprocess.Popen([sys.executable, "-c", {WAITS!r}, "rank"], start_new_session=True)
print(child.pid)
child.wait()
"""


def wait_until(condition):
    until = time.monotonic() + 60
    while not condition():
        assert time.monotonic() < until
        time.sleep(0.001)


def row(label, *times, last_loss=2.0):
    losses = [3.0, 2.5, last_loss]
    points = [Point(10 * (i + 1), at, losses[i]) for i, at in enumerate(times)]
    return Row(label=label, command="", measured=points)


@pytest.fixture
def demo(tmp_path):
    alone = row("one host", 2, 4, 6)
    ddp = row("DDP", 15, 25)
    return Demo(
        alone=alone,
        ddp=replace(ddp, extrapolated=extrapolate(ddp.measured, alone.measured)),
        default=row("default", 2, 3, 5, last_loss=2.02),
        named=[row("ashl", 3, 5, 7)],
        failed=[],
        setting=replace(fit_setting(6, 0.1, 1000), is_uneven=True),
        folder=tmp_path,
    )


def test_bytes_queue_at_the_rate_and_an_idle_link_saves_almost_nothing_up():
    direction = Direction(1000)
    assert direction.reserve(2000, now=100) == pytest.approx(102, abs=0.01)
    assert direction.reserve(1000, now=101) == pytest.approx(103, abs=0.01)
    assert direction.reserve(1000, now=200) == pytest.approx(201, abs=0.01)


def test_the_link_carries_both_directions_to_their_ends_and_counts_them():
    question = os.urandom(50_000)
    with socket.create_server(("127.0.0.1", 0)) as server, Link(1e9) as link:
        entrance = link.open(Address(*server.getsockname()))
        with socket.create_connection(entrance, 60) as joiner, server.accept()[0] as first:
            joiner.sendall(question)
            joiner.shutdown(socket.SHUT_WR)
            assert b"".join(iter(lambda: first.recv(1 << 16), b"")) == question
            first.sendall(b"answer")
            first.close()
            assert b"".join(iter(lambda: joiner.recv(1 << 16), b"")) == b"answer"
    assert (link.to_first.size, link.to_joiner.size) == (50_000, 6)


@pytest.mark.parametrize("step_seconds", [0.01, 0.2])
def test_on_any_pc_one_host_trains_as_long_and_an_exchange_takes_eight_steps(step_seconds):
    setting = fit_setting(40, step_seconds, 434_000)
    assert setting.num_steps * step_seconds == pytest.approx(40)
    exchange_seconds = 4 * 434_000 / setting.bandwidth
    assert exchange_seconds == pytest.approx(8 * step_seconds / 2, rel=0.05)


def test_ddp_is_extrapolated_without_its_slow_start_and_says_so(demo):
    assert demo.ddp.end == Point(30, 35, 2.0)
    assert "35.0 s         2.0000  extrapolated; the loss is one host's" in demo.summary
    finished = replace(demo, ddp=row("DDP", 15, 25, 35))
    assert "extrapolated;" not in finished.summary
    assert "was stopped" not in finished.summary


@pytest.mark.parametrize(
    ("seconds", "loss", "words"),
    [
        (
            5,
            2.02,
            "7.0× as fast as DDP, and 1.2× as fast as one host. Its held-out loss is 1.0 % a",
        ),
        (6, 1.98, "about as fast as one host. Its held-out loss is 1.0 % below"),
        (12, 2.0, "2.0× as slow as one host"),
    ],
)
def test_the_verdict_tells_the_result_whatever_it_is(demo, seconds, loss, words):
    assert words in replace(demo, default=row("default", 1, 2, seconds, last_loss=loss)).verdict


def test_the_report_has_every_row_and_what_was_imitated(demo):
    write_report(replace(demo, failed=["dgc"]))
    page = (demo.folder / "report.html").read_text("utf-8")
    for words in ("DDP, extrapolated", "ashl", "7.0 s", "two thirds", "under dgc has failed"):
        assert words in page


@pytest.mark.parametrize(("method", "words"), [("ashll", "ashl"), ("split", "thinwire methods")])
def test_a_wrong_method_is_refused_before_anything_is_written(tmp_path, method, words):
    with pytest.raises(InputError, match=words):
        run_demo(1, tmp_path / "out", [method], print)
    assert not (tmp_path / "out").exists()


def test_a_script_of_the_user_is_not_replaced(tmp_path):
    (tmp_path / "train.py").write_text("mine")
    with pytest.raises(InputError, match=r"has another train\.py; give a new folder"):
        run_demo(1, tmp_path, [], print)
    assert (tmp_path / "train.py").read_text() == "mine"


@pytest.mark.distributed
def test_a_failed_joiner_ends_the_wait_with_its_last_lines(tmp_path):
    with Programs(tmp_path, {}) as programs:
        first = programs.start(["-S", "-c", WAITS])
        programs.start(["-S", "-c", "raise SystemExit('no room')"])
        with pytest.raises(ThinwireError, match=r"(?s)the second host .*no room"):
            list(programs.lines())
    assert not is_running(first)


@pytest.mark.distributed
def test_only_the_rank_is_slowed_and_no_process_is_left_stopped_or_running(tmp_path, monkeypatch):
    monkeypatch.setattr(slowdown, "_TURN", 0.05)
    with Programs(tmp_path, {}) as programs:
        launcher = psutil.Process(programs.start(["-S", "-c", HAS_CHILD]))
        rank = psutil.Process(int(next(programs.lines())))
        with slowdown.slowed(launcher.pid, "rank", 0.5):
            wait_until(lambda: rank.status() == psutil.STATUS_STOPPED)
            assert launcher.status() != psutil.STATUS_STOPPED
        wait_until(lambda: rank.status() != psutil.STATUS_STOPPED)
    wait_until(lambda: not is_running(rank.pid) and not is_running(launcher.pid))


def test_the_slow_host_has_its_speed_although_sleeps_end_late(monkeypatch):
    is_over = threading.Event()
    process = SimpleNamespace(is_stopped=False)
    process.suspend = lambda: setattr(process, "is_stopped", True)
    process.resume = lambda: setattr(process, "is_stopped", False)
    seconds = {False: 0.0, True: 0.0}

    def sleep(asked):
        seconds[process.is_stopped] += asked + 0.001
        if sum(seconds.values()) > 10:
            is_over.set()

    clock = SimpleNamespace(sleep=sleep, monotonic=lambda: sum(seconds.values()))
    monkeypatch.setattr(slowdown, "time", clock)
    slowdown._take_turns([process], 2 / 3, is_over)
    assert seconds[False] / sum(seconds.values()) == pytest.approx(2 / 3, abs=0.001)
