"""Forwards to `thinwire._base.printing`."""

from thinwire._base.printing import NARROW, page, progress

__all__ = ["NARROW", "page", "progress"]
