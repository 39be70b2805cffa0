"""Forwards to `thinwire.measure`."""

from thinwire.measure.fit import commented

__all__ = ["commented"]
