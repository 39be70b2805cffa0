"""The options of `thinwire share` that concern the training."""

from __future__ import annotations

from dataclasses import dataclass
from pathlib import Path

from thinwire.errors import InputError

BITS = (32, 16, 8, 4, 2)


@dataclass(frozen=True, kw_only=True)
class Sharing:
    """How a training is shared.

    Args:
        hosts: The number of machines to wait for, this one included.
        parts: Each machine's fixed part, this one's first. None deals by measured speed.
        bits: The bits of each weight and gradient that travels. None takes 32, 16 or 8, by the
            link's rate.
        delay: Whether a loop with one call a step gets each gradient one step late, and a Trainer's
            joiners always compute with the weights of the step before.
        local_norm: Whether batch norm sees only each machine's own rows.
        out: The folder for the report. None makes one in `runs`.
        program: What the report calls the script.
        arguments: The script's arguments, as the report shows them.
        local_joiners: The number of joiners that `--devices` starts on this machine.
    """

    hosts: int = 1
    parts: tuple[float, ...] | None = None
    bits: int | None = None
    delay: bool = False
    local_norm: bool = False
    out: Path | None = None
    program: str = ""
    arguments: str = ""
    local_joiners: int = 0

    def __post_init__(self) -> None:
        if self.hosts < 1:
            raise InputError(f"--hosts {self.hosts}: count this machine too, so give 1 or more")
        if self.bits not in (None, *BITS):
            raise InputError(f"--bits {self.bits}; allowed: {', '.join(map(str, BITS))}")
        if self.parts and self.hosts not in (1, len(self.parts)):
            raise InputError(
                f"--parts has {len(self.parts)} numbers for --hosts {self.hosts}; give one number "
                "for each machine, this one's first"
            )

    @property
    def keeps_local_exact(self) -> bool:
        """Whether there are local joiners whose values don't depend on the link to the others."""
        return self.local_joiners > 0 and self.bits is None

    @property
    def num_awaited(self) -> int:
        """The number of joiners without which the training doesn't start."""
        return (len(self.parts) if self.parts else self.hosts) - 1
