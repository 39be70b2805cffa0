"""Charts of results."""

from thinwire.report.figures import curves_svg

__all__ = ["curves_svg"]
