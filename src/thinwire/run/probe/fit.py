"""Forwards to `thinwire.measure`."""

from thinwire.measure.fit import Fitted, fit

__all__ = ["Fitted", "fit"]
