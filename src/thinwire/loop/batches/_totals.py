"""Finds a number that grows with the batch and leaves the step, such as a count of right answers.

A rank with a larger share would log more than 100 % for it. So it keeps the batches equal, unless
the script divides it by a true count of its samples, or sums it over the ranks at once.

Each number has an *amount* in each batch: what a total has gained, or else its value. Equal batches
already show counts and weighted losses. The trial shows all else that follows the batch's size.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from enum import Enum
from typing import NamedTuple

import numpy as np

from thinwire.loop.batches._loss_kind import LossKind
from thinwire.loop.batches._uses import Uses
from thinwire.loop.core._division import Cause, Obstacle

GROWS_WITH_BATCH = (
    "grows with the batch, and nothing shows that it is divided by the true number of samples"
)
"""Ends the reason, which is all that a second start knows of the first."""

_ROUNDING = 1e-3
"""What a total in float32 has gained is the difference of two rounded values."""


class Kind(Enum):
    """Where a number was seen. The values travel between the ranks."""

    VARIABLE = 0  # in a variable, or as a plain argument of a library's function
    INNER = 1  # likewise, but as a part of the loss or of an array, which matters only as a total
    READ = 2  # as a tensor that the script reads, or gives to a library
    INTEGER = 3  # likewise, with an integer type
    KEPT = 4  # as a new entry of a list
    VALUES = 5  # as the number of values that a list has gained
    SENT = 6  # in a collective

    @property
    def is_variable(self) -> bool:
        """Whether it lasts from one batch to the next."""
        return self in (Kind.VARIABLE, Kind.INNER)


class Batch(NamedTuple):
    """A rank's part of a watched global batch, and the time until its next."""

    position: int
    samples: int
    seconds: float


class Number(NamedTuple):
    """What one rank has seen of a number.

    Attributes:
        is_float: whether it is Python's float, as times are.
        values: a batch's position, the absolute value after it, and the change of that in it.
    """

    kind: Kind
    is_float: bool
    uses: Uses
    values: list[tuple[int, float, float]]


class _Series:
    """A number on all ranks. The arrays have a row for each rank and a column for each batch, with
    NaN where it wasn't seen."""

    def __init__(self, name: str, number: Number, seen: np.ndarray, samples: np.ndarray):
        self.name = name
        self.kind, self.is_float, self.uses, _ = number
        self.value, change = seen
        is_seen = np.isfinite(change)
        # A loss also rises now and then, but not on all ranks for three batches.
        self.is_total = (
            self.kind.is_variable and is_seen.sum(1).max() >= 3 and not (change < 0).any()
        )
        self.lasts = self.is_total or self.kind in (Kind.KEPT, Kind.VALUES)
        self.amount = change if self.is_total else self.value
        self.amounts = self.amount[is_seen]
        self.sizes = samples[is_seen]
        self.is_whole = bool(self.amounts.any()) and not (self.amounts % 1).any()
        # If it is the batch's length times a constant, that constant. Otherwise 0.
        ratios = self.amounts / self.sizes
        self.factor = ratios[0] if len(ratios) > 1 and np.allclose(ratios, ratios[0], atol=0) else 0
        shared = self.amount[:, is_seen.sum(0) > 1]
        self.is_common = bool(shared.size) and np.allclose(
            np.nanmin(shared, 0), np.nanmax(shared, 0), atol=0
        )


