"""Forwards to `thinwire._base.allocator`."""

from thinwire._base.allocator import keep_freed_memory

__all__ = ["keep_freed_memory"]
