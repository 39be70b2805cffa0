"""Forwards to `thinwire.worker.parts`."""

from thinwire.worker.parts import OwnSamples, Samples, divide, parts_of, read_parts

__all__ = ["OwnSamples", "Samples", "divide", "parts_of", "read_parts"]
