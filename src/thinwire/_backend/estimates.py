"""What a collective returns in the place of a lost rank, and where no honest answer exists.

A sum of a few numbers, or a gather of one, is a metric or a flag, for which the survivors' mean is
a fair estimate. Anything larger is the lost rank's own data, such as its predictions.
"""

from __future__ import annotations

import contextlib
import math
import pickle
import threading
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import NamedTuple, NoReturn

import torch

from thinwire.wire import _lost

FEW = 8
"""Numbers in a sum of unknown meaning, at most. Scripts stack a loss, a count and some metrics."""

on_estimate: list[Callable[[], None]] = []
"""Called, by any thread, whenever a script gets an estimate."""


class Total(NamedTuple):
    """An estimate of all ranks' total, from a sum or from a gather that a script may add up.

    Attributes:
        excess: the estimate over the survivors' own total.
        is_count: whether it holds a whole number above 1 from each survivor, as of tokens.
    """

    excess: float
    is_count: bool


on_total: list[Callable[[Total], None]] = []
"""Called, by any thread, whenever a script gets such an estimate."""


class Repeats:
    """A block in which gathers of any size repeat the first rank's part for a lost rank, and sums
    of more than `FEW` numbers are estimated too. Its owner knows what the parts mean.

    Attributes:
        ranks: those whose parts were missing so far, which is the same on all survivors.
        are_new: whether the last gather has missed a rank that the one before had.
    """

    def __init__(self) -> None:
        self.ranks: set[int] = set()
        self.are_new = False


_blocks = threading.local()


@contextlib.contextmanager
def repeating_for_lost() -> Iterator[Repeats]:
    """Open such a block for this thread's collectives."""
    outer, _blocks.repeats = current_repeats(), Repeats()
    try:
        yield _blocks.repeats
    finally:
        _blocks.repeats = outer


def current_repeats() -> Repeats | None:
    """The innermost block that this thread is in."""
    return getattr(_blocks, "repeats", None)


def gather_objects(gather: Callable[[], object]) -> bool:
    """Call torch's `all_gather_object` so that a lost rank's object is the first rank's. Returns
    whether one was. Blocks."""
    while True:
        with repeating_for_lost() as repeats:
            try:
                gather()
                return bool(repeats.ranks)
            except (pickle.UnpicklingError, EOFError):
                # A rank that is lost after the gather of the sizes may cut the repeated bytes
                # short. All survivors have the same bytes, so all of them try again.
                if not repeats.are_new:
                    raise


def note_estimate() -> None:
    """A script gets an estimate."""
    for call in on_estimate:
        call()


def refuse(name: str, rank: int) -> NoReturn:
    """A collective can't do without a lost rank."""
    _lost.refuse(f"the script's {name}", rank)


def gathered(
    name: str,
    parts: Sequence[torch.Tensor | None],
    expected: Mapping[int, torch.Tensor],
    repeats: Repeats | None,
) -> list[torch.Tensor]:
    """Every rank's part of a gather, given None for the lost ranks."""
    lost, present = _split(parts)
    sizes = {like.numel() for like in expected.values()}
    if lost and repeats is not None and len(sizes) == 1:
        repeats.are_new = not repeats.ranks.issuperset(lost)
        repeats.ranks.update(lost)
        return [present[0] if part is None else part for part in parts]
    if lost and sizes != {1}:
        refuse(name, lost[0])
    # An integer may be an index or a size, of which a mean could be one that no rank has.
    filled = _filled(parts, by_mean=present[0].is_floating_point())
    if lost:
        _note_total(present, filled)
    return filled


def summands(
    name: str, parts: Sequence[torch.Tensor | None], op: str, repeats: Repeats | None
) -> list[torch.Tensor]:
    """Every rank's part of a reduction, given None for the lost ranks."""
    lost, present = _split(parts)
    if lost and ((repeats is None and len(present[0]) > FEW) or _has_slots(parts)):
        refuse(name, lost[0])
    is_sum = op in ("SUM", "AVG") and present[0].dtype != torch.bool
    filled = _filled(parts, by_mean=is_sum)
    if lost and is_sum:
        _note_total(present, filled)
    return filled


def _note_total(present: Sequence[torch.Tensor], filled: Sequence[torch.Tensor]) -> None:
    if present[0].is_complex():
        return
    values = torch.stack([part.reshape(-1) for part in present]).double()
    is_count = ((values > 1) & (values == values.round())).all(0).any()
    excess = float(torch.stack(list(filled)).double().abs().sum() / values.abs().sum())
    if math.isfinite(excess):
        for call in on_total:
            call(Total(excess, bool(is_count)))


def _split(parts: Sequence[torch.Tensor | None]) -> tuple[list[int], list[torch.Tensor]]:
    lost = [rank for rank, part in enumerate(parts) if part is None]
    return lost, [part for part in parts if part is not None]


def _has_slots(parts: Sequence[torch.Tensor | None]) -> bool:
    """Whether a sum is a gather: each rank has written its values into its own part of zeros.

    >>> _has_slots([torch.tensor([1, 2, 0, 0]), None]), _has_slots([torch.tensor([1, 0]), None])
    (True, False)
    """
    rows = [(rank, part) for rank, part in enumerate(parts) if part is not None]
    width, rest = divmod(len(rows[0][1]), len(parts))
    # One rank's number beside zeros is more likely a loss beside a count of errors.
    if rest or width * len(rows) < 2:
        return False
    counts = [(rank, part.view(len(parts), -1).count_nonzero(1)) for rank, part in rows]
    return all(0 < count[rank] == count.sum() for rank, count in counts)


def _filled(parts: Sequence[torch.Tensor | None], by_mean: bool) -> list[torch.Tensor]:
    lost, present = _split(parts)
    if not lost:
        return present
    note_estimate()
    stand_in = present[0]
    if by_mean:
        mean = torch.stack(present).to(torch.promote_types(stand_in.dtype, torch.float64)).mean(0)
        is_whole = not (stand_in.is_floating_point() or stand_in.is_complex())
        stand_in = (mean.round() if is_whole else mean).to(stand_in.dtype)
    return [stand_in if part is None else part for part in parts]