class Totals:
    """Collects evidence. All ranks give it the same reports, and so reach one verdict.

    Attributes:
        has_news: whether there are batches that no verdict has covered.
    """

    def __init__(self) -> None:
        self.has_news = False
        self._batches: dict[tuple[int, int], Batch] = {}  # by the rank and the position
        self._numbers: dict[str, tuple[Number, list[tuple[int, int, float, float]]]] = {}
        self._num_ranks = 0

    def add(self, reports: Sequence[tuple[list[Batch], dict[str, Number]]]) -> None:
        """Take in each rank's report."""
        self._num_ranks = len(reports)
        for rank, (batches, numbers) in enumerate(reports):
            self._batches |= {(rank, batch.position): batch for batch in batches}
            for name, number in numbers.items():
                _, values = self._numbers.setdefault(name, (number, []))
                values += [(rank, *value) for value in number.values]
        self.has_news |= any(batches for batches, _ in reports)

    def obstacle(self, is_untried: bool = False) -> Obstacle | None:
        """Name such a number, if there is one.

        Args:
            is_untried: whether no trial will tell `len(x) * world` from `batch_size * world`.
        """
        self.has_news = False
        samples, seconds = self._table((*key, *x[1:]) for key, x in self._batches.items())
        numbers = [
            _Series(name, number, self._table(values), samples)
            for name, (number, values) in self._numbers.items()
        ]
        growing = [x for x in numbers if _grows(x, numbers, samples, seconds, is_untried)]
        # Often only rank 0 logs, but all ranks hold what it logs.
        amounts = [x.amount for x in growing if not x.factor]
        growing += [x for x in numbers if x not in growing and _is_among(x.amount, amounts)]
        counts = [x for x in numbers if x.is_whole and (x in growing or x.factor >= 1)]
        safe = [x for x in growing if self._is_divided(x, numbers, counts, samples)]
        safe += [x for x in numbers if x.kind is Kind.SENT or (x.is_common and x not in growing)]
        # A running mean rises as a total does, while the model learns.
        means = [x for total in growing if total.is_total for x in _quotients(total, counts)]
        safe += [x for x in growing if _is_among(x.value, means)]
        copies = [array for x in safe for array in (x.amount, x.value)]
        for number in sorted(growing, key=lambda x: not x.lasts):
            if number in safe or (number.kind is Kind.INNER and not number.is_total):
                continue
            if number.lasts or not _is_among(number.value, copies):
                # Where steps go by speed, the sampler's length is what the rank has had.
                divisors = number.uses.divisors
                by_sampler = divisors and all("sampler" in names for names in divisors)
                cause = Cause.BATCH if by_sampler else Cause.TOTALS
                return Obstacle(f"{_words(number.name)} {GROWS_WITH_BATCH}", cause)
        return None

    def _table(self, entries: Iterable[tuple[int, int, float, float]]) -> np.ndarray:
        positions = sorted({position for _, position in self._batches})
        table = np.full((2, self._num_ranks, len(positions)), np.nan)
        for rank, position, *values in entries:
            table[:, rank, positions.index(position)] = values
        return table

    def _is_divided(
        self, number: _Series, numbers: list[_Series], counts: list[_Series], samples: np.ndarray
    ) -> bool:
        """Whether a quotient with a true count shows, by its value or in the source."""
        if number.kind not in (Kind.KEPT, Kind.VALUES):
            # A count over its own copy is 1, as many a constant is.
            others = [x.value for x in numbers if x is not number and np.nanstd(x.value) > 0]
            quotients = _quotients(number, [x for x in counts if not x.lasts], samples)
            if any(_is_among(quotient, others) for quotient in quotients):
                return True
        # Two meters have the same code, so the count must belong to the same object.
        holder = number.name.rpartition(".")[0]
        names = {x.name for x in counts if x is not number and x.lasts == number.lasts}
        uses = number.uses
        if uses.divisors:
            return all(any(f"{holder}.{x}" in names for x in below) for below in uses.divisors)
        is_own_count = number in counts and number.factor != self._num_ranks
        return (
            is_own_count and uses.divides and not uses.is_scaled and number.kind is not Kind.VALUES
        )


def _grows(
    number: _Series,
    numbers: list[_Series],
    samples: np.ndarray,
    seconds: np.ndarray,
    is_untried: bool,
) -> bool:
    amounts, sizes = number.amounts, number.sizes
    if number.factor:
        if number.kind is Kind.VALUES and sizes.max() == 1:
            return False  # an entry for each step, such as a pair of the step and its loss
        if number.kind is Kind.VALUES and number.factor == 1:
            return True  # a value for each sample
        is_true_length = number.factor == 1 and not number.uses.is_scaled
        is_shown = np.ptp(sizes) > 0 or (is_untried and number.is_whole and number.factor % 1 == 0)
        return number.lasts and is_shown and not is_true_length
    if number.is_common:
        return False
    if number.is_whole:
        # Hits are too few for statistics at first. A count of steps gains only 0 or 1.
        if number.lasts and len(set(amounts)) > 2:
            return True
        if number.kind is Kind.INTEGER and (amounts <= sizes).all():
            return True
        if not number.lasts and not (amounts % sizes).any():
            return False  # the samples of one step, as for its rate
    means = [x.value for x in numbers if not x.is_total]
    if number.lasts and sizes.min() > 1 and _is_among(number.amount / samples, means):
        return True  # a mean times the batch's length
    if number.is_float and not (number.amount > 2 * seconds).any():
        return False  # it may be a time, as that of loading
    if number.is_float and 1 <= np.nanmedian(number.amount * seconds / samples) < 2:
        return False  # the rank's own samples a second, with or without the time of loading
    kind = LossKind()
    for column, values in zip(samples.T, number.amount.T, strict=True):
        if np.isfinite(values).all():
            kind.kind = None  # only the verdict on all batches counts
            kind.add(column.tolist(), values.tolist())
    return kind.kind == "sum"


def _quotients(number: _Series, counts: list[_Series], *more: np.ndarray) -> list[np.ndarray]:
    """Its values over those of each other count, as fractions and in percent."""
    divisors = [*more, *(x.value for x in counts if x is not number)]
    return [unit * number.value / np.where(x > 0, x, np.nan) for x in divisors for unit in (1, 100)]


def _is_among(values: np.ndarray, others: Sequence[np.ndarray]) -> bool:
    """Whether another array has these values wherever both were seen, and not only zeros."""
    if not others:
        return False
    stack = np.stack(others)
    differs = np.abs(stack - values) > _ROUNDING * values
    return bool((~differs.any((1, 2)) & (stack * values > 0).any((1, 2))).any())


def _words(name: str) -> str:
    """A name is `file:function.variable.attribute`, or `file:line#call.argument`."""
    file, _, path = name.partition("#")[0].partition(":")
    if path.isdigit():
        return f"a number at {file}:{path}"
    return f"`{path.partition('.')[2]}` in {file}"
