"""One request's use of the connection, on a joiner."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass

import torch

from thinwire.share import _time
from thinwire.share._transport.messages import Message, NormUse, Sums
from thinwire.share._transport.stream import Packet

Answer = tuple[Message, list[torch.Tensor]]


class CancelledError(Exception):
    """The first host has taken the task over."""


class EffectsError(Exception):
    """A pass has changed something that no check has seen it change."""


@dataclass
class Exchange:
    """One request's use of the connection.

    Attributes:
        waited: The seconds in which computing has stood still for the link and the codecs.
        held: In lockstep, the gradients that leave after the next sums, so as not to delay those.
    """

    receive: Callable[[], Packet]
    receive_sums: Callable[[NormUse], torch.Tensor]
    send: Callable[[Message, Sequence[torch.Tensor]], None]
    stop_if_cancelled: Callable[[], None]
    waited: float = 0.0
    held: list[Packet] | None = None

    def others(self, use: NormUse, own: torch.Tensor) -> torch.Tensor:
        """Give this host's sums of a batch norm, and return those of all others. Blocks."""
        began = _time.now()
        self.send(Sums(use=use), [own])
        self.flush()
        sums = self.receive_sums(use)
        self.waited += _time.now() - began
        return sums

    def flush(self) -> None:
        """Send what is held, and hold what comes next."""
        for packet in self.held or []:
            self.send(*packet)
        self.held = []
