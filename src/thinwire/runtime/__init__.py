"""What tasks, users' loops and served workers share: the runner, its snapshots and checkpoints."""

from thinwire.runtime.checkpoint import load_checkpoint, save_checkpoint
from thinwire.runtime.runner import MethodState, Runner, Snapshot

__all__ = ["MethodState", "Runner", "Snapshot", "load_checkpoint", "save_checkpoint"]
