"""Forwards to `thinwire._base.system.kind`."""

from thinwire._base.system.kind import refuse_windows

__all__ = ["refuse_windows"]
