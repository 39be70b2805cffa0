"""The log that each host of `share` and `run --hosts` keeps for a bug report.

    writing     what the rest of thinwire calls
    quoting     errors and other foreign text, without secrets or tensors
    file        the bounded file that all processes of a host append to

docs/reference/log.md has the levels. In a process that has opened no log, nothing is written.
"""

from thinwire._base.log.quoting import hide, hide_answers
from thinwire._base.log.writing import (
    attach,
    detail,
    failed,
    follow,
    note,
    note_environment,
    note_list,
    path,
    received,
    said,
    start,
    survived,
    surviving,
    tolerated,
    tolerating,
    warned,
)

__all__ = [
    "attach",
    "detail",
    "failed",
    "follow",
    "hide",
    "hide_answers",
    "note",
    "note_environment",
    "note_list",
    "path",
    "received",
    "said",
    "start",
    "survived",
    "surviving",
    "tolerated",
    "tolerating",
    "warned",
]
