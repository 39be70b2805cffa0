"""Weights of which several ranks hold a copy, such as tied embeddings, have one digest.

The copies are compared before the first pass, again after the script has changed the model, and at
each save. Before they have trained, rank 0's copy replaces those that differ, as under DDP.
"""

from __future__ import annotations

import torch

from thinwire.checkpoints.fingerprints import fingerprint
from thinwire.errors import InputError
from thinwire.run.split._leading import fetch_from, follow, leading, own_weights
from thinwire.run.split._split import Split
from thinwire.run.split._telling import say

_ROUNDING = 1e-4
"""Of a weight's largest value: how far unlike processors' steps may take two copies apart."""


def check_before_pass(split: Split) -> None:
    """Compare the copies if this kind of pass is the first since the model was changed. Blocks.

    All ranks call, unless rank 0 leads.
    """
    channel = split.channel
    occasion = split.num_changes, torch.is_grad_enabled(), channel.leading
    if occasion in split.checked:
        return
    split.checked.add(occasion)
    split.mark_placeholders()
    if channel.rank:
        follow(split, "the first forward pass")
    else:
        with leading(split, "the first forward pass"):
            check_copies(split)


def check_copies(split: Split) -> None:
    """Make all copies equal, while rank 0 leads. Blocks.

    Raises:
        InputError: copies have come apart while they were trained.
    """
    channel = split.channel
    shared = [names for names in split.names_by_rank().values() if len(names) > 1]
    digests = {}
    for rank in sorted({rank for names in shared for rank in names}):
        wanted = [names[rank] for names in shared if rank in names]
        if rank:
            channel.post(rank, "digests", wanted)
            digests[rank] = channel.wait(rank, "digests").facts
        else:
            digests[rank] = {k: fingerprint(x) for k, x in own_weights(split, wanted).items()}
    for names in shared:
        first, *others = sorted(names)
        for rank in others:
            if digests[rank].get(names[rank]) != digests[first].get(names[first]):
                _replace_copy(split, (first, names[first]), (rank, names[rank]))


def _replace_copy(split: Split, source: tuple[int, str], target: tuple[int, str]) -> None:
    (first, first_name), (rank, name) = source, target
    right = fetch_from(split, first, [first_name])[first_name]
    difference = f"the copies of {name} on ranks {first} and {rank} differ"
    if split.num_steps == split.changed_at_step:
        say(f"{difference}, so rank {rank} takes rank {first}'s.")
    elif not _close(right, fetch_from(split, rank, [name]).get(name)):
        raise InputError(
            f"{difference}, so the ranks have not trained one model. Change this weight alike on "
            "all ranks, or before the first step"
        )
    split.channel.post(rank, "set weights")
    split.channel.send_all(rank, [{name: right}])


def _close(right: torch.Tensor, other: torch.Tensor | None) -> bool:
    if other is None or other.shape != right.shape or not right.is_floating_point():
        return False
    share = max(_ROUNDING, 4 * torch.finfo(right.dtype).eps)
    return bool((right.cpu() - other).abs().max() <= share * right.abs().max().cpu())
