"""Forwards to `thinwire.wire.keys`."""

from thinwire.wire.keys import Keys, new_keys, new_token, read_keys

__all__ = ["Keys", "new_keys", "new_token", "read_keys"]
