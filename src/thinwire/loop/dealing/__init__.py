"""Deals a loader's batches to the ranks by their speeds."""
