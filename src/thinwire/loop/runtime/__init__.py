"""What tasks, users' loops and served workers share: the runner, its snapshots and checkpoints."""

from thinwire.loop.runtime.runner import MethodState, Runner, Snapshot

__all__ = ["MethodState", "Runner", "Snapshot"]
