"""Forwards to `thinwire._base.forks`."""

from thinwire._base.forks import fork_context

__all__ = ["fork_context"]
