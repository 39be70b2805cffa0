"""Forwards to `thinwire.measure`."""

from thinwire.measure.probe import Files, probe, refusal_of
from thinwire.measure.request import Request
from thinwire.measure.results import Survey
from thinwire.measure.survey import Watcher, survey
from thinwire.run.probe.fit import Fitted, fit

__all__ = [
    "Files",
    "Fitted",
    "Request",
    "Survey",
    "Watcher",
    "fit",
    "probe",
    "refusal_of",
    "survey",
]
