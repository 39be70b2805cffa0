"""Forwards to `thinwire.measure`."""

from thinwire.measure.doctor import Request, examine, show, write_json
from thinwire.measure.group import start_processes
from thinwire.measure.host import stuck
from thinwire.measure.results import Examination, Finding

__all__ = [
    "Examination",
    "Finding",
    "Request",
    "examine",
    "show",
    "start_processes",
    "stuck",
    "write_json",
]
