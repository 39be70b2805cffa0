"""What leaves a site: declared fields, secure sums, noise and its budget, for `fed` and `skin`."""

__all__ = []
