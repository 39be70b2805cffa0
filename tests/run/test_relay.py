"""What `launch --ssh` shows of a host's progress bars and tracebacks."""

import io
import os

import pytest

from thinwire.run._ssh import _relay
from thinwire.run._ssh._relay import Printer, Text, read_lines, shorten_tracebacks


def whole_lines(monkeypatch, data, chunk):
    chunks = (data[start : start + chunk] for start in range(0, len(data) + chunk, chunk))
    with open(os.devnull, "rb") as file, monkeypatch.context() as patch:
        patch.setattr(os, "read", lambda *_: next(chunks))
        return [line.text for line in shorten_tracebacks(read_lines(file)) if not line.redrawn]


@pytest.mark.parametrize(
    ("text", "lines"),
    [
        ("\r1/3 █\r2/3 ██\r3/3 ███\n", ["3/3 ███"]),
        ("1/2\r2/2\r", ["2/2"]),
        ("one\r\ntwo\r\n", ["one", "two"]),
        ("\r1/3\r   \rloss 2.0\n\r2/3", ["loss 2.0", "2/3"]),
        ("\r1/3\n\reval 1/2\x1b[A\n\reval 2/2\x1b[A\r3/3\n", ["1/3", "3/3"]),
    ],
)
@pytest.mark.parametrize("chunk", [1, 2, 1000])
def test_only_the_last_state_of_a_bar_becomes_a_line(monkeypatch, text, lines, chunk):
    assert whole_lines(monkeypatch, text.encode(), chunk) == lines


def test_a_log_gets_a_bar_now_and_then(monkeypatch):
    log = io.StringIO()
    printer = Printer(["a"], log, log)
    for second in range(70):
        monkeypatch.setattr(_relay.time, "monotonic", lambda now=second: now)
        printer.line("a", Text(f"{second}/70", redrawn=True), error=True)
    assert log.getvalue() == "[a] 30/70\n[a] 60/70\n"


def test_a_terminal_redraws_the_bars_below_the_lines():
    screen = io.StringIO()
    screen.isatty = lambda: True
    printer = Printer(["a", "b"], screen, screen)
    for name, text in ("a", "1/9"), ("b", "1/7"), ("a", "2/9"):
        printer.line(name, Text(text, redrawn=True), error=True)
    printer.say("hello")
    last_drawn = screen.getvalue().rpartition("\r\x1b[2A\x1b[J")[2]
    assert last_drawn.replace("\x1b[?7l", "").replace("\x1b[?7h", "").splitlines() == [
        "launch: hello",
        "[a] 2/9",
        "[b] 1/7",
    ]


FRAMES = 'Traceback (most recent call last):\n  File "train.py", line 9\n    step()\n'


@pytest.mark.parametrize(
    "error",
    [
        "thinwire.errors.PeerDiedError: rank 1 died",
        "RuntimeError: [pair.cc:547] Connection closed by peer [10.0.0.2]:4000",
        "torch.distributed.elastic.multiprocessing.api.SignalException: Process 7 got signal: 15",
    ],
)
@pytest.mark.parametrize("prefix", ["", "[rank0]: "])
def test_the_end_of_another_process_takes_one_line(monkeypatch, error, prefix):
    text = "".join(prefix + line for line in f"{FRAMES}{error}\n".splitlines(keepends=True))
    assert whole_lines(monkeypatch, text.encode(), 1000) == [prefix + error]


@pytest.mark.parametrize(
    "end", ["KeyError: 3\n", "ConnectionResetError: [Errno 104] Connection reset by peer\n", ""]
)
def test_a_scripts_own_traceback_stays_whole(monkeypatch, end):
    assert whole_lines(monkeypatch, (FRAMES + end).encode(), 1000) == (FRAMES + end).splitlines()
