from __future__ import annotations

import json
import re

from thinwire.report import compare
from thinwire.report.activity import activity_lines
from thinwire.report.html import report_html
from thinwire.report.record import Span

SPANS = [
    (0, what, int(start * 1e9), int(end * 1e9), -1, 0)
    for what, start, end in [
        ("wait", 1, 2),
        ("compute", 0, 1),
        ("send", 0.5, 1.5),
        ("send", 0.6, 1.2),
    ]
]


def _replay(record):
    text = report_html(record, compare(record, "0.5"))
    return text, [json.loads(each) for each in re.findall(r"data-texts='([^']*)'", text)]


def test_overlapping_spans_count_once():
    busy, idle = activity_lines("r", SPANS, 2)
    seconds = [sum(x) * busy.interval / 100 for x in (busy.compute, busy.send, busy.wait)]
    assert seconds == [1.0, 0.5, 0.5]
    assert not any(idle.compute + idle.send + idle.wait)


def test_the_replay_says_what_a_machine_does_in_each_frame(make_run, make_record):
    run = make_run("ddp", workers=1)
    run.activity = activity_lines("r", SPANS, 1)
    text, (clock, heading, machine) = _replay(make_record(run))
    assert clock[-1] == [240, "2 s"]
    assert heading[1] == [120, "loss 0.5 · target at 1 s"]
    assert machine[1:] == [[1, "computes"], [121, "sends"], [181, "waits"], [240, "done"]]
    assert '<path class="compute" d="M0 100H0V0H120V100H240V100z"/>' in text


def test_nothing_is_shown_for_a_time_that_was_not_recorded(make_run, make_record):
    run = make_run("ddp", workers=1)
    assert _replay(make_record(run))[1] == []
    run.spans = [Span(run="r", rank=0, what="compute", start=0.0, end=0.5)]
    assert 'left:25.00%;width:75.00%">not recorded' in _replay(make_record(run))[0]
