"""The ways in which `run --hosts` starts all ranks again, and the words for each."""

from __future__ import annotations

import enum
from dataclasses import dataclass


class Level(enum.Enum):
    """What a restart changes. It holds for all later starts too."""

    ONE_MACHINE = "one machine"
    """The script sees one machine with a GPU for each rank; see `_machine.py`."""
    OWN_WORKERS = "own workers"
    """The same, and rank 0 alone runs it until it starts its workers; see `_workers.py`."""
    EQUAL_BATCHES = "equal batches"
    """The ranks' batches stay equal, whatever `--parts` says."""
    OWN_SHARDING = "own sharding"
    """The script's FSDP shards its model over all hosts; see `_sharding.py`."""
    NO_METHOD = "no method"
    """The script trains as under torchrun. The backend, the files and the seeds stay."""
    CAPTURED_STEP = "captured step"
    """The same, for a script whose step is a CUDA graph."""


@dataclass(frozen=True)
class Fallback:
    """One restart.

    Args:
        level: What it changes.
        reason: The error or the habit of the script that has caused it.
        worker: With `OWN_WORKERS`, the function that the program starts as its ranks, if known.
    """

    level: Level
    reason: str = ""
    worker: str = ""

    def announcement(self) -> str:
        """The line that says why the ranks start again."""
        if self.level is Level.EQUAL_BATCHES:
            return (
                "unequal batches have failed, so the script starts again with equal ones: "
                f"{self.reason}. To begin with those, pass --parts equal"
            )
        if self.level is Level.OWN_SHARDING:
            return (
                "the script starts again, and shards its model over all hosts: "
                f"{self.reason.rstrip('. ')}. To begin so, pass --keep-sharding"
            )
        if self.level is Level.NO_METHOD:
            return (
                "the script has failed in its first steps, so it starts again, and trains as under "
                f"torchrun: {self.reason}. thinwire then can't send less, or give faster ranks "
                "more work"
            )
        if self.level is Level.CAPTURED_STEP:
            return (
                f"the script starts again, and trains as under torchrun: {self.reason}. thinwire "
                "then can't send less, or give faster ranks more work"
            )
        return f"the script starts again, and sees one machine with all ranks' GPUs: {self.reason}"

    def reminder(self) -> str:
        """What an error of the next start adds; empty if the cause was no failure."""
        reason = self.reason.rstrip(". ")
        if self.level is Level.EQUAL_BATCHES:
            return (
                f"This was the script's second start, after unequal batches had failed: {reason}. "
                "If the first start's files are in the way, remove them and pass --parts equal, "
                "which starts it only once"
            )
        if self.level is Level.OWN_SHARDING:
            return f"This was the script's second start, with its own sharding, after: {reason}"
        if self.level is Level.NO_METHOD:
            return f"It ran without a method, since it had failed with one before: {reason}"
        return ""
