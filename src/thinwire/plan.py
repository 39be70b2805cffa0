"""Forwards to `thinwire.worker.plan`."""

from thinwire.worker.plan import Batch, Optimizer, Plan, sites_of

__all__ = ["Batch", "Optimizer", "Plan", "sites_of"]
