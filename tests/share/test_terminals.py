"""What both PCs say about a silent link, how a joiner's last line is drawn, and the report."""

import io
import json
import re
import xml.etree.ElementTree as ET
from collections import deque
from datetime import datetime

import pytest

from thinwire.share import _time
from thinwire.share._joiner.requests import Session
from thinwire.share._joiner.terminal import Terminal
from thinwire.share._joiner.written import Written
from thinwire.share._pool.pool import Pool
from thinwire.share._report import Journal, Outcome
from thinwire.share._settings import Sharing
from thinwire.share._transport.link import Frame, LinkClosedError
from thinwire.share._transport.messages import FROM_FIRST, Goodbye, Note, Status, pack, unpack

STATUS = Status(name="bob", first="alice", part=0.48, text="step 7")


class Wire:
    """A link that hears only when the test says so. Each wait moves the clock on."""

    bytes_sent = bytes_received = 0

    def __init__(self):
        self.now = self.heard = 0.0
        self.is_closed = False
        self.sent = []
        self.coming = {}

    def post(self, *buffers):
        self.sent.append(unpack(bytearray(b"".join(buffers)), FROM_FIRST)[0])

    def receive(self, timeout):
        if self.is_closed:
            raise LinkClosedError("the connection was closed")
        self.now += timeout
        if self.coming and min(self.coming) <= self.now:
            self.heard = self.now
            return Frame(bytearray(b"".join(pack(self.coming.pop(min(self.coming))))), self.now)
        return None

    def close(self):
        pass


@pytest.fixture
def wire(monkeypatch):
    wire = Wire()
    monkeypatch.setattr(_time, "now", lambda: wire.now)
    return wire


def test_the_first_host_names_a_silent_or_lost_joiner_and_its_return(wire):
    lines = []
    arrivals = deque([("bob", wire)])
    pool = Pool(Sharing(), "alice", lines.append, arrivals, lambda: None)

    def poll(now, heard):
        wire.now, wire.heard = now, heard
        pool.poll()
        return [lines.pop().removeprefix("thinwire: ") for _ in lines[:]]

    assert poll(0, 0) + poll(4, 0) == []
    assert poll(60, 0) + poll(61, 60) == []  # this PC itself has slept
    assert poll(66, 60) == []
    assert poll(67, 60)[0].startswith("bob has been silent for 5 s")
    assert poll(70, 60) == []
    assert poll(72, 72) == ["bob is back after 12 s"]
    assert wire.sent == [Note(text="bob is back after 12 s")]
    wire.is_closed = True
    assert poll(80, 79)[0].startswith("bob has left")
    wire.is_closed = False
    arrivals.append(("bob", wire))
    assert poll(109, 109) == ["bob is back after 30 s"]


def test_a_joiner_names_a_silent_link_and_its_end(wire):
    lines = []
    wire.coming = {0: STATUS, 3: Note(text="hello"), 15: Goodbye()}
    Session(lambda: wire, lines.append, Written()).serve([], None)
    state, _, silence, end = lines
    assert state == "thinwire: bob computes 48 % | step 7"
    assert silence.startswith("thinwire: bob has heard nothing from alice for 5 s")
    assert end.startswith("thinwire: alice answers again after 12")


def test_a_terminal_keeps_the_state_in_its_last_line(monkeypatch):
    class Screen(io.StringIO):
        def isatty(self):
            return True

        def lines(self):
            return [line.rstrip(" ").split("\r")[-1] for line in self.getvalue().split("\n")]

    monkeypatch.setattr("sys.stderr", screen := Screen())
    terminal = Terminal(lambda text: print(text, file=screen))
    terminal.show(STATUS)
    terminal.say("a note")
    terminal.show(Status(name="bob", first="alice", part=0, text="\x1b\n" + "x" * 200))
    assert screen.lines() == ["thinwire: a note", "this PC has no work now | ??" + "x" * 51]
    terminal.show(STATUS)
    assert screen.lines()[1:] == ["this PC computes 48 % | step 7"]


def test_the_report_names_the_script_and_the_date_and_stacks_seven_hosts(tmp_path):
    journal = Journal("pc0")
    journal.devices |= {f"pc{number}": "CPU" for number in range(7)}
    for _ in range(1000):
        journal.add(dict.fromkeys(journal.devices, 1), 1.0)
    outcome = Outcome(
        journal=journal,
        seconds=journal.points[-1].time,
        saved=0.0,
        traffic=0,
        program="<b>.py",
        started=datetime(2031, 2, 3, 4, 5),
    )
    page = outcome.write(tmp_path).read_text()
    assert ("share &lt;b&gt;.py" in page, "2031-02-03 04:05" in page) == (True, True)
    assert json.loads((tmp_path / "share.json").read_text())["started"] == "2031-02-03T04:05:00"
    chart = ET.fromstring(re.search(r"<svg[^>]*Each machine.*?</svg>", page, re.S)[0])
    bands = [re.findall(r" ([\d.]+)", path.get("d")) for path in chart.iter("path")]
    spans = [(max(map(float, band)), min(map(float, band))) for band in bands]
    assert len(spans) == 7
    assert [top for _, top in spans[:-1]] == [bottom for bottom, _ in spans[1:]]
