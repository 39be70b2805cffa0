"""Which device a rank's stage is on. Two ranks never share a card while another one is idle."""

from __future__ import annotations

import os
import socket
from collections.abc import Sequence
from typing import Any

import torch

from thinwire.errors import InputError
from thinwire.run.split._channel import Channel


def own_device(channel: Channel, device_map: Any) -> torch.device:
    """The device that a `device_map` names, else a card, else the CPU. All ranks call. Blocks.

    Raises:
        InputError: it names several.
    """
    named = set(device_map.values()) if isinstance(device_map, dict) else {device_map}
    if len(named) > 1 or "disk" in named:
        raise InputError(
            f"device_map = {device_map!r}: a rank of a split model uses one device. Start a rank "
            "for each GPU (torchrun --nproc-per-node), and leave device_map out"
        )
    [one] = named
    card = torch.accelerator.current_accelerator(check_available=True)
    if one in (None, "auto", "balanced", "balanced_low_0", "sequential"):
        one = card.type if card else "cpu"
    device = torch.device(one)
    count = 0 if device.type == "cpu" else torch.accelerator.device_count()
    visible = sorted(item for item in os.environ.items() if item[0].endswith("_VISIBLE_DEVICES"))
    own = [f"{socket.gethostname()} {device.type} {visible}", count, device.index]
    indices = assign_cards([message.facts for message in channel.share("a GPU", own)])
    if count:
        device = torch.device(device.type, indices[channel.rank])
        if count > 1:
            torch.accelerator.set_device_index(device)
    return device


def assign_cards(wishes: Sequence[Sequence[Any]]) -> list[int]:
    """A card for each rank: the one that it names, unless another has fewer ranks on it.

    Args:
        wishes: for each rank, what tells its machine from others, how many cards it sees, and the
            index that it names or None.

    >>> assign_cards([("a", 2, 0), ("a", 2, 0), ("b", 4, None), ("b", 4, 0), ("b", 4, 3)])
    [0, 1, 1, 0, 3]
    """
    users: dict[str, list[int]] = {machine: [0] * max(1, count) for machine, count, _ in wishes}
    cards: dict[int, int] = {}
    for rank, (machine, count, index) in enumerate(wishes):
        if index is not None and index < count and not users[machine][index]:
            cards[rank], users[machine][index] = index, 1
    for rank, (machine, _, _) in enumerate(wishes):
        if rank not in cards:
            cards[rank] = users[machine].index(min(users[machine]))
            users[machine][cards[rank]] += 1
    return [cards[rank] for rank in range(len(wishes))]
