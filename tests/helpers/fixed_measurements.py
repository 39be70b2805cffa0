"""Fixed values in place of what `auto` measures, so that its choice is the same in every run."""

from __future__ import annotations

from dataclasses import replace
from unittest import mock

from thinwire.loop.auto import _chooser
from thinwire.planner.rule import advise


def auto_measures(exchange, step_times=(1.0, 1.0)):
    """A patch under which an exchange, and a step of each rank, take so many seconds."""
    fixed = {"exchange": exchange, "latency": exchange, "step_times": step_times, "pass_time": 0.0}
    return mock.patch.object(
        _chooser, "advise", lambda at, *more: advise(replace(at, **fixed), *more)
    )
