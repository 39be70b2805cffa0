"""Forwards to `thinwire.wire.virtual.world`."""

from thinwire.wire.virtual.world import VirtualComm, VirtualTask

__all__ = ["VirtualComm", "VirtualTask"]
