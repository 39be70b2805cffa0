"""Forwards to `thinwire._base.flat`."""

from thinwire._base.flat import PIECE, Flat, Layer, digest, is_finite, pieces

__all__ = ["PIECE", "Flat", "Layer", "digest", "is_finite", "pieces"]
