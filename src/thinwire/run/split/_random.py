"""Keeps the ranks' random states equal, so that they shuffle their data alike."""

from __future__ import annotations

import random
from collections.abc import Callable, Sequence

import numpy as np
import torch

from thinwire.run.split._channel import Channel


def adopt_torch_state(channel: Channel, src: int) -> None:
    """Give all ranks one rank's state of torch's generator. All ranks call. Blocks."""
    if channel.rank == src:
        channel.post_all("random state", None, [torch.get_rng_state()])
    else:
        torch.set_rng_state(channel.wait(src, "random state").tensors[0])


def adopt_all_states(channel: Channel) -> None:
    """Give all ranks rank 0's states of Python, NumPy and torch. All ranks call. Blocks."""
    kind, words, *rest = np.random.get_state()
    own = [random.getstate(), [kind, np.asarray(words).tolist(), *rest]]
    (version, numbers, gauss), numpy_state = channel.of_rank_0("random state", own)
    random.setstate((version, tuple(numbers), gauss))
    np.random.set_state(tuple(numpy_state))
    seed = torch.initial_seed()
    adopt_torch_state(channel, 0)
    if torch.initial_seed() != seed:  # so the cards weren't seeded alike either
        state = torch.get_rng_state()
        torch.manual_seed(torch.initial_seed())
        torch.set_rng_state(state)


def draw_in_turn(channel: Channel, order: Sequence[int], draw: Callable[[], None]) -> None:
    """Let each stage go on from the state that the stage before it has left, as the layers of one
    process would. All ranks call, and end with the last stage's state. Blocks."""
    stage = order.index(channel.rank)
    if stage:
        torch.set_rng_state(channel.wait(order[stage - 1], "random state").tensors[0])
    draw()
    if channel.rank != order[-1]:
        channel.post(order[stage + 1], "random state", None, [torch.get_rng_state()])
    adopt_torch_state(channel, order[-1])
