"""The one clock by which `share` decides. Tests put a simulated one in its place."""

from __future__ import annotations

from thinwire._base import pauses

now = pauses.perf_counter
"""Seconds since some moment. Call it as `_time.now()`, so that it can be replaced."""
