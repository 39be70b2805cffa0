"""This process's connection to the other ranks of its split models, until the process ends."""

from __future__ import annotations

import os
from typing import Any

from thinwire.loop.interface import at_exit
from thinwire.split._channel import Channel
from thinwire.split._gradients import catch_up, live_splits
from thinwire.split._leading import answer
from thinwire.split._split import Split
from thinwire.wire.sockets import connect
from thinwire.wire.virtual.remote import session

_channels: dict[int, Channel] = {}

newest: list[Split] = []
"""Keeps the model alive for a rank 0 that still saves it when this rank's script has ended."""


def own_channel(deadline: float, interface: str | None) -> Channel:
    """Meet the other ranks, once. Blocks."""
    if os.getpid() not in _channels:
        expected = {"the way to train": "split_pretrained"}
        if (virtual := session()) is not None:
            comm = virtual.meet(0, expected, {"method": "split"})
        else:
            # Long waits are usual here: another rank may be downloading its weights.
            comm = connect(expected=expected, deadline=deadline, warn_after=60, interface=interface)
        _channels[os.getpid()] = Channel(comm)
        at_exit(leave)
    return _channels[os.getpid()]


def leave(error: BaseException | None = None) -> None:
    """Say goodbye once rank 0 needs nothing more, or tell the others of an error. Blocks."""
    channel = _channels.pop(os.getpid(), None)
    if channel is None:
        return
    comm: Any = channel.comm
    if error is not None:
        comm.__exit__(type(error), error, error.__traceback__)
        return
    with comm:
        catch_up()
        channel.post_all("end")
        while channel.rank and (message := channel.wait(0, "end", "lead")).kind == "lead":
            what, number = message.facts
            split = next((each for each in live_splits() if each.number == number), None)
            if split is None:
                raise channel.apart("end", 0, what)
            answer(split)
