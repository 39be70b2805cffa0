"""The virtual cluster."""

from thinwire.wire.virtual.world import LinkModel, World

__all__ = ["LinkModel", "World"]
