"""Forwards to `thinwire._base.passes`."""

from thinwire._base.passes import *  # noqa: F403
