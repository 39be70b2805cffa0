"""What a joiner's call changes beside its output, so that the first host can change it too."""

from __future__ import annotations

from collections import deque
from collections.abc import Mapping, Sequence
from typing import Any

import torch

from thinwire.share._errors import RETURN_INSTEAD, MalformedError, SurpriseError, UndividableError
from thinwire.share._script.following import flat_statistics, set_statistics
from thinwire.share._script.marks import Absent, Items, Kept, Path, is_in_place, name_of
from thinwire.share._script.state import State
from thinwire.share._script.trees import PLAIN, assign, plain_data
from thinwire.wire.staging import copied_to

Effect = tuple[int, str, Any]
"""A path's position among those that the first host knows; "set", "write" or "delete"; a value."""

_CONTAINERS = (list, tuple, set, deque)


def without_refilled(state: State, changes: Mapping[Path, Any]) -> dict[Path, Any]:
    """The changes, apart from the lists that only have other items, since those have own marks.

    MONAI's DynUNet keeps its outputs in such a list, which several of its layers hold.
    """
    lists = {
        path: mark
        for path, mark in changes.items()
        if isinstance(mark, Items) and is_in_place(state.marks.get(path), mark)
    }
    refilled = {
        mark.identity
        for path, mark in lists.items()
        if mark.length == state.marks[path].length and _has_marked_items(state, path, mark.length)
    }
    return {x: y for x, y in changes.items() if not (x in lists and y.identity in refilled)}


def _has_marked_items(state: State, path: Path, length: int) -> bool:
    return all(isinstance(state.marks.get((*path, index)), Kept) for index in range(length))


def refuse_unsendable(changes: Mapping[Path, Any]) -> None:
    """Raise an `UndividableError` unless a joiner can send each of these new marks' values."""
    for path, mark in changes.items():
        is_short = isinstance(mark, Items) and mark.is_whole and mark.kind in _CONTAINERS
        if not (mark is Absent or type(mark) in PLAIN or isinstance(mark, Kept) or is_short):
            raise UndividableError(
                f"its call also changes {name_of(path)}, which a joiner can't send back",
                RETURN_INSTEAD,
            )


def effects_of(
    before: State, after: State, changed: Sequence[Path], known: Sequence[Path]
) -> list[Effect]:
    """On a joiner. Raises a SurpriseError for a change that no call on the first host has made."""
    marks = without_refilled(before, {path: after.marks.get(path, Absent) for path in changed})
    refuse_unsendable(marks)
    positions = {path: position for position, path in enumerate(known)}
    effects: list[Effect] = []
    for path, mark in marks.items():
        if path not in positions:
            raise SurpriseError(f"its call also sets {name_of(path)}")
        kind = "write" if is_in_place(before.marks.get(path), mark) else "set"
        if mark is Absent:
            effects.append((positions[path], "delete", None))
        elif isinstance(mark, Items):
            if kind == "set" and mark.kind not in (list, tuple):
                raise SurpriseError(f"its call also sets {name_of(path)}")
            items = mark.kind(mark.values) if kind == "set" else mark.values
            effects.append((positions[path], kind, items))
        else:
            effects.append((positions[path], kind, after.objects.get(path, mark)))
    return effects


def apply_effects(state: State, effects: Sequence[Effect], known: Sequence[Path]) -> list[Path]:
    """On the first host. Returns the paths that have got tensors.

    After a MalformedError, the caller restores the state.
    """
    try:
        for position, kind, value in effects:
            path = known[position]
            present = state.get(path)
            if kind != "write":
                state.put(path, Absent if kind == "delete" else value)
            elif isinstance(present, torch.Tensor) and present.shape == value.shape:
                plain_data(present).copy_(value.detach())
            elif isinstance(present, list | set | deque):
                present.clear()
                (present.update if isinstance(present, set) else present.extend)(value)
            else:
                state.put(path, value)
        return [known[x] for x, _, value in effects if isinstance(value, torch.Tensor)]
    except (TypeError, ValueError, LookupError, AttributeError) as error:
        raise MalformedError(f"malformed changes ({str(error)[:100]})") from None


def norms_of(state: State) -> list[torch.Tensor]:
    """The batch norms' running statistics, and the batches that each has counted."""
    counts = [count.to(state.device) for count in _counts(state)]
    return [flat_statistics(state), torch.stack(counts) if counts else torch.zeros(0, device="cpu")]


def set_norms(state: State, statistics: torch.Tensor | None, counts: torch.Tensor) -> None:
    """The reverse of `norms_of`. Each vector crosses a card's bus once."""
    if statistics is not None and len(statistics):
        set_statistics(state, copied_to(statistics, state.device))
    if targets := list(map(plain_data, _counts(state))):
        assign(targets, copied_to(counts, state.device).unbind(), add=False)


def _counts(state: State) -> list[torch.Tensor]:
    return [x.num_batches_tracked for x in state.norms if x.num_batches_tracked is not None]
