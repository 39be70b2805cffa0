"""This process's connection to the other ranks of its split models, until the process ends.

A failure between two steps, such as one after the training, doesn't cost the trained model. A rank
that has failed still answers rank 0, and rank 0 saves what is unsaved before it gives up.
"""

from __future__ import annotations

import contextlib
import os
from collections.abc import Callable
from pathlib import Path
from typing import Any

from thinwire._base.observing import one_line
from thinwire._base.patching import patch_everywhere
from thinwire.errors import InputError, ThinwireError, WorkerFailedError
from thinwire.loop.interface import at_exit
from thinwire.run.split._channel import Channel
from thinwire.run.split._gradients import catch_up, live_splits
from thinwire.run.split._leading import answer_unjoined, leading
from thinwire.run.split._peft import MERGING, repeat_merge
from thinwire.run.split._saving import RESCUING
from thinwire.run.split._split import Split, journals
from thinwire.run.split._telling import say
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
            patch_everywhere("torch.distributed", ["barrier"], _barrier)
        _channels[os.getpid()] = Channel(comm, answer_unjoined)
        at_exit(leave)
    return _channels[os.getpid()]


def has_met() -> bool:
    """Whether this process is a rank of a split."""
    return os.getpid() in _channels


def _barrier(_: str, plain: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
    """Scripts wait here while rank 0 saves or generates, for which it needs their answers."""
    channel = _channels.get(os.getpid())
    if channel and not channel.in_call and (args[0] if args else kwargs.get("group")) is None:
        catch_up()
        channel.of_rank_0("a barrier", None)
    return plain(*args, **kwargs)


def leave(error: BaseException | None = None) -> None:
    """Say goodbye once rank 0 needs nothing more, or tell the others of an error. Blocks."""
    if error is not None:
        save_after(error)
    channel = _channels.pop(os.getpid(), None)
    if channel is None:
        return
    comm: Any = channel.comm
    channel.interrupted = True
    if error is None:
        with comm:
            catch_up()
            _end(channel, None)
            while journals:
                journals.pop().end()
        return
    while journals:
        journals.pop().fail(error)
    comm.__exit__(type(error), error, error.__traceback__)


def save_after(error: BaseException) -> None:
    """After the script's error, let rank 0 save the model, if it can. Acts once. Blocks."""
    channel = _channels.get(os.getpid())
    if channel is not None and _can_save(channel, error):
        with contextlib.suppress(ThinwireError):  # the first error is the one to report
            _end(channel, one_line(error)) if channel.rank else _rescue()
        channel.interrupted = True


def _end(channel: Channel, failure: str | None) -> None:
    channel.post_all("end", failure)
    while channel.rank and (message := channel.wait(0, "end", MERGING)).kind == MERGING:
        number, *call = message.facts
        repeat_merge(next(split for split in live_splits() if split.number == number), *call)


def _can_save(channel: Channel, error: BaseException) -> bool:
    """Whether the ranks still reach each other, and hold a model that has trained."""
    of_wire = isinstance(error, ThinwireError) and not isinstance(
        error, InputError | WorkerFailedError
    )
    if not isinstance(error, Exception) or of_wire or channel.interrupted:
        return False
    splits = live_splits()
    return any(split.num_steps for split in splits) and all(s.between_steps for s in splits)


def _rescue() -> None:
    for split in live_splits():
        if split.num_steps == split.saved_at_step:
            continue
        folder = (split.output_dir or Path()) / "thinwire-rescued"
        adapted = split.peft_model is not None and hasattr(split.model, "peft_config")
        say(f"the run has failed after {split.num_steps} steps. Saving its model in {folder}…")
        try:
            with leading(split, RESCUING):
                model: Any = split.peft_model if adapted else split.model
                model.save_pretrained(folder)
        except Exception as error:
            say(f"the model couldn't be saved: {one_line(error)}")
        else:
            say(f"the trained {'adapter' if adapted else 'model'} is in {folder}.")
