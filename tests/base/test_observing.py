"""What only observes is told once when it fails, and never raises."""

from __future__ import annotations

import io
import os
import subprocess
import sys

import pytest
from rich.console import Console

from thinwire._base.observing import LastingStream, Observer, tell


@pytest.mark.survives("no ink")
def test_a_failure_is_told_once_and_later_calls_do_nothing(capsys: pytest.CaptureFixture[str]):
    calls: list[int] = []

    def draw(number: int) -> int:
        calls.append(number)
        if number == 2:
            raise OSError("no ink")
        return number

    chart = Observer("the chart")
    assert [chart(draw, number) for number in (1, 2, 3)] == [1, None, None]
    assert calls == [1, 2]
    assert chart.failed
    assert capsys.readouterr().err.count("training continues: no ink") == 1


def test_a_user_who_interrupts_is_heard():
    def stop() -> None:
        raise KeyboardInterrupt

    with pytest.raises(KeyboardInterrupt):
        Observer("the chart")(stop)


def closed() -> io.StringIO:
    stream = io.StringIO()
    stream.close()
    return stream


@pytest.mark.parametrize("stream", [None, closed()], ids=["none", "closed"])
def test_without_an_error_stream_nothing_is_told_and_nothing_raised(
    stream: io.StringIO | None,
    monkeypatch: pytest.MonkeyPatch,
    capsys: pytest.CaptureFixture[str],
):
    monkeypatch.setattr(sys, "stderr", stream)
    tell("something")
    Console(file=LastingStream()).print("something")  # pyright: ignore[reportArgumentType]
    assert capsys.readouterr().out == ""


SCRIPT = """
import sys
from rich.console import Console
from thinwire._base.observing import LastingStream, tell
sys.stdin.read()  # until nobody reads what is written
tell("gone — 1")
Console(file=LastingStream(sys.stdout)).print("gone — 2")
"""


@pytest.mark.distributed
@pytest.mark.slow
def test_a_pipe_that_nobody_reads_changes_no_exit_code():
    reading, writing = os.pipe()
    with subprocess.Popen(
        [sys.executable, "-c", SCRIPT], stdin=subprocess.PIPE, stdout=writing, stderr=writing
    ) as process:
        os.close(reading)
        os.close(writing)
        process.communicate(timeout=60)
    assert process.returncode == 0


def test_an_encoding_that_lacks_a_character_writes_its_number():
    stream = io.TextIOWrapper(io.BytesIO(), encoding="ascii", errors="backslashreplace")
    LastingStream(stream).write("±1\n")
    assert stream.buffer.getvalue() == b"\\xb11\n"  # pyright: ignore[reportAttributeAccessIssue]
