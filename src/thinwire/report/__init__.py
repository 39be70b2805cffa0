"""The run record and what is made of it: comparison, verdict, table, page, trace, live display."""

from typing import TYPE_CHECKING

from thinwire._base.lazy import export_lazily as _export_lazily

if TYPE_CHECKING:
    from thinwire.report.columns import comparison_table
    from thinwire.report.compare import (
        Comparison,
        MethodSummary,
        Spread,
        Target,
        compare,
    )
    from thinwire.report.html import report_html
    from thinwire.report.progress import LiveView, RunView
    from thinwire.report.reader import Follower, Record, RunRecord, read_record
    from thinwire.report.record import (
        SCHEMA,
        End,
        Eval,
        Header,
        Line,
        Note,
        Run,
        Sample,
        Span,
        Step,
    )
    from thinwire.report.recorder import Recorder
    from thinwire.report.render import Rendered, render
    from thinwire.report.target import parse_target
    from thinwire.report.timeline import write_trace
    from thinwire.report.verdict import remarks, verdict

__all__ = [
    "SCHEMA",
    "Comparison",
    "End",
    "Eval",
    "Follower",
    "Header",
    "Line",
    "LiveView",
    "MethodSummary",
    "Note",
    "Record",
    "Recorder",
    "Rendered",
    "Run",
    "RunRecord",
    "RunView",
    "Sample",
    "Span",
    "Spread",
    "Step",
    "Target",
    "compare",
    "comparison_table",
    "parse_target",
    "read_record",
    "remarks",
    "render",
    "report_html",
    "verdict",
    "write_trace",
]

# The page of `share` needs none of these, and each run of it would wait for their loading.
_NAMES = {
    "columns": "comparison_table",
    "compare": "Comparison MethodSummary Spread Target compare",
    "html": "report_html",
    "progress": "LiveView RunView",
    "reader": "Follower Record RunRecord read_record",
    "record": "SCHEMA End Eval Header Line Note Run Sample Span Step",
    "recorder": "Recorder",
    "render": "Rendered render",
    "target": "parse_target",
    "timeline": "write_trace",
    "verdict": "remarks verdict",
}
_export_lazily(
    __name__,
    {name: f"{__name__}.{home}" for home, names in _NAMES.items() for name in names.split()},
)
