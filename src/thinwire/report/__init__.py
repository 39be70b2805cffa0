"""The run record and what is made of it: comparison, verdict, table, page, trace, live display."""

from typing import TYPE_CHECKING

from thinwire._base.lazy import export_lazily as _export_lazily

if TYPE_CHECKING:
    from thinwire.report.compare import compare
    from thinwire.report.progress import LiveView, RunView
    from thinwire.report.reader import Follower, Record, RunRecord, read_record
    from thinwire.report.record import End, Eval, Line, Note, Run, Sample
    from thinwire.report.recorder import Recorder
    from thinwire.report.render import Rendered, render
    from thinwire.report.target import parse_target
    from thinwire.report.verdict import verdict

__all__ = [
    "End",
    "Eval",
    "Follower",
    "Line",
    "LiveView",
    "Note",
    "Record",
    "Recorder",
    "Rendered",
    "Run",
    "RunRecord",
    "RunView",
    "Sample",
    "compare",
    "parse_target",
    "read_record",
    "render",
    "verdict",
]

# The page of `share` needs none of these, and each run of it would wait for their loading.
_NAMES = {
    "compare": "compare",
    "progress": "LiveView RunView",
    "reader": "Follower Record RunRecord read_record",
    "record": "End Eval Line Note Run Sample",
    "recorder": "Recorder",
    "render": "Rendered render",
    "target": "parse_target",
    "verdict": "verdict",
}
_export_lazily(
    __name__,
    {name: f"{__name__}.{home}" for home, names in _NAMES.items() for name in names.split()},
)
